"""Computes how this node would route a flow, in a form that nodes can compare. Shell.

The kernel is asked for each direction, as by `ip route get TO from FROM iif DEVICE`. Its answer
includes a group's own routes, those of routing daemons, `ip rule` and rp_filter. A flow's
*path* is one number: the two segments by which its packets arrive, and a checksum of the answers.
"""

from __future__ import annotations

import errno
import socket
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import product
from typing import NamedTuple
from zlib import crc32

import msgspec

from hafw.base.flow import AF_INET, IPPROTO_TCP, IPPROTO_UDP, FlowEntry, Tuple
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.device_list import index_of
from hafw.kernel.netlink import attribute, attributes, u32
from hafw.kernel.xfrm import POLICY_INFO, dump_policies
from sync.handoff.settings import HandoffSettings

IPSEC = "flows that an IPsec policy covers stay on the director"
NO_SEGMENT = "flows that are not routed to a segment of the group stay on the director"
MANY_MARKS = "flows stay on the director because `ip rule` tests too many marks"
MARKS_MAX = 16
LOOKUPS_PER_TICK = 160
"""The limit on route lookups when flows are rechecked. A lookup takes about 15 microseconds."""
RECHECK_PAUSE_S = 0.1
"""The pause between two passes over all flows, however often routes change."""
UPLINK_IDS, UPLINK_SHIFT = 0x7F, 8
"""The place of an uplink's id in the ct mark, as in `hafw.policy.schema.marks`."""
OF_UPLINKS = 141
"""The protocol of the uplinks' rules, as in `hafw.kernel.rules`."""

_GROUPS = (*rtnetlink.INTERFACE_GROUPS, *rtnetlink.ROUTING_GROUPS, uapi.RTNLGRP_NEXTHOP)
"""The kernel removes the IPv4 routes of a link or an address without a message of their own."""
_NEXT_HOP = (uapi.RTA_GATEWAY, uapi.RTA_VIA, uapi.RTA_ENCAP)
_NO_ROUTE = b"none"
_OTHER_DEVICE = b"other"


class RoutedFlow(msgspec.Struct, frozen=True):
    """The facts about a flow that decide its routes."""

    orig: Tuple
    reply: Tuple
    uplink: int
    ingress: int
    """The segments by which the two directions arrive: one byte each, the original one first."""

    @classmethod
    def of(cls, entry: FlowEntry, ingress: int) -> RoutedFlow:
        """Take the values that decide a flow's route from its conntrack entry."""
        return cls(entry.key.orig, entry.reply, entry.mark >> UPLINK_SHIFT & UPLINK_IDS, ingress)


def ingress_of(path: int) -> int:
    """Extract the two ingress segments, one byte each, from a flow's path number."""
    return path >> 32 & 0xFFFF


class Routing:
    """A view of this node's routes and IPsec policies that computes the path of a flow.

    The constructor raises OSError or KernelError.
    """

    def __init__(self, site: HandoffSettings) -> None:
        self._site = site
        self._requests = netlink.open_socket(uapi.NETLINK_ROUTE, timeout_s=0)
        self._route_events = netlink.open_socket(uapi.NETLINK_ROUTE, _GROUPS, timeout_s=0)
        self._ipsec_events: socket.socket | None = None
        try:
            groups = uapi.XFRMNLGRP_POLICY, uapi.XFRMNLGRP_EXPIRE
            self._ipsec_events = netlink.open_socket(uapi.NETLINK_XFRM, groups, timeout_s=0)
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
        kinds = netlink.notification_types(self._route_events)
        ipsec = self._ipsec_events is not None and bool(
            netlink.notification_types(self._ipsec_events)
        )
        failed = self._failed
        self._failed = True
        self._read({0} if failed else kinds, ipsec=ipsec or failed)
        self._failed = False

    def _read(self, kinds: set[int], *, ipsec: bool) -> None:
        """Reload the devices, marks and IPsec policies that events of these types may have
        changed.
        """
        self.version += bool(kinds)
        if not kinds.isdisjoint((0, uapi.RTM_NEWLINK, uapi.RTM_DELLINK)):
            segments = self._site.segments
            self._own = [index_of(segment.device) for segment in segments]
            self._virtual = [index_of(segment.virtual) for segment in segments]
            self._places = {index: place for place, index in enumerate(self._own) if index}
        if not kinds.isdisjoint((0, uapi.RTM_NEWRULE, uapi.RTM_DELRULE)):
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
        marks = {0}
        uplinks = set[int]()
        query = rtnetlink.DUMP_REQUESTS[uapi.RTM_GETRULE]
        for _, body in netlink.dump(
            uapi.NETLINK_ROUTE, uapi.RTM_GETRULE, query, "rules for routes"
        ):
            if (rule := rtnetlink.parse_rule(body)) and rule.mark:
                (uplinks if rule.protocol == OF_UPLINKS else marks).add(rule.mark)
        self._marks = sorted(marks)
        self._uplink_marks = uplinks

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
            # A packet is routed after its destination is translated, and before its source is.
            packet = sent.src, answered.src, _selectors(sent, answered, devices[place])
            hops = {mark: self._next_hop(*packet, mark | uplink) for mark in self._marks}
            if _OTHER_DEVICE in hops.values() or set(hops.values()) == {_NO_ROUTE}:
                return NO_SEGMENT
            # A mark that changes nothing for this flow need not be known to the other node.
            distinct = [(mark, hop) for mark, hop in hops.items() if not mark or hop != hops[0]]
            checksum = crc32(b"".join(mark.to_bytes(4) + hop for mark, hop in distinct), checksum)
        return 1 << 48 | flow.ingress << 32 | checksum

    def _next_hop(self, source: bytes, destination: bytes, selectors: bytes, mark: int) -> bytes:
        """Look up a packet's route, and return its segment, router and encapsulation."""
        selectors += u32(uapi.RTA_MARK, mark)
        try:
            route = rtnetlink.lookup_route(self._requests, destination, selectors, source=source)
        except OSError:
            return _NO_ROUTE
        if route.kind != uapi.RTN_UNICAST:
            return _NO_ROUTE
        place = self._places.get(route.ifindex)
        if place is None:
            return _OTHER_DEVICE
        return bytes([place]) + b"".join(route.attributes.get(key, b"") for key in _NEXT_HOP)


