"""Find out what the loaded rules of an nftables table may do to a kind of packet. Shell.

Only a few properties of the packet are known, so a rule applies to it certainly, possibly or not
at all. Whatever is not understood applies possibly. That includes named sets, whose elements may
change at any time. A packet is therefore called dropped only if it is dropped in every case.

`hafw.kernel.nft.blocking_chains` and `hafw.kernel.nft.bypassed_chains` draw the conclusions.
"""

from __future__ import annotations

import operator
import socket
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple

from hafw.kernel import uapi
from hafw.kernel.device_list import index_of
from hafw.kernel.netlink import Attributes, attributes, dump_nftables, string, text
from hafw.kernel.nft.dump import TableContents
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    Expression,
    element_key,
    name_chain,
    name_set,
    parse_elements,
    parse_expressions,
    parse_verdict,
    read_elements,
)

ESTABLISHED = 2
NEW = 8
UNTRACKED = 64
"""The bits of ``ct state`` (NF_CT_STATE_BIT)."""
UNKNOWN_STATE = 0
TCP_CONTROL_FLAGS = 0x17
"""FIN, SYN, RST and ACK."""
_TCP_ACK = 0x10
_XT_NAT_STATES = 3 << 6
_XT_STATE_ALIAS = 1 << 13
STEPS_MAX = 200_000
"""After this many rules, a walk gives up and assumes that the packet may be accepted."""
_XT_UNTRACKED = 1 << 8
"""XT_CONNTRACK_STATE_UNTRACKED. The other two states have the same bits in x_tables."""
_IPS_DST_NAT = 1 << 5
_INTERFACE_BYTES = 16
_COMPARISONS = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)
"""The operators of enum nft_cmp_ops. The kernel compares bytes, as Python does."""
_PROTOCOL_FIELDS = {
    (uapi.NFT_PAYLOAD_NETWORK_HEADER, 9, 1): uapi.NFPROTO_IPV4,
    (uapi.NFT_PAYLOAD_NETWORK_HEADER, 6, 1): uapi.NFPROTO_IPV6,
}
"""The base, offset and length of the transport protocol's number in IPv4 and in IPv6."""
_TCP_FLAGS_FIELD = (uapi.NFT_PAYLOAD_TRANSPORT_HEADER, 13, 1)
_ETHERTYPES = {uapi.NFPROTO_IPV4: b"\x08\x00", uapi.NFPROTO_IPV6: b"\x86\xdd"}
_INPUT_KEYS = (uapi.NFT_META_IIF, uapi.NFT_META_IIFNAME)
_OUTPUT_KEYS = (uapi.NFT_META_OIF, uapi.NFT_META_OIFNAME)

Expressions = list[Expression]
"""The expressions of one rule."""
_Verdict = tuple[int | None, str]
"""A verdict's code, and the chain that it leads to."""
_NEXT_RULE: _Verdict = (None, "")


@dataclass(frozen=True, slots=True)
class PacketKind:
    """Packets that have any of the interfaces `inputs` and `outputs`."""

    protocol: int
    state: int
    inputs: frozenset[str]
    outputs: frozenset[str]
    port: int | None = None
    """The destination port, or None for any."""
    hairpins: frozenset[str] = frozenset()
    """The interfaces by which a packet may both arrive and leave."""
    family: int | None = None
    """NFPROTO_IPV4 or NFPROTO_IPV6, or None for both."""
    is_midstream: bool = False
    """If True, the packets may have NAT, and ACK is their only TCP control flag. Otherwise they
    have no DNAT."""
    source_port: int | None = None
    """The source port of TCP packets, or None for any."""

    def union(self, parts: Sequence[PacketKind]) -> PacketKind:
        """Return the smallest kind that includes all of these parts of this kind."""
        inputs = frozenset(name for part in parts for name in part.inputs)
        outputs = frozenset(name for part in parts for name in part.outputs)
        return replace(self, inputs=inputs, outputs=outputs)

    @property
    def exists(self) -> bool:
        """Whether any packet has such interfaces."""
        if self.inputs == self.outputs and len(self.inputs) == 1:
            return self.inputs <= self.hairpins
        return bool(self.inputs and self.outputs)


class Fate(Enum):
    """The best that may happen to a packet in a chain."""

    DROPPED = auto()
    RETURNED = auto()
    ACCEPTED = auto()


class Outcome(NamedTuple):
    """One way in which a rule may end, and the packets for which it may."""

    verdict: _Verdict
    packet: PacketKind
    evaluated: tuple[Expression, ...]
    """The expressions up to there, without the loads for conditions whose result is known."""


