"""Rewrite a ruleset so that a test packet controls every unpredictable expression. Pure.

A conntrack entry does not record which weighted target was chosen, whether a limit was reached, or
the MAC address and time of the first packet. In the netlink form of the rules, each such
expression becomes a *branch*: it reads its result from a slot in the packet, and reports by NFLOG
that it was reached. Every path of a first packet can thus be tried, even through nft files. A NAT
statement likewise reports the addresses and ports that it may choose from.

All conditions on the hour read one slot, and so do those on the day. They keep their comparisons,
so a packet cannot be within office hours for one rule and outside them for the next.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Literal, NamedTuple

from hafw.kernel import uapi
from hafw.kernel.netlink import (
    NFGENMSG_BYTES,
    NFTABLES,
    Attributes,
    attribute,
    attributes,
    be32,
    message,
    messages_with_flags,
    pack_attributes,
    text,
)
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    Expression,
    element_key,
    pack_comment,
    pack_expression,
    parse_comment,
    parse_elements,
    parse_expressions,
)
from hafw.policy.compiler.event_masks import TAGS_CHAIN
from hafw.policy.compiler.log_points import DROPS
from hafw.policy.trace.packets import HEADERS_BYTES_MAX

QUEUED = "a program decides; here it is taken to accept"
LOG_GROUP = 0x4841
SLOTS_AT, SLOTS = HEADERS_BYTES_MAX + 8, 43
"""The offset and number of the 4-byte slots. Older kernels read at most 255 bytes into a
packet.
"""
CLOCK_SLOTS = _HOUR_SLOT, _DAY_SLOT = SLOTS - 2, SLOTS - 1
"""The slots of the time of day and of the weekday. Other branches take the rest in turn."""
OWN_SLOTS_MAX = 32

_RULE = NFTABLES | uapi.NFT_MSG_NEWRULE
_SET = NFTABLES | uapi.NFT_MSG_NEWSET
_ELEMENTS = NFTABLES | uapi.NFT_MSG_NEWSETELEM
_LIMIT_OBJECTS = (uapi.NFT_OBJECT_QUOTA, uapi.NFT_OBJECT_LIMIT, uapi.NFT_OBJECT_CONNLIMIT)
_UNKNOWN_META = (
    uapi.NFT_META_LEN, uapi.NFT_META_PRIORITY, uapi.NFT_META_IIFTYPE, uapi.NFT_META_OIFTYPE,
    uapi.NFT_META_SKUID, uapi.NFT_META_SKGID, uapi.NFT_META_CPU, uapi.NFT_META_CGROUP,
    uapi.NFT_META_PRANDOM, uapi.NFT_META_SECPATH, uapi.NFT_META_IIFKIND, uapi.NFT_META_OIFKIND,
    uapi.NFT_META_TIME_NS, uapi.NFT_META_TIME_DAY, uapi.NFT_META_TIME_HOUR,
)  # fmt: skip
_CLOCK = {
    uapi.NFT_META_TIME_HOUR: (_HOUR_SLOT, range(24 * 3600), 4),
    uapi.NFT_META_TIME_DAY: (_DAY_SLOT, range(7), 1),
}
"""The slot, the values and the size in bytes of each reading of the clock."""
_TESTS = ("cmp", "range", "lookup")
_BETWEEN = ("bitwise", "byteorder")
_DESTINATION = {
    "payload": uapi.NFTA_PAYLOAD_DREG,
    "meta": uapi.NFTA_META_DREG,
    "exthdr": uapi.NFTA_EXTHDR_DREG,
    "osf": uapi.NFTA_OSF_DREG,
    "xfrm": uapi.NFTA_XFRM_DREG,
    "socket": uapi.NFTA_SOCKET_DREG,
}
"""The expressions that may load an unpredictable value, and the attribute with their register."""
_RANDOM = {
    "numgen": (uapi.NFTA_NG_DREG, uapi.NFTA_NG_MODULUS, uapi.NFTA_NG_OFFSET),
    "hash": (uapi.NFTA_HASH_DREG, uapi.NFTA_HASH_MODULUS, uapi.NFTA_HASH_OFFSET),
}
_SET_NAME = {"lookup": uapi.NFTA_LOOKUP_SET, "dynset": uapi.NFTA_DYNSET_SET_NAME}
_WITH_ZERO: dict[int, int | bytes] = {
    uapi.NFTA_CMP_SREG: uapi.NFT_REG_1,
    uapi.NFTA_CMP_DATA: be32(uapi.NFTA_DATA_VALUE, 0),
}
_IS_ZERO = pack_expression("cmp", _WITH_ZERO | {uapi.NFTA_CMP_OP: uapi.NFT_CMP_EQ})
_IS_NOT_ZERO = pack_expression("cmp", _WITH_ZERO | {uapi.NFTA_CMP_OP: uapi.NFT_CMP_NEQ})


class Branch(NamedTuple):
    """An unpredictable expression in a rule, whose result the test packet supplies in a slot."""

    slot: int
    faces: tuple[int, ...]
    """The results that can lead to different outcomes."""
    mac: Literal["", "listed", "other"] = ""
    """Whether the source MAC is looked up in one of hafw's lists, or is tested otherwise."""
    number: int = 0
    """The branch's position in the ruleset, which does not depend on the slots."""


