"""Computes how this node would route a flow, in a form that nodes can compare. Shell.

The kernel is asked for each direction, as by `ip route get TO from FROM iif DEVICE`. Its answer
includes a group's own routes, those of routing daemons, `ip rule` and rp_filter. A flow's
*path* is one number: the two segments by which its packets arrive, and a checksum of the answers.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections import deque
from collections.abc import Iterable, Iterator
from zlib import crc32

import msgspec

from hafw.flow import IPPROTO_TCP, IPPROTO_UDP, FlowEntry, Tuple
from hafw.kernel.device_list import index_of
from hafw.kernel.netlink import attribute, attributes, dump, message
from sync.handoff.ipsec import (
    NETLINK_XFRM,
    XFRMGRP_EXPIRE,
    XFRMGRP_POLICY,
    IpsecPolicies,
    read_selectors,
)
from sync.handoff.site import Site

IPSEC = "flows that an IPsec policy covers stay on the director"
NO_SEGMENT = "flows that are not routed to a segment of the group stay on the director"
MANY_MARKS = "flows stay on the director because `ip rule` tests too many marks"
MARKS_MAX = 16
LOOKUPS_PER_TICK = 160
"""The limit on route lookups when flows are rechecked. A lookup takes about 15 microseconds."""
RECHECK_PAUSE_S = 0.1
"""The pause between two passes over all flows, however often routes change."""
UPLINK_IDS, UPLINK_SHIFT = 0x7F, 8
"""The place of an uplink's id in the ct mark, as in `hafw.policy.file.marks`."""
OF_UPLINKS = 141
"""The protocol of the uplinks' rules, as in `hafw.kernel.rules`."""

# linux/rtnetlink.h and linux/fib_rules.h.
_NEWROUTE, _GETROUTE, _NEWRULE, _DELRULE, _GETRULE = 24, 26, 32, 33, 34
_DST, _SRC, _IIF, _OIF, _GATEWAY, _MARK, _VIA, _ENCAP = 1, 2, 3, 4, 5, 16, 18, 22
_IP_PROTO, _SPORT, _DPORT = 27, 28, 29
_FRA_FWMARK, _FRA_PROTOCOL = 10, 21
_REQUEST, _UNICAST, _LINK_MESSAGES = 1, 1, (16, 17)
_GROUPS = sum(1 << group - 1 for group in (1, 5, 7, 8, 9, 11, 19, 24, 25, 32))
"""RTNLGRP_*: links; addresses, routes, rules and settings of both families; next hops. The kernel
removes the IPv4 routes of a link or an address without a message of their own."""
_EVENTS_PER_POLL = 64
_NO_ROUTE, _OTHER_DEVICE = b"none", b"other"


class RoutedFlow(msgspec.Struct, frozen=True):
    """The facts about a flow that decide its routes."""

    orig: Tuple
    reply: Tuple
    uplink: int
    ingress: int
    """The segments by which the two directions arrive: one byte each, the original one first."""

    @classmethod
    def of(cls, entry: FlowEntry, ingress: int) -> RoutedFlow:
        return cls(entry.key.orig, entry.reply, entry.mark >> UPLINK_SHIFT & UPLINK_IDS, ingress)


def ingress_of(path: int) -> int:
    """Extract the two ingress segments, one byte each, from a flow's path number."""
    return path >> 32 & 0xFFFF


def _netlink(protocol: int, groups: int = 0) -> socket.socket:
    """Open a non-blocking netlink socket that is subscribed to `groups`."""
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
    opened.bind((0, groups))
    return opened


def _event_kinds(events: socket.socket) -> set[int]:
    """Read pending events and return their message types. 0 stands for events that were lost."""
    kinds = set()
    for _ in range(_EVENTS_PER_POLL):
        try:
            kinds.add(struct.unpack_from("=H", events.recv(16), 4)[0])
        except BlockingIOError:
            break
        except OSError:
            kinds.add(0)
    return kinds


