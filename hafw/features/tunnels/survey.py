"""Find the networks that this gateway's routes and files lead into tunnels (ADR 0062). Shell."""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, suppress
from functools import cache
from ipaddress import ip_address, ip_network
from itertools import islice

from msgspec.structs import replace

from hafw.base import flow
from hafw.config.fields import Network
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.features.roles.routes import PROTOCOL as GROUP_PROTOCOL
from hafw.features.services.wireguard_setup import TunnelSetup
from hafw.features.tunnels.networks import (
    ENDPOINTS_MAX,
    OtherRoute,
    Survey,
    TunnelNetwork,
    contains,
)
from hafw.features.uplinks.flow_cleanup import BATCH_FLOWS
from hafw.kernel import uapi
from hafw.kernel.device_list import DeviceState, read_devices
from hafw.kernel.netlink import open_socket
from hafw.kernel.routes import (
    CONFIGURED_PROTOCOLS,
    MAIN_TABLE,
    KernelRoute,
    read_local_routes,
    routes_by_interface,
)
from hafw.kernel.rtnetlink import lookup_route
from hafw.kernel.rules import UPLINK_PROTOCOL
from hafw.policy.compiler.names import PLAIN_KINDS, VPN_KINDS
from sync.conntrack.selection import Filter, find
from sync.conntrack.table import LocalConntrackTable

_TUNNEL_KINDS = frozenset((*VPN_KINDS, *PLAIN_KINDS))
_CONNECTED = str(uapi.RTPROT_KERNEL)
_STATIC = {*CONFIGURED_PROTOCOLS.values(), _CONNECTED, str(GROUP_PROTOCOL)}


class TunnelSurveyor:
    """The reader of one gateway's tunnels. Its methods block, and raise KernelError."""

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self._config = config
        self._interfaces = {
            name: device.on(node)
            for name, device in config.devices.items()
            if name not in config.providers
        }
        """The interface or pattern of each device that may be a tunnel."""
        self._wireguard = {name for name in self._interfaces if config.devices[name].vip_port}
        for service in config.services_of(node).values():
            if service.tunnel:
                name = self._name_of(service.tunnel) or service.tunnel
                self._interfaces.setdefault(name, service.tunnel)
                self._wireguard.add(name)

    @property
    def may_have_tunnels(self) -> bool:
        """False if cluster.yaml declares nothing that could be a tunnel."""
        return bool(self._interfaces)

    def survey(self, setups: Mapping[str, TunnelSetup]) -> Survey:
        """Return the claims of the kernel and of the revision. `setups` is by interface."""
        present = self._present_tunnels()
        claimed: list[TunnelNetwork] = []
        for device, name in present.items():
            for route in routes_by_interface(device.ifindex):
                claimed += _learnt(route, name)
        for interface, setup in setups.items():
            claimed += _declared(setup, self._name_of(interface))
        tunnels = self._wireguard.union(present.values())
        claimed += self._group_routes(tunnels)
        # The main table may have a second default route, which is then meant as a fallback.
        claimed = [one for one in claimed if one.network.prefixlen or one.table != MAIN_TABLE]

        indexes = {device.ifindex for device in present}
        others = [
            OtherRoute(route.table, ip_network(route.to), route.set_by == _CONNECTED)
            for route in read_local_routes()
            if not route.kind and route.ifindex not in indexes
        ]
        others += self._other_group_routes()
        endpoints = _endpoints(setups.values(), others)
        up = {name for device, name in present.items() if device.up}
        down = [
            name
            for name, interface in self._interfaces.items()
            if name not in up and not interface.endswith("*")
        ]
        return Survey([_with_endpoints(one, endpoints) for one in claimed], others, down)

    def end_flows(
        self, removed: Collection[Network], allowed: Collection[Network], groups: Collection[int]
    ) -> int:
        """Delete the flows of removed peers, if they are in these groups. Return how many.

        An address that another peer is `allowed` to use, or that is routed elsewhere, is spared.
        """
        indexes = {device.ifindex for device in self._present_tunnels()}
        count = 0
        with open_socket(uapi.NETLINK_ROUTE) as sock, closing(LocalConntrackTable()) as table:

            @cache
            def was_of_peer(packed: bytes) -> bool:
                address = ip_address(packed)
                if any(address in network for network in allowed):
                    return False
                try:
                    return lookup_route(sock, packed).ifindex in indexes
                except OSError as error:
                    return error.errno == errno.EINVAL  # A blackhole.

            for network in removed:
                keys = (
                    entry.key
                    for entry in _flows_of(table, network, was_of_peer)
                    if flow.mark_group(entry.mark) in (0, *groups)
                )
                while batch := list(islice(keys, BATCH_FLOWS)):
                    count += table.delete(batch)
        return count

    def _name_of(self, interface: str) -> str:
        """Return the name under which an interface is declared, or ""."""
        for name, pattern in self._interfaces.items():
            if name_matches(pattern, interface):
                return name
        return ""

    def _present_tunnels(self) -> dict[DeviceState, str]:
        """Return the declared interfaces that are tunnels, each with its name."""
        found = {}
        for device in read_devices() if self._interfaces else ():
            if name := self._name_of(device.name):
                # A single PPP interface is a line to a provider.
                is_dial_in = device.kind == "ppp" and self._interfaces[name].endswith("*")
                if device.kind in _TUNNEL_KINDS or is_dial_in:
                    found[device] = name
        return found

    def _group_routes(self, tunnels: Collection[str]) -> Iterator[TunnelNetwork]:
        """Yield the groups' `routes` into these tunnels, which only an ACTIVE gateway has."""
        for group in self._config.groups.values():
            for route in group.routes:
                name = self._device_name(route.device or "")
                if name in tunnels:
                    yield TunnelNetwork(str(route.to), name, route.table)

    def _other_group_routes(self) -> Iterator[OtherRoute]:
        """Yield the groups' `routes` that lead somewhere, but into none of the devices."""
        for group in self._config.groups.values():
            for route in group.routes:
                if (route.via or route.device) and not self._device_name(route.device or ""):
                    yield OtherRoute(route.table, route.to)

    def _device_name(self, device: str) -> str:
        """Return the name of a device that is given by its name or its interface, or ""."""
        return device if device in self._interfaces else self._name_of(device)