class Refusal(NamedTuple):
    """A rule that drops or rejects, by its name or by an explanation."""

    rule: str


class NatRanges(NamedTuple):
    """The address and port ranges that a NAT statement may choose from, packed; None if not a
    range.
    """

    of_source: bool
    addresses: tuple[bytes, bytes] | None
    ports: tuple[bytes, bytes] | None


Tag = Branch | NatRanges | Refusal | None
"""What an NFLOG message of the rewritten ruleset reports. None means that a proxy takes the
packet.
"""


def _loads(expression: Expression) -> bool:
    """Return True if an expression loads packet data or metadata into a register."""
    return _DESTINATION.get(expression.name) in expression.fields


def _is_unknown(expression: Expression) -> bool:
    """Return True if an expression loads a value that a conntrack entry does not record."""
    if not _loads(expression):
        return False
    if (
        expression.name == "payload"
    ):  # All but addresses, protocol, ports, ICMP's type, TCP's flags.
        base = expression.number(uapi.NFTA_PAYLOAD_BASE)
        offset = expression.number(uapi.NFTA_PAYLOAD_OFFSET)
        if base == uapi.NFT_PAYLOAD_NETWORK_HEADER:
            return offset < 6
        return base != uapi.NFT_PAYLOAD_TRANSPORT_HEADER or (offset >= 4 and offset != 13)
    return expression.name != "meta" or expression.number(uapi.NFTA_META_KEY) in _UNKNOWN_META


def _reads_mac(expression: Expression) -> bool:
    """Return True if an expression loads the source MAC address."""
    if expression.name != "payload" or not _loads(expression):
        return False
    place = uapi.NFTA_PAYLOAD_BASE, uapi.NFTA_PAYLOAD_OFFSET, uapi.NFTA_PAYLOAD_LEN
    return tuple(map(expression.number, place)) == (uapi.NFT_PAYLOAD_LL_HEADER, 6, 6)


def _guards_mac(expression: Expression, rest: list[Expression]) -> bool:
    """Return True for the test of the interface's type that nft puts before that of a MAC."""
    if expression.name != "meta" or len(rest) < 2:
        return False
    return expression.number(uapi.NFTA_META_KEY) == uapi.NFT_META_IIFTYPE and _reads_mac(rest[1])


def _looked_up(expression: Expression) -> str:
    """Return the name of the set in which an expression looks for a member, or ""."""
    if expression.name != "lookup" or _is_map(expression):
        return ""
    return text(expression.fields[uapi.NFTA_LOOKUP_SET])


def _refuses(expression: Expression) -> bool:
    """Return True if an expression drops or rejects the packet."""
    if expression.name != "immediate":
        return expression.name == "reject"
    data = attributes(expression.fields[uapi.NFTA_IMMEDIATE_DATA])
    code = attributes(data.get(uapi.NFTA_DATA_VERDICT, b"")).get(uapi.NFTA_VERDICT_CODE)
    return code is not None and int.from_bytes(code) == uapi.NF_DROP


def _rule_name(rule: Attributes) -> str:
    """Return the name of a policy's rule, the purpose of a built-in one, or else the chain."""
    if comment := parse_comment(rule.get(uapi.NFTA_RULE_USERDATA, b"")):
        return comment
    for expression in parse_expressions(rule):
        if _object_type(expression):
            counter = text(expression.fields[uapi.NFTA_OBJREF_IMM_NAME])
            if counter in DROPS:
                return "blocked" if counter == "blocked" else DROPS[counter]
    return f"chain {text(rule[uapi.NFTA_RULE_CHAIN])} of table {text(rule[TABLE_ATTRIBUTE])}"


