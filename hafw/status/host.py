"""Read the settings that should be equal on all gateways, for the node's report. Shell.

The routes and sysctls are those of the calling thread's network namespace.
"""

from __future__ import annotations

import hashlib
import socket
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import NamedTuple, get_args

from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.base.version import running_version
from hafw.config.load import compared_settings
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import has_commands, without_commands
from hafw.config.sections import Comparable, NodeConfig, device_of
from hafw.kernel import sysctl, uapi
from hafw.kernel.device_list import index_of, interface_name, mac_of, mtu_of, read_devices
from hafw.kernel.netlink import (
    Attributes,
    attributes,
    host_number,
    open_socket,
    request,
    string,
    text,
)
from hafw.kernel.routes import MAIN_TABLE, KernelRoute, read_routes
from hafw.kernel.rtnetlink import IFINFOMSG, link_header, lookup_route, unassigned_address
from hafw.kernel.rules import RoutingRule, read_rules
from hafw.kernel.traffic_control import TrafficControl
from hafw.ledger.cluster_text import read_record
from hafw.status.facts import HostFacts
from hafw.status.report import TUNNELS_MAX, LinkEnds

TABLES_MAX = 8
"""The most routing tables that are read besides the main one."""
_ALL = {4: "0.0.0.0/0", 6: "::/0"}
_BUILT_IN = (MAIN_TABLE, MAIN_TABLE - 1, MAIN_TABLE + 1)
DEPTH_MAX = 4
"""The most interfaces that are followed downwards. A tunnel may be routed into itself."""
WG_S_MAX = 1.0
_STACKED = ("vlan", "macvlan", "ipvlan", "macsec")
_TUNNELS = (
    "vxlan", "wireguard", "tun", "geneve", "gre", "gretap", "ip6gre", "ip6gretap", "ipip", "sit",
    "ip6tnl", "vti", "vti6", "xfrm", "ovpn",
)  # fmt: skip