class _Value(NamedTuple):
    """The content of a register. `unknown` has the bits that may be anything."""

    content: bytes
    unknown: int = 0


class _Register(NamedTuple):
    """The register that was loaded last, with its value for each interface, or else for ""."""

    number: int
    values: dict[str, _Value]
    meta_key: int | None = None

    def narrow(self, packet: PacketKind, names: frozenset[str]) -> PacketKind:
        """Return those of the packets that give the register one of the values with `names`."""
        if self.meta_key in _OUTPUT_KEYS:
            return replace(packet, outputs=packet.outputs & names)
        if self.meta_key in _INPUT_KEYS or not names:
            return replace(packet, inputs=packet.inputs & names)
        return packet


class TableWalk:
    """A walk through one table, which reads chains and sets on demand. Raises KernelError.

    They are read from the kernel, or from `contents`, which a dry run has read from the kernel.
    """

    def __init__(self, family: int, table: str, contents: TableContents | None = None) -> None:
        self.family = family
        self.table = table
        self._contents = contents
        self._chains: dict[str, list[Expressions]] = {}
        self._sets: dict[str, list[Attributes]] = {}
        self._fates: dict[tuple[str, PacketKind], Fate] = {}
        self._steps = 0

    def rules(self, chain: str) -> list[Expressions]:
        """Return the rules of a chain."""
        if chain not in self._chains:
            query = name_chain(self.table, chain)
            if self._contents is None:
                dumped = dump_nftables(uapi.NFT_MSG_GETRULE, self.family, query)
                rules = [rule for _, rule in dumped]
            else:
                rules = [rule for rule in self._contents.rules if rule.startswith(query)]
            self._chains[chain] = [parse_expressions(attributes(rule)) for rule in rules]
        return self._chains[chain]

    @cached_property
    def declared_sets(self) -> dict[str, Attributes]:
        """The attributes of the table's sets, by name."""
        query = string(TABLE_ATTRIBUTE, self.table)
        if self._contents is None:
            sets = [item for _, item in dump_nftables(uapi.NFT_MSG_GETSET, self.family, query)]
        else:
            sets = [item for item in self._contents.sets if item.startswith(query)]
        return {text(fields[uapi.NFTA_SET_NAME]): fields for fields in map(attributes, sets)}

    def elements(self, name: str) -> Iterator[Attributes]:
        """Yield the elements of a set."""
        if self._contents is None:
            yield from read_elements(self.table, name, self.family)
            return
        query = name_set(self.table, name)
        for listed in self._contents.elements:
            if listed.startswith(query):
                yield from parse_elements(listed)

    def fate(self, chain: str, packet: PacketKind) -> Fate:
        """Return the best that may happen to the packet in a chain, and in those that it calls."""
        key = (chain, packet)
        if key not in self._fates:
            self._fates[key] = Fate.ACCEPTED  # Chains that change meanwhile may seem to loop.
            self._fates[key] = self._walk(chain, packet)
        return self._fates[key]

    def _walk(self, chain: str, packet: PacketKind) -> Fate:
        """Try the rules of a chain, until one may accept the packet or none is reached."""
        best = Fate.DROPPED
        for rule in self.rules(chain):
            self._steps += 1
            if self._steps > STEPS_MAX:
                return Fate.ACCEPTED
            remaining = []
            for (code, target), matched, _ in self.outcomes(rule, packet):
                if not matched.exists:
                    continue
                fate = self.fate(target, matched) if target else Fate.RETURNED
                if code == uapi.NF_ACCEPT or fate is Fate.ACCEPTED:
                    return Fate.ACCEPTED
                if code == uapi.NF_DROP or fate is Fate.DROPPED:
                    continue
                if code in (uapi.NFT_RETURN, uapi.NFT_GOTO):
                    best = Fate.RETURNED
                else:
                    remaining.append(matched)
            if not remaining:
                return best
            packet = packet.union(remaining)
        return Fate.RETURNED

    def outcomes(self, rule: Expressions, packet: PacketKind) -> Iterator[Outcome]:
        """Yield each way in which a rule may end. Some may be for packets that do not exist."""
        register = None
        load = None
        evaluated: tuple[Expression, ...] = ()
        for expression in rule:
            evaluated += (expression,)
            verdict = fixed_verdict(expression)
            if verdict != _NEXT_RULE:
                yield Outcome(verdict, packet, evaluated)
                return
            if expression.is_verdict_map:
                for verdict, matched in self._mapped_verdicts(expression, register, packet):
                    yield Outcome(verdict, matched, evaluated)
                return
            if expression.name in ("counter", "log"):
                continue
            if register and load and (results := self._test(expression, register)):
                evaluated = tuple(other for other in evaluated if other is not load)
                if None in results.values():
                    evaluated += (load,)
                failing = frozenset(name for name in results if not results[name])
                yield Outcome(_NEXT_RULE, register.narrow(packet, failing), evaluated)
                possible = frozenset(name for name in results if results[name] is not False)
                packet = register.narrow(packet, possible)
                if not packet.exists:
                    break
                continue
            if packet.state == UNTRACKED and _needs_entry(expression):
                break
            register = _load(expression, register, packet)
            if register is None:
                matches = _xtables_match(expression, packet)
                if matches is False:
                    break
                if matches is None:
                    yield Outcome(_NEXT_RULE, packet, evaluated)
            elif expression.name != "bitwise":
                load = expression
        yield Outcome(_NEXT_RULE, packet, evaluated)

    def _test(self, expression: Expression, register: _Register) -> dict[str, bool | None]:
        """Return whether each value of a register meets a condition; empty for no condition."""
        tests: dict[str, tuple[int, Callable[[Expression, _Value], bool | None]]] = {
            "cmp": (uapi.NFTA_CMP_SREG, _compare),
            "range": (uapi.NFTA_RANGE_SREG, _is_in_range),
        }
        if uapi.NFTA_LOOKUP_DREG not in expression.fields:
            tests["lookup"] = (uapi.NFTA_LOOKUP_SREG, self._is_in_set)
        if expression.name not in tests:
            return {}
        source, test = tests[expression.name]
        if expression.number(source) != register.number:
            return {}
        return {name: test(expression, value) for name, value in register.values.items()}

    def _is_in_set(self, lookup: Expression, value: _Value) -> bool | None:
        """Return whether a value meets a lookup, or None if that is not known."""
        element = self._element(lookup, value)
        is_inverted = bool(lookup.number(uapi.NFTA_LOOKUP_FLAGS) & uapi.NFT_LOOKUP_F_INV)
        return None if element is None else bool(element) != is_inverted

    def _mapped_verdicts(
        self, lookup: Expression, register: _Register | None, packet: PacketKind
    ) -> Iterator[tuple[_Verdict, PacketKind]]:
        """Yield the verdicts that a map may give. A named map may accept."""
        map_name = text(lookup.fields[uapi.NFTA_LOOKUP_SET])
        if not is_anonymous(map_name):
            yield (uapi.NF_ACCEPT, ""), packet
            return
        if register is None or lookup.number(uapi.NFTA_LOOKUP_SREG) != register.number:
            register = _Register(0, {"": _Value(b"", unknown=1)})
        for name, value in register.values.items():
            found = self._element(lookup, value)
            matched = register.narrow(packet, frozenset([name]))
            for element in [{}, *self._sorted_elements(map_name)] if found is None else [found]:
                data = attributes(element.get(uapi.NFTA_SET_ELEM_DATA, b""))
                yield parse_verdict(data.get(uapi.NFTA_DATA_VERDICT, b"")), matched

    def _sorted_elements(self, name: str) -> list[Attributes]:
        """Return the elements of an anonymous set in the order of their keys."""
        if name not in self._sets:
            self._sets[name] = sorted(
                self.elements(name),
                key=lambda element: (element_key(element), not _ends_interval(element)),
            )
        return self._sets[name]

    def _element(self, lookup: Expression, value: _Value) -> Attributes | None:
        """Return a value's element in an anonymous set: empty if it has none, None if unknown."""
        name = text(lookup.fields[uapi.NFTA_LOOKUP_SET])
        if value.unknown or not is_anonymous(name):
            return None
        elements = self._sorted_elements(name)
        if {len(element_key(element)) for element in elements} != {len(value.content)}:
            return None  # The set has a catch-all element, or concatenated keys.
        below = [element for element in elements if element_key(element) <= value.content]
        if not below or _ends_interval(below[-1]):
            return {}
        if element_key(below[-1]) == value.content or any(map(_ends_interval, elements)):
            return below[-1]
        return None if len(elements) == 1 else {}  # A single key may begin an endless interval.


