"""Sets of packets of one family that can be cut, joined and compared. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

Spans = tuple[tuple[int, int], ...]
"""Numbers as sorted ranges that do not touch."""
PORTS: Spans = ((0, 0xFFFF),)


def joined(ranges: Iterable[tuple[int, int]]) -> Spans:
    found: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if found and first <= found[-1][1] + 1:
            found[-1] = found[-1][0], max(last, found[-1][1])
        else:
            found.append((first, last))
    return tuple(found)


def common(one: Spans, other: Spans) -> Spans:
    if one is other:
        return one
    found, here, there = [], 0, 0
    while here < len(one) and there < len(other):
        first, last = max(one[here][0], other[there][0]), min(one[here][1], other[there][1])
        if first <= last:
            found.append((first, last))
        here, there = here + (one[here][1] == last), there + (other[there][1] == last)
    return tuple(found)


def without(one: Spans, other: Spans) -> Spans:
    firsts = [0, *(last + 1 for _, last in other)]
    lasts = [*(first - 1 for first, _ in other), 1 << 128]
    return common(one, tuple(zip(firsts, lasts, strict=True)))


def each(spans: Spans) -> list[int]:
    return [number for first, last in spans for number in range(first, last + 1)]


def just(numbers: Iterable[int]) -> Spans:
    return joined((number, number) for number in numbers)


def service(protocols: Iterable[int], ports: Spans = PORTS) -> Spans:
    return joined((p << 16 | first, p << 16 | last) for p in protocols for first, last in ports)


def protocols_of(services: Spans) -> list[int]:
    return each(joined((first >> 16, last >> 16) for first, last in services))


def ports_of(services: Spans, protocol: int) -> Spans:
    return tuple((a & 0xFFFF, b & 0xFFFF) for a, b in common(services, service([protocol])))


class Packets(NamedTuple):
    """All that have one of the numbers of each field."""

    came: Spans
    goes: Spans
    source: Spans
    destination: Spans
    services: Spans
    """The protocol in bits 23:16, below it the destination port or the ICMP type."""
    source_ports: Spans

    def meets(self, other: Packets) -> bool:
        return all(map(common, self, other))

    def both(self, other: Packets) -> Packets:
        return Packets(*map(common, self, other))

    def within(self, other: Packets) -> bool:
        return all(common(a, b) == a for a, b in zip(self, other, strict=True))

    def cut(self, field: str, spans: Spans, *, negated: bool = False) -> Packets:
        return self._replace(
            **{field: (without if negated else common)(getattr(self, field), spans)}
        )

    def minus(self, other: Packets) -> list[Packets]:
        """Pieces that do not meet."""
        if not self.meets(other):
            return [self]
        pieces, rest = [], self
        for field, spans in zip(self._fields, other, strict=True):
            pieces.append(rest.cut(field, spans, negated=True))
            rest = rest.cut(field, spans)
        return [piece for piece in pieces if all(piece)]

    def plus(self, other: Packets) -> Packets | None:
        """Both as one, if they differ in one field at most."""
        pairs = list(zip(self, other, strict=True))
        if sum(a != b for a, b in pairs) > 1:
            return None
        return Packets(*(a if a == b else joined(a + b) for a, b in pairs))


def remainder(
    packets: Packets, others: Iterable[Packets], pieces_max: int
) -> list[Packets] | None:
    """None if it falls into more pieces."""
    pieces = [packets]
    for other in others:
        pieces = [smaller for piece in pieces for smaller in piece.minus(other)]
        if not 0 < len(pieces) <= pieces_max:
            return None if pieces else []
    return pieces