class HostReader:
    """A reader of one node's routes, sysctls, MAC addresses, MTUs and configuration hashes.

    The file cluster.yaml is hashed once, at construction. The hash of the settings follows the
    stored text, because hafwd takes a text with the same meaning without a restart.
    """

    def __init__(self, config: ClusterConfig, config_file: Path | None, node: str) -> None:
        self._config = config
        self._node = node
        self._cluster_file = ""
        self._formatted: tuple[object, tuple[str, ...]] = None, ()
        if config_file is not None:
            with suppress(OSError):
                self._cluster_file = _hash(config_file.read_bytes())
        self._hashes: tuple[str, str] | None = None
        self._hashed_text = ""
        self._release = running_version()

    def _cluster_hashes(self) -> tuple[str, str]:
        """Return the hash of the settings, and that of a witness's if they have commands."""
        record = read_record(NodePaths(self._node))
        text = record.text if record else self._hashed_text
        if self._hashes is None or text != self._hashed_text:
            witness_hash = ""
            if has_commands(self._config):
                witness_hash = _hash(compared_settings(without_commands(self._config), text))
            self._hashes = _hash(compared_settings(self._config, text)), witness_hash
            self._hashed_text = text
        return self._hashes

    def read(self) -> HostFacts:
        """Return the current settings of the machine."""
        sizes = {}
        for name in get_args(Comparable):
            if name not in self._config.may_differ.sysctls:
                with suppress(KernelError, ValueError):  # Some are absent without IPv6.
                    sizes[name] = int(sysctl.read(name.replace(".", "/")))
        words = None
        defaults = {}
        with suppress(KernelError):
            rules = read_rules()
            forwarding = self._tables_of_segments()
            tables = sorted({*forwarding, *(rule.table for rule in rules)}.difference(_BUILT_IN))
            routes = read_routes(tables[:TABLES_MAX])
            usable = {route.to for route in routes if route.table in forwarding and not route.kind}
            defaults = {family: prefix in usable for family, prefix in _ALL.items()}
            if self._formatted[0] != (routes, rules):
                self._formatted = (routes, rules), self.words(routes, rules)
            words = self._formatted[1]
        node = self._config.nodes[self._node]
        devices = {name: port.device for name, port in node.links.items()}
        devices |= {name: port.device for name, port in node.segments.items()}
        mtus = {name: mtu for name, device in devices.items() if (mtu := mtu_of(device))}
        routed = _routed_ports(self._config, self._node)  # No switch sees two gateways there.
        macs = {
            name: mac
            for name, device in devices.items()
            if device not in routed and (mac := mac_of(device))
        }
        underlay, tunnels = read_underlay(node) if node.role == "gateway" else ({}, [])
        cluster_hash, witness_hash = self._cluster_hashes()
        return HostFacts(
            self._release, cluster_hash, self._cluster_file, words, defaults, sizes, macs,
            mtus, witness_hash=witness_hash, underlay=underlay, tunnels=tunnels,
            shapers=_read_shapers(node),
        )  # fmt: skip

    def _tables_of_segments(self) -> set[int]:
        """Return the routing tables of the VRFs that the segments are in. Raises KernelError."""
        own = {port.device for port in self._config.nodes[self._node].segments.values()}
        devices = read_devices() if self._config.vrf else []
        return {device.vrf_table or MAIN_TABLE for device in devices if device.name in own} or {
            MAIN_TABLE
        }

    def words(self, routes: list[KernelRoute], rules: list[RoutingRule]) -> tuple[str, ...]:
        """Return the routes and rules that are compared between gateways, as text.

        The connected routes of the node's own addresses are left out, even if added by hand. So
        are the routes through `active_only` devices, and those that a booting gateway has learnt
        from the cluster's own advertisements. Over routed segments and links, each gateway has its
        own routers, so only the destinations are compared. A route of cluster.yaml that the system
        has too counts once.
        """
        config = self._config
        node = self._node
        ports = config.nodes[node].segments.values()
        own = {
            (str(address.network), (port.device,)) for port in ports for address in port.addresses
        }
        following = {
            index_of(device.on(node)) for device in config.devices.values() if device.active_only
        }
        routed = {index_of(device) for device in _routed_ports(config, node)} - {0}
        delegated = set()
        for provider in config.providers_of(node).values():
            delegated |= {index_of(device_of(config, node, name)) for name in provider.delegate}
        by_hand = {
            (route.table, route.to, route.via) for route in routes if route.set_by != "hafw"
        }
        compared = [
            route
            for route in routes
            if is_compared(config, route.to)
            and not (route.ifindex and route.ifindex in following)
            and not (route.set_by == "ra" and route.ifindex in delegated)
            and not (route.on_link and (route.to, route.via) in own)
            and not (route.set_by == "hafw" and (route.table, route.to, route.via) in by_hand)
        ]
        return (
            *(
                format_route(config, node, route)
                for route in compared
                if route.ifindex not in routed
            ),
            *_routed_destinations(
                config, [route for route in compared if route.ifindex in routed]
            ),
            *(
                format_routing_rule(config, node, rule)
                for rule in rules
                if is_compared(config, rule.to or rule.source or _ALL[rule.family])
            ),
        )


def _read_shapers(node: NodeConfig) -> dict[str, str] | None:
    """Describe the qdiscs that were set up by hand on each segment. None if that fails."""
    if not node.segments:
        return None
    try:
        control = TrafficControl()
        found = {
            name: control.foreign_shapers(index)
            for name, port in node.segments.items()
            if (index := index_of(port.device))
        }
    except KernelError:
        return None
    return {name: description for name, description in found.items() if description}


def _routed_ports(config: ClusterConfig, node: str) -> dict[str, list[IPv4Network | IPv6Network]]:
    """Return a node's networks on routed segments and links, by interface."""
    own = config.nodes[node]
    found: dict[str, list[IPv4Network | IPv6Network]] = {}
    for name, port in own.segments.items():
        if name in config.routed.segments:
            found.setdefault(port.device, []).extend(address.network for address in port.addresses)
    for name, link in own.links.items():
        if name in config.routed.links:
            found.setdefault(link.device, []).append(link.address.network)
    return found


