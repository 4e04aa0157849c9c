"""What the kernel says at once of what this machine needs to forward. Shell.

====================== =============================== ===========================================
told by                of                              then
====================== =============================== ===========================================
rtnetlink              devices, addresses, forwarding  `cluster.machine.needs` judges
rtnetlink, filtered    short prefixes, the kernel's    is there a default route, and one to the
                       own routes, rules               hosts of each segment?
nfnetlink, filtered    the end of a transaction of     are hafw's tables there?
                       nftables
====================== =============================== ===========================================

A router may have a million routes, and its packet filter a thousand changes a second. So a classic
BPF program on each of the other two sockets lets only such messages pass as may matter, and what
they tell is looked at a few times a heartbeat at most. The kernel says nothing of IPv4 routes that
go with their device, address or nexthop object: they are looked at after each news of these, and
once a second.

Even so a packet may come between the loss of the tables and the end of the gate. So that it ends
no connection, established flows stay translated while the watch lives (`hafw.kernel.nat_anchor`).
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress

from msgspec.structs import replace

from cluster.errands import Errands
from cluster.lease.events import OwnFaults
from cluster.lease.fitness import FAMILIES
from cluster.machine.needs import Machine, Needs, networks
from cluster.machine.route_lookup import has_default_route, matching_prefixes
from cluster.machine.rtnetlink import Seen, parse
from hafw.errors import KernelError
from hafw.kernel.nat_anchor import hold_translations
from hafw.kernel.netlink import NETLINK_NETFILTER, NFTABLES, message
from hafw.kernel.nft_tables import asking_socket, own_tables_exist
from hafw.socket_filter import assemble, attach_filter

WINDOW_NS = 20_000_000
LOOKS_MAX = 5
"""Looks at tables, and at routes, in one window; the next window makes up for the rest."""
ROUTES_NS = 1_000_000_000
_RECEIVE_BYTES = 65536
_HEADER_BYTES = 16
_DRAIN_MAX = 64
"""Messages taken a wake-up; the rest waits for the next."""
_DUMP_MAX = 4096
_DUMP_S_MAX = 0.05
_LINK, _IPV4_IFADDR, _IPV4_ROUTE, _IPV6_IFADDR, _IPV6_ROUTE = 1, 5, 7, 9, 11
_IPV4_RULE, _IPV6_RULE = 8, 19
_IPV4_NETCONF, _IPV6_NETCONF = 24, 25
_NFTABLES = 7
_NLM_F_REQUEST, _NLM_F_DUMP = 0x1, 0x300
_GETLINK, _GETADDR, _GETNETCONF = 18, 22, 82
_DUMPS = (
    (_GETLINK, bytes(16)),
    (_GETADDR, bytes(8)),
    (_GETNETCONF, bytes([socket.AF_INET, 0, 0, 0])),
    (_GETNETCONF, bytes([socket.AF_INET6, 0, 0, 0])),
)
_LOAD_HALF, _LOAD_BYTE, _IF_EQUAL, _IF_ABOVE = 0x28, 0x30, 0x15, 0x25
_GENERATION = socket.htons(NFTABLES | 15)
"""NFT_MSG_NEWGEN of nf_tables, one a transaction, in a message of its own (net/netfilter/
nf_tables_api.c, nf_tables_gen_notify). BPF reads in network order what netlink writes in ours."""
_TRANSACTIONS = assemble([(_LOAD_HALF, "", "", 4), (_IF_EQUAL, "pass", "drop", _GENERATION)])
_FEW_ROUTES = assemble(
    [
        (_LOAD_BYTE, "", "", _HEADER_BYTES + 1),
        (_IF_ABOVE, "", "pass", 3),
        (_LOAD_BYTE, "", "", _HEADER_BYTES + 5),
        (_IF_EQUAL, "", "drop", 2),  # RTPROT_KERNEL
        (_LOAD_BYTE, "", "", _HEADER_BYTES + 7),
        (_IF_EQUAL, "pass", "drop", 1),  # RTN_UNICAST
    ]
)
"""Byte 1 of rtmsg is the length of the destination's prefix, as in a rule's message. 2000::/3 is
IPv6's other default. The kernel's own routes to hosts are those of addresses."""


class MachineWatch:
    """Of one gateway, in the network namespace of who makes it."""

    def __init__(self, needs: Needs, errands: Errands | None = None) -> None:
        self._errands = errands or Errands()
        self._dump: Future[list[Seen] | None] | None = None
        """While one is under way, news of devices waits: it may be newer."""
        self._machine = Machine(needs)
        self._routed = [family for family in FAMILIES if family not in needs.routed_by_role]
        self._networks = networks(needs.ports)
        self._lost: tuple[tuple[int, str], ...] = ()
        """(group, why) of each network without a route."""
        self.faults = OwnFaults()
        """As of the last look; it knows nothing of upstream checks."""
        groups = (_LINK, _IPV4_IFADDR, _IPV6_IFADDR, _IPV4_NETCONF, _IPV6_NETCONF)
        self._devices = _listen(socket.NETLINK_ROUTE, groups)
        routing = (_IPV4_ROUTE, _IPV6_ROUTE, _IPV4_RULE, _IPV6_RULE)
        self._routes = _listen(socket.NETLINK_ROUTE, routing, _FEW_ROUTES)
        self._tables = _listen(NETLINK_NETFILTER, (_NFTABLES,), _TRANSACTIONS)
        self._asking = asking_socket()
        self._dump_due = self._routes_due = self._tables_due = True
        self._routes_ns = self._window_ns = 0
        self._looks = 0
        self._anchor: socket.socket | None = None
        with suppress(KernelError):  # Without it a flush may cost connections, and no more.
            self._anchor = hold_translations()

    def descriptors(self) -> list[int]:
        """What may wake the loop now."""
        listening = [] if self._dump else [self._devices]
        if self._looks < LOOKS_MAX:
            listening += [self._routes, self._tables]
        return [at.fileno() for at in listening]

    def look(self, ready: Collection[int], now_ns: int) -> bool:
        """Whether `faults` are others than before. `ready`: descriptors with something to read."""
        before = self.faults
        if now_ns >= self._window_ns:
            self._window_ns, self._looks = now_ns + WINDOW_NS, 0
        if self._devices.fileno() in ready or self._dump_due:
            self._take_devices()
        self._routes_due = self._drained(self._routes, ready) or self._routes_due
        self._tables_due = self._drained(self._tables, ready) or self._tables_due
        if self._looks < LOOKS_MAX:
            self._take_tables()
            self._take_routes(now_ns)
        return self.faults != before

    def close(self) -> None:
        for at in (self._devices, self._routes, self._tables, self._asking, self._anchor):
            if at is not None:
                at.close()

    # ---- devices, addresses, forwarding -------------------------------------------------------

    def _take_devices(self) -> None:
        matters = False
        for buffer in () if self._dump else self._read(self._devices):
            matters = self._machine.take(parse(buffer)[0]) or matters
        if self._dump_due:
            self._dump = self._dump or self._errands.send(_dump_all)
            if not self._dump.done():
                return
            told, self._dump = self._dump.result(), None
            if told is None:
                return  # Tried again at the next turn.
            self._machine.forget()
            self._machine.take(told)
            self._dump_due, matters = False, True
        if matters:
            self._routes_due = True
            self._judge()

    def _judge(self) -> None:
        dead, absent, unfit = self._machine.dead(), self._machine.absent(), self._machine.unfit()
        self.faults = replace(self.faults, dead=dead, absent=absent, unfit=unfit + self._lost)

    def _read(self, listening: socket.socket) -> Iterator[bytes]:
        for _ in range(_DRAIN_MAX):
            try:
                yield listening.recv(_RECEIVE_BYTES)
            except BlockingIOError:
                return
            except OSError as error:  # ENOBUFS: something was missed.
                if listening is self._devices and error.errno == errno.ENOBUFS:
                    self._dump_due = True

    # ---- routes and tables --------------------------------------------------------------------

    def _drained(self, listening: socket.socket, ready: Collection[int]) -> bool:
        """Whether there was something: what it was does not matter."""
        if listening.fileno() not in ready:
            return False
        for _ in self._read(listening):
            pass
        return True

    def _take_tables(self) -> None:
        if not self._tables_due:
            return
        self._looks += 1
        with suppress(KernelError):  # E.g. ENOMEM: not known now, asked again.
            self.faults = replace(self.faults, unfiltered=not own_tables_exist(self._asking))
            self._tables_due = False

    def _take_routes(self, now_ns: int) -> None:
        if not self._routes_due and now_ns < self._routes_ns:
            return
        self._looks += 1
        self._routes_due, self._routes_ns = False, now_ns + ROUTES_NS
        routeless = frozenset(family for family in self._routed if not has_default_route(family))
        self.faults = replace(self.faults, routeless=routeless)
        wanted = self._machine.attached(self._networks)
        lengths = matching_prefixes([network.host for network in wanted])
        self._looks += len(wanted) // LOOKS_MAX
        lost = tuple(
            (network.group, network.why)
            for network, length in zip(wanted, lengths, strict=True)
            if length is not None and length < network.own[1]
        )
        if lost != self._lost:
            self._lost = lost
            self._judge()


def _listen(protocol: int, groups: Sequence[int], program: bytes = b"") -> socket.socket:
    """A netlink socket in multicast groups, with a filter."""
    made = socket.socket(
        socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK, protocol
    )
    if program:
        attach_filter(made, program)
    made.bind((0, sum(1 << (group - 1) for group in groups)))
    return made


def _dump_all() -> list[Seen] | None:
    """All devices, addresses and forwarding; None if the kernel does not say in time."""
    told: list[Seen] = []
    for kind, body in _DUMPS:
        with _listen(socket.NETLINK_ROUTE, ()) as asking:
            asking.settimeout(_DUMP_S_MAX)
            try:
                asking.send(message(kind, _NLM_F_REQUEST | _NLM_F_DUMP, body))
                for _ in range(_DUMP_MAX):
                    seen, ended = parse(asking.recv(_RECEIVE_BYTES))
                    told += seen
                    if ended:
                        break
            except OSError:
                return None
    return told
