"""What a site offers its VPN users: a tunnel, free addresses and a profile. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cached_property
from ipaddress import collapse_addresses, ip_address, ip_interface, ip_network
from itertools import chain
from typing import NamedTuple

from hafw.base.errors import RefusedError
from hafw.config.fields import Address, Network
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.features.services.dnsmasq_file import parse_options
from hafw.features.services.wireguard_setup import TunnelSetup, read_setup
from hafw.features.uplinks.line_state import LineState
from hafw.features.vpn.keys import public_key_of
from hafw.policy.compiler.segment_networks import segment_networks
from hafw.policy.hosts.vpn import VpnTunnel
from hafw.runtime.clients.vpn import PRIVATE_KEY

KEEPALIVE_S = 25
"""It keeps the mapping of the user's NAT router, so that a new ACTIVE gateway reaches the user."""
_SEARCH_MAX = 1 << 16
_BEHIND_NAT = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"))
)
_DOMAIN = re.compile(rb"(?m)^[ \t]*domain[ \t]*=[ \t]*([A-Za-z0-9][A-Za-z0-9.-]*)[ \t\r]*$")


class UserTunnel(NamedTuple):
    """A WireGuard service that users can dial."""

    interface: str
    setup: TunnelSetup
    group: str
    port: int

    @property
    def addresses(self) -> dict[int, tuple[Address, Network]]:
        """The gateways' first address in the tunnel with its network, by IP version."""
        values = [value for _, name, value in self.setup.main.settings if name == "Address"]
        found: dict[int, tuple[Address, Network]] = {}
        for own in map(ip_interface, " ".join(values).replace(",", " ").split()):
            if own.network.num_addresses > 2 and not own.ip.is_link_local:
                found.setdefault(own.version, (own.ip, own.network))
        return found

    @property
    def public_key(self) -> str:
        """The gateways' public key. Raises RefusedError."""
        key = self.setup.private_key or "".join(self.setup.main.value("PrivateKey").split())
        if not key:
            raise RefusedError(f"the files of {self.interface} have no PrivateKey that hafw finds")
        return public_key_of(key)


