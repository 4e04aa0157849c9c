"""Parses and builds the ctnetlink messages about expectations. Pure.

The formats are those of `ctnetlink_exp_dump_expect` and `ctnetlink_create_expect`. A creation
without NLM_F_EXCL refreshes an existing expectation. It fails with ENOENT if the master is
missing, and with EOPNOTSUPP if the master has no helper. A DELETE without a tuple would delete
every expectation of the namespace: `build_expect_delete` cannot build one, and
`is_expect_delete_of_one` is checked before sending.
"""

from __future__ import annotations

import msgspec

from hafw.base.flow import Expectation, ExpectNat, FlowKey, Tuple
from sync.conntrack import attributes as nl
from sync.conntrack.replies import (
    Buffer,
    CtEvent,
    MalformedMessageError,
    _errno,
    flow_event,
    messages,
)
from sync.conntrack.replies import _tuple as _read_tuple
from sync.conntrack.replies import attributes as _attributes
from sync.conntrack.replies import value as _value
from sync.conntrack.requests import _message, _padded, _tuple, _u16, _u32

_H_TIMEOUT = nl.attribute(nl.CTA_EXPECT_TIMEOUT, 4)
_H_ZONE = nl.attribute(nl.CTA_EXPECT_ZONE, 2)
_H_FLAGS = nl.attribute(nl.CTA_EXPECT_FLAGS, 4)
_H_CLASS = nl.attribute(nl.CTA_EXPECT_CLASS, 4)
_H_NAT_DIR = nl.attribute(nl.CTA_EXPECT_NAT_DIR, 4)
_WORDS = frozenset({nl.CTA_EXPECT_TIMEOUT, nl.CTA_EXPECT_FLAGS, nl.CTA_EXPECT_CLASS})


class ExpectEvent(msgspec.Struct, frozen=True):
    """A kernel event: an expectation was created or changed, or was removed for any reason.

    `pid` is the port id of the socket that caused the event. It is 0 for packets and timers, *and
    whenever the master was deleted*, by anyone.
    """

    destroyed: bool
    expectation: Expectation
    pid: int


class ExpectPart(msgspec.Struct, frozen=True):
    """The expectations in one part of a dump. `errno` is None until the end, then 0 on success."""

    expectations: list[Expectation]
    errno: int | None


def parse_mixed_events(buffer: Buffer) -> list[CtEvent | ExpectEvent]:
    """Parse received data into flow events and expectation events, in order.

    Raises MalformedMessageError.
    """
    events: list[CtEvent | ExpectEvent] = []
    for message in messages(buffer):
        kind, _flags, pid, start, end = message
        if kind in (nl.EXP_NEW, nl.EXP_DELETE):
            expectation = _expectation(buffer, start, end)
            events.append(ExpectEvent(kind == nl.EXP_DELETE, expectation, pid))
        elif (event := flow_event(buffer, *message)) is not None:
            events.append(event)
    return events


def parse_expect_dump(buffer: Buffer) -> ExpectPart:
    """Parse one part of an expectation dump, or a GET reply. Raises MalformedMessageError."""
    found: list[Expectation] = []
    errno: int | None = None
    for kind, _flags, _pid, start, end in messages(buffer):
        if kind == nl.EXP_NEW:
            found.append(_expectation(buffer, start, end))
        elif kind in (nl.NLMSG_DONE, nl.NLMSG_ERROR):
            errno = _errno(buffer, start - 4, end)
    return ExpectPart(found, errno)


def _expectation(buffer: Buffer, offset: int, end: int) -> Expectation:
    """Parse the attributes of one expectation message."""
    tuples: dict[int, Tuple] = {}
    words: dict[int, int] = {}
    zone = 0
    nat: ExpectNat | None = None
    function: str | None = None
    helper: str | None = None
    for kind, start, stop in _attributes(buffer, offset, end):
        if kind in (nl.CTA_EXPECT_MASTER, nl.CTA_EXPECT_TUPLE, nl.CTA_EXPECT_MASK):
            tuples[kind] = _read_tuple(buffer, start, stop)[0]
        elif kind in _WORDS:
            words[kind] = _value(nl.VALUE_U32, buffer, start, stop)
        elif kind == nl.CTA_EXPECT_ZONE:
            zone = _value(nl.VALUE_U16, buffer, start, stop)
        elif kind == nl.CTA_EXPECT_NAT:
            nat = _nat(buffer, start, stop)
        elif kind == nl.CTA_EXPECT_FN:
            function = _text(buffer, start, stop)
        elif kind == nl.CTA_EXPECT_HELP_NAME:
            helper = _text(buffer, start, stop)
    if len(tuples) != 3:
        raise MalformedMessageError("expectation without master, tuple and mask")
    mask = tuples[nl.CTA_EXPECT_MASK]
    return Expectation(
        FlowKey(zone, tuples[nl.CTA_EXPECT_MASTER]),
        tuples[nl.CTA_EXPECT_TUPLE],
        mask.src,
        mask.sport,
        words.get(nl.CTA_EXPECT_TIMEOUT, 0),
        words.get(nl.CTA_EXPECT_FLAGS, 0),
        words.get(nl.CTA_EXPECT_CLASS, 0),
        nat,
        function,
        helper,
    )