def _leading_tests(expressions: list[Expression]) -> list[Expression]:
    """Return the tests at the start of a list, which all concern the value loaded before them.

    nft 1.0 compiles a range to two comparisons, and later versions to one `range`.
    """
    return list(takewhile(lambda expression: expression.name in _TESTS, expressions))


def _direct_tests(rest: list[Expression]) -> list[Expression]:
    """Return the tests of a value just loaded, if at most its byte order changes before them."""
    return _leading_tests([expression for expression in rest if expression.name != "byteorder"])


def _reads_clock(expression: Expression) -> bool:
    """Return True if an expression loads the hour or the day, and not to append it to a key."""
    return (
        expression.name == "meta"
        and expression.number(uapi.NFTA_META_KEY) in _CLOCK
        and expression.number(uapi.NFTA_META_DREG) == uapi.NFT_REG_1
    )


def _chooses_uplink(rule: Attributes, expressions: list[Expression]) -> bool:
    """Return True for the rule of `hafw.policy.compiler.marks` that asks if an uplink is up."""
    looks_up_route = any(expression.name == "fib" for expression in expressions)
    return looks_up_route and rule[uapi.NFTA_RULE_CHAIN].startswith(b"take_")


class DeterministicRuleset:
    """A ruleset rewritten so that test packets choose the results of limits, hashes and unknown
    fields.

    `batch` is the rewritten transaction. Each NFLOG prefix in it is an index into `tags`. With
    `any_uplink`, it is also a branch whether an uplink was up when the flow began.

    `is_unknown_set` says of a set's name whether a lookup in it is a branch too. `knows_mac` says
    of a set's name, or of "" for any other test, whether the test packet's source MAC decides.
    With `names_refusals`, a rule reports its name before it refuses a packet. The branches whose
    numbers are in `apart` get slots of their own.
    """

    def __init__(
        self,
        batch: bytes,
        *,
        any_uplink: bool = False,
        is_unknown_set: Callable[[str], bool] = lambda _: False,
        knows_mac: Callable[[str], bool] = lambda _: False,
        names_refusals: bool = False,
        apart: Sequence[int] = (),
    ) -> None:
        self._own_slots = {number: slot for slot, number in enumerate(apart[:OWN_SLOTS_MAX])}
        self._any_uplink = any_uplink
        self._is_unknown_set = is_unknown_set
        self._knows_mac = knows_mac
        self._names_refusals = names_refusals
        self.tags: list[Tag] = []
        self._branch_count = 0
        self._sets: dict[bytes, list[tuple[int, bytes]]] = defaultdict(list)
        self._unused: set[bytes] = set()
        parts = list(messages_with_flags(batch))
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
        fields = attributes(body[NFGENMSG_BYTES:])
        table = body[:1] + fields[TABLE_ATTRIBUTE]
        rest = parse_expressions(fields)
        rewritten = []
        registers = {}
        if self._any_uplink and _chooses_uplink(fields, rest):
            rewritten.append(self._branch(uapi.NFT_REG_1, {0, 1}) + _IS_ZERO)
        while rest:
            expression = rest.pop(0)
            if expression.name == "immediate":
                register = expression.number(uapi.NFTA_IMMEDIATE_DREG)
                registers[register] = expression.value(uapi.NFTA_IMMEDIATE_DATA)
            if self._names_refusals and _refuses(expression):
                rewritten.append(self._tag(Refusal(_rule_name(fields))))
            if _guards_mac(expression, rest):
                rewritten.append(pack_expression(*expression))
            elif _reads_mac(expression):
                rewritten.append(self._mac_test(expression, rest, table))
            elif expression.name in _RANDOM:
                rewritten.append(self._random_branch(expression, rest, table))
            elif _reads_clock(expression) and (tests := _direct_tests(rest)):
                rewritten.append(self._clock_branch(expression, tests, table))
            elif self._is_limit(expression, table) or (
                self._is_unknown(expression) and self._remove_test(rest, table)
            ):
                rewritten.append(self._branch(uapi.NFT_REG_1, {0, 1}) + _IS_NOT_ZERO)
                self._drop_anonymous_set(expression, table)
            elif expression.name in ("nat", "masq", "redir"):
                rewritten.append(
                    self._tag(_nat_ranges(expression, registers)) + pack_expression(*expression)
                )
            elif (
                expression.name in ("synproxy", "tproxy")
                or _object_type(expression) == uapi.NFT_OBJECT_SYNPROXY
            ):
                rewritten.append(self._tag(None) + _verdict(uapi.NF_DROP))
            elif expression.name in ("log", "dynset"):
                self._drop_anonymous_set(expression, table)
            else:
                rewritten.append(_accept_if_queue(expression))
        return _with_expressions(body, fields, rewritten)

    def _is_unknown(self, expression: Expression) -> bool:
        """Return True if the test packet cannot have the value that an expression loads."""
        return _is_unknown(expression)

    def _mac_test(self, load: Expression, rest: list[Expression], table: bytes) -> bytes:
        """Return the load of the source MAC, or a branch in place of it and of its test."""
        name = _looked_up(rest[0]) if rest else ""
        if self._knows_mac(name) or not self._remove_test(rest, table):
            self._branch_count += 1  # The later branches keep their numbers.
            return pack_expression(*load)
        is_listed = table[1:].startswith(b"hafw_") and name.endswith("mac")
        kind: Literal["listed", "other"] = "listed" if is_listed else "other"
        return self._branch(uapi.NFT_REG_1, {0, 1}, kind) + _IS_NOT_ZERO

    def _is_limit(self, expression: Expression, table: bytes) -> bool:
        """Return True if an expression depends on earlier traffic: a limit, a quota or a dynamic
        set.
        """
        if expression.name == "dynset":
            encoded = pack_expression(*expression)
            return b"limit\0" in encoded + self._set(expression, table) or b"quota\0" in encoded
        if (name := _looked_up(expression)) and self._is_unknown_set(name):
            return True
        if expression.name == "lookup":  # A dynamic set depends on earlier packets.
            return not _is_map(expression) and self._set_is(uapi.NFT_SET_EVAL, expression, table)
        return (
            expression.name in ("limit", "connlimit", "quota")
            or _object_type(expression) in _LIMIT_OBJECTS
        )

    def _set(self, expression: Expression, table: bytes) -> bytes:
        """Return the netlink definition of the set that an expression refers to."""
        return next(
            body for kind, body in self._sets[_set_used(expression, table)] if kind == _SET
        )

    def _set_is(self, flag: int, expression: Expression, table: bytes) -> bool:
        """Return True if the set that an expression refers to has the given flag."""
        fields = attributes(self._set(expression, table)[NFGENMSG_BYTES:])
        return bool(int.from_bytes(fields.get(uapi.NFTA_SET_FLAGS, b"")) & flag)

    def _drop_anonymous_set(self, expression: Expression, table: bytes) -> None:
        """Mark the anonymous set of a removed expression for removal; the kernel refuses an unused
        one.
        """
        if expression.name in _SET_NAME and self._set_is(
            uapi.NFT_SET_ANONYMOUS, expression, table
        ):
            self._unused.add(_set_used(expression, table))

    def _remove_test(self, rest: list[Expression], table: bytes) -> bool:
        """Remove from `rest` the comparisons of a value just loaded; return False if it is used
        otherwise.
        """
        index = next(
            (i for i, e in enumerate(rest) if not (_loads(e) or e.name in _BETWEEN)), None
        )
        if index is None or (test := rest[index]).name not in _TESTS:
            return False
        if _is_map(test):
            return False
        self._drop_anonymous_set(test, table)
        del rest[: index + len(_leading_tests(rest[index:]))]
        return True

    def _random_branch(
        self, expression: Expression, rest: list[Expression], table: bytes
    ) -> bytes:
        """Replace a `numgen` or `hash` expression with a branch over the values that the rule
        distinguishes.
        """
        register, count, first = map(expression.number, _RANDOM[expression.name])
        every = range(first, first + count)
        tests = _direct_tests(rest)
        if not tests:
            return self._branch(register, set(every[:1024]))
        edges = self._compared_values(tests, table)
        beyond = {max((n for n in edges if n in every), default=first) + 1}
        return self._branch(register, {n for n in (first, *edges, *beyond) if n in every})

    def _clock_branch(
        self, expression: Expression, tests: list[Expression], table: bytes
    ) -> bytes:
        """Replace the hour or the day with a branch over the values where a test may change."""
        slot, every, size = _CLOCK[expression.number(uapi.NFTA_META_KEY)]
        faces = set()
        for edge in self._compared_values(tests, table):
            for value in filter(every.__contains__, (edge, edge + 1)):
                in_register = value.to_bytes(size, sys.byteorder).ljust(4, b"\0")
                faces.add(int.from_bytes(in_register, sys.byteorder))
        return self._read_slot(uapi.NFT_REG_1, Branch(slot, tuple(sorted(faces))))

    def _compared_values(self, tests: list[Expression], table: bytes) -> set[int]:
        """Return the numbers that some tests compare with, read in both byte orders."""
        values: list[bytes] = []
        for test in tests:
            if test.name == "lookup":
                for kind, body in self._sets[_set_used(test, table)]:
                    if kind == _ELEMENTS:
                        values += map(element_key, parse_elements(body[NFGENMSG_BYTES:]))
            else:  # NFTA_CMP_DATA has the number of NFTA_RANGE_FROM_DATA.
                values.append(test.value(uapi.NFTA_RANGE_FROM_DATA))
                values.append(test.value(uapi.NFTA_RANGE_TO_DATA))
        return {n for v in values for n in (int.from_bytes(v), int.from_bytes(v, "little"))}

    def _branch(
        self, register: int, faces: set[int], mac: Literal["", "listed", "other"] = ""
    ) -> bytes:
        """Return the expressions of a new branch, which takes its own slot or the next one."""
        number = self._branch_count
        self._branch_count += 1
        shared = range(len(self._own_slots), min(CLOCK_SLOTS))
        slot = self._own_slots.get(number, shared[number % len(shared)])
        return self._read_slot(register, Branch(slot, tuple(sorted(faces)), mac, number))

    def _read_slot(self, register: int, branch: Branch) -> bytes:
        """Return expressions that report a branch by NFLOG and load its slot into a register."""
        read = {
            uapi.NFTA_PAYLOAD_DREG: register,
            uapi.NFTA_PAYLOAD_BASE: uapi.NFT_PAYLOAD_NETWORK_HEADER,
            uapi.NFTA_PAYLOAD_OFFSET: SLOTS_AT + 4 * branch.slot,
            uapi.NFTA_PAYLOAD_LEN: 4,
        }
        return self._tag(branch) + pack_expression("payload", read)

    def _tag(self, tag: Tag) -> bytes:
        """Register a tag and return a `log` expression that reports its index by NFLOG."""
        self.tags.append(tag)
        group = LOG_GROUP.to_bytes(2)
        prefix = b"%d\0" % (len(self.tags) - 1)
        return pack_expression("log", {uapi.NFTA_LOG_GROUP: group, uapi.NFTA_LOG_PREFIX: prefix})


