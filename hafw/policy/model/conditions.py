"""Evaluate nft's matches and lookups to sets of packets. Pure.

Whatever this module does not understand becomes an unknown condition, never a guess.
"""

from __future__ import annotations

import operator
import re
import socket  # noqa: TID251 - only to parse addresses
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from typing import Any

import msgspec

from hafw.kernel import uapi
from hafw.policy.compiler.compile import TABLE as STATE_TABLE
from hafw.policy.compiler.expressions import Expression
from hafw.policy.compiler.names import POLICY_TABLE
from hafw.policy.model.ruleset import Name, Ruleset
from hafw.policy.model.space import RANGES_MAX, Bits, Doubt, Packets, Space
from hafw.policy.model.state import (
    CT_STATES,
    CT_STATUSES,
    PROTOCOLS,
    NotUnderstoodError,
    PacketState,
    Value,
)
from hafw.policy.schema.fields import ICMP_TYPES, ICMPV6_TYPES, merge_ranges
from hafw.policy.testing.ranges import FAMILIES, Ranges, common

UNEXPECTED = NotUnderstoodError, LookupError, TypeError, ValueError
"""What JSON of an unexpected shape raises. It comes from users, and from any version of nft."""

_CHANGES_OFTEN = re.compile(rb"mark|label")
_PLAIN = re.compile(r"[A-Za-z][\w.-]*")
"""A name that matches only itself."""
_TCP_FLAGS = ("fin", "syn", "rst", "psh", "ack", "urg")
_SYMBOLS: dict[str, dict[str, int]] = {
    "protocol": PROTOCOLS,
    "icmp": ICMP_TYPES,
    "icmpv6": ICMPV6_TYPES,
    "family": {"ipv4": uapi.NFPROTO_IPV4, "ipv6": uapi.NFPROTO_IPV6},
    "ethertype": {"ip": 0x0800, "ip6": 0x86DD, "arp": 0x0806},
    "ct state": CT_STATES,
    "ct status": CT_STATUSES,
    "tcp flags": {name: 1 << bit for bit, name in enumerate(_TCP_FLAGS)},
}
_BITMASKS = ("ct state", "ct status", "ct label", "tcp flags")
_BITWISE: dict[str, Callable[[Any, Any], Any]] = {
    "&": operator.and_,
    "|": operator.or_,
    "^": operator.xor,
}


def number_of(constant: Any, kind: str, width: int) -> int:
    """Return the value of a constant in nft's JSON. Raises NotUnderstoodError."""
    match constant:
        case bool():
            pass
        case int() if kind == "ct label" and 0 <= constant < width:
            return 1 << constant
        case int() if 0 <= constant < 1 << width:
            return constant
        case str() if constant in _SYMBOLS.get(kind, ()):
            return _SYMBOLS[kind][constant]
        case str() if kind in ("address", "mac"):
            try:
                if kind == "mac":
                    return int.from_bytes(bytes.fromhex(constant.replace(":", "")))
                family = socket.AF_INET if width == 32 else socket.AF_INET6
                return int.from_bytes(socket.inet_pton(family, constant))
            except (OSError, ValueError):
                pass
        case list(flags) | {"|": list(flags)} if kind in _BITMASKS:
            return reduce(operator.or_, (number_of(flag, kind, width) for flag in flags), 0)
    raise NotUnderstoodError


def range_of(element: Any, kind: str, width: int) -> tuple[int, int]:
    """Return the first and last value of a set's element. Raises NotUnderstoodError."""
    match element:
        case {"range": [first, last]}:
            span = number_of(first, kind, width), number_of(last, kind, width)
            if span[0] > span[1]:
                raise NotUnderstoodError
            return span
        case {"prefix": {"addr": address, "len": int(length)}} if 0 <= length <= width:
            hosts = (1 << width - length) - 1
            first = number_of(address, kind, width) & ~hosts
            return first, first | hosts
    value = number_of(element, kind, width)
    return value, value


def _bare(element: Any) -> Any:
    """Return a set's element without its comment or counter."""
    return element["elem"]["val"] if isinstance(element, dict) and "elem" in element else element


def _is_named(name: str, element: Any) -> bool:
    """Return True if an element matches an interface or another name."""
    if element in (0, "0") or isinstance(element, bool):  # `fib ... missing`, or `iif 0`.
        return bool(name) == (element is True)
    if not isinstance(element, str) or "\\" in element or element.isdecimal():
        raise NotUnderstoodError
    return name.startswith(element[:-1]) if element.endswith("*") else name == element


