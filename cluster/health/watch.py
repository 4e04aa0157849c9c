"""Watch the kernel for changes that affect this node's ability to forward. Shell.

====================== =============================== ===========================================
socket                 notifies of                     check
====================== =============================== ===========================================
rtnetlink              links, addresses, forwarding    those of `cluster.health.needs`
rtnetlink, filtered    short prefixes, connected       Is there a default route? Also those of
                       routes, rules                   `cluster.health.routes`.
nfnetlink, filtered    the end of an nft transaction   Do hafw's tables exist?
====================== =============================== ===========================================

A router may have a million routes, and its packet filter may change a thousand times a second. So
a classic BPF filter on the last two sockets passes only the messages that may matter, and their
checks are rate-limited. The kernel sends no message for IPv4 routes that disappear with their
interface, address or nexthop object. So routes are also checked after each change of an interface
or address, and once a second.

A packet may still arrive between the loss of the tables and the closing of the gate. To keep it
from resetting a connection or opening one, the watch holds a table (`hafw.kernel.nft.nat_anchor`).
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Iterable
from concurrent.futures import Future
from contextlib import suppress

from msgspec.structs import replace

from cluster.blocking_calls import BlockingCallExecutor
from cluster.health.needs import (
    ConnectedNetwork,
    ForwardingRequirements,
    InterfaceModel,
    connected_networks,
)
from cluster.health.routes import DefaultRoute, default_route, route_faults
from cluster.lease.events import OwnFaults
from cluster.lease.fitness import FAMILIES
from hafw.base.conditions import Condition, fitness
from hafw.base.errors import KernelError
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.nft.nat_anchor import create_nat_anchor
from hafw.kernel.nft.tables import open_query_socket, open_transaction_socket, own_tables_exist
from hafw.kernel.rtnetlink import InterfaceMessage
from hafw.kernel.socket_filter import Op, assemble

WINDOW_NS = 20_000_000
CHECKS_PER_WINDOW_MAX = 5
"""The number of checks of tables and routes in one window. Further ones wait for the next."""
ROUTES_NS = 1_000_000_000
_DEFAULTS = {"0.0.0.0/0": 4, "::/0": 6}
_RECEIVE_BYTES = 65536
_DUMP_TIMEOUT_S = 0.05
_DUMPS = (
    (uapi.RTM_GETLINK, rtnetlink.DUMP_REQUESTS[uapi.RTM_GETLINK]),
    (uapi.RTM_GETADDR, rtnetlink.DUMP_REQUESTS[uapi.RTM_GETADDR]),
    (uapi.RTM_GETNETCONF, bytes([socket.AF_INET, 0, 0, 0])),
    (uapi.RTM_GETNETCONF, bytes([socket.AF_INET6, 0, 0, 0])),
)
_ROUTE_FILTER = assemble(
    [
        (Op.LOAD_BYTE, "", "", netlink.HEADER_BYTES + 1),  # rtm_dst_len, or a rule's dst_len
        (Op.IF_GREATER, "", "pass", 3),
        (Op.LOAD_BYTE, "", "", netlink.HEADER_BYTES + 5),  # rtm_protocol
        (Op.IF_EQUAL, "", "drop", uapi.RTPROT_KERNEL),
        (Op.LOAD_BYTE, "", "", netlink.HEADER_BYTES + 7),  # rtm_type
        (Op.IF_EQUAL, "pass", "drop", uapi.RTN_UNICAST),
    ]
)
"""Passes prefixes up to /3, as 2000::/3 can serve as a default route, and connected routes."""


class HealthMonitor:
    """A monitor of one gateway's interfaces, addresses, routes and tables. It updates `faults`."""

    def __init__(
        self, needs: ForwardingRequirements, executor: BlockingCallExecutor | None = None
    ) -> None:
        self._executor = executor or BlockingCallExecutor()
        self._dump: Future[list[InterfaceMessage] | None] | None = None
        """A running dump. Notifications about interfaces wait for it, as they may be newer."""
        self._machine = InterfaceModel(needs)
        self._routed = [family for family in FAMILIES if family not in needs.routed_by_role]
        self._networks = connected_networks(needs.ports)
        self._unrouted: tuple[tuple[int, Condition], ...] = ()
        """The group and the reason for each missing or competing route."""
        self._defaults: dict[int, DefaultRoute] = {}
        """The default route of each IP version that needs one."""
        self.faults = OwnFaults()
        """The result of the last poll. It does not include the upstream checks."""
        self._devices = _subscribe(uapi.NETLINK_ROUTE, rtnetlink.INTERFACE_GROUPS)
        self._routes = _subscribe(uapi.NETLINK_ROUTE, rtnetlink.ROUTING_GROUPS, _ROUTE_FILTER)
        self._tables = open_transaction_socket()
        self._queries = open_query_socket()
        self._dump_due = self._routes_due = self._tables_due = True
        self._routes_ns = self._window_ns = 0
        self._checks = 0
        self._anchor: socket.socket | None = None
        with suppress(KernelError):  # The table matters only if somebody flushes the ruleset.
            self._anchor = create_nat_anchor()

    def require(self, needs: ForwardingRequirements, networks: list[ConnectedNetwork]) -> None:
        """Change to other needs, whose `connected_networks` are given, and update `faults`."""
        self._machine.require(needs)
        self._routed = [family for family in FAMILIES if family not in needs.routed_by_role]
        self._networks = networks
        self._routes_due = True
        if self._unrouted:
            wanted = self._machine.attached(networks)
            remaining = route_faults(self._machine, wanted)
            self._unrouted = tuple(fault for fault in self._unrouted if fault in remaining)
        self._defaults = {
            family: way for family, way in self._defaults.items() if family in self._routed
        }
        self._update_default_routes()
        self._update_faults()

    def descriptors(self) -> list[int]:
        """Return the file descriptors that the event loop should wait on at the moment."""
        sockets = [] if self._dump else [self._devices]
        if self._checks < CHECKS_PER_WINDOW_MAX:
            sockets += [self._routes, self._tables]
        return [sock.fileno() for sock in sockets]

    def deadline(self) -> int:
        """Return when `poll` has work even without input, or 0 while some is unfinished."""
        is_due = self._dump_due or self._tables_due or self._routes_due
        return 0 if is_due or self._checks >= CHECKS_PER_WINDOW_MAX else self._routes_ns

    def poll(self, ready: Collection[int], now_ns: int) -> bool:
        """Read the `ready` descriptors and run the due checks. Return True if `faults` changed."""
        before = self.faults
        if now_ns >= self._window_ns:
            self._window_ns = now_ns + WINDOW_NS
            self._checks = 0
        if self._devices.fileno() in ready or self._dump_due:
            self._check_devices()
        self._routes_due = _drain(self._routes, ready) or self._routes_due
        self._tables_due = _drain(self._tables, ready) or self._tables_due
        if self._checks < CHECKS_PER_WINDOW_MAX:
            self._check_tables()
            self._check_routes(now_ns)
        return self.faults != before

    def close(self) -> None:
        """Close the netlink sockets that watch this node's health."""
        for sock in (self._devices, self._routes, self._tables, self._queries, self._anchor):
            if sock is not None:
                sock.close()

    def _check_devices(self) -> None:
        """Apply the notifications about interfaces. If any were lost, dump all interfaces."""
        relevant = False
        for datagram in () if self._dump else netlink.notifications(self._devices, _RECEIVE_BYTES):
            self._dump_due = self._dump_due or not datagram
            changes, _ = rtnetlink.parse_interface_datagram(datagram)
            relevant = self._machine.take(changes) or relevant
        if self._dump_due:
            self._dump = self._dump or self._executor.submit(_dump_interfaces)
            if not self._dump.done():
                return
            dumped = self._dump.result()
            self._dump = None
            if dumped is None:
                return  # The next poll tries again.
            self._machine.forget()
            self._machine.take(dumped)
            self._dump_due = False
            relevant = True
        if relevant:
            self._routes_due = True
            self._update_faults()

    def _update_faults(self) -> None:
        """Recompute the dead segments and the reasons for unfitness in `faults`."""
        dead = self._machine.dead()
        absent = self._machine.absent()
        unfit = self._machine.unfit_reasons()
        self.faults = replace(self.faults, dead=dead, absent=absent, unfit=unfit + self._unrouted)

    def _update_default_routes(self) -> None:
        """Recompute in `faults` which default routes are missing or serve no group."""
        self.faults = replace(
            self.faults,
            routeless=self._families_with(DefaultRoute.NONE),
            by_management=self._families_with(DefaultRoute.MANAGEMENT),
            by_own_device=self._families_with(DefaultRoute.OWN_DEVICE),
        )

    def _families_with(self, wanted: DefaultRoute) -> frozenset[int]:
        """Return the IP versions whose default route is of one kind."""
        return frozenset(family for family, way in self._defaults.items() if way is wanted)

    def _check_tables(self) -> None:
        """Check that the policy's tables exist, if a transaction has ended since last time."""
        if not self._tables_due:
            return
        self._checks += 1
        with suppress(KernelError):  # For example ENOMEM. The check stays due.
            self.faults = replace(self.faults, unfiltered=not own_tables_exist(self._queries))
            self._tables_due = False

    def _check_routes(self, now_ns: int) -> None:
        """Check the default and connected routes, after a change or else once a second."""
        if not self._routes_due and now_ns < self._routes_ns:
            return
        self._checks += 1
        self._routes_due = False
        self._routes_ns = now_ns + ROUTES_NS
        wanted = self._machine.attached(self._networks)
        self._checks += len(wanted) // CHECKS_PER_WINDOW_MAX
        unrouted = route_faults(self._machine, wanted)
        defaults = {family: default_route(self._machine, family) for family in self._routed}
        for _, why in unrouted:
            if why.kind is fitness.ROUTE_COMPETES:
                family = _DEFAULTS.get(str(why.fields["network"]))
                if family in defaults:  # The segment's route is hidden, not missing.
                    defaults[family] = DefaultRoute.OWN_DEVICE
        self._defaults = defaults
        self._update_default_routes()
        if unrouted != self._unrouted:
            self._unrouted = unrouted
            self._update_faults()


