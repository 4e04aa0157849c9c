"""Set arithmetic on packets of one address family, represented as ranges of header fields.
Pure.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from hafw.policy.schema.fields import merge_ranges

Spans = tuple[tuple[int, int], ...]
"""A set of integers as sorted, inclusive ranges that neither overlap nor touch."""
PORTS: Spans = ((0, 0xFFFF),)


def merge_spans(ranges: Iterable[tuple[int, int]]) -> Spans:
    """Sort integer ranges and merge those that overlap or touch."""
    return tuple(merge_ranges(ranges))


def intersect_spans(one: Spans, other: Spans) -> Spans:
    """Return the intersection of two sets of ranges."""
    if one is other:
        return one
    found = []
    index = 0
    other_index = 0
    while index < len(one) and other_index < len(other):
        first = max(one[index][0], other[other_index][0])
        last = min(one[index][1], other[other_index][1])
        if first <= last:
            found.append((first, last))
        index = index + (one[index][1] == last)
        other_index = other_index + (other[other_index][1] == last)
    return tuple(found)


def subtract_spans(one: Spans, other: Spans) -> Spans:
    """Return the parts of the ranges in `one` that are not in `other`."""
    firsts = [0, *(last + 1 for _, last in other)]
    lasts = [*(first - 1 for first, _ in other), 1 << 128]
    return intersect_spans(one, tuple(zip(firsts, lasts, strict=True)))


def span_values(spans: Spans) -> list[int]:
    """Return every integer in the ranges."""
    return [number for first, last in spans for number in range(first, last + 1)]


def spans_of_values(numbers: Iterable[int]) -> Spans:
    """Return the ranges that contain exactly the given integers."""
    return merge_spans((number, number) for number in numbers)


def service_spans(protocols: Iterable[int], ports: Spans = PORTS) -> Spans:
    """Encode the given ports of each protocol as ranges of ``protocol << 16 | port``."""
    return merge_spans(
        (p << 16 | first, p << 16 | last) for p in protocols for first, last in ports
    )


def protocols_of(services: Spans) -> list[int]:
    """Return the protocol numbers that occur in a set of service ranges."""
    return span_values(merge_spans((first >> 16, last >> 16) for first, last in services))


def ports_of(services: Spans, protocol: int) -> Spans:
    """Return the ports (or ICMP types) of one protocol in a set of service ranges."""
    return tuple(
        (a & 0xFFFF, b & 0xFFFF) for a, b in intersect_spans(services, service_spans([protocol]))
    )


class PacketSet(NamedTuple):
    """The set of all packets whose header fields each lie in the given ranges.

    `came` and `goes` are the input and output interfaces, as indexes into
    `ClusterInterfaces.names`.
    """

    came: Spans
    goes: Spans
    source: Spans
    destination: Spans
    services: Spans
    """The protocol in bits 23:16, and the destination port or ICMP type in the bits below."""
    source_ports: Spans

    def meets(self, other: PacketSet) -> bool:
        """Return True if the two sets have a packet in common."""
        return all(map(intersect_spans, self, other))

    def both(self, other: PacketSet) -> PacketSet:
        """Return the intersection of the two sets."""
        return PacketSet(*map(intersect_spans, self, other))

    def within(self, other: PacketSet) -> bool:
        """Return True if this set is a subset of `other`."""
        return all(intersect_spans(a, b) == a for a, b in zip(self, other, strict=True))

    def cut(self, field: str, spans: Spans, *, negated: bool = False) -> PacketSet:
        """Return this set with one field restricted to `spans`, or with `spans` excluded if
        negated.
        """
        return self._replace(
            **{
                field: (subtract_spans if negated else intersect_spans)(
                    getattr(self, field), spans
                )
            }
        )

    def minus(self, other: PacketSet) -> list[PacketSet]:
        """Return the packets that are not in `other`, as disjoint sets."""
        if not self.meets(other):
            return [self]
        pieces = []
        rest = self
        for field, spans in zip(self._fields, other, strict=True):
            pieces.append(rest.cut(field, spans, negated=True))
            rest = rest.cut(field, spans)
        return [piece for piece in pieces if all(piece)]

    def plus(self, other: PacketSet) -> PacketSet | None:
        """Return the union of the two sets, or None if they differ in more than one field."""
        pairs = list(zip(self, other, strict=True))
        if sum(a != b for a, b in pairs) > 1:
            return None
        return PacketSet(*(a if a == b else merge_spans(a + b) for a, b in pairs))


def subtract_packet_sets(
    packets: PacketSet, others: Iterable[PacketSet], pieces_max: int
) -> list[PacketSet] | None:
    """Subtract all `others` from a packet set, and return the rest as disjoint sets.

    Return None if that takes more than `pieces_max` sets.
    """
    pieces = [packets]
    for other in others:
        pieces = [smaller for piece in pieces for smaller in piece.minus(other)]
        if not 0 < len(pieces) <= pieces_max:
            return None if pieces else []
    return pieces
