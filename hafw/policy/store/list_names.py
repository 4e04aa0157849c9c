"""The names and entries of live lists as operators see them. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from hafw.policy.schema.addresses import AddressList
from hafw.policy.store.kernel_sets import BLOCKED, BLOCKED_COPIES
from hafw.policy.store.spans import FOREVER, Span, range_of

Sets = dict[int, str]
"""The names of a list's nftables sets, by IP version."""


def sets_by_list(set_names: Sequence[str]) -> dict[str, Sets]:
    """Group nftables set names by live list and IP version, and add blocked4 and blocked6."""
    declared = set(set_names).difference(BLOCKED.values(), BLOCKED_COPIES)
    names = {name[len("live_") : -len("_4")] for name in declared if name[-1] in "46"}
    built_in = {f"blocked{family}": {family: name} for family, name in BLOCKED.items()}
    return built_in | {name: {f: f"live_{name}_{f}" for f in (4, 6)} for name in sorted(names)}


def span_texts(spans: list[Span], family: int) -> list[str]:
    """Format spans as addresses, networks or ranges."""
    ranges = tuple(map(range_of, spans))
    return (AddressList(ipv4=ranges) if family == 4 else AddressList(ipv6=ranges)).texts()


def entries_with_timeouts(
    spans: list[Span], family: int, now_ms: int
) -> list[tuple[str, int | None]]:
    """Return the text of each span, and the seconds until it expires or None if it never does."""
    return [
        (entry, None if until == FOREVER else (until - now_ms + 999) // 1000)
        for entry, (_, _, (_, until)) in zip(span_texts(spans, family), spans, strict=True)
    ]
