"""Conntrack's messages as records. Pure.

Theory of operation: an entry counts the packets that met it, and a packet meets one entry of the
cluster. So each entry that ends with packets gives a record, on whatever node and for whatever
reason, and sums of packets and bytes are right. The *flow* ends once, and that record has
``flows`` 1, with packets or without:

============================================= ==========================================
an entry ends                                 the flow ends with it
============================================= ==========================================
that never had a replica                      yes
by hafw-syncd (a replica, or to be made anew) no
else                                          if this node holds the flow's group
============================================= ==========================================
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

from hafw.config.accounting import PROTOCOLS, AccountingConfig
from hafw.flow import (
    AF_INET,
    AF_INET6,
    GROUP_SHIFT,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    IPS_ASSURED,
    MARK_MASK,
    SYNCD_PORT,
)
from hafw.kernel import netlink, uapi

PROTOCOL_NAMES = {n: str(n) for n in range(256)} | {n: name for name, n in PROTOCOLS.items()}
BY_SYNCD = struct.pack("=I", SYNCD_PORT)
ATTRIBUTES_AT = netlink.HEADER_BYTES + netlink.NFGENMSG_BYTES
_Path = tuple[int, ...]


def _under(nest: _Path, *kinds: int) -> list[_Path]:
    """Return the paths of these attributes within a nested attribute."""
    return [(*nest, kind) for kind in kinds]


_IP = uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_IP
_REPLY_IP = uapi.CTA_TUPLE_REPLY, uapi.CTA_TUPLE_IP
_PROTO = uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_PROTO
_REPLY_PROTO = uapi.CTA_TUPLE_REPLY, uapi.CTA_TUPLE_PROTO
_ICMP_IDS = uapi.CTA_PROTO_ICMP_ID, uapi.CTA_PROTO_ICMPV6_ID
_ICMP_CODES = uapi.CTA_PROTO_ICMP_CODE, uapi.CTA_PROTO_ICMPV6_CODE
_VALUES: dict[str, Sequence[_Path]] = {
    "src": _under(_IP, uapi.CTA_IP_V4_SRC, uapi.CTA_IP_V6_SRC),
    "dst": _under(_IP, uapi.CTA_IP_V4_DST, uapi.CTA_IP_V6_DST),
    "nat_src": _under(_REPLY_IP, uapi.CTA_IP_V4_DST, uapi.CTA_IP_V6_DST),
    "nat_dst": _under(_REPLY_IP, uapi.CTA_IP_V4_SRC, uapi.CTA_IP_V6_SRC),
    "protocol": _under(_PROTO, uapi.CTA_PROTO_NUM),
    "mark": [(uapi.CTA_MARK,)],
    "start": [(uapi.CTA_TIMESTAMP, uapi.CTA_TIMESTAMP_START)],
    "packets": [(uapi.CTA_COUNTERS_ORIG, uapi.CTA_COUNTERS_PACKETS)],
    "reply_packets": [(uapi.CTA_COUNTERS_REPLY, uapi.CTA_COUNTERS_PACKETS)],
    "bytes": [(uapi.CTA_COUNTERS_ORIG, uapi.CTA_COUNTERS_BYTES)],
    "reply_bytes": [(uapi.CTA_COUNTERS_REPLY, uapi.CTA_COUNTERS_BYTES)],
    "sport": _under(_PROTO, uapi.CTA_PROTO_SRC_PORT, *_ICMP_IDS),
    "dport": _under(_PROTO, uapi.CTA_PROTO_DST_PORT, *_ICMP_CODES),
    "nat_sport": _under(_REPLY_PROTO, uapi.CTA_PROTO_DST_PORT, *_ICMP_IDS),
    "nat_dport": _under(_REPLY_PROTO, uapi.CTA_PROTO_SRC_PORT),
    "icmp_type": _under(_PROTO, uapi.CTA_PROTO_ICMP_TYPE, uapi.CTA_PROTO_ICMPV6_TYPE),
    "status": [(uapi.CTA_STATUS,)],
    "zone": [(uapi.CTA_ZONE,), (uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_ZONE)],
    "stop": [(uapi.CTA_TIMESTAMP, uapi.CTA_TIMESTAMP_STOP)],
}
"""In the order in which `_Layouts.read` gives them, and the attributes that may hold each. The
ports of ICMP are its id and its code."""
_NAMES = {path: name for name, paths in _VALUES.items() for path in paths}
_NESTS = {path[:depth] for path in _NAMES for depth in range(1, len(path))}
_NUMBERS = {1: "B", 2: "H", 4: "I", 8: "Q"}


class Flow(msgspec.Struct, tag="flow", tag_field="kind", gc=False):
    """The keys are a contract. Addresses are packed and the protocol a number, until `as_text`."""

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
    """The ct mark, which tells the flow's uplink. `as_text` removes it."""


