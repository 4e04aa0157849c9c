"""Selects conntrack entries as the filters of `conntrack` do, in the kernel where possible."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from ipaddress import IPv4Network, IPv6Network
from typing import Protocol

from hafw.base import flow
from hafw.base.flow import AF_INET, AF_INET6, FlowEntry, FlowKey, Tuple
from sync.conntrack import attributes as nl
from sync.conntrack.attributes import PROTOS_WITH_PORTS
from sync.conntrack.replies import message_around, parse_dump
from sync.conntrack.table import DumpFilter, TupleFilter

ICMP = (flow.IPPROTO_ICMP, flow.IPPROTO_ICMPV6)
Network = IPv4Network | IPv6Network
_FAMILIES = {4: AF_INET, 6: AF_INET6}
_NAT = flow.IPS_SRC_NAT | flow.IPS_DST_NAT
STATUS = {
    "ASSURED": flow.IPS_ASSURED, "SEEN_REPLY": flow.IPS_SEEN_REPLY, "EXPECTED": flow.IPS_EXPECTED,
    "FIXED_TIMEOUT": flow.IPS_FIXED_TIMEOUT, "UNREPLIED": 0,
}  # fmt: skip


def state_of(entry: FlowEntry) -> str | None:
    """Return the name of an entry's TCP or SCTP state, or None for other protocols."""
    if entry.tcp is not None:
        return flow.TCP_STATES[entry.tcp.state]
    return None if entry.sctp is None else flow.SCTP_STATES[entry.sctp.state]


@dataclass(frozen=True)
class Filter:
    """The criteria that select conntrack entries. An entry must match all that are given.

    `mark` is a value and a mask, and `group` a group's index. Flows from or to the packed
    addresses in `spared` never match.
    """

    proto: tuple[int, ...] | None = None
    src: Network | None = None
    dst: Network | None = None
    reply_src: Network | None = None
    reply_dst: Network | None = None
    sport: range | None = None
    dport: range | None = None
    reply_port_src: range | None = None
    reply_port_dst: range | None = None
    icmp_type: int | None = None
    icmp_code: int | None = None
    icmp_id: int | None = None
    family: str | None = None
    mark: tuple[int, int] | None = None
    state: str | None = None
    status: tuple[str, ...] | None = None
    zone: int | None = None
    src_nat: bool = False
    dst_nat: bool = False
    any_nat: bool = False
    group: int | None = None
    spared: frozenset[bytes] = frozenset()

    @cached_property
    def _networks(self) -> dict[int, Network]:
        """The given networks by position: 0 src, 1 dst, 2 reply src, 3 reply dst."""
        given = (self.src, self.dst, self.reply_src, self.reply_dst)
        return {index: net for index, net in enumerate(given) if net is not None}

    @cached_property
    def _spans(self) -> list[tuple[int, bytes, bytes]]:
        """The position and the first and last packed address of each given network."""
        return [(index, net[0].packed, net[-1].packed) for index, net in self._networks.items()]

    @cached_property
    def _ports(self) -> dict[int, range]:
        """The given port ranges by position: 0 sport, 1 dport, 2 and 3 those of the reply."""
        given = (self.sport, self.dport, self.reply_port_src, self.reply_port_dst)
        return {index: ports for index, ports in enumerate(given) if ports is not None}

    @cached_property
    def _status_bits(self) -> int:
        """The status bits that a matching entry must have."""
        nat = flow.IPS_SRC_NAT if self.src_nat else 0
        if self.dst_nat:
            nat |= flow.IPS_DST_NAT
        return nat | sum({STATUS[name] for name in self.status or ()})

    @cached_property
    def families(self) -> list[int]:
        """The address families that can match this filter."""
        named: set[int] = {net.version for net in self._networks.values()}
        named |= {int(self.family[-1])} if self.family else set()
        return [family for version, family in _FAMILIES.items() if named <= {version}]

    def matches(self, entry: FlowEntry) -> bool:
        """Return True if the entry meets all criteria.

        hafw's sentinel entries never match, and the self-test's only if their zone is asked for.
        """
        orig = entry.key.orig
        reply = entry.reply
        for index, first, last in self._spans:
            if not first <= (orig.src, orig.dst, reply.src, reply.dst)[index] <= last:
                return False
        for index, ports in self._ports.items():
            port = (orig.sport, orig.dport, reply.sport, reply.dport)[index]
            if port not in ports or orig.proto not in PROTOS_WITH_PORTS:
                return False
        icmp = (self.icmp_type, self.icmp_code, self.icmp_id)
        if icmp != (None, None, None):
            pairs = zip(icmp, (*divmod(orig.dport, 256), orig.sport), strict=True)
            if orig.proto not in ICMP or any(
                given not in (None, actual) for given, actual in pairs
            ):
                return False
        return bool(
            orig.family in self.families
            and (self.proto is None or orig.proto in self.proto)
            and (self.mark is None or entry.mark & self.mark[1] == self.mark[0])
            and (self.state is None or self.state == state_of(entry))
            and entry.status & self._status_bits == self._status_bits
            and not ("UNREPLIED" in (self.status or ()) and entry.status & flow.IPS_SEEN_REPLY)
            and (not self.any_nat or entry.status & _NAT)
            and self.zone in (None, entry.key.zone)
            and (self.zone is not None or entry.key.zone != flow.PROBE_ZONE)
            and (self.group is None or self.group == flow.mark_group(entry.mark))
            and (entry.mark & flow.MARK_MASK or entry.key not in flow.SENTINELS.values())
            and self.spared.isdisjoint((orig.src, reply.src))
        )

    def patterns(self) -> list[bytes]:
        """Return byte patterns that the netlink message of every matching flow contains."""
        found = [
            _pattern(
                nl.CTA_PROTO_SRC_PORT + index % 2, ports[0].to_bytes(2), ports[-1].to_bytes(2)
            )
            for index, ports in self._ports.items()
        ]
        for index, first, last in self._spans:
            found.append(_pattern(_source_attribute(first) + index % 2, first, last))
        return found

    def _exact(self, side: int) -> tuple[list[bytes], list[int]]:
        """Return the single addresses and ports given for the original (0) or reply (2) tuple.

        A range or a missing value is returned as empty or 0.
        """
        hosts = {index: first for index, first, last in self._spans if first == last}
        ports = {index: span[0] for index, span in self._ports.items() if len(span) == 1}
        both = (side, side + 1)
        return [hosts.get(index, b"") for index in both], [ports.get(index, 0) for index in both]

    def for_kernel(self, *, ungrouped: bool = False) -> list[DumpFilter]:
        """Return kernel dump filters that together cover every matching flow once.

        With `ungrouped`, they cover only the flows that belong to no group.
        """
        mark, mask = self.mark or (0, 0)
        if ungrouped or self.group:
            group = 0 if ungrouped else self.group or 0
            mark = mark & ~flow.GROUP_MASK | group << flow.GROUP_SHIFT
            mask |= flow.GROUP_MASK
        proto = self.proto[0] if self.proto and len(self.proto) == 1 else 0
        tuples = []
        for hosts, ports in map(self._exact, (0, 2)):
            src, dst = (host if len(host) == 4 else b"" for host in hosts)
            has_ports = proto in (flow.IPPROTO_TCP, flow.IPPROTO_UDP)
            tuples.append(TupleFilter(src, dst, proto, *(ports if has_ports else ())))
        families = self.families if proto or len(self.families) < 2 else [0]
        return [DumpFilter(family, mark, mask, self._status_bits, *tuples) for family in families]

    def key(self) -> FlowKey | None:
        """Return a key for a direct lookup if the filter specifies a whole tuple, else None."""
        if self.proto is None:
            return None
        family = self.families[0]
        proto = self.proto[0 if family == AF_INET else -1]
        for side in (0, 2):
            (src, dst), (sport, dport) = self._exact(side)
            whole = proto not in PROTOS_WITH_PORTS or bool(sport and dport)
            if proto in ICMP:
                echo = 8 if family == AF_INET else 128
                sport = self.icmp_id or 0
                dport = (self.icmp_type or echo) << 8
                dport = dport | (self.icmp_code or 0)
                whole = self.icmp_id is not None and not side
            if src and dst and whole:
                return FlowKey(self.zone or 0, Tuple(family, proto, src, dst, sport, dport))
        return None