def _routed_destinations(config: ClusterConfig, routes: list[KernelRoute]) -> list[str]:
    """Describe routes over routed interfaces, without those that depend on a node's location.

    These lead to its router, to what DHCP or that router names, or to other nodes' subnets.
    """
    ports = (port for node in config.nodes for port in _routed_ports(config, node).values())
    subnets = {network for port in ports for network in port}
    texts = []
    for route in routes:
        destination = ip_network(route.to)
        if destination.prefixlen and (
            route.on_link
            or route.set_by in ("dhcp", "ra")
            or any(map(destination.overlaps, subnets))
        ):
            continue
        table = "" if route.table == MAIN_TABLE else f" table {route.table}"
        texts.append(
            f"{'default' if route.default else destination} by an IPv{route.family} router{table}"
        )
    return list(dict.fromkeys(texts))


def is_compared(config: ClusterConfig, to: str) -> bool:
    """Return True unless `may_differ` in cluster.yaml exempts routes to this network."""
    wanted = ip_network(to)
    return not any(_covers(network, wanted) for network in config.may_differ.routes)


def _covers(network: IPv4Network | IPv6Network, destination: IPv4Network | IPv6Network) -> bool:
    """Return True if `network` contains `destination`. A /0 matches only the default route."""
    if network.version != destination.version or destination.prefixlen < network.prefixlen:
        return False
    if network.prefixlen == 0:
        return destination.prefixlen == 0
    return destination.supernet(new_prefix=network.prefixlen) == network


def format_route(config: ClusterConfig, node: str, route: KernelRoute) -> str:
    """Format a route as `ip route` does, with segment and link names in place of interfaces.

    Interface names may differ between gateways.
    """
    table = "" if route.table == MAIN_TABLE else f" table {route.table}"
    if route.kind:
        return f"{route.kind} {route.to}{table}"
    destination = "default" if route.default else route.to
    if route.on_link:
        places = _cluster_names(config, node)
        via = ", ".join(places.get(device, device) for device in route.via)
        return f"{destination} dev {via}{table}"
    return f"{destination} via {', '.join(route.via)}{table}"


def format_routing_rule(config: ClusterConfig, node: str, rule: RoutingRule) -> str:
    """Format a routing rule as `ip rule` does, without node-specific interfaces or addresses."""
    own = {
        str(ip_network(address.ip)): f"its own address on {name}"
        for name, port in config.nodes[node].segments.items()
        for address in port.addresses
    }
    for name, link in config.nodes[node].links.items():
        if name in config.routed.links:
            own.setdefault(str(ip_network(link.address.ip)), f"its own address on {name}")
    places = _cluster_names(config, node)
    source = own.get(rule.source, rule.source or ("all" if rule.family == 4 else "all IPv6"))
    parts = [
        f"{'not ' if rule.inverted else ''}from {source}",
        f"to {rule.to}" if rule.to else "",
        f"fwmark {rule.mark}" if rule.mark else "",
        f"iif {places.get(rule.iif, rule.iif)}" if rule.iif else "",
        f"oif {places.get(rule.oif, rule.oif)}" if rule.oif else "",
        f"lookup {rule.table}",
    ]
    return "rule " + " ".join(filter(None, parts))


def _cluster_names(config: ClusterConfig, node: str) -> dict[str, str]:
    """Map the node's interface names to their segment, link or device names in cluster.yaml."""
    own = config.nodes[node]
    places = {port.device: name for name, port in own.segments.items()}
    places |= {
        own.links[name].device: name for name in own.links if name not in config.segment_links
    }
    return places | {device.on(node): name for name, device in config.devices.items()}


def _hash(content: bytes) -> str:
    """Return the first 16 hexadecimal digits of the SHA-256."""
    return hashlib.sha256(content).hexdigest()[:16]


# ---- Find what carries a gateway's links and segments: a VLAN's parent, or a tunnel's route -----
# Links and segments that end up on one interface are lost together (`hafw.status.connectivity`).


