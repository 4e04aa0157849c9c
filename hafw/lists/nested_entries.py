"""Tell a listed network from the entries inside it, which were added separately. Pure.

A list stores addresses, and not the entries that they came from. But an inner entry keeps a span
of its own only if it lasts longer than the network, or is newer. So the network's own spans are
those with the earliest end, and among these the oldest.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import itemgetter

from hafw.lists.spans import BEYOND, DELETED, Span, active_spans, merged, range_of, within

_RANKS_MAX = 100
"""How many milliseconds an inner entry's time may be ahead, to keep it apart from the others."""


def is_everything(span: Span) -> bool:
    """Return True if a span has all addresses of its family."""
    return not any(span[0]) and span[1] == BEYOND


def inner_entries(stored: list[Span], network: Span, now_ms: int) -> list[Span] | None:
    """Return the active spans that lie inside a network, but are not the network's own.

    Return None if the network is no entry, and has not been one.
    """
    size = _size([network])
    if size == 1 or is_everything(network):
        return []
    pieces = within(stored, [network])
    if _size(pieces) < size:
        return None
    listed = [span for span in pieces if span[2][1] != DELETED]
    if 2 * _size(listed) > size:
        own = min((until, at) for _, _, (at, until) in listed)
        inner = [span for span in listed if span[2][::-1] != own]
        return [span for span in active_spans(inner, now_ms) if not _is_part(stored, span)]
    # The network may have been removed before, and have left these entries behind.
    removed_ms = min(at for _, _, (at, until) in pieces if until == DELETED)
    return [span for span in active_spans(listed, now_ms) if span[2][0] <= removed_ms] or None


def keeping_inner(stored: list[Span], added: list[Span], now_ms: int) -> list[Span]:
    """Return an addition that renews the entries inside its networks, instead of absorbing them.

    That concerns the entries with the same end. Those that last longer stay anyway.
    """
    renewed: list[Span] = []
    for network in added if stored else ():
        at_ms, until_ms = network[2]
        inner = inner_entries(stored, network, now_ms)
        if inner is None:
            inside = active_spans(within(stored, [network]), now_ms)
            inner = [span for span in inside if not _is_part(stored, span)]
        inner = [span for span in inner if span[2][1] == until_ms]
        times = sorted({span[2][0] for span in inner})
        ranks = {time: min(rank, _RANKS_MAX) for rank, time in enumerate(times, 1)}
        renewed += [(start, end, (at_ms + ranks[at], until_ms)) for start, end, (at, _) in inner]
    return merged(added, renewed) if renewed else added


def _is_part(stored: list[Span], piece: Span) -> bool:
    """Return True if a piece was cut out of a wider span."""
    place = bisect_right(stored, piece[0], key=itemgetter(0)) - 1
    return stored[place][:2] != piece[:2]


def _size(spans: list[Span]) -> int:
    """Return the number of addresses in some spans."""
    return sum(last - first + 1 for first, last in map(range_of, spans))
