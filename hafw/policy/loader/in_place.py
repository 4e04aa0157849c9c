"""Rewrite a load so that it keeps unchanged limits, counters and live lists (ADR 0006).

A prepared transaction deletes table hafw_policy and creates it again. The rewritten one deletes
the table's contents instead, except for the sets and objects that hold state and that the new
ruleset defines identically. Both transactions end with the same ruleset.

A rule's own counter cannot outlive the rule, so its value is copied into the new rule. Packets
that arrive between the copy and the commit are not counted.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from hafw.kernel import uapi
from hafw.kernel.netlink import (
    NFGENMSG_BYTES,
    NFTABLES,
    attribute,
    attribute_spans,
    attributes,
    dump_nftables,
    message,
    messages_with_flags,
    nfgenmsg,
    pack_attributes,
    string,
    text,
)
from hafw.kernel.nft.batch import empty_table_batch
from hafw.kernel.nft.dump import INET, TableContents, object_definition, read_tables
from hafw.kernel.nft.messages import TABLE_ATTRIBUTE, parse_comment
from hafw.policy.compiler.names import (
    DIALLED_PREFIX,
    INSPECT_DEVICES_SET,
    LIMIT_PREFIX,
    POLICY_TABLE,
    ROUTER_MAC_PREFIX,
    UPLINK_MTU_SET,
)
from hafw.policy.sets.ended_flows import ENDED_SET

_STATEFUL_SETS = (
    ENDED_SET,
    LIMIT_PREFIX,
    DIALLED_PREFIX,
    "live_",
    INSPECT_DEVICES_SET,
    ROUTER_MAC_PREFIX,
    UPLINK_MTU_SET,
)
_RULE = NFTABLES | uapi.NFT_MSG_NEWRULE
_ELEMENTS = NFTABLES | uapi.NFT_MSG_NEWSETELEM
_TABLE = string(TABLE_ATTRIBUTE, POLICY_TABLE)
_HEAD = nfgenmsg(INET) + _TABLE
"""The beginning of every message about table hafw_policy."""
_COUNTER = re.compile(
    re.escape(string(uapi.NFTA_EXPR_NAME, "counter"))
    + b".{4}"
    + b"".join(
        # The kernel may pad a 64-bit attribute with an empty one (nla_put_64bit).
        b"(?:.{4})??" + re.escape(attribute(kind, bytes(8))[:4]) + b"(.{8})"
        for kind in (uapi.NFTA_COUNTER_BYTES, uapi.NFTA_COUNTER_PACKETS)
    ),
    re.DOTALL,
)
"""Matches a counter expression. The groups are its bytes and its packets."""

Ids = Mapping[str, str]
"""The id of each entry of a policy, by its path (`hafw.policy.compiler.entry_ids`)."""
_Slot = tuple[bytes, int]
"""One of an entry's counters: its key if it is in a map, and its rank among those of that key."""
_Counts = dict[str, dict[_Slot, tuple[int, int]]]
"""The bytes and packets of the counters that are not zero, by the entry's id and the slot."""


def stateful_names(document: dict[str, Any], wanted: TableContents) -> tuple[str, ...]:
    """Return the names of the counters, limits and live lists in a compiled ruleset.

    A set to which an nft file adds elements in `wanted` is left out. If it were kept, those
    elements would outlive the file.
    """
    prefilled = set(map(_name, wanted.elements))
    names = (
        definition["name"]
        for command in document["nftables"]
        for kind, definition in command.get("add", {}).items()
        if kind in ("counter", "limit")
        or (kind in ("set", "map") and definition["name"].startswith(_STATEFUL_SETS))
    )
    return tuple(name for name in names if name not in prefilled)


def read_loaded_table() -> TableContents | None:
    """Read what `keeping_state` needs of table hafw_policy. Raises KernelError.

    Returns None if another program has given the table flags or a flowtable. Only deleting the
    table removes those.
    """
    tables = (content for _, content in dump_nftables(uapi.NFT_MSG_GETTABLE, INET))
    table = next((attributes(body) for body in tables if body.startswith(_TABLE)), None)
    if table is None or any(table.get(uapi.NFTA_TABLE_FLAGS, b"")):
        return None
    if any(body.startswith(_TABLE) for _, body in dump_nftables(uapi.NFT_MSG_GETFLOWTABLE, INET)):
        return None
    return read_tables([POLICY_TABLE], changing=False, only_maps=True)


