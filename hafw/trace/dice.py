"""Rewrite a ruleset so that a test packet controls every unpredictable expression. Pure.

A conntrack entry does not record which weighted target was chosen, whether a limit was reached, or
the MAC address and time of the first packet. In the netlink form of the rules, each such
expression becomes a *branch*: it reads its result from a slot in the packet, and reports by NFLOG
that it was reached. Every path of a first packet can thus be tried, even through nft files. A NAT
statement likewise reports the addresses and ports that it may choose from.

Numbers are those of linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from hafw.kernel.netlink import NFTABLES, attribute, attributes, each_attribute, message, text
from hafw.trace.packets import HEADERS_BYTES_MAX

QUEUED = "a program decides; here it is taken to accept"
LOG_GROUP = 0x4841
SLOTS_AT, SLOTS = HEADERS_BYTES_MAX + 8, 43
"""The offset and number of the 4-byte slots. Older kernels read at most 255 bytes into a
packet.
"""

_RULE, _SET, _ELEMENTS = (NFTABLES | kind for kind in (6, 9, 12))
_LIMIT_OBJECTS = (2, 4, 5)
_UNKNOWN_META = (0, 2, 8, 9, 10, 11, 20, 23, 24, 25, 26, 27, 30, 31, 32)
"""Length, priority, types and kinds of devices, owner, CPU, cgroup, random, IPsec, time."""
_TESTS = ("cmp", "range", "lookup")
_BETWEEN = ("bitwise", "byteorder")
_DESTINATION = {"payload": 1, "meta": 1, "exthdr": 1, "osf": 1, "xfrm": 1, "socket": 2}
"""The expressions that may load an unpredictable value, and the attribute with their register."""
_ANONYMOUS, _FILLED = 0x1, 0x20
_NETMAP = 0x40


class Die(NamedTuple):
    """An unpredictable expression in a rule, whose result the test packet supplies in a slot."""

    slot: int
    faces: tuple[int, ...]
    """The results that can lead to different outcomes."""


class Choice(NamedTuple):
    """The address and port ranges that a NAT statement may choose from, packed; None if not a
    range.
    """

    of_source: bool
    addresses: tuple[bytes, bytes] | None
    ports: tuple[bytes, bytes] | None


Tag = Die | Choice | None
"""What an NFLOG message of the rewritten ruleset reports. None means that a proxy takes the
packet.
"""


class _Expression(NamedTuple):
    """One expression of an nftables rule in netlink form: its name, attributes and raw bytes."""

    name: str
    fields: dict[int, bytes]
    whole: bytes

    def number(self, kind: int) -> int:
        """Return an attribute as a big-endian integer, or 0 if it is missing."""
        return int.from_bytes(self.fields.get(kind, b""))

    def value(self, kind: int) -> bytes:
        """Return the NFTA_DATA_VALUE nested in an attribute, or empty bytes."""
        return attributes(self.fields.get(kind, b"")).get(1, b"")

    @property
    def loads(self) -> bool:
        """True if the expression loads packet data or metadata into a register."""
        return _DESTINATION.get(self.name) in self.fields

    @property
    def is_unknown(self) -> bool:
        """True if the expression loads a value that a conntrack entry does not record."""
        if self.name == "payload":  # All but addresses, protocol, ports, ICMP's type, TCP's flags.
            base, at = self.number(2), self.number(3)
            return self.loads and {1: at < 6, 2: at >= 4 and at != 13}.get(base, True)
        return self.loads and (self.name != "meta" or self.number(2) in _UNKNOWN_META)


class Diced:
    """A ruleset rewritten so that test packets choose the results of limits, hashes and unknown
    fields.

    `batch` is the rewritten transaction. Each NFLOG prefix in it is an index into `tags`.
    """

    def __init__(self, batch: bytes) -> None:
        self.tags: list[Tag] = []
        self._branch_count = 0
        self._sets: dict[bytes, list[tuple[int, bytes]]] = defaultdict(list)
        self._unused: set[bytes] = set()
        parts = list(_parts(batch))
        for kind, _, body in parts:
            if kind in (_SET, _ELEMENTS):
                self._sets[_set_of(body)].append((kind, body))
        parts = [(k, flags, self._rule(body) if k == _RULE else body) for k, flags, body in parts]
        self.batch = b"".join(
            message(*part)
            for part in parts
            if part[0] not in (_SET, _ELEMENTS) or _set_of(part[2]) not in self._unused
        )

    def _rule(self, body: bytes) -> bytes:
        """Rewrite one rule message: unpredictable expressions become branches, and NAT is
        reported.
        """
        fields = attributes(body[4:])
        table, rest = body[:1] + fields[1], _expressions(fields)
        made, registers = [], {}
        while rest:
            one = rest.pop(0)
            if one.name == "immediate":
                registers[one.number(1)] = one.value(2)
            if one.name in ("numgen", "hash"):
                made.append(self._random_branch(one, rest, table))
            elif self._is_limit(one, table) or (one.is_unknown and self._remove_test(rest, table)):
                is_not_0 = _encoded("cmp", {1: 1, 2: 1, 3: attribute(1, bytes(4))})
                made.append(self._branch(1, {0, 1}) + is_not_0)
                self._drop_anonymous_set(one, table)
            elif one.name in ("nat", "masq", "redir"):
                made.append(self._tag(_nat_ranges(one, registers)) + one.whole)
            elif one.name in ("synproxy", "tproxy") or (one.name, one.number(1)) == ("objref", 10):
                made.append(self._tag(None) + _verdict(0))
            elif one.name in ("log", "dynset"):
                self._drop_anonymous_set(one, table)
            else:
                made.append(_verdict(1) if _is_queue(one) else one.whole)
        return _with_expressions(body, fields, made)

    def _is_limit(self, one: _Expression, table: bytes) -> bool:
        """Return True if an expression depends on earlier traffic: a limit, a quota or a dynamic
        set.
        """
        if one.name == "objref":
            return one.number(1) in _LIMIT_OBJECTS
        if one.name == "dynset":
            return b"limit\0" in one.whole + self._set(one, table) or b"quota\0" in one.whole
        if one.name == "lookup":  # A dynamic set depends on earlier packets.
            return 3 not in one.fields and self._set_is(_FILLED, one, table)
        return one.name in ("limit", "connlimit", "quota")

    def _set(self, one: _Expression, table: bytes) -> bytes:
        """Return the netlink definition of the set that an expression refers to."""
        return next(body for kind, body in self._sets[table + one.fields[1]] if kind == _SET)

    def _set_is(self, flag: int, one: _Expression, table: bytes) -> bool:
        """Return True if the set that an expression refers to has the given flag."""
        return bool(attributes(self._set(one, table)[4:]).get(3, b"\0")[-1] & flag)

    def _drop_anonymous_set(self, one: _Expression, table: bytes) -> None:
        """Mark the anonymous set of a removed expression for removal; the kernel refuses an unused
        one.
        """
        if one.name in ("lookup", "dynset") and self._set_is(_ANONYMOUS, one, table):
            self._unused.add(table + one.fields[1])

    def _remove_test(self, rest: list[_Expression], table: bytes) -> bool:
        """Remove from `rest` the comparison of a value just loaded; return False if it is used
        otherwise.
        """
        at = next((i for i, e in enumerate(rest) if not (e.loads or e.name in _BETWEEN)), None)
        if at is None or (test := rest[at]).name not in _TESTS:
            return False
        if test.name == "lookup" and 3 in test.fields:  # A map.
            return False
        self._drop_anonymous_set(test, table)
        del rest[: at + 1]
        return True

    def _random_branch(self, one: _Expression, rest: list[_Expression], table: bytes) -> bytes:
        """Replace a `numgen` or `hash` expression with a branch over the values that the rule
        distinguishes.
        """
        register, count, first = map(one.number, (1, 2, 4) if one.name == "numgen" else (2, 4, 6))
        every = range(first, first + count)
        test = next((each for each in rest if each.name != "byteorder"), one)
        if test.name not in _TESTS:
            return self._branch(register, set(every[:1024]))
        if test.name == "lookup":
            lists = (body for k, body in self._sets[table + test.fields[1]] if k == _ELEMENTS)
            elements = (e for body in lists for _, e in each_attribute(attributes(body[4:])[3]))
            values = [attributes(attributes(e).get(1, b"")).get(1, b"") for e in elements]
        else:
            values = [test.value(3), test.value(4)]
        edges = {n for v in values for n in (int.from_bytes(v), int.from_bytes(v, "little"))}
        beyond = {max((n for n in edges if n in every), default=first) + 1}
        return self._branch(register, {n for n in (first, *edges, *beyond) if n in every})

    def _branch(self, register: int, faces: set[int]) -> bytes:
        """Return expressions that report a new branch by NFLOG and load its packet slot into a
        register.
        """
        branch = Die(self._branch_count % SLOTS, tuple(sorted(faces)))
        self._branch_count += 1
        read = {1: register, 2: 1, 3: SLOTS_AT + 4 * branch.slot, 4: 4}
        return self._tag(branch) + _encoded("payload", read)

    def _tag(self, tag: Tag) -> bytes:
        """Register a tag and return a `log` expression that reports its index by NFLOG."""
        self.tags.append(tag)
        return _encoded("log", {1: LOG_GROUP.to_bytes(2), 2: b"%d\0" % (len(self.tags) - 1)})


def without_queues(batch: bytes) -> bytes:
    """Rewrite a netlink batch so that rules accept instead of queueing, with the comment
    `QUEUED`.
    """
    made = []
    for kind, flags, body in _parts(batch):
        if kind == _RULE and b"queue\0" in body.lower():
            fields = attributes(body[4:])
            if any(map(_is_queue, original := _expressions(fields))):
                fields[7] = bytes((0, len(QUEUED) + 1)) + QUEUED.encode() + b"\0"
                now = [_verdict(1) if _is_queue(one) else one.whole for one in original]
                body = _with_expressions(body, fields, now)
        made.append(message(kind, flags, body))
    return b"".join(made)


def _nat_ranges(one: _Expression, registers: dict[int, bytes]) -> Choice:
    """Return the address and port ranges of a `nat`, `masq` or `redir` expression."""

    def span(kind: int) -> tuple[bytes, bytes] | None:
        first, last = (registers.get(one.number(each)) for each in (kind, kind + 1))
        return (first, last or first) if first else None

    if one.name != "nat":
        return Choice(one.name == "masq", None, span(2 if one.name == "masq" else 1))
    return Choice(one.number(1) == 0, None if one.number(7) & _NETMAP else span(3), span(5))


def _is_queue(one: _Expression) -> bool:
    """Return True if an expression sends packets to NFQUEUE."""
    return one.name == "queue" or (one.name, one.fields.get(1)) == ("target", b"NFQUEUE\0")


def _parts(batch: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, flags and body of each netlink message in a batch."""
    at = 0
    while at < len(batch):
        length, kind, flags = struct.unpack_from("=IHH", batch, at)
        yield kind, flags, batch[at + 16 : at + length]
        at += length + -length % 4