def _selectors(sent: Tuple, answered: Tuple, ifindex: int) -> bytes:
    """Build the input interface, protocol and ports for the route lookup of one direction."""
    selectors = u32(uapi.RTA_IIF, ifindex) + attribute(uapi.RTA_IP_PROTO, bytes([sent.proto]))
    if sent.proto in (IPPROTO_TCP, IPPROTO_UDP):
        selectors += attribute(uapi.RTA_SPORT, sent.sport.to_bytes(2))
        selectors += attribute(uapi.RTA_DPORT, answered.sport.to_bytes(2))
    return selectors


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
            self._begun = self._routing.version
            self._left = deque(flows)
        for _ in range(min(len(self._left), self._routing.flows_per_tick)):
            yield self._left.popleft()
        if not self._left:
            self.done = self._begun
            self._next_at = now + RECHECK_PAUSE_S


# ---- The IPsec policies (`ip xfrm policy`) that select packets by their addresses ---------------
# Security associations are not replicated. An owner would forward the packets of such a flow
# unencrypted, or drop them. The structures are those of linux/xfrm.h.


class Selector(NamedTuple):
    """The two networks of a policy. Each is its prefix length and the bits of its prefix."""

    family: int
    source_bits: int
    destination_bits: int
    source: int
    destination: int


def _prefix(address: bytes, bits: int) -> int:
    """Return the first `bits` bits of an address as an integer."""
    return int.from_bytes(address) >> max(0, 8 * len(address) - bits)


def parse_policy(body: bytes) -> Selector | None:
    """Return the selector of a policy, or None if the policy does not affect forwarded packets.

    The policy of an xfrm interface applies only to packets that are routed to that interface.
    """
    destination, source, family, destination_bits, source_bits, direction, blocks = (
        POLICY_INFO.unpack_from(body)
    )
    found = attributes(body[POLICY_INFO.size :])
    bypasses = not blocks and uapi.XFRMA_TMPL not in found
    # Higher directions belong to the policies of single sockets.
    if direction >= uapi.XFRM_POLICY_MAX or bypasses or any(found.get(uapi.XFRMA_IF_ID, b"")):
        return None
    size = 4 if family == AF_INET else 16
    return Selector(
        family,
        source_bits,
        destination_bits,
        _prefix(source[:size], source_bits),
        _prefix(destination[:size], destination_bits),
    )


def read_selectors() -> frozenset[Selector]:
    """Read the selectors of the calling thread's network namespace. Raises KernelError."""
    return frozenset(filter(None, map(parse_policy, dump_policies())))


class IpsecPolicies:
    """A set of selectors, indexed by their prefix lengths."""

    def __init__(self, selectors: Iterable[Selector] = ()) -> None:
        self.selectors = frozenset(selectors)
        self._lengths: defaultdict[int, set[tuple[int, int]]] = defaultdict(set)
        for selector in self.selectors:
            self._lengths[selector.family].add((selector.source_bits, selector.destination_bits))

    def cover(self, orig: Tuple, reply: Tuple) -> bool:
        """Return whether a selector matches the flow in either direction, before or after NAT.

        Ports, protocols, marks and priorities are ignored, so a flow may stay needlessly.
        """
        ends = list(product({orig.src, reply.dst}, {orig.dst, reply.src}))
        return any(
            (orig.family, bits, to_bits, _prefix(source, bits), _prefix(destination, to_bits))
            in self.selectors
            for bits, to_bits in self._lengths[orig.family]
            for client, server in ends
            for source, destination in ((client, server), (server, client))
        )