class Conditions:
    """The evaluator of the conditions in one ruleset. Set `table` and `origin` for each rule."""

    def __init__(self, space: Space, ruleset: Ruleset, state: PacketState, backup: str) -> None:
        """`backup` is the name of a BACKUP, whose limits are not those of the ACTIVE gateway."""
        self._space = space
        self._backup = backup
        self._ruleset = ruleset
        self._state = state
        self._uses: Counter[bytes] = Counter()
        self._unknowns_made = 0
        self._ranges: dict[tuple[Name, str, int], Ranges] = {}
        self._matches: dict[tuple[tuple[str, str], bool, bytes], Packets] = {}
        self._operands: dict[tuple[bool, bytes], tuple[list[Value], Packets, Packets]] = {}
        self.table = ("inet", POLICY_TABLE)
        self.origin = ""

    def forget(self, changed: str = "") -> None:
        """Forget the matches whose text has a word, because a field of that name has changed."""
        word = changed.encode()
        self._matches = {key: found for key, found in self._matches.items() if word not in key[2]}
        self._operands = {key: read for key, read in self._operands.items() if word not in key[1]}

    def unknown(self, what: Any, doubt: Doubt = Doubt.OTHER) -> Packets:
        """Return a new unknown condition. Its n-th use is the same in all rulesets of a space."""
        text = msgspec.json.encode(what)
        self._uses[text] += 1
        self._unknowns_made += 1
        return self._space.unknown((text, self._uses[text], self._backup), doubt, self.origin)

    def match(self, match: Expression) -> Packets:
        """Return the packets that meet a `match` statement."""
        key = self.table, not self.origin, msgspec.json.encode(match)
        if (found := self._matches.get(key)) is not None:
            return found
        uses = self._unknowns_made
        try:
            values, present, unknown = self._operand(match["left"])
            met = self._space.none
            if (present & ~unknown).satisfiable():
                met = self._compare(values, match["op"], match["right"]) & present
        except UNEXPECTED:
            return self.unknown(match)
        if unknown.satisfiable():
            return (unknown & present).ite(self.unknown(match), met)
        if uses == self._unknowns_made and not _CHANGES_OFTEN.search(key[2]):
            self._matches[key] = met
        return met

    def lookup(self, key: Any, data: Any) -> Iterator[tuple[Packets, Any]]:
        """Yield the packets that each element of a map takes, and its data.

        Raises NotUnderstoodError.
        """
        values, present, unknown = self._operand(key)
        if isinstance(data, str) and self._is_filled_later(self._set_name(data)):
            raise NotUnderstoodError
        elements = self._elements(data)
        are_names = all(value.kind == "name" for value in values)
        may_overlap = unknown.satisfiable() or not are_names or "*" in str(elements)
        for element, result in elements:
            taken = self._members(values, [element])
            if unknown.satisfiable():
                taken = unknown.ite(self.unknown([key, element]), taken)
            yield taken & present, result
            if may_overlap:
                present &= ~taken

    def value(self, expression: Any) -> Value:
        """Return the value of an expression. Raises NotUnderstoodError."""
        if not isinstance(expression, dict) or not expression.keys() & _BITWISE.keys():
            return self._state.read(expression, is_own=not self.origin)
        [(sign, (first, *constants))] = expression.items()
        value = self.value(first)
        cases: list[tuple[Packets, Bits | str]] = []
        for where, bits in value.numbers():
            for constant in constants:
                other = self._space.constant(number_of(constant, value.kind, len(bits)), len(bits))
                bits = tuple(map(_BITWISE[sign], bits, other))
            cases.append((where, bits))
        return value._replace(cases=cases)

    def _operand(self, expression: Any) -> tuple[list[Value], Packets, Packets]:
        """Return the values of an expression, and their `_extent`."""
        key = not self.origin, msgspec.json.encode(expression)
        if (found := self._operands.get(key)) is None:
            values = self._values(expression)
            found = values, *self._extent(values)
            if not _CHANGES_OFTEN.search(key[1]):
                self._operands[key] = found
        return found

    def _values(self, expression: Any) -> list[Value]:
        """Return the values of the parts of a concatenation, or of a single expression."""
        is_joined = isinstance(expression, dict) and "concat" in expression
        return list(map(self.value, expression["concat"] if is_joined else [expression]))

    def _extent(self, values: Sequence[Value]) -> tuple[Packets, Packets]:
        """Return the packets that have all of some values, and those with an unknown one."""
        space = self._space
        present = space.all
        for value in values:
            present &= space.union([value.unknown, *(where for where, _ in value.cases)])
        return present, space.union(value.unknown for value in values)

    def _compare(self, values: list[Value], sign: str, right: Any) -> Packets:
        """Return the packets whose known values stand in a relation to a constant or a set."""
        kind = values[0].kind
        is_named_set = isinstance(right, str) and right.startswith("@")
        is_set = is_named_set or (isinstance(right, dict) and "set" in right)
        if sign in ("in", "!") and kind in _BITMASKS and not is_set:
            has_flag = self._tested(values[0], lambda bits: self._any_bit(bits, kind, right))
            return has_flag if sign == "in" else ~has_flag
        if sign in ("==", "in", "!="):
            if is_named_set:
                found = self._in_named_set(values, right)
            else:
                found = self._members(values, self._elements(right) if is_set else [right])
            return ~found if sign == "!=" else found
        if sign in ("<", "<=", ">", ">=") and len(values) == 1:
            return self._tested(values[0], lambda bits: self._ordered(bits, kind, sign, right))
        raise NotUnderstoodError

    def _tested(self, value: Value, test: Callable[[Bits], Packets]) -> Packets:
        """Return the packets whose number passes a test."""
        found = self._space.none
        for where, bits in value.numbers():
            found |= where & test(bits)
        return found

    def _any_bit(self, bits: Bits, kind: str, flags: Any) -> Packets:
        """Return the packets whose number has one of some flags."""
        mask = self._space.constant(number_of(flags, kind, len(bits)), len(bits))
        return self._space.union(map(operator.and_, bits, mask))

    def _ordered(self, bits: Bits, kind: str, sign: str, right: Any) -> Packets:
        """Return the packets whose number is below or above a constant."""
        bound = number_of(right, kind, len(bits))
        last = bound if sign in ("<=", ">") else bound - 1
        below = self._space.within(bits, ((0, last),) if last >= 0 else ())
        return below if sign.startswith("<") else ~below

    def _set_name(self, reference: str) -> Name:
        """Return the full name of the set ``@NAME``."""
        name = *self.table, reference.removeprefix("@")
        if name not in self._ruleset.sets:
            raise NotUnderstoodError
        return name

    def _elements(self, data: Any) -> list[Any]:
        """Return the elements of a named or an anonymous set or map."""
        if isinstance(data, str):
            elements = self._ruleset.sets[self._set_name(data)].get("elem", [])
        else:
            elements = data["set"]
        return elements if isinstance(elements, list) else [elements]

    def _is_filled_later(self, name: Name) -> bool:
        """Return True if packets or programs change a set's elements."""
        flags = self._ruleset.sets[name].get("flags", ())
        return "timeout" in flags or "dynamic" in flags or name in self._ruleset.written

    def _in_named_set(self, values: list[Value], reference: str) -> Packets:
        """Return the packets whose values are in a named set."""
        name = self._set_name(reference)
        elements = self._elements(reference)
        if name[1] == STATE_TABLE:  # The built-in list `blocked` only ever refuses.
            return self._space.none
        if self._is_filled_later(name):
            if name[1] == POLICY_TABLE and name[2].startswith("live_") and len(values) == 1:
                return self._tested(values[0], lambda bits: self.listed(name[2], bits))
            return self.unknown(name, Doubt.OTHER if elements else Doubt.EVENT)
        if len(elements) > RANGES_MAX and (len(values) > 1 or values[0].kind != "address"):
            raise NotUnderstoodError
        if len(values) > 1 or values[0].kind == "name":
            return self._members(values, elements)

        def in_set(bits: Bits) -> Packets:
            """Test one case, and parse the elements only once."""
            key = name, values[0].kind, len(bits)
            if key not in self._ranges:
                self._ranges[key] = _ranges_of(elements, *key[1:])
            ranges = self._ranges[key]
            if len(ranges) <= RANGES_MAX:
                return self._space.within(bits, ranges)
            near = common(self._state.network.near, FAMILIES[4 if len(bits) == 32 else 6])
            is_listed = self._space.within(bits, common(ranges, near))
            return self._space.within(bits, near).ite(is_listed, self.unknown(name))

        return self._tested(values[0], in_set)

    def listed(self, live_set: str, bits: Bits) -> Packets:
        """Return the condition that an address is in the set of a live list."""
        return self._space.unknown((live_set, bits), Doubt.LIST, self.origin)

    def _members(self, values: list[Value], elements: list[Any]) -> Packets:
        """Return the packets whose values equal one of some elements."""
        space = self._space
        if len(values) > 1:
            return space.union(self._joined_member(values, element) for element in elements)
        [value] = values
        if value.kind == "name":
            plain = {each for each in elements if isinstance(each, str) and _PLAIN.fullmatch(each)}
            others = [
                _bare(each) for each in elements if isinstance(each, dict) or each not in plain
            ]
            return space.union(
                where
                for where, name in value.cases
                if name in plain or (others and any(_is_named(str(name), each) for each in others))
            )
        return self._tested(
            value, lambda bits: space.within(bits, _ranges_of(elements, value.kind, len(bits)))
        )

    def _joined_member(self, values: list[Value], element: Any) -> Packets:
        """Return the packets whose values equal the parts of one concatenation."""
        match _bare(element):
            case {"concat": list(parts)} if len(parts) == len(values):
                pairs = zip(values, parts, strict=True)
                return reduce(operator.and_, (self._members([v], [part]) for v, part in pairs))
        raise NotUnderstoodError


def _ranges_of(elements: list[Any], kind: str, width: int) -> Ranges:
    """Return the values of a set's elements as sorted, disjoint ranges."""
    return tuple(merge_ranges([range_of(_bare(element), kind, width) for element in elements]))
