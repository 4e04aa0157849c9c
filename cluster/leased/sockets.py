"""The UDP sockets of the lease loop, for heartbeats. Shell.

Each link and segment has its own UDP socket, bound to its device, so that the routing table cannot
move a heartbeat to another path. A datagram for all nodes is sent by multicast (switches always
flood 224.0.0.0/24). Some networks drop multicast, so it is also sent by unicast to each peer that
has not confirmed the multicast (ADR 0002). A datagram for one peer is sent by unicast.
`cluster.leased.heartbeat_paths` chooses the paths, and `cluster.leased.unicast_copies` limits the
ARP that unicast causes on segments.

Routed links and IPv6 links carry only unicast. Their sockets are also bound to the link's address,
because the interface may have other addresses and other links. The same applies to a link on a
segment, whose socket also has a filter that drops what does not come from a peer's address.

An error on one path is counted and never ends the loop, since cables get pulled and devices get
recreated. The socket of a recreated device is bound again within `_REBIND_NS`.
"""

from __future__ import annotations

import ctypes
import ipaddress
import socket
import struct
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future
from functools import cache

from cluster.blocking_calls import BlockingCallExecutor
from cluster.lease.wire import DATAGRAM_BYTES_MAX, MAGIC
from cluster.leased.heartbeat_paths import PathPlan, PathRotation
from cluster.leased.meters import FirstCopy
from cluster.leased.unicast_copies import UnicastCopies
from hafw.kernel.device_list import index_of
from hafw.kernel.neighbours.budget import ArpBudget
from hafw.kernel.socket_filter import Op, assemble, attach_filter, peer_filter

_REBIND_NS = 200_000_000
_DRAIN_MAX = 64
"""Datagrams read from one socket per wake-up, so that a flood cannot stall the loop."""
_SO_BINDTODEVICE = 25
_SO_DETACH_FILTER = 27
_UDP_HEADER_BYTES = 8
_IP_PKTINFO = 8
_IP_FREEBIND = 15
_PKTINFO_SPACE = socket.CMSG_SPACE(12)
_DESTINATION_AT = 8
"""The offset of `ipi_addr`, the datagram's destination address, in `struct in_pktinfo` (ip(7))."""
_RECEIVE_BYTES = DATAGRAM_BYTES_MAX + 1
"""One byte more than allowed, so that an oversized datagram is detected."""
RECENT_MAX = 256
"""Datagrams remembered, so that their copies from other paths are dropped by comparing bytes."""
_PRIORITY = 6
_TOS_CS6 = 0xC0
_libc = ctypes.CDLL(None)

Copy = tuple[bytes, str, bool]
"""A received datagram, the name of its path, and whether it came by multicast."""


def heartbeat_filter(cluster_id: int) -> bytes:
    """Return a socket filter that passes only datagrams with this cluster's heartbeat header."""
    return assemble(
        [
            (Op.LOAD_HALF, "", "", _UDP_HEADER_BYTES),
            (Op.IF_EQUAL, "", "drop", int.from_bytes(MAGIC)),
            (Op.LOAD_WORD, "", "", _UDP_HEADER_BYTES + 4),
            (Op.IF_EQUAL, "pass", "drop", cluster_id),
        ]
    )


def _join(opened: socket.socket, request: bytes) -> bool:
    """Join a multicast group and return True on success. ctypes releases the GIL meanwhile."""
    option = socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP
    return not _libc.setsockopt(opened.fileno(), *option, request, len(request))


@cache
def _sockaddr(address: str, port: int) -> bytes:
    """Return a `struct sockaddr_in` or a `struct sockaddr_in6`."""
    if ":" in address:
        octets = socket.inet_pton(socket.AF_INET6, address)
        return struct.pack("=HH4x16s4x", socket.AF_INET6, socket.htons(port), octets)
    return struct.pack("=HH4s8x", socket.AF_INET, socket.htons(port), socket.inet_aton(address))


