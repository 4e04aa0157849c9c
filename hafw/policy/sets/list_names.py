"""The names and entries of live lists as operators see them. Pure."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import itemgetter

from hafw.lists.spans import FOREVER, Lists, Span, range_of
from hafw.policy.schema.addresses import MAC, AddressList, mac_text
from hafw.policy.sets.blocked_hosts import BLOCKED, blocked_hosts, is_about_macs, mac_list
from hafw.policy.sets.kernel_sets import BLOCKED_COPIES

Sets = dict[int, str]
"""The names under which a list is stored, by family."""


def sets_by_list(set_names: Sequence[str]) -> dict[str, Sets]:
    """Group the names of kernel sets and stored lists by live list, and add the built-in lists.

    `blockedmac` is added only if it is stored.
    """
    given = set(set_names)
    found = {f"blocked{family}": {family: BLOCKED[family]} for family in (4, 6)}
    if BLOCKED[MAC] in given:
        found["blockedmac"] = {MAC: BLOCKED[MAC]}
    names = set()
    for name in given.difference(BLOCKED.values(), BLOCKED_COPIES):
        if name.endswith(".mac_6") or (name[-1] in "46" and not is_about_macs(name)):
            names.add(name[len("live_") : -len("_4")].removesuffix(".mac"))
    for name in sorted(names):
        found[name] = {family: f"live_{name}_{family}" for family in (4, 6)}
        if given & {f"live_{name}_mac", mac_list(name)}:
            found[name][MAC] = mac_list(name)
    return found


def is_in_use(sets: Sets, in_kernel: Sequence[str]) -> bool:
    """Return True if a list is built in, or if the policy in force has it."""
    return sets.get(MAC) == BLOCKED[MAC] or not set(sets.values()).isdisjoint(in_kernel)


def span_texts(spans: list[Span], family: int) -> list[str]:
    """Format spans as addresses, networks, ranges or MACs."""
    ranges = tuple(map(range_of, spans))
    if family == MAC:
        return AddressList(macs=ranges).texts()
    return (AddressList(ipv4=ranges) if family == 4 else AddressList(ipv6=ranges)).texts()


def entries_with_timeouts(
    spans: list[Span], family: int, now_ms: int
) -> list[tuple[str, int | None]]:
    """Return the text of each entry, and the seconds until it expires or None if it never does."""
    if family == MAC:  # Adjacent MACs are one span, but several entries.
        texts = [(text, span) for span in spans for text in span_texts([span], MAC)]
    else:
        texts = list(zip(span_texts(spans, family), spans, strict=True))
    return [
        (entry, None if until == FOREVER else (until - now_ms + 999) // 1000)
        for entry, (_, _, (_, until)) in texts
    ]


def macs_of_entries(
    lists: Lists, name: str, spans: list[Span], family: int, now_ms: int
) -> list[str]:
    """Return for each span of a live list the MACs that are listed with it, as one text."""
    macs: list[list[str]] = [[] for _ in spans]
    for mac, its_family, (start, end, (_, until)) in blocked_hosts(lists, name):
        if its_family == family and until > now_ms:
            first = bisect_right(spans, start, key=itemgetter(1))
            for number in range(first, bisect_left(spans, end, key=itemgetter(0))):
                macs[number].append(mac_text(mac))
    return [" ".join(dict.fromkeys(found)) for found in macs]