def as_text(flows: list[Flow]) -> list[Flow]:
    """In place."""
    for flow in flows:
        src, dst = flow.src, flow.dst
        family = AF_INET if len(src) == 4 else AF_INET6
        flow.src, flow.dst = inet_ntop(family, src), inet_ntop(family, dst)
        flow.nat_src = flow.src if flow.nat_src == src else inet_ntop(family, flow.nat_src)
        flow.nat_dst = flow.dst if flow.nat_dst == dst else inet_ntop(family, flow.nat_dst)
        flow.protocol, flow.mark = PROTOCOL_NAMES[flow.protocol], msgspec.UNSET
    return flows


def _walk(message: bytes, start: int, end: int, path: _Path) -> Iterator[tuple[_Path, int, int]]:
    """Yield the path, offset and length of each attribute, descending into `_NESTS`."""
    for kind, at, length in netlink.attribute_spans(message, start, end):
        yield (inner := (*path, kind)), at, length
        if inner in _NESTS:
            yield from _walk(message, at + netlink.ATTRIBUTE_HEADER_BYTES, at + length, inner)


class _Layouts:
    """A kernel lays its messages out in a few dozen ways. Each is walked once; from then on one
    struct tells it by the heads of its attributes, and another reads the values."""

    def __init__(self) -> None:
        self._by_length: dict[int, list[tuple[Any, ...]]] = defaultdict(list)

    def read(self, message: bytes) -> Any:
        """What is missing is 0, but counters are None."""
        for heads_of, heads, values_of, in_order in self._by_length[len(message)]:
            if heads_of(message) == heads:
                return in_order(values_of(message) + (0, None))  # noqa: RUF005 - faster
        self._learn(message)
        return self.read(message)

    def _learn(self, message: bytes) -> None:
        heads, values, names = "=", "!", []
        for path, at, length in _walk(message, ATTRIBUTES_AT, len(message), ()):
            heads += f"{at - struct.calcsize(heads)}xI"
            if name := _NAMES.get(path):
                form = f"{length - 4}s" if name.endswith(("src", "dst")) else _NUMBERS[length - 4]
                values += f"{at + 4 - struct.calcsize(values)}x{form}"
                names.append(name)
        places = [
            names.index(name) if name in names else name.endswith(("packets", "bytes")) - 2
            for name in _VALUES
        ]
        heads_of, values_of = struct.Struct(heads).unpack_from, struct.Struct(values).unpack_from
        layout = heads_of, heads_of(message), values_of, itemgetter(*places)
        self._by_length[len(message)].append(layout)