class _Endpoint(NamedTuple):
    """The packed outer addresses of a tunnel, and its ports. `local` is empty if it is unbound."""

    local: bytes
    local_port: int
    remote: bytes
    remote_port: int


def read_underlay(node: NodeConfig) -> tuple[dict[str, str], list[LinkEnds]]:
    """Return the lowest interface under each stacked one, and the ends of the links' tunnels."""
    links = {link.device: name for name, link in node.links.items()}
    lowest = {}
    tunnels = []
    with suppress(OSError), open_socket(uapi.NETLINK_ROUTE) as sock:
        for device in sorted({*links, *(port.device for port in node.segments.values())}):
            current = device
            with suppress(OSError):  # The interface or the route is missing, so the path is dead.
                for _ in range(DEPTH_MAX):
                    index, ends = _below(sock, current, links.get(device, ""))
                    tunnels += ends
                    if not index:
                        break
                    current = interface_name(index, sock)
                    lowest[device] = current
    return lowest, tunnels[:TUNNELS_MAX]


def _below(sock: socket.socket, device: str, link: str) -> tuple[int, list[LinkEnds]]:
    """Return the index of the interface that carries `device` or else 0, and a tunnel's ends.

    A tunnel whose far end is unknown is taken to follow the default route. Raises OSError.
    """
    reply = request(sock, uapi.RTM_GETLINK, link_header() + string(uapi.IFLA_IFNAME, device))
    found = attributes(reply[IFINFOMSG.size :])
    info = attributes(found.get(uapi.IFLA_LINKINFO, b""))
    kind = text(info.get(uapi.IFLA_INFO_KIND, b""))
    if uapi.IFLA_LINK_NETNSID in found:
        return 0, []
    if kind in _STACKED:
        return host_number(found.get(uapi.IFLA_LINK)), []
    if not link or kind not in _TUNNELS:
        return 0, []
    index = 0
    endpoints: list[_Endpoint] = []
    if kind == "vxlan":
        settings = attributes(info[uapi.IFLA_INFO_DATA])
        index = host_number(settings.get(uapi.IFLA_VXLAN_LINK))
        endpoints = _vxlan_endpoints(settings)
    elif kind == "wireguard" or Path(f"/run/wireguard/{device}.sock").exists():
        endpoints = _wireguard_endpoints(device)
    ends = []
    for endpoint in endpoints[:TUNNELS_MAX]:
        route = lookup_route(sock, endpoint.remote, source=endpoint.local)
        index = index or route.ifindex
        if source := endpoint.local or route.attributes.get(uapi.RTA_PREFSRC):
            local = str(ip_address(source))
            remote = str(ip_address(endpoint.remote))
            ends.append(LinkEnds(link, local, endpoint.local_port, remote, endpoint.remote_port))
    return index or lookup_route(sock, unassigned_address(4)).ifindex, ends


def _vxlan_endpoints(settings: Attributes) -> list[_Endpoint]:
    """Return the default destination of a VXLAN interface, if it has one."""
    remote = settings.get(uapi.IFLA_VXLAN_GROUP) or settings.get(uapi.IFLA_VXLAN_GROUP6)
    local = settings.get(uapi.IFLA_VXLAN_LOCAL) or settings.get(uapi.IFLA_VXLAN_LOCAL6, b"")
    port = int.from_bytes(settings[uapi.IFLA_VXLAN_PORT])
    return [_Endpoint(local, port, remote, port)] if remote else []


def _wireguard_endpoints(device: str) -> list[_Endpoint]:
    """Return the current endpoints of a WireGuard interface's peers; none if `wg` fails."""
    own_port = run_process(ProcessSpec(["wg", "show", device, "listen-port"], WG_S_MAX))
    peers = run_process(ProcessSpec(["wg", "show", device, "endpoints"], WG_S_MAX))
    found = []
    for line in peers.text.splitlines():
        host, _, port = line.partition("\t")[2].rpartition(":")
        with suppress(ValueError):  # The peer has no endpoint yet.
            remote = ip_address(host.strip("[]")).packed
            found.append(_Endpoint(b"", int(own_port.text), remote, int(port)))
    return found
