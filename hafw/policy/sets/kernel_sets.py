"""Write live lists to nftables sets and read them back, over netlink. Shell.

In an interval set (linux/netfilter/nf_tables.h) a span is two elements: its first address with the
timeout, and the address after its last with NFT_SET_ELEM_INTERVAL_END.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_network
from itertools import pairwise, product

import msgspec

from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.kernel import uapi
from hafw.kernel.netlink import (
    NFGENMSG_BYTES,
    NFTABLES,
    attribute,
    attributes,
    dump_nftables,
    messages,
    text,
)
from hafw.kernel.nft.messages import (
    INTERVAL_END,
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
)
from hafw.ledger.files import LISTS, PolicyStore
from hafw.lists.spans import (
    BEYOND,
    FOREVER,
    Lists,
    Span,
    active_spans,
    merged,
    spans_of,
    steps,
    without,
)
from hafw.policy.schema.addresses import BLOCK_LIST_NAMES, AddressList, list_of
from hafw.policy.sets.blocked_hosts import MAC_SET, as_kernel_sets, hook_messages
from hafw.policy.sets.clock import ClusterClock
from hafw.policy.sets.line_sets import fill_line_sets, saved_lines

BLOCKED = {4: "live_blocked4", 6: "live_blocked6"}
BLOCKED_COPIES = {
    f"live_{name}_{family}": BLOCKED[family] for name, family in product(BLOCK_LIST_NAMES, BLOCKED)
}
"""The sets of a declared block list, each with the built-in set whose entries it holds. Rules need
the copy, because they cannot use a set of another table.
"""
STEP_SPANS, STEPS_MAX = 1024, 64
"""The size and number of transactions for one change. A transaction holds its CPU and allocates a
page per element for notifications (nf_tables_setelem_notify), so 100,000 spans at once outlast the
longest lease. Each one also walks the whole set, so huge changes use larger steps.
"""
ATOMIC_SPANS_MAX = 20_000
"""A refresh of a list that adds and removes up to this many spans is a single transaction."""
LATE_MS_MAX = 5000
"""A timeout in the kernel that differs by at most this much is not corrected."""
SHORT_BYTES_MAX = 1 << 16
"""Stored lists of up to this size, about 2,000 entries, are written again by every policy load."""
_ADD = uapi.NFT_MSG_NEWSETELEM
_DELETE = uapi.NFT_MSG_DELSETELEM
_INTERVAL_TIMEOUT = (uapi.NFT_SET_INTERVAL | uapi.NFT_SET_TIMEOUT).to_bytes(4)
_SPANS_A_MESSAGE = 512
"""A netlink attribute is limited to 64 kB."""


class StoredLists(msgspec.Struct, frozen=True):
    """The format of the file in which a gateway stores its live lists."""

    lists: Lists = {}
    version: int = 1
    horizon_ms: int = 0
    """The lists have all updates from before this time, except those that are forgotten."""


def read_lists(store: PolicyStore) -> Lists:
    """Return the live lists from the store, or none if the file is missing or damaged."""
    return with_block_lists_joined((store.read(LISTS, StoredLists) or StoredLists()).lists)


def with_block_lists_joined(lists: Lists) -> Lists:
    """Merge the entries that builds before 0.9.0 stored for a declared block list into the
    built-in list.

    Both names keep the result, so that a gateway with such a build arrives at the same lists.
    """
    copies = BLOCKED_COPIES.keys() & lists.keys()
    if not copies:
        return lists
    joined = dict(lists)
    for copy in copies:
        built_in = BLOCKED_COPIES[copy]
        joined[built_in] = merged(joined.get(built_in, []), lists[copy])
    for copy in copies:
        joined[copy] = joined[BLOCKED_COPIES[copy]]
    return {name: spans for name, spans in sorted(joined.items()) if spans}


def stored_spans(lists: Lists, name: str) -> list[Span]:
    """Return the stored spans from which a kernel set is filled."""
    if name.endswith("mac"):
        lists = as_kernel_sets(lists)
    return lists.get(BLOCKED_COPIES.get(name, name), [])


def lists_are_long(paths: NodePaths) -> bool:
    """Return True if the stored lists are too long to write them again at each policy load."""
    with suppress(OSError):
        return PolicyStore(paths).path(LISTS).stat().st_size > SHORT_BYTES_MAX
    return False


def fill_messages(
    paths: NodePaths, config: ClusterConfig, batch: bytes, filled: Collection[str] = ()
) -> bytes:
    """Return netlink messages that fill the live sets and the lines' sets created by `batch`.

    They are sent in the same transaction as the batch. The sets in `filled` are left alone.
    """
    new_set = NFTABLES | uapi.NFT_MSG_NEWSET
    created = _live(body[NFGENMSG_BYTES:] for kind, body in messages(batch) if kind == new_set)
    created = [name for name in created if name not in filled]
    store = PolicyStore(paths)
    now = ClusterClock(store).now_ms()
    lists = read_lists(store) if created else {}
    filling = fill_line_sets(batch, saved_lines(paths), config, paths.node)
    for name in created:
        if spans := stored_spans(lists, name):
            filling += refill(name, effective_spans(config, name, spans, now), now)
    if MAC_SET.encode() in batch:
        macs = stored_spans(lists, MAC_SET) if MAC_SET in created else read_set(MAC_SET, [], now)
        filling += hook_messages(is_needed=bool(active_spans(macs, now)))
    return filling


def live_sets() -> list[str]:
    """Return the names of the live sets in the kernel. Raises KernelError."""
    return _live(content for _, content in dump_nftables(uapi.NFT_MSG_GETSET, uapi.NFPROTO_INET))


def _live(sets: Iterable[bytes]) -> list[str]:
    """Return the names of hafw's live sets among netlink set descriptions."""
    return [
        name
        for fields in map(attributes, sets)
        if (name := text(fields[uapi.NFTA_SET_NAME])).startswith("live_")
        and text(fields[uapi.NFTA_SET_TABLE]) == _table(name)
        and fields.get(uapi.NFTA_SET_FLAGS) == _INTERVAL_TIMEOUT
    ]


