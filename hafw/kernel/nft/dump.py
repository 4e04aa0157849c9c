"""Read hafw's nftables tables from the kernel, to count, compare or copy their contents.

The tables are read by netlink, so no other table is touched and no library version affects the
result. The kernel lists an object with the attributes that create it. The handles and use counts
that it adds are left out.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from hafw.kernel import uapi
from hafw.kernel.netlink import (
    Attributes,
    attribute,
    attributes,
    dump_nftables,
    each_attribute,
    host_number,
    string,
    text,
)
from hafw.kernel.nft.messages import TABLE_ATTRIBUTE, parsing
from hafw.kernel.nft.tables import all_tables

INET = uapi.NFPROTO_INET
MAC_HOOK_CHAIN = "while_macs_are_blocked"
"""The chain that comes and goes with the entries of a live list. `read_tables` leaves it out."""
AFTER_TUNNELS_CHAIN = "after_tunnels"
"""The chain that remains when the last tunnel is removed. `read_tables` leaves it out too."""
# The attributes that create each kind of object.
_CHAIN = (
    uapi.NFTA_CHAIN_TABLE, uapi.NFTA_CHAIN_NAME, uapi.NFTA_CHAIN_HOOK, uapi.NFTA_CHAIN_POLICY,
    uapi.NFTA_CHAIN_TYPE,
)  # fmt: skip
_RULE = (
    TABLE_ATTRIBUTE,
    uapi.NFTA_RULE_CHAIN,
    uapi.NFTA_RULE_EXPRESSIONS,
    uapi.NFTA_RULE_USERDATA,
)
_SET = [
    kind
    for kind in range(uapi.NFTA_SET_TABLE, uapi.NFTA_SET_EXPRESSIONS + 1)
    if kind not in (uapi.NFTA_SET_ID, uapi.NFTA_SET_PAD, uapi.NFTA_SET_HANDLE)
]
_ELEMENTS = (TABLE_ATTRIBUTE, uapi.NFTA_SET_ELEM_LIST_SET, uapi.NFTA_SET_ELEM_LIST_ELEMENTS)
_OBJECT_IDENTITY = (TABLE_ATTRIBUTE, uapi.NFTA_OBJ_NAME, uapi.NFTA_OBJ_TYPE)
_OBJECT = (*_OBJECT_IDENTITY, uapi.NFTA_OBJ_DATA)

_COUNTERS = [string(uapi.NFTA_EXPR_NAME, name) for name in ("counter", "quota", "last")]
_COUNTING = re.compile(b"(%s)" % b"|".join(map(re.escape, _COUNTERS)))
"""Matches the name of an expression that packets change. The next attribute has its numbers."""


@dataclass(frozen=True, slots=True)
class TableContents:
    """The contents of nftables tables. Each item is the netlink attributes that create it."""

    objects: list[bytes]
    sets: list[bytes]
    chains: list[bytes]
    elements: list[bytes]
    """Each item is a list of elements of one set."""
    rules: list[bytes]
    beside: dict[tuple[int, str], TableContents] = field(default_factory=dict)
    """Further tables, by family and name. `counts` ignores them."""

    @property
    def named_sets(self) -> list[bytes]:
        """The sets that are not a part of a rule."""
        return [
            nft_set for nft_set in self.sets if not _set_flags(nft_set) & uapi.NFT_SET_ANONYMOUS
        ]

    @property
    def counts(self) -> dict[str, int]:
        """The numbers of chains, rules, named sets and stateful objects."""
        named = self.named_sets
        found = {"chain": self.chains, "rule": self.rules, "set": named, "object": self.objects}
        return {kind: len(items) for kind, items in found.items()}

    def digest(self) -> str:
        """Return a hash of the contents, as 16 hex digits, that traffic and time do not change.

        Counters are left out, and so are the elements of dynamic sets and sets with timeouts.
        The order of sets and objects is ignored, because those that a load keeps come first.
        """
        dynamic = {_set_key(nft_set) for nft_set in self.sets if _is_dynamic(nft_set)}
        elements: list[bytes] = []
        for listed in self.elements:
            if (key := _set_key(listed)) not in dynamic:
                items = attributes(listed)[uapi.NFTA_SET_ELEM_LIST_ELEMENTS]
                elements += [key + element for element in _elements_without_counters(items)]
        elements.sort()  # The kernel lists a hash table in no defined order.
        objects = [*map(object_definition, self.objects)]
        beside = (f"{table} {contents.digest()}" for table, contents in self.beside.items())
        digest = hashlib.sha256()
        for part in (
            *sorted(objects),
            *sorted(self.sets),
            *self.chains,
            *elements,
            *map(_without_counters, self.rules),
            *sorted(map(str.encode, beside)),
        ):
            digest.update(len(part).to_bytes(4) + part)
        return digest.hexdigest()[:16]

    def renamed(self, table: str) -> TableContents:
        """Return a copy in which everything belongs to the table of this name."""
        name = string(TABLE_ATTRIBUTE, table)
        objects, sets, chains, elements, rules = (
            [name + _skip_attribute(item) for item in items]
            for items in (self.objects, self.sets, self.chains, self.elements, self.rules)
        )
        return TableContents(objects, sets, chains, elements, rules)


def chain_names(tables: Collection[str]) -> dict[str, list[str]]:
    """Return the chain names of each of these inet tables that has any. Raises KernelError."""
    found: dict[str, list[str]] = {}
    for chain in _dump(uapi.NFT_MSG_GETCHAIN, tables):
        table = text(chain[uapi.NFTA_CHAIN_TABLE])
        name = text(chain[uapi.NFTA_CHAIN_NAME])
        found.setdefault(table, []).append(name)
    return found


def read_tables(
    tables: Collection[str],
    family: int = INET,
    *,
    changing: bool = True,
    unlisted: Collection[str] = (),
    only_maps: bool = False,
) -> TableContents:
    """Read the contents of those of the named tables that exist. Raises KernelError.

    The elements of the `unlisted` sets are skipped. Unless `changing` is set, so are the elements
    of dynamic sets and of sets with timeouts. With `only_maps`, so are those of plain sets."""
    tables = [name for name in tables if (family, name) in all_tables()]
    with parsing("nftables"):
        sets = list(_dump(uapi.NFT_MSG_GETSET, tables, family))
        chains = [
            chain
            for chain in _dump(uapi.NFT_MSG_GETCHAIN, tables, family)
            if text(chain[uapi.NFTA_CHAIN_NAME]) not in (MAC_HOOK_CHAIN, AFTER_TUNNELS_CHAIN)
        ]
        wanted = [nft_set for nft_set in sets if text(nft_set[uapi.NFTA_SET_NAME]) not in unlisted]
        wanted = [
            nft_set for nft_set in wanted if changing or not _is_dynamic(_select(nft_set, _SET))
        ]
        if only_maps:
            wanted = [
                nft_set
                for nft_set in wanted
                if _set_flags(_select(nft_set, _SET)) & uapi.NFT_SET_MAP
            ]
        return TableContents(
            objects=[
                _select(fields, _OBJECT) for fields in _dump(uapi.NFT_MSG_GETOBJ, tables, family)
            ],
            sets=[_select(nft_set, _SET) for nft_set in sets],
            chains=[_select(chain, _CHAIN) for chain in chains],
            elements=[listed for nft_set in wanted for listed in _dump_elements(nft_set, family)],
            rules=[rule for chain in chains for rule in _dump_rules(chain, family)],
        )


def _dump(kind: int, tables: Collection[str], family: int = INET) -> Iterator[Attributes]:
    """Yield the attributes of the chains, sets or stateful objects of one table after another."""
    for name in tables:
        wanted = name.encode() + b"\0"
        for _, content in dump_nftables(kind, family, attribute(TABLE_ATTRIBUTE, wanted)):
            fields = attributes(content)
            if fields[TABLE_ATTRIBUTE] == wanted:  # The kernel does not filter a dump of chains.
                yield fields


def _dump_rules(chain: Attributes, family: int) -> Iterator[bytes]:
    """Yield the rules of one chain. A dump of a whole table would take quadratic time."""
    query = attribute(uapi.NFTA_RULE_TABLE, chain[uapi.NFTA_CHAIN_TABLE])
    query += attribute(uapi.NFTA_RULE_CHAIN, chain[uapi.NFTA_CHAIN_NAME])
    for _, content in dump_nftables(uapi.NFT_MSG_GETRULE, family, query):
        yield _select(attributes(content), _RULE)


def _dump_elements(of_set: Attributes, family: int) -> Iterator[bytes]:
    """Yield the elements of one set, in the lists in which the kernel sends them."""
    query = attribute(TABLE_ATTRIBUTE, of_set[uapi.NFTA_SET_TABLE])
    query += attribute(uapi.NFTA_SET_ELEM_LIST_SET, of_set[uapi.NFTA_SET_NAME])
    for _, content in dump_nftables(uapi.NFT_MSG_GETSETELEM, family, query):
        fields = attributes(content)
        if fields.get(uapi.NFTA_SET_ELEM_LIST_ELEMENTS):
            yield _select(fields, _ELEMENTS)


def _select(fields: Attributes, kinds: Collection[int]) -> bytes:
    """Encode only the attributes of the given types, in that order."""
    return b"".join(attribute(kind, fields[kind]) for kind in kinds if kind in fields)


def _set_key(item: bytes) -> bytes:
    """Return the table and set name of a set or a list of elements, joined as a dictionary key."""
    fields = attributes(item)
    return fields[uapi.NFTA_SET_TABLE] + fields[uapi.NFTA_SET_NAME]


def _set_flags(item: bytes) -> int:
    """Return the NFT_SET_* flags of a set."""
    return int.from_bytes(attributes(item).get(uapi.NFTA_SET_FLAGS, b""))


def _is_dynamic(item: bytes) -> bool:
    """Return True if the elements of a set can expire, or packets can add elements."""
    return bool(_set_flags(item) & (uapi.NFT_SET_TIMEOUT | uapi.NFT_SET_EVAL))


def _elements_without_counters(elements: bytes) -> list[bytes]:
    """Split a list of set elements, and strip the values of their counters."""
    # The fast path: all elements are as long as the first, and none has a counter.
    size = host_number(elements[:2])
    alike = all(len({*elements[offset::size]}) == 1 for offset in (0, 1)) and size % 4 == 0
    if alike and not any(name in elements for name in _COUNTERS):
        return [elements[offset + 4 : offset + size] for offset in range(0, len(elements), size)]
    return [_without_counters(element) for _, element in each_attribute(elements)]


def object_definition(item: bytes) -> bytes:
    """Strip the data of a named counter or quota. Other stateful objects are returned whole."""
    fields = attributes(item)
    kind = int.from_bytes(fields[uapi.NFTA_OBJ_TYPE])
    counts = kind in (uapi.NFT_OBJECT_COUNTER, uapi.NFT_OBJECT_QUOTA)
    return _select(fields, _OBJECT_IDENTITY) if counts else item


def _without_counters(item: bytes) -> bytes:
    """Strip the data of the counter, quota and last expressions from a rule or an element."""
    if b"quota" not in item and b"last" not in item:  # The common case needs no slow pattern.
        first, *others = item.split(_COUNTERS[0])
        return _COUNTERS[0].join([first, *map(_skip_attribute, others)])
    parts = _COUNTING.split(item)
    parts[2::2] = map(_skip_attribute, parts[2::2])
    return b"".join(parts)


def _skip_attribute(content: bytes) -> bytes:
    """Return encoded attributes without the first one."""
    return content[host_number(content[:2]) + 3 & ~3 :]
