"""Decoding of conntrack messages into flow records. Pure.

A conntrack entry counts the packets that matched it, and each packet matches one entry in the
cluster. Every entry that ends with packets therefore yields a record, on any node and for any
reason, and the sums of packets and bytes are correct. The *flow* ends only once. That record has
``flows`` 1, even if it has no packets:

================================================== ====================================
The entry that ends                                Does the flow end with it?
================================================== ====================================
never had a replica                                yes
was deleted by hafw-syncd (replica, or re-created) no
any other                                          if this node holds the flow's group
================================================== ====================================
"""

from __future__ import annotations

import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network
from operator import itemgetter
from socket import inet_ntop
from typing import Any

import msgspec

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    GROUP_SHIFT,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    IPS_ASSURED,
    MARK_MASK,
    SYNCD_PORT,
    Tuple,
)
from hafw.config.accounting import PROTOCOLS, AccountingConfig
from hafw.kernel import netlink, uapi
from hafw.kernel.fast_flows import FastCounts

PROTOCOL_NAMES = {n: str(n) for n in range(256)} | {n: name for name, n in PROTOCOLS.items()}
BY_SYNCD = struct.pack("=I", SYNCD_PORT)
ATTRIBUTES_AT = netlink.HEADER_BYTES + netlink.NFGENMSG_BYTES
_Path = tuple[int, ...]


def _nested_paths(nest: _Path, *kinds: int) -> list[_Path]:
    """Return the paths of these attributes within a nested attribute."""
    return [(*nest, kind) for kind in kinds]


_IP = uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_IP
_REPLY_IP = uapi.CTA_TUPLE_REPLY, uapi.CTA_TUPLE_IP
_PROTO = uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_PROTO
_REPLY_PROTO = uapi.CTA_TUPLE_REPLY, uapi.CTA_TUPLE_PROTO
_ICMP_IDS = uapi.CTA_PROTO_ICMP_ID, uapi.CTA_PROTO_ICMPV6_ID
_ICMP_CODES = uapi.CTA_PROTO_ICMP_CODE, uapi.CTA_PROTO_ICMPV6_CODE
_VALUES: dict[str, Sequence[_Path]] = {
    "src": _nested_paths(_IP, uapi.CTA_IP_V4_SRC, uapi.CTA_IP_V6_SRC),
    "dst": _nested_paths(_IP, uapi.CTA_IP_V4_DST, uapi.CTA_IP_V6_DST),
    "nat_src": _nested_paths(_REPLY_IP, uapi.CTA_IP_V4_DST, uapi.CTA_IP_V6_DST),
    "nat_dst": _nested_paths(_REPLY_IP, uapi.CTA_IP_V4_SRC, uapi.CTA_IP_V6_SRC),
    "protocol": _nested_paths(_PROTO, uapi.CTA_PROTO_NUM),
    "mark": [(uapi.CTA_MARK,)],
    "start": [(uapi.CTA_TIMESTAMP, uapi.CTA_TIMESTAMP_START)],
    "packets": [(uapi.CTA_COUNTERS_ORIG, uapi.CTA_COUNTERS_PACKETS)],
    "reply_packets": [(uapi.CTA_COUNTERS_REPLY, uapi.CTA_COUNTERS_PACKETS)],
    "bytes": [(uapi.CTA_COUNTERS_ORIG, uapi.CTA_COUNTERS_BYTES)],
    "reply_bytes": [(uapi.CTA_COUNTERS_REPLY, uapi.CTA_COUNTERS_BYTES)],
    "sport": _nested_paths(_PROTO, uapi.CTA_PROTO_SRC_PORT, *_ICMP_IDS),
    "dport": _nested_paths(_PROTO, uapi.CTA_PROTO_DST_PORT, *_ICMP_CODES),
    "nat_sport": _nested_paths(_REPLY_PROTO, uapi.CTA_PROTO_DST_PORT, *_ICMP_IDS),
    "nat_dport": _nested_paths(_REPLY_PROTO, uapi.CTA_PROTO_SRC_PORT),
    "icmp_type": _nested_paths(_PROTO, uapi.CTA_PROTO_ICMP_TYPE, uapi.CTA_PROTO_ICMPV6_TYPE),
    "status": [(uapi.CTA_STATUS,)],
    "zone": [(uapi.CTA_ZONE,), (uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_ZONE)],
    "stop": [(uapi.CTA_TIMESTAMP, uapi.CTA_TIMESTAMP_STOP)],
}
"""The fields in the order that `_MessageDecoder.read` returns them, each with the attributes that
may hold it. For ICMP, the ports are the id and the code.
"""
_NAMES = {path: name for name, paths in _VALUES.items() for path in paths}
_NESTS = {path[:depth] for path in _NAMES for depth in range(1, len(path))}
_NUMBERS = {1: "B", 2: "H", 4: "I", 8: "Q"}