def is_anonymous(set_name: str) -> bool:
    """Return True if a set is a part of a rule, so that its elements cannot change."""
    return set_name.startswith(("__set", "__map"))


def fixed_verdict(expression: Expression) -> tuple[int | None, str]:
    """Return an expression's verdict, if any. A reject counts as a drop, a queue as an accept."""
    if expression.name == "reject" or expression.xtables_target in ("DROP", "REJECT"):
        return uapi.NF_DROP, ""
    if expression.name == "queue" or expression.xtables_target == "NFQUEUE":
        return uapi.NF_ACCEPT, ""
    return expression.verdict()


def _needs_entry(expression: Expression) -> bool:
    """Return True if an expression ends its rule for an untracked packet (`nft_ct_get_eval`)."""
    is_load = expression.name == "ct" and uapi.NFTA_CT_DREG in expression.fields
    return is_load and expression.number(uapi.NFTA_CT_KEY) != uapi.NFT_CT_STATE


def _ends_interval(element: Attributes) -> bool:
    """Return True if a set element's key is the first value after an interval."""
    flags = int.from_bytes(element.get(uapi.NFTA_SET_ELEM_FLAGS, b""))
    return bool(flags & uapi.NFT_SET_ELEM_INTERVAL_END)


def _word(number: int) -> bytes:
    """Return a 32-bit number as a register holds it."""
    return number.to_bytes(4, sys.byteorder)


