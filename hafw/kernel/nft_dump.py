"""Tables of ours as the kernel has them: to count, to compare, and to make them anew elsewhere.

Asked by netlink: nobody else's tables are read, and no library's version changes the answer. The
kernel tells of an object in the attributes by which it is made (linux/netfilter/nf_tables.h); what
it adds by itself, handles and uses, is left out.
"""

from __future__ import annotations

import errno
import hashlib
import re
import struct
import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from hafw.errors import KernelError
from hafw.kernel.netlink import attribute, attributes, dump_nftables, each_attribute, text
from hafw.kernel.nft_tables import all_tables

INET = 1
_GETCHAIN, _GETRULE, _GETSET, _GETSETELEM, _GETOBJ = 4, 7, 10, 13, 19
_CHAIN = (1, 3, 4, 5, 7)
"""NFTA_CHAIN_*: table, name, hook, policy, type."""
_RULE = (1, 2, 4, 7)
"""NFTA_RULE_*: table, chain, expressions, user data."""
_SET = (1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12, 13, 15, 17, 18)
"""NFTA_SET_*: all but the id and the handle."""
_ELEMENTS = (1, 2, 3)
_OBJECT = (1, 2, 3, 4)
"""NFTA_OBJ_*: table, name, type, content."""
_SET_ANONYMOUS, _SET_TIMEOUT, _SET_EVAL = 0x1, 0x10, 0x20
_COUNTING_OBJECTS = (1, 2)
"""NFT_OBJECT_COUNTER and _QUOTA."""
_COUNTERS = [attribute(1, name) for name in (b"counter\0", b"quota\0", b"last\0")]
_COUNTING = re.compile(b"(%s)" % b"|".join(map(re.escape, _COUNTERS)))
"""NFTA_EXPR_NAME of what changes with packets. The attribute behind it has the numbers."""


@dataclass(frozen=True, slots=True)
class TableContents:
    """By kind, each object as the attributes that make it."""

    objects: list[bytes]
    sets: list[bytes]
    chains: list[bytes]
    elements: list[bytes]
    """Lists of them, each of one set."""
    rules: list[bytes]
    beside: dict[tuple[int, str], TableContents] = field(default_factory=dict)
    """Further tables, by family and name. They are not counted."""

    @property
    def counts(self) -> dict[str, int]:
        """Anonymous sets are a part of their rule."""
        named = [made for made in self.sets if not _flags(made) & _SET_ANONYMOUS]
        found = {"chain": self.chains, "rule": self.rules, "set": named, "object": self.objects}
        return {kind: len(made) for kind, made in found.items()}

    def digest(self) -> str:
        """16 hex digits over all that does not change by itself, as counters do, and the elements
        of sets that have timeouts or take what packets add."""
        changing = {_named(made) for made in self.sets if _is_changing(made)}
        elements: list[bytes] = []
        for listed in self.elements:
            if (name := _named(listed)) not in changing:
                elements += [name + element for element in _uncounted(attributes(listed)[3])]
        elements.sort()  # The kernel lists a hash as it lies.
        digest = hashlib.sha256()
        for part in (
            *map(_without_count, self.objects),
            *self.sets,
            *self.chains,
            *elements,
            *map(_without_counters, self.rules),
            *sorted(f"{table} {made.digest()}".encode() for table, made in self.beside.items()),
        ):
            digest.update(len(part).to_bytes(4) + part)
        return digest.hexdigest()[:16]

    def renamed(self, table: str) -> TableContents:
        """As that of another table, whose name is the first attribute of each object."""
        name = attribute(1, table.encode() + b"\0")
        objects, sets, chains, elements, rules = (
            [name + _behind_first(made) for made in kind]
            for kind in (self.objects, self.sets, self.chains, self.elements, self.rules)
        )
        return TableContents(objects, sets, chains, elements, rules)


def chain_names(tables: Collection[str]) -> dict[str, list[str]]:
    """The chains of each of these inet tables that has any. Raises KernelError."""
    found: dict[str, list[str]] = {}
    for fields in _objects(_GETCHAIN, tables):
        found.setdefault(text(fields[1]), []).append(text(fields[3]))
    return found