class _PathSocket:
    """The UDP socket of one heartbeat path, reopened when its device is recreated."""

    def __init__(
        self,
        plan: PathPlan,
        multicast: str,
        port: int,
        executor: BlockingCallExecutor,
        copies: UnicastCopies,
    ) -> None:
        self._copies = copies
        self._executor = executor
        self._joined: Future[bool] | None = None
        self._multicast = multicast
        self._group = ipaddress.IPv4Address(multicast).packed
        self._port = port
        self.socket: socket.socket | None = None
        self._ifindex = 0
        self._filter = b""
        self._admitted = plan.peers
        """The peers whose addresses the filter of a link on a segment lets pass."""
        self.use(plan)

    def use(self, plan: PathPlan) -> None:
        """Take the name and the peers of a plan for this socket's device."""
        self.plan = plan
        port = self._port
        self._peers = {node: (address, port) for node, address in plan.peers.items()}

    def check(self, counters: Counter[str]) -> None:
        """Open the socket, or reopen it if its device was recreated or the join failed."""
        try:
            ifindex = index_of(self.plan.device)
        except OSError:
            return  # For example ENOMEM: try again at the next check.
        if self._joined is not None and self._joined.done() and not self._joined.result():
            counters["path_open_failed"] += 1
            self.close()
            return
        if ifindex == self._ifindex and (self.socket is not None or not ifindex):
            if self.plan.on_segment and self._admitted != self.plan.peers:
                self._replace_filter(self._filter, counters)
            return
        self.close()
        self._ifindex = ifindex
        if not ifindex:
            counters["paths_lost"] += 1
            return
        try:
            self.socket = self._open(ifindex)
        except OSError:
            counters["path_open_failed"] += 1

    def _open(self, ifindex: int) -> socket.socket:
        """Create the socket on the device, and start joining the path's multicast group."""
        source = self.plan.unicast_from
        family = socket.AF_INET6 if ":" in source else socket.AF_INET
        opened = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            # Bind the device first, so that the port does not clash with other paths' sockets.
            opened.setsockopt(
                socket.SOL_SOCKET, _SO_BINDTODEVICE, self.plan.device.encode() + b"\0"
            )
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, _PRIORITY)
            if family == socket.AF_INET6:
                opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, _TOS_CS6)
            else:
                opened.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, _TOS_CS6)
            if self.plan.on_segment:
                attach_filter(opened, peer_filter(self.plan.peers.values()))
                self._admitted = self.plan.peers
            if source:
                opened.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)  # It may be added later.
                opened.bind((source, self._port))
                return opened
            opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
            opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
            opened.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
            # struct ip_mreqn: group, address, ifindex.
            request = struct.pack("=4s4si", self._group, b"\0" * 4, ifindex)
            opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, request)
            opened.bind(("", self._port))
        except OSError:
            opened.close()
            raise
        self._joined = self._executor.submit(_join, opened, request)
        return opened

    def send(
        self, datagram: bytes, to: int, multicast_only: Collection[int], counters: Counter[str]
    ) -> None:
        """Send to node `to`. If that is 0, send to the group and the peers that need a copy."""
        if self.socket is None:
            return
        group = self._multicast, self._port
        for target in self.targets(to, multicast_only):
            flags: int | None = 0
            if not self.plan.link and target != group:
                flags = self._copies.flags((self.plan.device, target[0]), time.monotonic_ns())
            try:
                if flags is not None:
                    self.socket.sendto(datagram, flags, target)
                elif to:  # The other nodes ignore what is not addressed to them.
                    self.socket.sendto(datagram, group)
            except OSError:
                counters["send_errors"] += 1

    def targets(self, to: int, multicast_only: Collection[int]) -> list[tuple[str, int]]:
        """Return the addresses to which `send` sends."""
        if to:
            return [self._peers[to]] if to in self._peers else []
        if self.plan.unicast_from:
            return list(self._peers.values())
        copies = [endpoint for node, endpoint in self._peers.items() if node not in multicast_only]
        return [(self._multicast, self._port), *copies]

    def receive(self, into: list[Copy], counters: Counter[str]) -> None:
        """Append up to `_DRAIN_MAX` waiting datagrams to `into`."""
        if self.socket is None:
            return
        take = self.socket.recvmsg
        name = self.plan.name
        for _ in range(_DRAIN_MAX):
            try:
                datagram, control, _, _ = take(_RECEIVE_BYTES, _PKTINFO_SPACE)
            except BlockingIOError:
                return
            except OSError:
                counters["receive_errors"] += 1  # For example ENETDOWN, reported once.
                return
            by_multicast = bool(control) and control[0][2][_DESTINATION_AT:] == self._group
            into.append((datagram, name, by_multicast))
            if not self.plan.link:
                now_ns = time.monotonic_ns()
                self._copies.on_received(self.plan.device, now_ns, by_multicast=by_multicast)

    def set_filter(self, program: bytes, counters: Counter[str]) -> None:
        """Attach a socket filter, or detach it if `program` is empty. The peer filter stays."""
        if program != self._filter:
            self._replace_filter(program, counters)

    def _replace_filter(self, program: bytes, counters: Counter[str]) -> None:
        """Give the socket a filter for `program` and, on a segment, for the plan's peers."""
        if self.socket is None:
            return
        try:
            if self.plan.on_segment:
                attach_filter(self.socket, peer_filter(self.plan.peers.values(), program))
            elif program:
                attach_filter(self.socket, program)
            else:
                self.socket.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
        except OSError:  # For example ENOMEM. Reading is paced with or without the filter.
            counters["receive_errors"] += 1
        else:
            self._filter = program
            self._admitted = self.plan.peers

    def close(self) -> None:
        """Close this heartbeat path's socket in the background, since closing may block."""
        if self.socket is not None:
            self._executor.submit(self.socket.close)
            self.socket = self._joined = None
            self._filter = b""