class Routing:
    """A view of this node's routes and IPsec policies that computes the path of a flow.

    The constructor raises OSError or KernelError.
    """

    def __init__(self, site: Site) -> None:
        self._site = site
        self._requests = _netlink(socket.NETLINK_ROUTE)
        self._route_events = _netlink(socket.NETLINK_ROUTE, _GROUPS)
        self._ipsec_events: socket.socket | None = None
        try:
            self._ipsec_events = _netlink(NETLINK_XFRM, XFRMGRP_POLICY | XFRMGRP_EXPIRE)
        except OSError as error:
            if error.errno != errno.EPROTONOSUPPORT:
                raise
        self.version = 0
        """A counter that grows whenever the path of a flow may have changed."""
        self.ipsec_version = 0
        """The `version` at which an IPsec policy was added last."""
        self._ipsec = IpsecPolicies()
        self._failed = False
        self._read({0}, ipsec=True)

    def poll(self) -> None:
        """Read the kernel's routing and IPsec events, and raise `version` if there were any.

        Raises KernelError; the next call then tries again.
        """
        kinds = _event_kinds(self._route_events)
        ipsec = self._ipsec_events is not None and bool(_event_kinds(self._ipsec_events))
        failed, self._failed = self._failed, True
        self._read({0} if failed else kinds, ipsec=ipsec or failed)
        self._failed = False

    def _read(self, kinds: set[int], *, ipsec: bool) -> None:
        """Reload the devices, marks and IPsec policies that events of these types may have
        changed.
        """
        self.version += bool(kinds)
        if not kinds.isdisjoint((0, *_LINK_MESSAGES)):
            segments = self._site.segments
            self._own = [index_of(segment.device) for segment in segments]
            self._virtual = [index_of(segment.virtual) for segment in segments]
            self._places = {index: place for place, index in enumerate(self._own) if index}
        if not kinds.isdisjoint((0, _NEWRULE, _DELRULE)):
            self._read_marks()
        if ipsec and (selectors := read_selectors()) != self._ipsec.selectors:
            self.version += 1
            if selectors - self._ipsec.selectors:
                self.ipsec_version = self.version
            self._ipsec = IpsecPolicies(selectors)

    def _read_marks(self) -> None:
        """Read the packet marks that `ip rule` tests.

        Which of them nftables gives a flow's packets is known only for uplinks. So the routes are
        compared for each of the other marks.
        """
        marks, uplinks = {0}, set[int]()
        for kind, body in dump(socket.NETLINK_ROUTE, _GETRULE, bytes(12), "rules for routes"):
            found = attributes(body[12:]) if kind == _NEWRULE else {}
            if _FRA_FWMARK in found:
                of_uplink = found.get(_FRA_PROTOCOL) == bytes([OF_UPLINKS])
                (uplinks if of_uplink else marks).add(struct.unpack("=I", found[_FRA_FWMARK])[0])
        self._marks, self._uplink_marks = sorted(marks), uplinks

    @property
    def flows_per_tick(self) -> int:
        """The number of flows whose paths can be checked in one tick."""
        return LOOKUPS_PER_TICK // (2 * min(len(self._marks), MARKS_MAX))

    def path(self, flow: RoutedFlow, *, as_director: bool) -> int | str:
        """Return the flow's path, which is never 0, or the reason why the flow must not move.

        A director receives packets by the virtual MAC devices, an owner by the segments' own.
        """
        if self._ipsec.cover(flow.orig, flow.reply):
            return IPSEC
        if len(self._marks) > MARKS_MAX:
            return MANY_MARKS
        devices = self._virtual if as_director else self._own
        uplink = flow.uplink << 24 if flow.uplink << 24 in self._uplink_marks else 0
        first, second = divmod(flow.ingress, 256)
        checksum = 0
        for place, sent, answered in (
            (first, flow.orig, flow.reply),
            (second, flow.reply, flow.orig),
        ):
            if place >= len(devices) or not devices[place]:
                return NO_SEGMENT
            request = _request(sent, answered, devices[place])
            hops = {mark: self._next_hop(request, mark | uplink) for mark in self._marks}
            if _OTHER_DEVICE in hops.values() or set(hops.values()) == {_NO_ROUTE}:
                return NO_SEGMENT
            # A mark that changes nothing for this flow need not be known to the other node.
            distinct = [(mark, hop) for mark, hop in hops.items() if not mark or hop != hops[0]]
            checksum = crc32(b"".join(mark.to_bytes(4) + hop for mark, hop in distinct), checksum)
        return 1 << 48 | flow.ingress << 32 | checksum

    def _next_hop(self, request: bytes, mark: int) -> bytes:
        """Return the segment, the router and the encapsulation of the route."""
        request += attribute(_MARK, struct.pack("=I", mark))
        try:
            self._requests.send(message(_GETROUTE, _REQUEST, request))
            answer = self._requests.recv(4096)  # Netlink has answered when `send` returns.
        except OSError:
            return _NO_ROUTE
        if struct.unpack_from("=H", answer, 4)[0] != _NEWROUTE or answer[23] != _UNICAST:
            return _NO_ROUTE
        found = attributes(answer[28:])
        place = self._places.get(struct.unpack("=I", found.get(_OIF, bytes(4)))[0])
        if place is None:
            return _OTHER_DEVICE
        return bytes([place]) + b"".join(found.get(key, b"") for key in (_GATEWAY, _VIA, _ENCAP))


def _request(sent: Tuple, answered: Tuple, ifindex: int) -> bytes:
    """Build the RTM_GETROUTE request for one direction of a flow.

    A packet is routed after its destination has been translated, and before its source is.
    """
    bits = 8 * len(sent.src)
    request = struct.pack("=8BI", sent.family, bits, bits, *bytes(5), 0)
    request += attribute(_SRC, sent.src) + attribute(_DST, answered.src)
    request += attribute(_IIF, struct.pack("=I", ifindex))
    request += attribute(_IP_PROTO, bytes([sent.proto]))
    if sent.proto in (IPPROTO_TCP, IPPROTO_UDP):
        request += attribute(_SPORT, sent.sport.to_bytes(2))
        request += attribute(_DPORT, answered.sport.to_bytes(2))
    return request


class Recheck:
    """A pass over all flows after a routing change, made in bounded steps."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._left: deque[int] = deque()
        self._begun = self.done = routing.version
        """The `Routing.version` against which every flow has been checked."""
        self._next_at = 0.0

    @property
    def busy(self) -> bool:
        """Whether a pass is in progress."""
        return bool(self._left)

    def step(self, flows: Iterable[int], *, now: float) -> Iterator[int]:
        """Yield the numbers of the next flows to check. Some of these flows may be gone."""
        if not self._left:
            if self._begun == self._routing.version or now < self._next_at:
                return
            self._begun, self._left = self._routing.version, deque(flows)
        for _ in range(min(len(self._left), self._routing.flows_per_tick)):
            yield self._left.popleft()
        if not self._left:
            self.done, self._next_at = self._begun, now + RECHECK_PAUSE_S