class Readable(Protocol):
    """A conntrack table, local or remote, that supports dumps and lookups."""

    def dump(self, only: DumpFilter) -> Iterator[bytes]:
        """Read the entries of a conntrack table."""

    def get(self, keys: Sequence[FlowKey]) -> list[FlowEntry]:
        """Look up one conntrack entry by its key."""


def find(table: Readable, wanted: Filter, *, ungrouped: bool = False) -> Iterator[FlowEntry]:
    """Yield the entries of a table that match a filter.

    The kernel filters where it can. Its results are checked again, so a kernel that ignores a
    filter is only slower.
    """
    if key := wanted.key():
        yield from filter(wanted.matches, table.get([key]))
        return
    for only in wanted.for_kernel(ungrouped=ungrouped):
        yield from filter(
            wanted.matches, map(entry_of, messages_matching(table, only, wanted.patterns()))
        )


def _source_attribute(address: bytes) -> int:
    """Return the attribute type of a source like this address. A destination's is the next."""
    return nl.CTA_IP_V4_SRC if len(address) == 4 else nl.CTA_IP_V6_SRC


def address_pattern(first: bytes, last: bytes) -> bytes:
    """Build a regular expression for the messages with any address in a range, or near it."""
    source = _source_attribute(first)
    return _pattern(source, first, last) + b"|" + _pattern(source + 1, first, last)


def _pattern(kind: int, first: bytes, last: bytes) -> bytes:
    """Build a regular expression for an attribute whose value is between `first` and `last`.

    It matches their common prefix and the range of the next byte, so it may match too much.
    """
    offset = next(
        (offset for offset in range(len(first)) if first[offset] != last[offset]), len(first) - 1
    )
    begun = re.escape(nl.attribute(kind, len(first)) + first[:offset])
    return begun + rb"[\x%02x-\x%02x]" % (first[offset], last[offset])


def messages_matching(table: Readable, only: DumpFilter, patterns: list[bytes]) -> Iterator[bytes]:
    """Yield the raw messages of a dump that match all patterns, which is cheaper than parsing."""
    *others, rarest = [
        re.compile(pattern).search for pattern in sorted(patterns or [b""], key=len)
    ]
    for chunk in table.dump(only):
        end = 0
        while end < len(chunk) and (hit := rarest(chunk, end)):
            kind, start, end = message_around(chunk, end, hit.start())
            message = chunk[start:end]
            if kind == nl.CT_NEW and all(search(message) for search in others):
                yield message


def entry_of(message: bytes) -> FlowEntry:
    """Parse a single conntrack message into its entry."""
    return parse_dump(message).entries[0]