class FlowAccountingRecord(msgspec.Struct, tag="flow", tag_field="kind", gc=False):
    """The accounting record of one flow, or of a part of it. The JSON keys are a public contract.

    Addresses are packed bytes and the protocol is a number until `format_flows` converts them.
    """

    node: str
    rule: str | None
    start_ms: int | None
    end_ms: int
    protocol: Any
    src: Any
    sport: int
    dst: Any
    dport: int
    nat_src: Any
    nat_sport: int
    nat_dst: Any
    nat_dport: int
    zone: int
    packets: int | None
    bytes: int | None
    reply_packets: int | None
    reply_bytes: int | None
    flows: int
    mark: int | msgspec.UnsetType = msgspec.UNSET
    """The ct mark, which identifies the flow's uplink. `format_flows` removes it."""


def format_flows(flows: list[FlowAccountingRecord]) -> list[FlowAccountingRecord]:
    """Convert the flows' addresses and protocols to text in place, and remove their marks."""
    for flow in flows:
        src = flow.src
        dst = flow.dst
        family = AF_INET if len(src) == 4 else AF_INET6
        flow.src, flow.dst = inet_ntop(family, src), inet_ntop(family, dst)
        flow.nat_src = flow.src if flow.nat_src == src else inet_ntop(family, flow.nat_src)
        flow.nat_dst = flow.dst if flow.nat_dst == dst else inet_ntop(family, flow.nat_dst)
        flow.protocol = PROTOCOL_NAMES[flow.protocol]
        flow.mark = msgspec.UNSET
    return flows


def _walk(message: bytes, start: int, end: int, path: _Path) -> Iterator[tuple[_Path, int, int]]:
    """Yield the path, offset and length of each attribute, descending into `_NESTS`."""
    for kind, offset, length in netlink.attribute_spans(message, start, end):
        yield (inner := (*path, kind)), offset, length
        if inner in _NESTS:
            yield from _walk(
                message, offset + netlink.ATTRIBUTE_HEADER_BYTES, offset + length, inner
            )


class _MessageDecoder:
    """A fast decoder for conntrack messages that caches each attribute layout.

    A kernel uses only a few dozen layouts, and each is parsed once. After that, one struct
    recognizes the layout by its attribute headers and another unpacks the values.
    """

    def __init__(self) -> None:
        self._by_length: dict[int, list[tuple[Any, ...]]] = defaultdict(list)

    def read(self, message: bytes) -> Any:
        """Return a message's fields in the order of `_VALUES`.

        A missing counter is None, and any other missing field is 0.
        """
        for heads_of, heads, values_of, in_order in self._by_length[len(message)]:
            if heads_of(message) == heads:
                return in_order(values_of(message) + (0, None))  # noqa: RUF005 - faster
        self._learn_layout(message)
        return self.read(message)

    def _learn_layout(self, message: bytes) -> None:
        """Parse a message with a new layout, and cache the structs that recognize and unpack
        it.
        """
        heads = "="
        values = "!"
        names = []
        for path, offset, length in _walk(message, ATTRIBUTES_AT, len(message), ()):
            heads += f"{offset - struct.calcsize(heads)}xI"
            if name := _NAMES.get(path):
                form = f"{length - 4}s" if name.endswith(("src", "dst")) else _NUMBERS[length - 4]
                values += f"{offset + 4 - struct.calcsize(values)}x{form}"
                names.append(name)
        places = [
            names.index(name) if name in names else name.endswith(("packets", "bytes")) - 2
            for name in _VALUES
        ]
        heads_of = struct.Struct(heads).unpack_from
        values_of = struct.Struct(values).unpack_from
        layout = heads_of, heads_of(message), values_of, itemgetter(*places)
        self._by_length[len(message)].append(layout)