def never_blocked(config: ClusterConfig, name: str) -> list[Span]:
    """Return the spans that must stay out of a set."""
    if name not in BLOCKED.values():
        return []
    family = int(name[-1])
    return spans_of(unblockable_addresses(config).of(family), family, (1, FOREVER))


def unblockable_addresses(config: ClusterConfig) -> AddressList:
    """Return the addresses that `blocked` never drops: loopback, link-local and the nodes' own.

    A bogon list would otherwise cut the nodes off from each other.
    """
    own = [ip_network(network) for network in ("127.0.0.0/8", "::1", "fe80::/10")]
    for node in config.nodes.values():
        own += [ip_network(link.address.ip) for link in node.links.values()]
        own += [
            ip_network(address.ip) for port in node.segments.values() for address in port.addresses
        ]
    return list_of(own)


def effective_spans(config: ClusterConfig, name: str, spans: list[Span], now: int) -> list[Span]:
    """Return the spans that a kernel set should hold now: not expired, and not the nodes' own."""
    return without(active_spans(spans, now), never_blocked(config, name))


def refill(name: str, spans: list[Span], now: int) -> bytes:
    """Return netlink messages that flush a set and add these spans."""
    return _message(_DELETE, name, b"") + _elements(_ADD, name, spans, now)


def difference(name: str, old: list[Span], new: list[Span], now: int) -> bytes:
    """Return netlink messages that change a set from `old` to `new`. They fail if it lacks
    `old`.
    """
    both = set(old) & set(new)
    removed, added = ([span for span in spans if span not in both] for spans in (old, new))
    return _elements(_DELETE, name, removed, now) + _elements(_ADD, name, added, now)


def transactions(name: str, old: list[Span], new: list[Span], now: int) -> Iterator[bytes]:
    """Yield short netlink transactions that change a set from `old` to `new` step by step."""
    if not old:
        yield refill(name, [], now)
    for before, after in steps(old, new, max(STEP_SPANS, (len(old) + len(new)) // STEPS_MAX)):
        yield difference(name, before, after, now)


def read_set(name: str, wanted: list[Span], now: int) -> list[Span]:
    """Read the spans of a set from the kernel. Raises KernelError.

    A span that matches one in `wanted`, with nearly the same expiry, gets that span's stamp.
    """
    edges = {(BEYOND, 0)}
    for element in read_elements(_table(name), name):
        left_ms = element.get(uapi.NFTA_SET_ELEM_EXPIRATION)
        until = now + max(1, int.from_bytes(left_ms)) if left_ms else FOREVER
        if key := element_key(element):
            edges.add((key, 0 if any(element.get(uapi.NFTA_SET_ELEM_FLAGS, b"")) else until))
    stamps = {span[:2]: span[2] for span in wanted}
    found = []
    for (start, until), (end, _) in pairwise(sorted(edges)):
        if until:
            stamp = stamps.get((start, end), (0, 0))
            found.append(
                (start, end, stamp if abs(stamp[1] - until) <= LATE_MS_MAX else (0, until))
            )
    return found


def _elements(kind: int, name: str, spans: list[Span], now: int) -> bytes:
    """Return netlink messages that add or delete (`kind`) the elements of the spans in a set."""
    found = []
    for start, end, (_, until) in spans:
        timed = kind == _ADD and until != FOREVER
        timeout = (
            attribute(uapi.NFTA_SET_ELEM_TIMEOUT, (until - now).to_bytes(8)) if timed else b""
        )
        first = pack_element(start, timeout)
        found.append(first if end == BEYOND else first + pack_element(end, INTERVAL_END))
    return b"".join(
        _message(kind, name, b"".join(found[start : start + _SPANS_A_MESSAGE]))
        for start in range(0, len(found), _SPANS_A_MESSAGE)
    )


def _message(kind: int, name: str, elements: bytes) -> bytes:
    """Return one netlink message that adds or deletes encoded elements. Deleting none flushes."""
    listed = elements and attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, elements)
    flags = uapi.NLM_F_CREATE if kind == _ADD else 0
    return nft_request(kind, name_set(_table(name), name) + listed, flags)


def _table(name: str) -> str:
    """Return the name of the nftables table that holds a live set."""
    return "hafw_state" if name in BLOCKED.values() else "hafw_policy"