class SampleRuleset(DeterministicRuleset):
    """A deterministic ruleset for invented packets, which needs fewer branches than real flows.

    The rate of a log and hafw's notes on SCTP decide nothing, and would only use up slots. The
    sandbox has no VRF, so a packet must not take the shortcuts for its second pass through one.
    The packet's source MAC is chosen, so it is no branch either.
    """

    def __init__(self, batch: bytes, *, apart: Sequence[int] = ()) -> None:
        super().__init__(batch, knows_mac=lambda _: True, apart=apart)

    def _is_unknown(self, expression: Expression) -> bool:
        """Leave out the EtherType, by which nft tests the IP version after a MAC."""
        if expression.name == "payload":
            place = uapi.NFTA_PAYLOAD_BASE, uapi.NFTA_PAYLOAD_OFFSET
            if tuple(map(expression.number, place)) == (uapi.NFT_PAYLOAD_LL_HEADER, 12):
                return False
        return _is_unknown(expression)

    def _rule(self, body: bytes) -> bytes:
        """Rewrite one rule message, but make no branch of the expressions named above."""
        fields = attributes(body[NFGENMSG_BYTES:])
        expressions = parse_expressions(fields)
        names = [expression.name for expression in expressions]
        if fields[uapi.NFTA_RULE_CHAIN] == f"{TAGS_CHAIN}\0".encode():
            return body
        if names == ["meta", "cmp", "immediate"]:
            key = expressions[0].number(uapi.NFTA_META_KEY)
            value = expressions[1].value(uapi.NFTA_CMP_DATA).rstrip(b"\0")
            if key in (uapi.NFT_META_IIFKIND, uapi.NFT_META_OIFKIND) and value == b"vrf":
                return body
        if names[-2:] == ["limit", "log"]:
            conditions = [pack_expression(*expression) for expression in expressions[:-2]]
            body = _with_expressions(body, fields, conditions)
        return super()._rule(body)