class _NetworkSet:
    """A set of IP networks that tests an address with one hash lookup per prefix length."""

    def __init__(self, networks: Iterable[IPv4Network | IPv6Network]) -> None:
        self._by_size: dict[int, dict[int, set[int]]] = {4: {}, 16: {}}
        for net in networks:
            shift = net.max_prefixlen - net.prefixlen
            prefixes = self._by_size[net.max_prefixlen // 8].setdefault(shift, set())
            prefixes.add(int(net.network_address) >> shift)

    def contains_any(self, addresses: Sequence[bytes]) -> bool:
        """Return True if any of the packed addresses is in one of the networks."""
        for address in addresses:
            number = int.from_bytes(address)
            for shift, prefixes in self._by_size[len(address)].items():
                if number >> shift in prefixes:
                    return True
        return False


class InterimStartTimes:
    """The start times of the next records of flows whose counters an interim record has reset.

    A pass over the table resets every old entry that has packets. An old entry that the last pass
    skipped had none, so it counts from that pass. Only the entries that were reset in this pass or
    the last one therefore need to be remembered. Times are Unix time.
    """

    def __init__(self) -> None:
        self.last_pass = self._this_pass = (0, 0)
        """The start of the last complete pass, and the creation time before which it reset entries
        (ns).
        """
        self._earlier: dict[int, int] = {}
        self._recent: dict[int, int] = {}

    def begin_pass(self, *, now_ns: int, before_ns: int) -> None:
        """Record the start of an interim pass over the entries created before `before_ns`."""
        self._this_pass = now_ns, before_ns

    def end_pass(self) -> None:
        """Mark the current interim pass as complete. Call this only if the whole table was
        read.
        """
        self.last_pass = self._this_pass
        self._earlier = self._recent
        self._recent = {}

    def take(self, key: int, created_ns: int, end_ns: int, *, goes_on: bool) -> int:
        """Return the start time for a flow's record that ends at `end_ns`.

        If the flow continues (`goes_on`), remember `end_ns` as the start of its next record.
        """
        start_ns = max(self._recent.pop(key, 0), self._earlier.pop(key, 0))
        if not start_ns:
            began_ns, before_ns = self.last_pass
            start_ns = began_ns if created_ns < before_ns and began_ns <= end_ns else created_ns
        if goes_on:
            self._recent[key] = end_ns
        return min(start_ns, end_ns)  # The clock may have been set back.


class FlowReader:
    """A converter from conntrack messages to flow records that applies the configured filters.

    `rule_of` returns the rule name for a ct mark and the entry's creation time (ns).
    """

    def __init__(
        self,
        config: AccountingConfig,
        node: str,
        rule_of: Callable[[int, int], str | None],
        counters: Counter[str],
    ) -> None:
        self._node = node
        self._rule_of = rule_of
        self._counters = counters
        self._read = _MessageDecoder().read
        self.parts = InterimStartTimes()
        self.take_fast: Callable[[Tuple], FastCounts] | None = None
        """Returns and resets what the fast path has forwarded of a flow, if it is in use."""
        self._protocols = frozenset(config.protocols)
        self._only = _NetworkSet(config.networks) if config.networks else None
        self._never = _NetworkSet(config.except_networks) if config.except_networks else None
        self._filters = bool(self._protocols or self._only or self._never)

    def _is_wanted(self, values: Sequence[Any]) -> bool:
        """Return True if a decoded entry passes the protocol and network filters."""
        return (
            (not self._protocols or values[4] in self._protocols)
            and (self._only is None or self._only.contains_any(values[:4]))
            and (self._never is None or not self._never.contains_any(values[:4]))
        )

    def has_news(self, message: bytes, before_ns: int) -> bool:
        """Return True if a dumped entry needs an interim record.

        It must belong to a group, be older than `before_ns`, have packets, and pass the filters.
        """
        values = self._read(message)
        mark, start, packets, replies = values[5:9]
        old = mark & MARK_MASK and start < before_ns
        return bool((packets or replies) and old and self._is_wanted(values))

    def records(
        self, messages: Iterable[bytes], held: Container[int] | None, *, now_ns: int
    ) -> list[FlowAccountingRecord]:
        """Convert conntrack messages to flow records, and update the counters.

        `held` holds the indexes of this node's groups. It is None for interim records, whose
        entries continue.
        """
        records = []
        ended = 0
        for message in messages:
            values = self._read(message)
            (src, dst, nat_src, nat_dst, protocol, mark, start, packets, replies, octets,
             reply_octets, sport, dport, nat_sport, nat_dport, icmp_type, status, zone, stop,
            ) = values  # fmt: skip
            group = mark >> GROUP_SHIFT
            if (
                self.take_fast
                and group
                and status & IPS_ASSURED
                and packets is not None
                and not zone
            ):
                family = AF_INET if len(src) == 4 else AF_INET6
                fast = self.take_fast(Tuple(family, protocol, src, dst, sport, dport))
                packets = packets + fast.packets
                replies = replies + fast.reply_packets
                octets = octets + fast.octets
                reply_octets = reply_octets + fast.reply_octets
            if held is None:
                ends = False
            elif not group or (
                not status & IPS_ASSURED and protocol in (IPPROTO_TCP, IPPROTO_SCTP)
            ):
                # This excludes hafw's own probes.
                ends = bool(packets or replies or mark & MARK_MASK)
            else:
                ends = group in held and message[12:16] != BY_SYNCD
            if not (ends or packets or replies):
                continue
            if self._filters and not self._is_wanted(values):
                self._counters["filtered"] += 1
                continue
            if icmp_type:
                dport = nat_dport = icmp_type << 8 | dport
            if packets is None:
                self._counters["uncounted"] += 1
            ended += ends
            since = start
            until = stop or now_ns
            if start and mark & MARK_MASK:
                key = hash((start, src, dst, sport))
                since = self.parts.take(key, start, until, goes_on=held is None)
            records.append(
                FlowAccountingRecord(
                    self._node, self._rule_of(mark, start), since // 1_000_000 or None,
                    until // 1_000_000, protocol, src, sport, dst, dport, nat_src,
                    nat_sport, nat_dst, nat_dport, zone, packets, octets, replies, reply_octets,
                    +ends, mark,
                )
            )  # fmt: skip
        self._counters["records"] += len(records)
        self._counters["flows"] += ended
        return records
