"""Live lists as elements of nftables sets. Shell: reads the clock, the store and the kernel.

linux/netfilter/nf_tables.h: in a set with intervals a span is two elements, its first address
with the timeout, and the address after its last with NFT_SET_ELEM_INTERVAL_END.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from itertools import pairwise

import msgspec

from hafw.config.model import ClusterConfig
from hafw.kernel.netlink import (
    NFTABLES,
    attribute,
    attributes,
    dump_nftables,
    each_attribute,
    message,
    messages,
    text,
)
from hafw.paths import NodePaths
from hafw.policy.file.addresses import list_of
from hafw.policy.stored.spans import BEYOND, FOREVER, Lists, Span, listed, spans_of, steps, without
from hafw.policy.stored.store import LISTS, Store

BLOCKED = {4: "live_blocked4", 6: "live_blocked6"}
STEP_SPANS, STEPS_MAX = 1024, 64
"""A transaction holds its CPU, and takes a page for each element to tell listeners of it
(nf_tables_setelem_notify): 100,000 spans at once take longer than the longest lease. But each
also walks the whole set, so very many spans make larger steps."""
LATE_MS_MAX = 5000
"""A timeout in the kernel that is off by no more is left as it is."""
_INET = 1
_NEWSET, _GETSET, _NEWSETELEM, _GETSETELEM, _DELSETELEM = 9, 10, 12, 13, 14
_REQUEST, _CREATE = 0x1, 0x400
_INTERVAL_TIMEOUT = struct.pack("!I", 0x4 | 0x10)
_END = attribute(3, struct.pack("!I", 1))
_SPANS_A_MESSAGE = 512
"""An attribute has less than 64 kB."""


class StoredLists(msgspec.Struct, frozen=True):
    lists: Lists = {}
    version: int = 1


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def read_lists(store: Store) -> Lists:
    return (store.read(LISTS, StoredLists) or StoredLists()).lists


def filling(paths: NodePaths, config: ClusterConfig, batch: bytes) -> bytes:
    """What fills the live sets that a ruleset's batch makes, in the same transaction."""
    lists, now = read_lists(Store(paths)), now_ms()
    if not lists:
        return b""
    made = _live(content[4:] for kind, content in messages(batch) if kind == NFTABLES | _NEWSET)
    return b"".join(
        refill(name, in_kernel(config, name, lists[name], now), now)
        for name in made
        if name in lists
    )


def live_sets() -> list[str]:
    """Those that the kernel has. Raises KernelError."""
    return _live(content for _, content in dump_nftables(_GETSET, _INET))


def _live(sets: Iterable[bytes]) -> list[str]:
    return [
        name
        for fields in map(attributes, sets)
        if (name := text(fields[2])).startswith("live_")
        and (text(fields[1]), fields.get(3)) == (_table(name), _INTERVAL_TIMEOUT)
    ]


def spared(config: ClusterConfig, name: str) -> list[Span]:
    """What is never blocked: a list of bogons would cut the nodes off from each other."""
    if name not in BLOCKED.values():
        return []
    own = [ip_network(network) for network in ("127.0.0.0/8", "::1", "fe80::/10")]
    for node in config.nodes.values():
        own += [ip_network(link.address.ip) for link in node.links.values()]
        own += [ip_network(at.ip) for port in node.segments.values() for at in port.addresses]
    family = int(name[-1])
    return spans_of(list_of(own).of(family), family, (1, FOREVER))


def in_kernel(config: ClusterConfig, name: str, spans: list[Span], now: int) -> list[Span]:
    return without(listed(spans, now), spared(config, name))


def refill(name: str, spans: list[Span], now: int) -> bytes:
    """Leave a set with these alone."""
    return _message(_DELSETELEM, name, b"") + _elements(_NEWSETELEM, name, spans, now)


def difference(name: str, old: list[Span], new: list[Span], now: int) -> bytes:
    """Make the one of the other. The kernel refuses it if it has not `old`."""
    both = set(old) & set(new)
    gone, come = ([span for span in spans if span not in both] for spans in (old, new))
    return _elements(_DELSETELEM, name, gone, now) + _elements(_NEWSETELEM, name, come, now)


def transactions(name: str, old: list[Span], new: list[Span], now: int) -> Iterator[bytes]:
    """`difference` in short steps."""
    if not old:
        yield refill(name, [], now)
    for before, after in steps(old, new, max(STEP_SPANS, (len(old) + len(new)) // STEPS_MAX)):
        yield difference(name, before, after, now)


def read_set(name: str, wanted: list[Span], now: int) -> list[Span]:
    """What the kernel has; what is as `wanted` has its words. Raises KernelError."""
    edges = {(BEYOND, 0)}
    for _, content in dump_nftables(_GETSETELEM, _INET, _named(name)):
        for _, element in each_attribute(attributes(content).get(3, b"")):
            fields = attributes(element)  # NFTA_SET_ELEM_*: 1 key, 3 flags, 5 expiration.
            until = now + max(1, int.from_bytes(fields[5])) if 5 in fields else FOREVER
            if 1 in fields:
                edges.add((fields[1][4:], 0 if any(fields.get(3, b"")) else until))
    words, found = {span[:2]: span[2] for span in wanted}, []
    for (start, until), (end, _) in pairwise(sorted(edges)):
        if until:
            word = words.get((start, end), (0, 0))
            found.append((start, end, word if abs(word[1] - until) <= LATE_MS_MAX else (0, until)))
    return found


def _elements(kind: int, name: str, spans: list[Span], now: int) -> bytes:
    found = []
    for start, end, (_, until) in spans:
        timed = kind == _NEWSETELEM and until != FOREVER
        first = _element(start, attribute(4, (until - now).to_bytes(8)) if timed else b"")
        found.append(first if end == BEYOND else first + _element(end, _END))
    return b"".join(
        _message(kind, name, attribute(3, b"".join(found[at : at + _SPANS_A_MESSAGE])))
        for at in range(0, len(found), _SPANS_A_MESSAGE)
    )


def _element(key: bytes, more: bytes) -> bytes:
    """NFTA_LIST_ELEM, in it NFTA_SET_ELEM_KEY, in it NFTA_DATA_VALUE."""
    size = len(key)
    return struct.pack("=6H", 12 + size + len(more), 1, 8 + size, 1, 4 + size, 1) + key + more


def _named(name: str) -> bytes:
    return attribute(1, _table(name).encode() + b"\0") + attribute(2, name.encode() + b"\0")


def _message(kind: int, name: str, elements: bytes) -> bytes:
    flags = _REQUEST | (_CREATE if kind == _NEWSETELEM else 0)
    return message(
        NFTABLES | kind, flags, struct.pack("=BBH", _INET, 0, 0) + _named(name) + elements
    )


def _table(name: str) -> str:
    return "hafw_state" if name in BLOCKED.values() else "hafw_policy"