def without_queues(batch: bytes) -> bytes:
    """Rewrite a netlink batch so that rules accept instead of queueing, with the comment
    `QUEUED`.
    """
    rewritten = []
    for kind, flags, body in messages_with_flags(batch):
        if kind == _RULE and b"queue\0" in body.lower():
            fields = attributes(body[NFGENMSG_BYTES:])
            if any(map(_is_queue, original := parse_expressions(fields))):
                fields[uapi.NFTA_RULE_USERDATA] = pack_comment(QUEUED)
                body = _with_expressions(body, fields, list(map(_accept_if_queue, original)))
        rewritten.append(message(kind, flags, body))
    return b"".join(rewritten)


def _nat_ranges(expression: Expression, registers: dict[int, bytes]) -> NatRanges:
    """Return the address and port ranges of a `nat`, `masq` or `redir` expression."""

    def span(kind: int) -> tuple[bytes, bytes] | None:
        """Return the range whose *_MIN attribute is `kind`. Its *_MAX has the next number."""
        first, last = (registers.get(expression.number(bound)) for bound in (kind, kind + 1))
        return (first, last or first) if first else None

    if expression.name == "masq":
        return NatRanges(True, None, span(uapi.NFTA_MASQ_REG_PROTO_MIN))
    if expression.name == "redir":
        return NatRanges(False, None, span(uapi.NFTA_REDIR_REG_PROTO_MIN))
    is_netmap = expression.number(uapi.NFTA_NAT_FLAGS) & uapi.NF_NAT_RANGE_NETMAP
    return NatRanges(
        expression.number(uapi.NFTA_NAT_TYPE) == uapi.NFT_NAT_SNAT,
        None if is_netmap else span(uapi.NFTA_NAT_REG_ADDR_MIN),
        span(uapi.NFTA_NAT_REG_PROTO_MIN),
    )