def keeping_state(
    batch: bytes, loaded: TableContents, stateful: Collection[str], *, old: Ids, new: Ids
) -> bytes:
    """Return a transaction that has the result of `batch`, but keeps state of the `loaded` table.

    The sets and objects with the names `stateful` stay if their definitions are unchanged. The
    counters of the entries that are in both `old` and `new` continue.
    """
    names = set(stateful)
    present = {*loaded.sets, *map(object_definition, loaded.objects)}
    kept: set[str] = set()
    parts: list[tuple[int, int, bytearray]] = []
    for kind, flags, body in messages_with_flags(batch):
        definition = _definition(kind, body)
        if definition in present and (name := _name(definition)) in names:
            kept.add(name)
        else:
            parts.append((kind, flags, bytearray(body)))
    if counts := _read_counts(loaded, old):
        _write_counts(((kind, body) for kind, _, body in parts), counts, new)
    return b"".join(
        empty_table_batch(POLICY_TABLE, loaded, kept)
        if kind == NFTABLES | uapi.NFT_MSG_DELTABLE and body == _HEAD
        else message(kind, flags, bytes(body))
        for kind, flags, body in parts
    )


def _definition(kind: int, body: bytes) -> bytes:
    """Return the set or object that a message creates, in the form of a dump; or else b""."""
    if kind == NFTABLES | uapi.NFT_MSG_NEWSET:
        fields = attributes(body[NFGENMSG_BYTES:])
        del fields[uapi.NFTA_SET_ID]
        return pack_attributes(fields)
    is_object = kind == NFTABLES | uapi.NFT_MSG_NEWOBJ
    return object_definition(body[NFGENMSG_BYTES:]) if is_object else b""


def _name(definition: bytes) -> str:
    """Return the name of a set or an object, or the set of a list of elements.

    These attributes all have the same number.
    """
    return text(attributes(definition)[uapi.NFTA_SET_NAME])


def _read_counts(loaded: TableContents, ids: Ids) -> _Counts:
    """Return the counters of the policy's entries in a table."""
    bodies = (
        (kind, bytearray(nfgenmsg(INET) + item))
        for kind, items in ((_ELEMENTS, loaded.elements), (_RULE, loaded.rules))
        for item in items
    )
    counts: _Counts = defaultdict(dict)
    for entry, slot, _, found in _counters(bodies, ids):
        if any(found[2]):
            counts[entry][slot] = int.from_bytes(found[1]), int.from_bytes(found[2])
    return counts


def _write_counts(bodies: Iterable[tuple[int, bytearray]], counts: _Counts, ids: Ids) -> None:
    """Set the counters in messages to `counts`, which is used up.

    An entry may have other counters than before, for example when it moves into a verdict map.
    Its first counter then gets the values that have no place, so that the entry's sum is kept.
    """
    first: dict[str, tuple[bytearray, re.Match[bytes]]] = {}
    for entry, slot, body, found in _counters(bodies, ids):
        if entry in counts:
            first.setdefault(entry, (body, found))
            _add(body, found, counts[entry].pop(slot, (0, 0)))
    for entry, (body, found) in first.items():
        for values in counts[entry].values():
            _add(body, found, values)


def _add(body: bytearray, counter: re.Match[bytes], values: tuple[int, int]) -> None:
    """Add bytes and packets to a counter in a message."""
    for group, value in enumerate(values, 1):
        span = slice(*counter.span(group))
        body[span] = ((int.from_bytes(body[span]) + value) % (1 << 64)).to_bytes(8)


def _counters(
    bodies: Iterable[tuple[int, bytearray]], ids: Ids
) -> Iterator[tuple[str, _Slot, bytearray, re.Match[bytes]]]:
    """Yield the entry's id, the slot, the message and the position of each counter of an entry.

    The comment of a rule or a map element begins with the path of its entry.
    """
    ranks: Counter[tuple[str, bytes]] = Counter()
    for kind, body in bodies:
        if kind not in (_RULE, _ELEMENTS) or not body.startswith(_HEAD):
            continue
        content = bytes(body)
        if not _COUNTER.search(content):  # A list may have a million addresses.
            continue
        for start, end in _items(kind, content):
            fields = attributes(content[start:end])
            key = b"" if kind == _RULE else fields.get(uapi.NFTA_SET_ELEM_KEY, b"")
            userdata_kind = (
                uapi.NFTA_RULE_USERDATA if kind == _RULE else uapi.NFTA_SET_ELEM_USERDATA
            )
            entry = ids.get(parse_comment(fields.get(userdata_kind, b"")).partition(":")[0])
            if entry and (found := _COUNTER.search(content, start, end)):
                ranks[entry, key] += 1
                yield entry, (key, ranks[entry, key]), body, found


def _items(kind: int, body: bytes) -> Iterator[tuple[int, int]]:
    """Yield where the attributes of the rule, or of each element, start and end in a message."""
    if kind == _RULE:
        yield NFGENMSG_BYTES, len(body)
        return
    for attribute_kind, start, length in attribute_spans(body, NFGENMSG_BYTES, len(body)):
        if attribute_kind == uapi.NFTA_SET_ELEM_LIST_ELEMENTS:
            for _, offset, size in attribute_spans(body, start + 4, start + length):
                yield offset + 4, offset + size