class LinkSockets:
    """The heartbeat sockets of all links and segments of this node."""

    def __init__(
        self,
        plans: list[PathPlan],
        *,
        multicast: str,
        port: int,
        counters: Counter[str],
        executor: BlockingCallExecutor | None = None,
        budget: ArpBudget | None = None,
    ) -> None:
        self._counters = counters
        self._address = (multicast, port)
        self._executor = executor or BlockingCallExecutor()
        self._copies = UnicastCopies(budget or ArpBudget(), self._executor)
        self._paths: list[_PathSocket] = []
        self.use(plans)

    def use(self, plans: list[PathPlan]) -> None:
        """Use these paths from the next `check` on. A device that stays keeps its socket."""
        old = {(path.plan.device, path.plan.unicast_from): path for path in self._paths}
        self._paths = []
        self._copies.use(plans)
        for plan in plans:
            kept = old.pop((plan.device, plan.unicast_from), None)
            path = kept or _PathSocket(plan, *self._address, self._executor, self._copies)
            path.use(plan)
            self._paths.append(path)
        for path in old.values():
            path.close()
        self._links = [path for path in self._paths if path.plan.link]
        self.link_numbers = {path.plan.name: number for number, path in enumerate(self._links)}
        self._turns = PathRotation(plans)
        self._check_ns = 0
        self._by_fd: dict[int, _PathSocket] = {}

    def check(self, now_ns: int) -> bool:
        """Reopen the sockets of recreated devices. Return False if no check was due yet."""
        if now_ns < self._check_ns:
            return False
        self._check_ns = now_ns + _REBIND_NS
        for path in self._paths:
            path.check(self._counters)
        self._by_fd = {
            path.socket.fileno(): path for path in self._paths if path.socket is not None
        }
        return True

    def is_from_peer(self, path: str, fault: str) -> bool:
        """Return True if a rejected datagram must still have come from a node of this cluster.

        That is so if it was signed with our key, or if it has our header and came over a link,
        on which a gateway's ruleset accepts only the peers' addresses.
        """
        links = self.link_numbers
        return fault == "malformed" or (fault in ("bad_tag", "wrong_version") and path in links)

    def could_be_forged(self, path: str, fault: str) -> bool:
        """Return True if a host with a peer's address could have sent what `is_from_peer` accepts.

        Such a datagram may explain a peer's silence to the operator, but must not reach the core.
        """
        return fault != "malformed" and self._links[self.link_numbers[path]].plan.on_segment

    def descriptors(self) -> Iterable[int]:
        """Return the file descriptors of the sockets that were open at the last `check`."""
        return self._by_fd

    def name_of(self, descriptor: int) -> str:
        """Return the name of a descriptor's path, or "" if it is no heartbeat socket."""
        path = self._by_fd.get(descriptor)
        return "" if path is None else path.plan.name

    def filter_only(self, descriptors: Collection[int], program: bytes) -> None:
        """Attach a socket filter to these descriptors, and detach it from all others."""
        for descriptor, path in self._by_fd.items():
            path.set_filter(program if descriptor in descriptors else b"", self._counters)

    def plans(self) -> list[PathPlan]:
        """Return the plan of each path, which includes the peers on it."""
        return [path.plan for path in self._paths]

    def send(
        self,
        datagram: bytes,
        to: int,
        *,
        everywhere: bool = True,
        multicast_only: Collection[int] = (),
    ) -> None:
        """Send to node `to` (0 for all), over every path or over the next in the round robin.

        The peers in `multicast_only` get no unicast copy of a datagram for all nodes.
        """
        if everywhere:
            for path in self._paths:
                path.send(datagram, to, multicast_only, self._counters)
        else:
            for place in self._turns.next(to):
                self._paths[place].send(datagram, to, multicast_only, self._counters)

    def send_pulse(self, datagram: bytes, multicast_only: Collection[int], to: int = 0) -> None:
        """Send to node `to` (0 for all), over the links only."""
        for path in self._links:
            path.send(datagram, to, multicast_only, self._counters)

    def pulse_targets(
        self, multicast_only: Collection[int], to: int = 0
    ) -> list[tuple[int, bytes]]:
        """Return the descriptor and the address of each copy that `send_pulse` would send."""
        return [
            (path.socket.fileno(), _sockaddr(*target))
            for path in self._links
            if path.socket is not None
            for target in path.targets(to, multicast_only)
        ]

    def link_fds(self) -> list[int]:
        """Return the descriptor of each link, or -1 if its socket is closed."""
        return [-1 if path.socket is None else path.socket.fileno() for path in self._links]

    def receive(self, ready: Iterable[int]) -> list[tuple[bytes, str]]:
        """Read the `ready` sockets and return (datagram, path name) pairs. Ignore foreign fds."""
        return [(datagram, path) for datagram, path, _ in self.receive_copies(ready)]

    def receive_copies(
        self, ready: Iterable[int], counts: dict[int, int] | None = None
    ) -> list[Copy]:
        """Read the `ready` sockets like `receive`, and also tell multicast from unicast.

        The number of datagrams from each heartbeat socket is stored in `counts`.
        """
        datagrams: list[Copy] = []
        for descriptor in ready:
            path = self._by_fd.get(descriptor)
            if path is not None:
                before = len(datagrams)
                path.receive(datagrams, self._counters)
                if counts is not None:
                    counts[descriptor] = len(datagrams) - before
        return datagrams

    def close(self) -> None:
        """Close the sockets of all heartbeat paths."""
        for path in self._paths:
            path.close()


class DuplicateCache:
    """A bounded cache of the last authenticated datagrams, used to drop duplicates."""

    def __init__(self) -> None:
        self._known: dict[bytes, FirstCopy] = {}
        self._order: deque[bytes] = deque()
        self.find: Callable[[bytes], FirstCopy | None] = self._known.get
        """Look up a datagram's first copy. This is the dict's own method, to save a call."""

    def add(self, datagram: bytes, first: FirstCopy) -> None:
        """Remember a received datagram, so that its copies from other paths are recognized."""
        self._known[datagram] = first
        self._order.append(datagram)
        if len(self._order) > RECENT_MAX:
            self._known.pop(self._order.popleft(), None)