def _set_of(body: bytes) -> bytes:
    """Return a key of family, table and name for the set that a netlink message is about."""
    fields = attributes(body[4:])
    return body[:1] + fields[1] + fields[2]


def _expressions(rule: dict[int, bytes]) -> list[_Expression]:
    """Parse the list of expressions from a rule's netlink attributes."""
    found = [(attributes(each), each) for _, each in each_attribute(rule.get(4, b""))]
    return [_Expression(text(f[1]), attributes(f.get(2, b"")), attribute(1, e)) for f, e in found]


def _with_expressions(body: bytes, fields: dict[int, bytes], made: list[bytes]) -> bytes:
    """Return a rule message with its expressions replaced."""
    return body[:4] + b"".join(attribute(*each) for each in (fields | {4: b"".join(made)}).items())


def _encoded(name: str, fields: Mapping[int, int | bytes]) -> bytes:
    """Encode an nftables expression as netlink attributes."""
    encoded = (attribute(k, v.to_bytes(4) if isinstance(v, int) else v) for k, v in fields.items())
    return attribute(1, attribute(1, name.encode() + b"\0") + attribute(2, b"".join(encoded)))


def _verdict(code: int) -> bytes:
    """Encode an immediate verdict expression: 0 is NF_DROP, 1 is NF_ACCEPT."""
    return _encoded("immediate", {1: 0, 2: attribute(2, attribute(1, code.to_bytes(4)))})