def _nat(buffer: Buffer, start: int, end: int) -> ExpectNat:
    """Parse CTA_EXPECT_NAT."""
    direction = 0
    source: Tuple | None = None
    for kind, offset, stop in _attributes(buffer, start, end):
        if kind == nl.CTA_EXPECT_NAT_DIR:
            direction = _value(nl.VALUE_U32, buffer, offset, stop)
        elif kind == nl.CTA_EXPECT_NAT_TUPLE:
            source = _read_tuple(buffer, offset, stop)[0]
    if source is None:
        raise MalformedMessageError("translation of an expectation without a tuple")
    return ExpectNat(direction, source.src, source.sport)


def _text(buffer: Buffer, start: int, end: int) -> str | None:
    """Parse a NUL-terminated string attribute. Return None if it is empty."""
    return bytes(buffer[start:end]).split(b"\0")[0].decode("ascii", "replace") or None


def build_expect_create(expectation: Expectation, *, seq: int = 0) -> bytes:
    """Build a request that creates an expectation, or refreshes it if it exists."""
    expected = expectation.expected
    none = bytes(len(expected.src))
    mask = Tuple(
        expected.family,
        expected.proto,
        expectation.mask_src,
        none,
        expectation.mask_sport,
        0,
    )
    parts = [
        _tuple(nl.CTA_EXPECT_MASTER, expectation.master.orig),
        _tuple(nl.CTA_EXPECT_TUPLE, expected),
        _tuple(nl.CTA_EXPECT_MASK, mask),
        _u32(_H_TIMEOUT, expectation.timeout_s),
        _u32(_H_FLAGS, expectation.flags),
        _u32(_H_CLASS, expectation.policy_class),
    ]
    if expectation.master.zone:
        parts.append(_u16(_H_ZONE, expectation.master.zone))
    if (nat := expectation.nat) is not None:
        source = Tuple(expected.family, expected.proto, nat.address, none, nat.port, 0)
        inner = _u32(_H_NAT_DIR, nat.direction) + _tuple(nl.CTA_EXPECT_NAT_TUPLE, source)
        parts.append(nl.nest(nl.CTA_EXPECT_NAT, len(inner)) + inner)
    if expectation.function is not None:
        parts.append(_string(nl.CTA_EXPECT_FN, expectation.function))
    # The helper's name is needed only for a class (`ctnetlink_alloc_expect`), and some kernels
    # assign the named helper to the expected flow (docs/internals/state.md).
    if expectation.helper is not None and expectation.policy_class:
        parts.append(_string(nl.CTA_EXPECT_HELP_NAME, expectation.helper))
    flags = nl.NLM_F_REQUEST | nl.NLM_F_CREATE
    return _message(nl.EXP_NEW, flags, seq, expected.family, parts)


def build_expect_delete(key: FlowKey, *, seq: int = 0) -> bytes:
    """Build a request that deletes the expectation with this tuple, or fails with ENOENT."""
    return _message(nl.EXP_DELETE, nl.NLM_F_REQUEST, seq, key.orig.family, _named(key))


def build_expect_get(key: FlowKey, *, seq: int = 0) -> bytes:
    """Build a request that looks up one expectation, or fails with ENOENT."""
    return _message(nl.EXP_GET, nl.NLM_F_REQUEST, seq, key.orig.family, _named(key))


def build_expect_dump(*, seq: int = 0) -> bytes:
    """Build a request that dumps all expectations of both address families."""
    return _message(nl.EXP_GET, nl.NLM_F_REQUEST | nl.NLM_F_DUMP, seq, 0, [])


def is_expect_delete_of_one(message: bytes) -> bool:
    """Return True if the message deletes a single expectation, named by a complete tuple."""
    if len(message) < nl.HEADER_BYTES + 4:
        return False
    length, kind = nl.NLA.unpack_from(message, nl.HEADER_BYTES)
    return bool(
        nl.NLMSG.unpack_from(message)[1] == nl.EXP_DELETE
        and kind == nl.CTA_EXPECT_TUPLE | nl.NLA_F_NESTED
        and length >= 4 + nl.V4_PLAIN.size
        and nl.HEADER_BYTES + length <= len(message)
    )


def _named(key: FlowKey) -> list[bytes]:
    """Return the tuple and zone attributes that identify an expectation."""
    parts = [_tuple(nl.CTA_EXPECT_TUPLE, key.orig)]
    if key.zone:
        parts.append(_u16(_H_ZONE, key.zone))
    return parts


def _string(kind: int, text: str) -> bytes:
    """Encode a NUL-terminated string attribute."""
    return _padded(kind, text.encode("ascii") + b"\0")