def _load(expression: Expression, last: _Register | None, packet: PacketKind) -> _Register | None:
    """Return the register that an expression writes, or None if nothing is known about it."""
    value = None
    match expression.name:
        case "meta" if uapi.NFTA_META_DREG in expression.fields:
            return _load_meta(expression, packet)
        case "bitwise" if last is not None:
            return _mask(expression, last)
        case "ct" if uapi.NFTA_CT_DREG in expression.fields:
            number = expression.number(uapi.NFTA_CT_DREG)
            key = expression.number(uapi.NFTA_CT_KEY)
            if key == uapi.NFT_CT_STATE and packet.state != UNKNOWN_STATE:
                value = _Value(_word(packet.state))
            elif key == uapi.NFT_CT_STATUS and not packet.is_midstream:
                value = _Value(_word(0), int.from_bytes(_word(0xFFFFFFFF ^ _IPS_DST_NAT)))
        case "payload" if uapi.NFTA_PAYLOAD_DREG in expression.fields:
            number = expression.number(uapi.NFTA_PAYLOAD_DREG)
            value = _payload(expression, packet)
    return None if value is None else _Register(number, {"": value})


def _load_meta(meta: Expression, packet: PacketKind) -> _Register | None:
    """Return the register with the packet's protocol or interface, or None for other keys."""
    key = meta.number(uapi.NFTA_META_KEY)
    names = packet.inputs if key in _INPUT_KEYS else packet.outputs
    if key == uapi.NFT_META_L4PROTO:
        values = {"": _Value(bytes([packet.protocol]))}
    elif key == uapi.NFT_META_NFPROTO and packet.family and packet.state != UNKNOWN_STATE:
        values = {"": _Value(bytes([packet.family]))}
    elif key == uapi.NFT_META_PROTOCOL and packet.family:
        values = {"": _Value(_ETHERTYPES[packet.family])}
    elif key in (uapi.NFT_META_IIF, uapi.NFT_META_OIF):
        values = {name: _Value(_word(index_of(name))) for name in names}
    elif key in (uapi.NFT_META_IIFNAME, uapi.NFT_META_OIFNAME):
        values = {name: _Value(name.encode().ljust(_INTERFACE_BYTES, b"\0")) for name in names}
    else:
        return None
    return _Register(meta.number(uapi.NFTA_META_DREG), values, key)


def _payload(payload: Expression, packet: PacketKind) -> _Value | None:
    """Return the protocol, ports or flags that an expression loads, or None for other fields."""
    place = (
        payload.number(uapi.NFTA_PAYLOAD_BASE),
        payload.number(uapi.NFTA_PAYLOAD_OFFSET),
        payload.number(uapi.NFTA_PAYLOAD_LEN),
    )
    is_tcp_flags = packet.protocol == socket.IPPROTO_TCP and place == _TCP_FLAGS_FIELD
    if is_tcp_flags and packet.is_midstream:
        return _Value(bytes([_TCP_ACK]), 0xFF ^ TCP_CONTROL_FLAGS)
    if place in _PROTOCOL_FIELDS and packet.family in (None, _PROTOCOL_FIELDS[place]):
        return _Value(bytes([packet.protocol]))
    if packet.source_port is not None and place == (uapi.NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2):
        return _Value(packet.source_port.to_bytes(2))
    if packet.port is not None and place == (uapi.NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2):
        return _Value(packet.port.to_bytes(2))
    if packet.port is not None and place == (uapi.NFT_PAYLOAD_TRANSPORT_HEADER, 0, 4):
        return _Value(packet.port.to_bytes(4), 0xFFFF0000)  # Both ports are compared at once.
    return None