def _learnt(route: KernelRoute, tunnel: str) -> Iterator[TunnelNetwork]:
    """Yield the network of a route into a tunnel, unless it may take another way at any time."""
    network = ip_network(route.to)
    is_dynamic = route.set_by not in _STATIC
    is_of_uplink = route.set_by == str(UPLINK_PROTOCOL)
    if route.kind or is_of_uplink or network.is_link_local or network.is_multicast:
        return
    if network.is_private or not is_dynamic:  # A tunnel may be one of several transit providers.
        yield TunnelNetwork(route.to, tunnel, route.table, is_dynamic)


def _declared(setup: TunnelSetup, tunnel: str) -> Iterator[TunnelNetwork]:
    """Yield the networks that wg-quick routes into a tunnel. Those of a named table are learnt."""
    main = setup.main
    if not main.value("PreUp") + main.value("PostUp"):  # A hook may move the interface to a VRF.
        for network in main.connected:
            if not network.is_link_local and network.num_addresses > 1:
                yield TunnelNetwork(str(network), tunnel)
    table = str(MAIN_TABLE) if main.table in ("auto", "main") else main.table
    if table.isdecimal() and 0 < int(table) <= 0xFFFFFFFF:
        for network in sorted(main.networks, key=str):
            if main.needs_route(network) and not (network.is_link_local or network.is_multicast):
                yield TunnelNetwork(str(network), tunnel, int(table))


def _endpoints(setups: Collection[TunnelSetup], others: Collection[OtherRoute]) -> list[Network]:
    """Return the hosts that may be a tunnel's far end: by its file, or by a route of their own."""
    found = [
        other.to for other in others if other.to.num_addresses == 1 and not other.is_connected
    ]
    for setup in setups:
        for peer in setup.peers.values():
            with suppress(ValueError):
                found.append(ip_network(peer.endpoint.rpartition(":")[0].strip("[]")))
    return [host for host in found if "%" not in str(host)]


def _with_endpoints(entry: TunnelNetwork, hosts: Collection[Network]) -> TunnelNetwork:
    """Return a network with those of the hosts that are inside it."""
    network = entry.network
    inside = sorted({str(host) for host in hosts if contains(network, host)})
    return replace(entry, endpoints=tuple(inside[:ENDPOINTS_MAX]))


def _flows_of(
    table: LocalConntrackTable, network: Network, is_wanted: Callable[[bytes], bool]
) -> Iterator[flow.FlowEntry]:
    """Yield the flows that a wanted host in a network has opened, or that it answers."""
    for entry in find(table, Filter(src=network)):
        if is_wanted(entry.key.orig.src):
            yield entry
    for entry in find(table, Filter(reply_src=network)):
        if is_wanted(entry.reply.src):
            yield entry
