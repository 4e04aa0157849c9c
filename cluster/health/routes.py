"""Check that the kernel routes each segment's traffic through the segment's interface. Shell.

Zones match interfaces, so traffic that leaves another way misses the rules that accept it. The
checks look up single addresses and never block. A dump could take seconds on a router.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator, Sequence
from enum import IntEnum, auto
from ipaddress import ip_network

from cluster.health.needs import Address, ConnectedNetwork, InterfaceModel
from hafw.base.conditions import Condition, fitness
from hafw.kernel import uapi
from hafw.kernel.netlink import open_socket, u32
from hafw.kernel.rtnetlink import PAST_DETOUR, RouteMessage, lookup_route, unassigned_address

LOOKUPS_MAX = 8
"""How many addresses of a network are tried to find one without a more specific route."""


class DefaultRoute(IntEnum):
    """The way by which a default route leaves, from the least to the most useful for a group."""

    NONE = auto()
    MANAGEMENT = auto()
    """It leads to a router behind an interface that no group uses."""
    OWN_DEVICE = auto()
    """It may be intended, but does not show that the peers need such a route."""
    GROUP = auto()
    """It leaves by a segment or by a group's device."""


def default_route(machine: InterfaceModel, family: int) -> DefaultRoute:
    """Return the most useful default route of an IP version, in the VRFs of the segments."""
    best = DefaultRoute.NONE
    with open_socket(uapi.NETLINK_ROUTE, timeout_s=0) as sock:
        for vrf in set(machine.vrfs().values()) or {0}:
            try:
                route = _lookup(sock, unassigned_address(family), vrf)
            except OSError:
                continue  # For example a blackhole route.
            if route is not None and route.kind == uapi.RTN_UNICAST:
                best = max(best, _way_of(route, machine))
    return best


def _way_of(route: RouteMessage, machine: InterfaceModel) -> DefaultRoute:
    """Classify a default route by its most useful next hop.

    A VPN that takes all traffic has no router, two halves, or a table of its own.
    """
    best = DefaultRoute.MANAGEMENT
    for index, router in route.next_hops():
        if machine.carries_groups(index):
            if not machine.is_active_only(index):
                return DefaultRoute.GROUP
            best = DefaultRoute.OWN_DEVICE
        elif route.prefix_length or not router or not machine.knows(index):
            best = DefaultRoute.OWN_DEVICE
    return best


def _lookup(sock: socket.socket, address: bytes, index: int) -> RouteMessage | None:
    """Return the route to an address in a VRF or through an interface. Raises OSError."""
    selector = u32(uapi.RTA_MARK, PAST_DETOUR)
    selector += u32(uapi.RTA_OIF, index) if index else b""
    flags = uapi.RTM_F_FIB_MATCH | uapi.RTM_F_LOOKUP_TABLE
    try:
        return lookup_route(sock, address, selector, flags=flags)
    except OSError as error:
        if error.errno not in (errno.ENETUNREACH, errno.EHOSTUNREACH):
            raise
        return None


def route_faults(
    machine: InterfaceModel, networks: Sequence[ConnectedNetwork]
) -> tuple[tuple[int, Condition], ...]:
    """Return the group and the reason for each missing or competing route of these networks."""
    found = []
    with open_socket(uapi.NETLINK_ROUTE, timeout_s=0) as sock:
        check = _RouteCheck(sock, machine)
        for network in networks:
            found += [(network.group, why) for why in check.faults(network)]
    return tuple(dict.fromkeys(found))


def _is_part_of(inner: Address, outer: Address) -> bool:
    """Return True if the subnet of one address is a proper part of that of another."""
    if len(inner[0]) != len(outer[0]) or inner[1] <= outer[1]:
        return False
    host_bits = 8 * len(outer[0]) - outer[1]
    return int.from_bytes(inner[0]) >> host_bits == int.from_bytes(outer[0]) >> host_bits


class _RouteCheck:
    """One pass over the routes. Groups share their networks, so it keeps each lookup's result."""

    def __init__(self, sock: socket.socket, machine: InterfaceModel) -> None:
        self._sock = sock
        self._machine = machine
        self._vrfs = machine.vrfs()
        self._indexes = machine.indexes()
        self._subnets = machine.undeclared_subnets()
        self._routes: dict[tuple[bytes, int], RouteMessage | None] = {}

    def faults(self, network: ConnectedNetwork) -> Iterator[Condition]:
        """Yield what is wrong with the routes of one network."""
        try:
            route = self._route_of(network)
            if route is None or route.prefix_length < network.own[1]:
                yield network.route_missing
            elif not network.is_link_local:  # Every interface has a route to fe80::/64.
                if route.prefix_length == network.own[1]:
                    yield from self._competitors(network, route)
                yield from self._subnet_faults(network)
                yield from self._default_route_faults(network)
        except OSError:
            return  # For example ENOMEM. The next pass tries again.

    def _subnet_faults(self, network: ConnectedNetwork) -> Iterator[Condition]:
        """Yield a fault for each part of the network that an undeclared interface has taken."""
        for address in self._subnets:
            if not _is_part_of(address, network.own):
                continue
            host = ip_network(address, strict=False)[-2].packed
            subnet = ConnectedNetwork(network.device, network.group, address, host)
            route = self._route_of(subnet)
            if route is not None and route.prefix_length == subnet.own[1]:
                yield from self._competitors(subnet, route)

    def _default_route_faults(self, network: ConnectedNetwork) -> Iterator[Condition]:
        """Yield a fault if a management port's default route hides that of the segment."""
        far = unassigned_address(4 if len(network.host) == 4 else 6)
        used = self._lookup(far, self._vrfs[network.device])
        if used is None or _way_of(used, self._machine) is not DefaultRoute.MANAGEMENT:
            return
        own_index = self._indexes[network.device]
        hidden = self._lookup(far, own_index)
        if hidden is not None and hidden.ifindex == own_index and hidden.table == used.table:
            yield from self._competitors(network, used)

    def _competitors(self, network: ConnectedNetwork, route: RouteMessage) -> Iterator[Condition]:
        """Yield a fault for each next hop of a route that is not on the network's segment."""
        if route.kind != uapi.RTN_UNICAST:
            return
        for index, _ in route.next_hops():
            if other := self._machine.name_unless_on(index, network.device):
                yield fitness.ROUTE_COMPETES(
                    network=str(ip_network((network.host, route.prefix_length), strict=False)),
                    interface=network.device,
                    other_interface=other,
                    table=0 if route.table == uapi.RT_TABLE_MAIN else route.table,
                )

    def _route_of(self, network: ConnectedNetwork) -> RouteMessage | None:
        """Return the route to a network's hosts, looking past local and more specific routes."""
        host = network.host
        route = None
        for _ in range(LOOKUPS_MAX):
            route = self._lookup(host, self._vrfs[network.device])
            if route is None or route.prefix_length <= network.own[1]:
                break
            first = ip_network((host, route.prefix_length), strict=False).network_address
            if first == ip_network(network.own, strict=False).network_address:
                break
            host = (first - 1).packed
        return route

    def _lookup(self, address: bytes, index: int) -> RouteMessage | None:
        """Look up a route once in this pass. Raises OSError."""
        if (address, index) not in self._routes:
            self._routes[address, index] = _lookup(self._sock, address, index)
        return self._routes[address, index]