def read_tables(
    tables: Collection[str],
    family: int = INET,
    *,
    changing: bool = True,
    unlisted: Collection[str] = (),
) -> TableContents:
    """Of those tables that the calling thread's network namespace has. Without the elements of
    `unlisted` sets and, unless `changing`, those that no digest has. Raises KernelError."""
    tables = [name for name in tables if (family, name) in all_tables()]
    try:
        sets = list(_objects(_GETSET, tables, family))
        chains = list(_objects(_GETCHAIN, tables, family))
        wanted = [made for made in sets if text(made[2]) not in unlisted]
        wanted = [made for made in wanted if changing or not _is_changing(_chosen(made, _SET))]
        return TableContents(
            objects=[_chosen(made, _OBJECT) for made in _objects(_GETOBJ, tables, family)],
            sets=[_chosen(made, _SET) for made in sets],
            chains=[_chosen(made, _CHAIN) for made in chains],
            elements=[listed for made in wanted for listed in _elements(made, family)],
            rules=[rule for made in chains for rule in _rules(made, family)],
        )
    except (LookupError, struct.error) as error:
        raise KernelError(
            errno.EBADMSG, "a netlink dump", "nftables", f"not understood: {error}"
        ) from None


def _objects(kind: int, tables: Collection[str], family: int = INET) -> Iterator[dict[int, bytes]]:
    """Of one table after the other. The kernel narrows the dumps of rules, sets and objects by
    itself, all by attribute 1, the table, and those of chains not at all."""
    for name in tables:
        wanted = name.encode() + b"\0"
        for _, content in dump_nftables(kind, family, attribute(1, wanted)):
            fields = attributes(content)
            if fields[1] == wanted:
                yield fields


def _rules(chain: dict[int, bytes], family: int) -> Iterator[bytes]:
    """Chain by chain: a dump takes the square of its length."""
    query = attribute(1, chain[1]) + attribute(2, chain[3])
    for _, content in dump_nftables(_GETRULE, family, query):
        yield _chosen(attributes(content), _RULE)


def _elements(made: dict[int, bytes], family: int) -> Iterator[bytes]:
    query = attribute(1, made[1]) + attribute(2, made[2])
    for _, content in dump_nftables(_GETSETELEM, family, query):
        fields = attributes(content)
        if fields.get(3):
            yield _chosen(fields, _ELEMENTS)


def _chosen(fields: dict[int, bytes], numbers: Collection[int]) -> bytes:
    return b"".join(attribute(number, fields[number]) for number in numbers if number in fields)


def _named(made: bytes) -> bytes:
    """Table and name of a set, or of a list of elements."""
    fields = attributes(made)
    return fields[1] + fields[2]


def _flags(made: bytes) -> int:
    return int(struct.unpack("!I", attributes(made).get(3, bytes(4)))[0])


def _is_changing(made: bytes) -> bool:
    return bool(_flags(made) & (_SET_TIMEOUT | _SET_EVAL))


def _uncounted(elements: bytes) -> list[bytes]:
    """Each of a list. Most often all are as long as the first, and nothing counts."""
    size = int.from_bytes(elements[:2], sys.byteorder)
    alike = all(len({*elements[at::size]}) == 1 for at in (0, 1)) and size % 4 == 0
    if alike and not any(name in elements for name in _COUNTERS):
        return [elements[at + 4 : at + size] for at in range(0, len(elements), size)]
    return [_without_counters(element) for _, element in each_attribute(elements)]


def _without_count(made: bytes) -> bytes:
    fields = attributes(made)
    (kind,) = struct.unpack("!I", fields[3])
    return _chosen(fields, _OBJECT[:3]) if kind in _COUNTING_OBJECTS else made


def _without_counters(made: bytes) -> bytes:
    """Of a rule or an element."""
    parts = _COUNTING.split(made)
    if len(parts) == 1:
        return made
    parts[2::2] = map(_behind_first, parts[2::2])
    return b"".join(parts)


def _behind_first(listed: bytes) -> bytes:
    """Attributes without the first."""
    return listed[int.from_bytes(listed[:2], sys.byteorder) + 3 & ~3 :]