def _mask(bitwise: Expression, register: _Register) -> _Register | None:
    """Return the register after ``& MASK ^ XOR``, or None for another operation."""
    if bitwise.number(uapi.NFTA_BITWISE_SREG) != register.number:
        return None
    mask = bitwise.value(uapi.NFTA_BITWISE_MASK)
    kept = int.from_bytes(mask)
    flipped = int.from_bytes(bitwise.value(uapi.NFTA_BITWISE_XOR))
    values = {}
    for name, value in register.values.items():
        if len(value.content) != len(mask):
            return None
        content = int.from_bytes(value.content) & kept ^ flipped
        values[name] = _Value(content.to_bytes(len(mask)), value.unknown & kept)
    return _Register(bitwise.number(uapi.NFTA_BITWISE_DREG), values, register.meta_key)


def _compare(comparison: Expression, value: _Value) -> bool | None:
    """Return the result of a comparison with a constant, or None if it is not known."""
    constant = comparison.value(uapi.NFTA_CMP_DATA)
    operation = comparison.number(uapi.NFTA_CMP_OP)
    if not value.unknown and len(constant) <= len(value.content):
        # A shorter constant is a prefix, as in ``iifname "docker*"``.
        return bool(_COMPARISONS[operation](value.content[: len(constant)], constant))
    is_equality = operation in (uapi.NFT_CMP_EQ, uapi.NFT_CMP_NEQ)
    difference = (int.from_bytes(value.content) ^ int.from_bytes(constant)) & ~value.unknown
    if is_equality and difference and len(constant) == len(value.content):
        return operation == uapi.NFT_CMP_NEQ
    return None


def _is_in_range(condition: Expression, value: _Value) -> bool | None:
    """Return whether a value meets a range condition, or None if that is not known."""
    first = condition.value(uapi.NFTA_RANGE_FROM_DATA)
    last = condition.value(uapi.NFTA_RANGE_TO_DATA)
    if value.unknown or len(first) != len(value.content):
        return None
    is_inverted = bool(condition.number(uapi.NFTA_RANGE_OP))
    return (first <= value.content <= last) != is_inverted


def _xtables_match(match: Expression, packet: PacketKind) -> bool | None:
    """Return whether an iptables match module matches the packet, or None if that is not known."""
    if match.name != "match":
        return None
    name = text(match.fields[uapi.NFTA_MATCH_NAME])
    info = match.fields[uapi.NFTA_MATCH_INFO]
    if name == "comment":
        return True
    if name == "conntrack":
        return _conntrack_match(info, packet)
    may_match = True
    if name == "tcp" and packet.is_midstream:  # struct xt_tcp
        mask, wanted, inverted = struct.unpack_from("=9xBBB", info)
        may_match = bool(inverted & 4) or not (wanted ^ _TCP_ACK) & mask & TCP_CONTROL_FLAGS
    if name == "tcp" and packet.port is not None:
        low, high, inverted = struct.unpack_from("=4xHH3xB", info)
        may_match = may_match and bool(low <= packet.port <= high) != bool(inverted & 2)
    if name == "tcp" and packet.source_port is not None:
        low, high, inverted = struct.unpack_from("=HH7xB", info)
        may_match = may_match and bool(low <= packet.source_port <= high) != bool(inverted & 1)
    if name == "udp" and packet.port is not None:  # struct xt_udp
        low, high, inverted = struct.unpack_from("=4xHHB", info)
        may_match = bool(low <= packet.port <= high) != bool(inverted & 2)
    if name == "multiport" and packet.port is not None and match.number(uapi.NFTA_MATCH_REV) == 1:
        may_match = _multiport_may_match(info, packet.port)
    return None if may_match else False


def _conntrack_match(info: bytes, packet: PacketKind) -> bool | None:
    """Return whether a struct xt_conntrack_mtinfo3 matches, or None if that is not known."""
    flags, inverted, states = struct.unpack_from("=HHH", info, 146)
    state = _XT_UNTRACKED if packet.state == UNTRACKED else packet.state
    if not flags & 1 or state == UNKNOWN_STATE:
        return None
    if packet.is_midstream and states & _XT_NAT_STATES and not states & state:
        return None
    if bool(states & state) == bool(inverted & 1):
        return False
    return True if flags & ~_XT_STATE_ALIAS == 1 else None


def _multiport_may_match(info: bytes, port: int) -> bool:
    """Return True if a struct xt_multiport_v1 may match a packet to this port."""
    direction, count, *ports, begins_range, inverted = struct.unpack_from("=BB15H15sB", info)
    if direction != 1:  # XT_MULTIPORT_DESTINATION
        return True
    is_listed = port in ports[:count] or any(
        begins_range[index] and ports[index] <= port <= ports[index + 1]
        for index in range(count - 1)
    )
    return is_listed != bool(inverted)