def competing_routes(needs: ForwardingRequirements) -> list[Condition]:
    """Return the routes that would make a node with these needs unfit now. Raises KernelError."""
    dumped = _dump_interfaces()
    if dumped is None:
        raise KernelError(errno.EIO, "a list of the devices", "rtnetlink")
    machine = InterfaceModel(needs)
    machine.take(dumped)
    faults = route_faults(machine, machine.attached(connected_networks(needs.ports)))
    return list(dict.fromkeys(why for _, why in faults if why.kind is fitness.ROUTE_COMPETES))


def _subscribe(protocol: int, groups: Iterable[int], program: bytes = b"") -> socket.socket:
    """Open a non-blocking netlink socket in multicast groups, with an optional BPF filter."""
    return netlink.open_socket(protocol, groups, timeout_s=0, filter_program=program)


def _drain(sock: socket.socket, ready: Collection[int]) -> bool:
    """Discard the notifications on a socket, and return True if the socket was `ready`."""
    if sock.fileno() not in ready:
        return False
    for _ in netlink.notifications(sock, netlink.HEADER_BYTES):
        pass
    return True


def _dump_interfaces() -> list[InterfaceMessage] | None:
    """Return all links, addresses and forwarding settings, or None if a dump fails."""
    found: list[InterfaceMessage] = []
    for kind, body in _DUMPS:
        with netlink.open_socket(uapi.NETLINK_ROUTE, timeout_s=_DUMP_TIMEOUT_S) as sock:
            try:
                for received in netlink.dump_datagrams(sock, kind, body, check_done=False):
                    parsed = (rtnetlink.parse_interface_message(*message) for message in received)
                    found += filter(None, parsed)
            except OSError as error:
                if error.errno != errno.EOPNOTSUPP:  # The kernel has no IPv6.
                    return None
    return found