@dataclass
class VpnSite:
    """The revision in force with its services' `files`, and what a gateway knows besides."""

    config: ClusterConfig
    node: str
    files: Mapping[str, bytes]
    lines: Mapping[str, LineState] = field(default_factory=dict)
    default_routers: Collection[Address] = ()
    default_devices: Collection[str] = ()
    """The routers and the interfaces of the system's default routes."""

    @cached_property
    def setups(self) -> dict[str, TunnelSetup]:
        """The setup of each WireGuard service, by interface."""
        services = [service for service in self.config.services.values() if service.tunnel]
        try:
            return {service.tunnel: read_setup(service, self.files) for service in services}
        except ValueError as error:
            raise RefusedError(str(error)) from None

    @cached_property
    def networks(self) -> dict[str, list[Network]]:
        """The networks of each of the gateway's segments, with those of a delegated prefix."""
        found = segment_networks(self.config, self.config.nodes[self.node])
        for line in self.lines.values():
            for segment, network in line.networks.items():
                found.setdefault(segment, []).append(network)
        return found

    @cached_property
    def outside(self) -> list[str]:
        """The providers and segments that lead to the Internet, the likeliest first."""
        of_groups = [route for group in self.config.groups.values() for route in group.routes]
        routes = *of_groups, *self.config.routes
        routers = [route.via for route in routes if route.is_default and route.via]
        routers += self.default_routers
        places = [*self.config.providers]
        segments = self.config.nodes[self.node].segments
        places += [name for name in segments if name.startswith("wan")]
        for name, port in segments.items():
            has_router = any(router in net for router in routers for net in self.networks[name])
            if name != "lan" and (has_router or port.device in self.default_devices):
                places.append(name)
        modems = {provider.segment for provider in self.config.providers.values()}
        return [name for name in dict.fromkeys(places) if name not in modems]

    @property
    def inside(self) -> list[str]:
        """The segments of the site's own hosts."""
        return [name for name, nets in self.networks.items() if nets and name not in self.outside]

    def tunnel(self, interface: str) -> UserTunnel:
        """Return the tunnel with this interface. Raises RefusedError if users cannot dial it."""
        if interface not in self.setups:
            raise RefusedError(f"no service in cluster.yaml has `unit: wg-quick@{interface}`")
        setup = self.setups[interface]
        port = int("".join(setup.main.value("ListenPort").split()) or 0)
        for device in self.config.devices.values():
            is_declared = name_matches(device.on(self.node), interface)
            if is_declared and device.group and device.vip_port == port:
                tunnel = UserTunnel(interface, setup, device.group, port)
                if not tunnel.addresses:
                    raise RefusedError(f"{interface} has no `Address` in a network for users")
                return tunnel
        raise RefusedError(
            f"for users, {interface} needs a `ListenPort`, and an entry under `devices` in "
            "cluster.yaml with a `group` and that port as `vip_port`"
        )

    def public_addresses(self, group: str) -> list[Address]:
        """Return the addresses at which a group is reached from outside, the best first."""
        found: list[Address] = []
        for place in self.outside:
            if place in self.lines:
                found += [address.ip for address in self.lines[place].addresses]
            found += self.config.groups[group].vips.get(place, ())
        usable = [address for address in found if not address.is_link_local]
        return sorted(usable, key=lambda address: address.version)

    def endpoint(self, group: str, port: int, given: str) -> tuple[str, list[str]]:
        """Return where users send to, and any doubts about that. Raises RefusedError."""
        if given:
            return given if re.search(r":\d+$", given) else f"{given}:{port}", []
        option = "give the name or address that users dial with `vpn add --endpoint`"
        addresses = self.public_addresses(group)
        if not addresses:
            raise RefusedError(f"{self.node} knows no public address of the site: {option}")
        address = addresses[0]
        doubts = []
        provider = self.config.providers.get(self.outside[0])
        if any(address in network for network in _BEHIND_NAT):
            doubts.append(
                f"{address} cannot be reached from the Internet: forward UDP port {port} to it, "
                f"and {option}"
            )
        elif provider and provider.kind != "fixed":
            doubts.append(f"if the provider changes {address}, the profile fails; then {option}")
        return f"{address}:{port}" if address.version == 4 else f"[{address}]:{port}", doubts

    @cached_property
    def dnsmasq_files(self) -> dict[str, bytes]:
        """The files of the site's dnsmasq, unless it serves no DNS."""
        services = [s for s in self.config.services.values() if s.preset.has_dnsmasq_options]
        files = {
            path: content
            for path, content in self.files.items()
            if any(service.covers(path) for service in services)
        }
        return {} if _values(files, "port")[-1:] == ["0"] else files

    @cached_property
    def dnsmasq_interfaces(self) -> list[str]:
        """The patterns of the interfaces on which dnsmasq answers."""
        return _values(self.dnsmasq_files, "interface")

    def name_servers(self, tunnel: UserTunnel) -> list[str]:
        """Return the value of `DNS` for a profile, if dnsmasq answers in the tunnel."""
        if not any(fnmatchcase(tunnel.interface, name) for name in self.dnsmasq_interfaces):
            return []
        address, _ = tunnel.addresses[min(tunnel.addresses)]
        domains = _DOMAIN.findall(b"\n".join(self.dnsmasq_files.values()))
        return [str(address), *(domain.decode() for domain in domains[-1:])]

    def routed_networks(self, tunnel: UserTunnel) -> list[Network]:
        """Return the networks that users send into the tunnel. The policy decides the rest."""
        inner = [network for segment in self.inside for network in self.networks[segment]]
        behind = [
            route.to
            for route in self.config.routes
            if route.via and not route.is_default and any(route.via in net for net in inner)
        ]
        public = self.public_addresses(tunnel.group)
        networks = [net for net in (*inner, *behind) if not any(each in net for each in public)]
        networks += [network for _, network in tunnel.addresses.values()]
        collapsed: list[Network] = []
        for version in tunnel.addresses:
            same = [network for network in networks if network.version == version]
            collapsed += collapse_addresses(same)  # type: ignore[type-var]
        return collapsed

    def profile(
        self, tunnel: UserTunnel, settings: VpnTunnel, addresses: Collection[Address]
    ) -> tuple[str, list[str]]:
        """Return a user's file without its private key, and any doubts. Raises RefusedError."""
        endpoint, doubts = self.endpoint(tunnel.group, tunnel.port, settings.endpoint)
        name_servers = self.name_servers(tunnel)
        networks = list(settings.networks) or self.routed_networks(tunnel)
        if name_servers and not any(ip_address(name_servers[0]) in net for net in networks):
            networks.append(ip_network(name_servers[0]))
        lines = [
            "[Interface]",
            f"PrivateKey = {PRIVATE_KEY}",
            f"Address = {', '.join(str(ip_network(address)) for address in addresses)}",
            *([f"DNS = {', '.join(name_servers)}"] if name_servers else ()),
            "",
            "[Peer]",
            f"PublicKey = {tunnel.public_key}",
            f"Endpoint = {endpoint}",
            f"AllowedIPs = {', '.join(map(str, networks))}",
            f"PersistentKeepalive = {KEEPALIVE_S}",
        ]
        return "\n".join(lines) + "\n", doubts


def free_addresses(tunnel: UserTunnel, taken: Collection[bytes], turn: int) -> list[Address]:
    """Return a free address of each IP version, with one host number. Raises RefusedError.

    The search begins at `turn`, which grows with each revision, so that a new user seldom gets
    the addresses of one who was just removed. `taken` has packed addresses.
    """
    own = tunnel.addresses.values()
    of_peers = {net for peer in tunnel.setup.peers.values() for net in peer.networks}
    used = {net[0].packed for net in of_peers if net.num_addresses == 1}
    used.update(taken, (address.packed for address, _ in own))
    wide = [network for network in of_peers if network.num_addresses > 1]
    end = min(_SEARCH_MAX, *(network.num_addresses - 1 for _, network in own))
    start = max(1, turn % end)
    for number in chain(range(start, end), range(1, start)):
        addresses: list[Address] = [network[number] for _, network in own]
        if any(address.packed in used for address in addresses):
            continue
        if not any(address in network for address in addresses for network in wide):
            return addresses
    raise RefusedError(
        f"{tunnel.interface} has no free address: remove a user, or shorten the prefix of its "
        "`Address`"
    )


def _values(files: Mapping[str, bytes], name: str) -> list[str]:
    """Return the values of an option in dnsmasq's files."""
    options = chain.from_iterable(parse_options(files[path], path) for path in sorted(files))
    return [value for option in options if option.name == name for value in option.values]