class _Networks:
    """One look-up for each prefix length."""

    def __init__(self, networks: Iterable[IPv4Network | IPv6Network]) -> None:
        self._by_size: dict[int, dict[int, set[int]]] = {4: {}, 16: {}}
        for net in networks:
            shift = net.max_prefixlen - net.prefixlen
            prefixes = self._by_size[net.max_prefixlen // 8].setdefault(shift, set())
            prefixes.add(int(net.network_address) >> shift)

    def have_any(self, addresses: Sequence[bytes]) -> bool:
        for address in addresses:
            number = int.from_bytes(address)
            for shift, prefixes in self._by_size[len(address)].items():
                if number >> shift in prefixes:
                    return True
        return False


class PartStarts:
    """The times since which entries have counted, where interim records have reset their counters.

    A pass over the table resets every old entry that has packets. An old entry that the last pass
    left alone had none, so it counts from that pass. Only the entries that were reset in this pass
    and in the last one are therefore remembered. Times are Unix time.
    """

    def __init__(self) -> None:
        self.last_pass = self._this_pass = (0, 0)
        """When the last complete pass began, and before when its entries were created (ns)."""
        self._earlier: dict[int, int] = {}
        self._recent: dict[int, int] = {}

    def begin_pass(self, *, now_ns: int, before_ns: int) -> None:
        self._this_pass = now_ns, before_ns

    def end_pass(self) -> None:
        """Call this only if the whole table was read."""
        self.last_pass, self._earlier, self._recent = self._this_pass, self._recent, {}

    def take(self, key: int, created_ns: int, end_ns: int, *, goes_on: bool) -> int:
        """Return the start of the part of a group's flow that ends at `end_ns`."""
        start_ns = max(self._recent.pop(key, 0), self._earlier.pop(key, 0))
        if not start_ns:
            began_ns, before_ns = self.last_pass
            start_ns = began_ns if created_ns < before_ns and began_ns <= end_ns else created_ns
        if goes_on:
            self._recent[key] = end_ns
        return min(start_ns, end_ns)  # The clock may have been set back.


class FlowReader:
    """`rule_of` names the rule of a mark, for an entry made at a time (ns)."""

    def __init__(
        self,
        config: AccountingConfig,
        node: str,
        rule_of: Callable[[int, int], str | None],
        counters: Counter[str],
    ) -> None:
        self._node, self._rule_of, self._counters = node, rule_of, counters
        self._read = _Layouts().read
        self.parts = PartStarts()
        self._protocols = frozenset(config.protocols)
        self._only = _Networks(config.networks) if config.networks else None
        self._never = _Networks(config.except_networks) if config.except_networks else None
        self._filters = bool(self._protocols or self._only or self._never)

    def _is_wanted(self, values: Sequence[Any]) -> bool:
        return (
            (not self._protocols or values[4] in self._protocols)
            and (self._only is None or self._only.have_any(values[:4]))
            and (self._never is None or not self._never.have_any(values[:4]))
        )

    def has_news(self, message: bytes, before_ns: int) -> bool:
        """Of an entry in a dump: a group's flow that is so old, and has counted packets."""
        values = self._read(message)
        mark, start, packets, replies = values[5:9]
        old = mark & MARK_MASK and start < before_ns
        return bool((packets or replies) and old and self._is_wanted(values))

    def records(
        self, messages: Iterable[bytes], held: Container[int] | None, *, now_ns: int
    ) -> list[Flow]:
        """`held`: the groups of this node; None: these entries go on."""
        made, ended = [], 0
        for message in messages:
            values = self._read(message)
            (src, dst, nat_src, nat_dst, protocol, mark, start, packets, replies, octets,
             reply_octets, sport, dport, nat_sport, nat_dport, icmp_type, status, zone, stop,
            ) = values  # fmt: skip
            group = mark >> GROUP_SHIFT
            if held is None:
                ends = False
            elif not group or (
                not status & IPS_ASSURED and protocol in (IPPROTO_TCP, IPPROTO_SCTP)
            ):
                ends = bool(packets or replies or mark & MARK_MASK)  # Not hafw's own probes.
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
            since, until = start, stop or now_ns
            if start and mark & MARK_MASK:
                key = hash((start, src, dst, sport))
                since = self.parts.take(key, start, until, goes_on=held is None)
            made.append(
                Flow(
                    self._node, self._rule_of(mark, start), since // 1_000_000 or None,
                    until // 1_000_000, protocol, src, sport, dst, dport, nat_src,
                    nat_sport, nat_dst, nat_dport, zone, packets, octets, replies, reply_octets,
                    +ends, mark,
                )
            )  # fmt: skip
        self._counters["records"] += len(made)
        self._counters["flows"] += ended
        return made