def _is_queue(expression: Expression) -> bool:
    """Return True if an expression sends packets to NFQUEUE."""
    return expression.name == "queue" or expression.xtables_target == "NFQUEUE"


def _accept_if_queue(expression: Expression) -> bytes:
    """Encode an expression, or an accept verdict in its place if it queues packets."""
    return _verdict(uapi.NF_ACCEPT) if _is_queue(expression) else pack_expression(*expression)


def _is_map(expression: Expression) -> bool:
    """Return True if an expression is a lookup that yields a value."""
    return expression.name == "lookup" and uapi.NFTA_LOOKUP_DREG in expression.fields


def _object_type(expression: Expression) -> int:
    """Return the NFT_OBJECT_* of the stateful object that an expression names, or 0."""
    return expression.number(uapi.NFTA_OBJREF_IMM_TYPE) if expression.name == "objref" else 0


def _set_of(body: bytes) -> bytes:
    """Return a key of family, table and name for the set that a netlink message is about."""
    fields = attributes(body[NFGENMSG_BYTES:])
    return body[:1] + fields[uapi.NFTA_SET_TABLE] + fields[uapi.NFTA_SET_NAME]


def _set_used(expression: Expression, table: bytes) -> bytes:
    """Return the key, as `_set_of` builds it, of the set that a lookup or dynset refers to."""
    return table + expression.fields[_SET_NAME[expression.name]]


def _with_expressions(body: bytes, fields: Attributes, expressions: list[bytes]) -> bytes:
    """Return a rule message with its expressions replaced."""
    replaced = fields | {uapi.NFTA_RULE_EXPRESSIONS: b"".join(expressions)}
    return body[:NFGENMSG_BYTES] + pack_attributes(replaced)


def _verdict(code: int) -> bytes:
    """Encode an immediate verdict such as NF_DROP."""
    verdict = attribute(uapi.NFTA_DATA_VERDICT, be32(uapi.NFTA_VERDICT_CODE, code))
    fields = {uapi.NFTA_IMMEDIATE_DREG: uapi.NFT_REG_VERDICT}
    return pack_expression("immediate", {**fields, uapi.NFTA_IMMEDIATE_DATA: verdict})
