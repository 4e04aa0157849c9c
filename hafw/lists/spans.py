"""Live address lists as sorted spans that any two gateways can merge. Pure.

For each address the newest update wins. Merging is therefore commutative and idempotent, and needs
no quorum. Deleted and expired entries are remembered for `REMEMBER_S`, and until every gateway
knows of them, so that a gateway that was offline cannot bring them back.

A list that is refreshed from a URL or from DNS is replaced by one update of all addresses
(`whole_content`). Two contents therefore never mix, and old entries leave no deletions behind.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from operator import itemgetter

UpdateStamp = tuple[int, int]
"""When an update was made, and when its addresses expire, in cluster time."""
Span = tuple[bytes, bytes, UpdateStamp]
"""The first address, the address after the last (both in network byte order), and their stamp."""
Lists = dict[str, list[Span]]
"""The spans of each live list, keyed by the name of its nftables set."""

BEYOND = b"\xff" * 17
"""A value that sorts after the last address of either family."""
DELETED = 0
REVOKED, FORMER = 1, 2
"""Ends that have long passed, and so delete too. A `FORMER` address has only aged out of a listed
host name, and keeps its flows. It is `REVOKED` once the name is gone."""
FOREVER = 1 << 62
SPANS_MAX = 1_000_000
"""The most address ranges in all lists together, including remembered deletions."""
REMEMBER_S = 30 * 86400
_NOTHING: UpdateStamp = (0, DELETED)


def spans_of(ranges: Iterable[tuple[int, int]], family: int, word: UpdateStamp) -> list[Span]:
    """Convert sorted, disjoint (first, last) address ranges to spans with the given stamp."""
    size = 4 if family == 4 else 16
    top = (1 << 8 * size) - 1
    return [
        (first.to_bytes(size), BEYOND if last == top else (last + 1).to_bytes(size), word)
        for first, last in ranges
    ]


def whole_content(ranges: Iterable[tuple[int, int]], family: int, at_ms: int) -> list[Span]:
    """Return the update that lists these sorted, disjoint ranges and deletes all other
    addresses."""
    listed = (at_ms, FOREVER)
    deleted = (at_ms, DELETED)
    found: list[Span] = []
    reached = bytes(4 if family == 4 else 16)
    for start, end, _ in spans_of(ranges, family, listed):
        if start > reached:
            found.append((reached, start, deleted))
        elif found:  # Adjacent ranges are joined, as `_combined` joins them.
            start = found.pop()[0]
        found.append((start, end, listed))
        reached = end
    return found if reached == BEYOND else [*found, (reached, BEYOND, deleted)]


def is_whole(spans: list[Span]) -> bool:
    """Return True if the spans are one update of all addresses, as from `whole_content`."""
    if not spans or any(spans[0][0]) or spans[-1][1] != BEYOND:
        return False
    return all(
        left[1] == right[0] and left[2][0] == right[2][0] for left, right in pairwise(spans)
    )


def range_of(span: Span) -> tuple[int, int]:
    """Return the first and last address of a span as integers."""
    start, end, _ = span
    after = 1 << 8 * len(start) if end == BEYOND else int.from_bytes(end)
    return int.from_bytes(start), after - 1


def merged(spans: list[Span], others: list[Span]) -> list[Span]:
    """Merge two lists, taking the newest update for each address."""
    # Combining long lists takes seconds, and gateways mostly send each other what both have.
    if spans == others or (others and _supersedes(spans, others)):
        return spans
    if _supersedes(others, spans):
        return others
    low, high = _window(spans, others)
    return spans[:low] + _combined(spans[low:high], others, max) + spans[high:]


def remembered(spans: list[Span], horizon_ms: int) -> list[Span]:
    """Return the spans without those that were deleted or had expired before `horizon_ms`."""
    return [span for span in spans if max(span[2]) >= horizon_ms]


def updated_since(lists: Lists, horizon_ms: int) -> Lists:
    """Return the lists without the updates that were made before `horizon_ms`."""
    return {
        name: [span for span in spans if span[2][0] >= horizon_ms] for name, spans in lists.items()
    }


def _supersedes(spans: list[Span], others: list[Span]) -> bool:
    """Return True if `spans` is an update of all addresses that is newer than all `others`."""
    return is_whole(spans) and all(other[2][0] < spans[0][2][0] for other in others)


def stamped_update(spans: list[Span], wanted: list[Span]) -> list[Span]:
    """Return the spans to merge so that `wanted` takes effect, even if this node's clock is
    behind.

    An addition never shortens a timeout, or one address could expire out of a permanent network.
    """

    def choose(old: UpdateStamp, new: UpdateStamp) -> UpdateStamp:
        """Return a stamp newer than `old` for the update, or none if it would shorten a
        timeout.
        """
        if new == _NOTHING or old[1] > new[1] != DELETED:
            return _NOTHING
        return max(new[0], old[0] + 1), new[1]

    return _combined(spans[slice(*_window(spans, wanted))], wanted, choose)


def replacement(spans: list[Span], wanted: list[Span], now_ms: int) -> list[Span]:
    """Return the one change that leaves only `wanted` listed: additions and deletions together.

    Addresses that are already listed for at least as long as wanted are not part of the change.
    """

    def choose(old: UpdateStamp, new: UpdateStamp) -> UpdateStamp:
        """Return the stamp that deletes, adds or extends an address, or none if it needs no
        change.
        """
        if new == _NOTHING:
            return _NOTHING if old == _NOTHING else (now_ms, DELETED)
        return _NOTHING if old[1] >= new[1] else new

    return _combined(active_spans(spans, now_ms), wanted, choose)


def active_spans(spans: list[Span], now_ms: int) -> list[Span]:
    """Return the spans that are neither deleted nor expired."""
    return [span for span in spans if span[2][1] > now_ms]


def within(spans: list[Span], others: list[Span]) -> list[Span]:
    """Return the parts of `spans` that `others` also cover."""
    near = spans[slice(*_window(spans, others))]
    return _combined(near, others, lambda own, other: _NOTHING if other == _NOTHING else own)


def without(spans: list[Span], few: list[Span]) -> list[Span]:
    """Return `spans` with the addresses of the short list `few` cut out."""
    spans = list(spans)
    for hole in few:
        near = slice(*_window(spans, [hole]))
        spans[near] = _combined(
            spans[near], [hole], lambda own, other: own if other == _NOTHING else _NOTHING
        )
    return spans


def steps(old: list[Span], new: list[Span], size: int) -> Iterator[tuple[list[Span], list[Span]]]:
    """Split the change from `old` to `new` into (before, after) steps of about `size` spans.

    A boundary moves up through the addresses, with the new spans below it and the old ones above.
    An address in both lists thus stays listed throughout.
    """
    both = set(old) & set(new)
    old, new = ([span for span in spans if span not in both] for spans in (old, new))
    starts = sorted(span[0] for span in (*old, *new))
    for low, high in pairwise([*starts[::size], BEYOND]):
        gone, come = (s[slice(*_window(s, [(low, high, _NOTHING)]))] for s in (old, new))
        before, after = (
            [(start, min(end, border), word) for start, end, word in come if start < border]
            + [(max(start, border), end, word) for start, end, word in gone if end > border]
            for border in (low, high)
        )
        yield before, after


def _window(spans: list[Span], others: list[Span]) -> tuple[int, int]:
    """Return the slice bounds of the spans that `others` may touch, found by binary search."""
    if not others:
        return 0, 0
    low = bisect_left(spans, others[0][0], key=itemgetter(1))
    return low, bisect_right(spans, others[-1][1], key=itemgetter(0))


def _combined(
    first: list[Span], other: list[Span], choose: Callable[[UpdateStamp, UpdateStamp], UpdateStamp]
) -> list[Span]:
    """Combine two lists, using `choose` to pick the stamp for each address.

    Adjacent spans with the same stamp are joined, so that equal lists compare equal.
    """
    edges = sorted(dict.fromkeys(edge for span in (*first, *other) for edge in span[:2]))
    stamps = map(choose, _stamps(first, edges), _stamps(other, edges))
    found: list[Span] = []
    for start, end, word in zip(edges, edges[1:], stamps, strict=False):
        if found and found[-1][1:] == (start, word):
            found[-1] = found[-1][0], end, word
        elif word != _NOTHING:
            found.append((start, end, word))
    return found


def _stamps(spans: list[Span], edges: list[bytes]) -> Iterator[UpdateStamp]:
    """Yield the stamp that applies at each of the sorted boundary addresses."""
    changes = {end: _NOTHING for _, end, _ in spans} | {start: word for start, _, word in spans}
    word = _NOTHING
    for edge in edges:
        word = changes.get(edge, word)
        yield word
