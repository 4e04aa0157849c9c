"""Parses ctnetlink messages into flow entries and events. Pure.

The kernel normally writes a tuple in one of four layouts, each of which is read with one
precompiled struct and a comparison of its constant parts. Anything else (another protocol, another
order, a zone inside a tuple) takes the general parser. A test checks that both agree.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum

import msgspec

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    FlowEntry,
    FlowKey,
    SctpState,
    SeqAdj,
    SynProxy,
    TcpState,
    Tuple,
)
from sync.conntrack import attributes as nl

Buffer = bytes | bytearray | memoryview


class MalformedMessageError(ValueError):
    """An error for a netlink message that the kernel would never write, such as a truncated
    one.
    """


_nla = nl.NLA.unpack_from
_tcp_info = nl.TCP_INFO.unpack_from
_TCP_CONST = (nl.TCP_A, nl.TCP_B, nl.TCP_C, nl.TCP_D, nl.TCP_E)


def attributes(buffer: Buffer, offset: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Yield the type, payload start and payload end of each netlink attribute in a range."""
    while offset + 4 <= end:
        length, kind = _nla(buffer, offset)
        if length < 4 or offset + length > end:
            raise MalformedMessageError(
                f"attribute length {length} with {end - offset} bytes left"
            )
        yield kind & nl.NLA_TYPE_MASK, offset + 4, offset + length
        offset += (length + 3) & ~3


def value(fmt: struct.Struct, buffer: Buffer, start: int, end: int) -> int:
    """Unpack an integer attribute. Raises MalformedMessageError if it is too short."""
    if end - start < fmt.size:
        raise MalformedMessageError(f"attribute of {end - start} bytes; expected {fmt.size}")
    return int(fmt.unpack_from(buffer, start)[0])


def tcp_state(buffer: Buffer, start: int, end: int) -> TcpState | None:
    """Parse CTA_PROTOINFO as a TCP state. Return None if it has none."""
    if end - start == 44:
        a, state, b, scale, c, scale_reply, d, flags, _, e, flags_reply, _ = _tcp_info(
            buffer, start
        )
        if (a, b, c, d, e) == _TCP_CONST:
            return TcpState(state, flags, flags_reply, scale, scale_reply)
    values: dict[int, int] = {}
    for kind, offset, stop in attributes(buffer, start, end):
        if kind != nl.CTA_PROTOINFO_TCP:
            return None
        for field, field_at, field_stop in attributes(buffer, offset, stop):
            if field_stop > field_at:
                values[field] = buffer[field_at]
    if nl.CTA_PROTOINFO_TCP_STATE not in values:
        return None
    return TcpState(
        values[nl.CTA_PROTOINFO_TCP_STATE],
        values.get(nl.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, 0),
        values.get(nl.CTA_PROTOINFO_TCP_FLAGS_REPLY, 0),
        values.get(nl.CTA_PROTOINFO_TCP_WSCALE_ORIGINAL, 0),
        values.get(nl.CTA_PROTOINFO_TCP_WSCALE_REPLY, 0),
    )


def sctp_state(buffer: Buffer, start: int, end: int) -> SctpState | None:
    """Parse CTA_PROTOINFO as an SCTP state. Return None if it has none."""
    state: int | None = None
    tags: dict[int, int] = {}
    for kind, offset, stop in attributes(buffer, start, end):
        if kind != nl.CTA_PROTOINFO_SCTP:
            return None
        for field, field_at, field_stop in attributes(buffer, offset, stop):
            if field == nl.CTA_PROTOINFO_SCTP_STATE and field_stop > field_at:
                state = buffer[field_at]
            elif field != nl.CTA_PROTOINFO_SCTP_STATE:
                tags[field] = value(nl.VALUE_U32, buffer, field_at, field_stop)
    if state is None:
        return None
    get = tags.get
    return SctpState(
        state,
        get(nl.CTA_PROTOINFO_SCTP_VTAG_ORIGINAL, 0),
        get(nl.CTA_PROTOINFO_SCTP_VTAG_REPLY, 0),
    )


def synproxy(buffer: Buffer, start: int, end: int) -> SynProxy | None:
    """Parse CTA_SYNPROXY. Return None if all its values are zero."""
    words = {
        kind: value(nl.VALUE_U32, buffer, offset, stop)
        for kind, offset, stop in attributes(buffer, start, end)
    }
    get = words.get
    found = SynProxy(
        get(nl.CTA_SYNPROXY_ISN, 0), get(nl.CTA_SYNPROXY_ITS, 0), get(nl.CTA_SYNPROXY_TSOFF, 0)
    )
    return found if any(words.values()) else None


def helper_name(buffer: Buffer, start: int, end: int) -> str | None:
    """Parse the helper's name from CTA_HELP. Return None if there is no name."""
    for kind, offset, stop in attributes(buffer, start, end):
        if kind == nl.CTA_HELP_NAME:
            # An empty name means that the helper is gone.
            return bytes(buffer[offset:stop]).rstrip(b"\0").decode("ascii", "replace") or None
    return None


def seqadj(buffer: Buffer, start: int, end: int) -> SeqAdj:
    """Parse the TCP sequence adjustment of one direction."""
    position = before = after = 0
    for kind, offset, stop in attributes(buffer, start, end):
        if kind == nl.CTA_SEQADJ_CORRECTION_POS:
            position = value(nl.VALUE_U32, buffer, offset, stop)
        elif kind == nl.CTA_SEQADJ_OFFSET_BEFORE:
            before = value(nl.VALUE_S32, buffer, offset, stop)
        elif kind == nl.CTA_SEQADJ_OFFSET_AFTER:
            after = value(nl.VALUE_S32, buffer, offset, stop)
    return SeqAdj(position, before, after)


class EventKind(IntEnum):
    """The type of a conntrack event."""

    NEW = 1
    UPDATE = 2
    DESTROY = 3


class CtEvent(msgspec.Struct, frozen=True):
    """A conntrack event. `pid` is the port id of the socket that caused it, 0 for packets and
    timers.
    """

    kind: EventKind
    entry: FlowEntry
    pid: int
    time_ns: int | None = None
    """CLOCK_REALTIME of the event, with nf_conntrack_timestamp=1."""


class DumpPart(msgspec.Struct, frozen=True):
    """The entries in one part of a dump. `errno` is None until the end, then 0 on success."""

    entries: list[FlowEntry]
    errno: int | None


_nla = nl.NLA.unpack_from
_nlmsg_length = struct.Struct("=I").unpack_from
_nlmsg = nl.NLMSG.unpack_from
_u32 = nl.VALUE_U32.unpack_from
_v4_ports = nl.V4_PORTS.unpack_from
_v6_ports = nl.V6_PORTS.unpack_from
_v4_icmp = nl.V4_ICMP.unpack_from
_v6_icmp = nl.V6_ICMP.unpack_from
_V4_PORTS_CONST = (nl.V4_A, nl.V4_B, nl.PORTS_C, nl.PORTS_D, nl.PORTS_E)
_V6_PORTS_CONST = (nl.V6_A, nl.V6_B, nl.PORTS_C, nl.PORTS_D, nl.PORTS_E)
_V4_ICMP_CONST = (nl.V4_A, nl.V4_B, nl.ICMP_C, nl.ICMP_D, nl.ICMP_E, nl.ICMP_F)
_V6_ICMP_CONST = (nl.V6_A, nl.V6_B, nl.ICMP_C, nl.ICMPV6_D, nl.ICMPV6_E, nl.ICMPV6_F)
_WORDS = frozenset({nl.CTA_STATUS, nl.CTA_TIMEOUT, nl.CTA_MARK, nl.CTA_ID})


def parse_events(buffer: Buffer) -> list[CtEvent]:
    """Parse received data into conntrack events, in order, skipping other messages.

    This is the reference for `sync.native._codec.read_events`. Raises MalformedMessageError.
    """
    found = [flow_event(buffer, *message) for message in messages(buffer)]
    return [event for event in found if event is not None]


def flow_event(
    buffer: Buffer, kind: int, flags: int, pid: int, start: int, end: int
) -> CtEvent | None:
    """Parse one item of `messages` as a flow event, or return None if it is not one.

    Raises MalformedMessageError.
    """
    if kind == nl.CT_NEW:
        # ctnetlink_conntrack_event: IPCT_NEW alone sets CREATE|EXCL.
        what = EventKind.NEW if flags & nl.NLM_F_CREATE else EventKind.UPDATE
    elif kind == nl.CT_DELETE:
        what = EventKind.DESTROY
    else:
        return None
    entry, time_ns = _entry(buffer, start, end)
    return CtEvent(what, entry, pid, time_ns)


def parse_dump(buffer: Buffer) -> DumpPart:
    """Parse one part of a conntrack dump, or a GET reply. Raises MalformedMessageError."""
    entries: list[FlowEntry] = []
    errno: int | None = None
    for kind, _flags, _pid, start, end in messages(buffer):
        if kind == nl.CT_NEW:
            entries.append(_entry(buffer, start, end)[0])
        elif kind in (nl.NLMSG_DONE, nl.NLMSG_ERROR):
            errno = _errno(buffer, start - 4, end)
    return DumpPart(entries, errno)


def dump_errno(buffer: Buffer) -> int | None:
    """Return the errno that ends a dump in this data (0 on success), or None if the dump goes on.

    Raises MalformedMessageError.
    """
    errno: int | None = None
    for kind, _flags, _pid, start, end in messages(buffer):
        if kind in (nl.NLMSG_DONE, nl.NLMSG_ERROR):
            errno = _errno(buffer, start - 4, end)
    return errno


def parse_errors(buffer: Buffer) -> list[tuple[int, int]]:
    """Return the sequence number and errno of each NLMSG_ERROR. Errno 0 is an acknowledgement.

    Raises MalformedMessageError.
    """
    errors: list[tuple[int, int]] = []
    for kind, _flags, _pid, start, end in messages(buffer):
        if kind == nl.NLMSG_ERROR:
            sequence = _nlmsg(buffer, start - nl.HEADER_BYTES)[3]
            errors.append((sequence, _errno(buffer, start - 4, end)))
    return errors


def _errno(buffer: Buffer, offset: int, end: int) -> int:
    """Read the positive errno from the payload of NLMSG_ERROR or NLMSG_DONE."""
    # struct nlmsgerr begins with the negative errno; NLMSG_DONE of a dump carries one too.
    if end - offset < 4:
        raise MalformedMessageError(f"netlink error of {end - offset} bytes; expected at least 4")
    return -int(struct.unpack_from("=i", buffer, offset)[0])


def messages(buffer: Buffer) -> Iterator[tuple[int, int, int, int, int]]:
    """Yield the type, flags, port id, attribute start and end of each netlink message."""
    offset = 0
    total = len(buffer)
    while offset < total:
        if total - offset < nl.NLMSG_BYTES:
            raise MalformedMessageError(f"{total - offset} bytes left; a netlink header has 16")
        length, kind, flags, _sequence, pid = _nlmsg(buffer, offset)
        if length < nl.NLMSG_BYTES or length > total - offset:
            raise MalformedMessageError(
                f"netlink length {length} with {total - offset} bytes left"
            )
        yield kind, flags, pid, offset + nl.HEADER_BYTES, offset + length
        offset += (length + 3) & ~3


def message_around(buffer: bytes, start: int, position: int) -> tuple[int, int, int]:
    """Return the type, start and padded end of the netlink message that contains `position`.

    The search begins with the message at `start`, and reads only the lengths of those that it
    skips. Raises MalformedMessageError.
    """
    last = len(buffer) - nl.NLMSG_BYTES
    while start <= last:
        (length,) = _nlmsg_length(buffer, start)
        if length < nl.NLMSG_BYTES:
            break
        end = start + (length + 3 & ~3)
        if end > position:
            if start + length > len(buffer):
                break
            return _nlmsg(buffer, start)[1], start, end
        start = end
    raise MalformedMessageError(f"no whole netlink message at byte {start} of {len(buffer)}")


class _Extra:
    """Collects the rare attributes of a conntrack message while it is parsed."""

    __slots__ = (
        "adj_orig", "adj_reply", "helper", "labels", "master", "sctp", "synproxy", "zone",
    )  # fmt: skip

    def __init__(self) -> None:
        self.zone = 0
        self.helper: str | None = None
        self.labels: bytes | None = None
        self.master: Tuple | None = None
        self.adj_orig: SeqAdj | None = None
        self.adj_reply: SeqAdj | None = None
        self.sctp: SctpState | None = None
        self.synproxy: SynProxy | None = None

    @property
    def seqadj(self) -> tuple[SeqAdj, SeqAdj] | None:
        """The TCP sequence adjustments of both directions, or None if either is missing."""
        if self.adj_orig is None or self.adj_reply is None:
            return None
        return self.adj_orig, self.adj_reply


def _entry(buffer: Buffer, offset: int, end: int) -> tuple[FlowEntry, int | None]:
    """Parse a conntrack message into its entry and, if present, the event's timestamp.

    This is the hot path, so it is one loop with few calls.
    """
    orig: Tuple | None = None
    reply: Tuple | None = None
    tcp: TcpState | None = None
    time_ns: int | None = None
    extra: _Extra | None = None
    words: dict[int, int] = {}
    zone = 0
    while offset + 4 <= end:
        length, kind = _nla(buffer, offset)
        start = offset + 4
        stop = offset + length
        if length < 4 or stop > end:
            raise MalformedMessageError(f"attribute length {length}, {end - offset} bytes left")
        kind &= nl.NLA_TYPE_MASK
        if length == 8:
            words[kind] = _u32(buffer, start)[0]
        elif kind == nl.CTA_TUPLE_ORIG:
            orig, zone = _tuple(buffer, start, stop)
        elif kind == nl.CTA_TUPLE_REPLY:
            reply, _ = _tuple(buffer, start, stop)
        elif kind == nl.CTA_PROTOINFO:
            tcp = tcp_state(buffer, start, stop)
            if tcp is None:
                extra = extra or _Extra()
                extra.sctp = sctp_state(buffer, start, stop)
        elif kind == nl.CTA_TIMESTAMP_EVENT:
            time_ns = value(nl.VALUE_U64, buffer, start, stop)
        else:
            extra = extra or _Extra()
            _other(extra, kind, buffer, start, stop)
        offset += (length + 3) & ~3
    if orig is None or reply is None:
        raise MalformedMessageError("conntrack message without both tuples")
    get = words.get
    if extra is None:
        entry = FlowEntry(
            FlowKey(zone, orig),
            reply,
            get(nl.CTA_STATUS, 0),
            get(nl.CTA_TIMEOUT),
            get(nl.CTA_MARK, 0),
            tcp,
            None,
            None,
            get(nl.CTA_ID),
        )
    else:
        entry = FlowEntry(
            FlowKey(extra.zone or zone, orig),
            reply,
            get(nl.CTA_STATUS, 0),
            get(nl.CTA_TIMEOUT),
            get(nl.CTA_MARK, 0),
            tcp,
            extra.helper,
            extra.labels,
            get(nl.CTA_ID),
            extra.seqadj,
            extra.master,
            extra.sctp,
            extra.synproxy,
        )
    return entry, time_ns


def _other(extra: _Extra, kind: int, buffer: Buffer, start: int, stop: int) -> None:
    """Parse one rare attribute, such as the zone, helper or labels, into `extra`."""
    if kind == nl.CTA_ZONE:
        extra.zone = value(nl.VALUE_U16, buffer, start, stop)
    elif kind == nl.CTA_HELP:
        extra.helper = helper_name(buffer, start, stop)
    elif kind == nl.CTA_LABELS:
        extra.labels = bytes(buffer[start:stop])
    elif kind == nl.CTA_TUPLE_MASTER:
        extra.master, _ = _tuple(buffer, start, stop)
    elif kind == nl.CTA_SEQ_ADJ_ORIG:
        extra.adj_orig = seqadj(buffer, start, stop)
    elif kind == nl.CTA_SEQ_ADJ_REPLY:
        extra.adj_reply = seqadj(buffer, start, stop)
    elif kind == nl.CTA_SYNPROXY:
        extra.synproxy = synproxy(buffer, start, stop)
    elif kind in _WORDS:
        raise MalformedMessageError(f"attribute {kind} of {stop - start} bytes; expected 4")


def _tuple(buffer: Buffer, start: int, end: int) -> tuple[Tuple, int]:
    """Parse a tuple, and return it with the zone inside it (nonzero only for a directional
    zone).
    """
    length = end - start
    if length == 48:
        a, src, b, dst, c, proto, d, sport, e, dport = _v4_ports(buffer, start)
        if (a, b, c, d, e) == _V4_PORTS_CONST:
            return Tuple(AF_INET, proto, src, dst, sport, dport), 0
    elif length == 72:
        a, src, b, dst, c, proto, d, sport, e, dport = _v6_ports(buffer, start)
        if (a, b, c, d, e) == _V6_PORTS_CONST:
            return Tuple(AF_INET6, proto, src, dst, sport, dport), 0
    elif length == 56:
        a, src, b, dst, c, proto, d, icmp_id, e, kind, f, code = _v4_icmp(buffer, start)
        if (a, b, c, d, e, f) == _V4_ICMP_CONST:
            return Tuple(AF_INET, proto, src, dst, icmp_id, kind << 8 | code), 0
    elif length == 80:
        a, src, b, dst, c, proto, d, icmp_id, e, kind, f, code = _v6_icmp(buffer, start)
        if (a, b, c, d, e, f) == _V6_ICMP_CONST:
            return Tuple(AF_INET6, proto, src, dst, icmp_id, kind << 8 | code), 0
    return _tuple_general(buffer, start, end)


def _tuple_general(buffer: Buffer, start: int, end: int) -> tuple[Tuple, int]:
    """Parse a tuple of any layout, attribute by attribute, and return it with its zone."""
    src = dst = b""
    keys: dict[int, int] = {}
    zone = 0
    for kind, offset, stop in attributes(buffer, start, end):
        if kind == nl.CTA_TUPLE_IP:
            for ip, ip_at, ip_stop in attributes(buffer, offset, stop):
                if ip in (nl.CTA_IP_V4_SRC, nl.CTA_IP_V6_SRC):
                    src = bytes(buffer[ip_at:ip_stop])
                elif ip in (nl.CTA_IP_V4_DST, nl.CTA_IP_V6_DST):
                    dst = bytes(buffer[ip_at:ip_stop])
        elif kind == nl.CTA_TUPLE_PROTO:
            for key, key_at, key_stop in attributes(buffer, offset, stop):
                keys[key] = int.from_bytes(buffer[key_at:key_stop], "big")
        elif kind == nl.CTA_TUPLE_ZONE:
            zone = value(nl.VALUE_U16, buffer, offset, stop)
    family = {4: AF_INET, 16: AF_INET6}.get(len(src))
    if family is None or len(dst) != len(src) or nl.CTA_PROTO_NUM not in keys:
        raise MalformedMessageError("tuple without addresses of one family and a protocol")
    sport = keys.get(nl.CTA_PROTO_SRC_PORT, 0)
    dport = keys.get(nl.CTA_PROTO_DST_PORT, 0)
    for key_id, key_type, key_code in (
        (nl.CTA_PROTO_ICMP_ID, nl.CTA_PROTO_ICMP_TYPE, nl.CTA_PROTO_ICMP_CODE),
        (nl.CTA_PROTO_ICMPV6_ID, nl.CTA_PROTO_ICMPV6_TYPE, nl.CTA_PROTO_ICMPV6_CODE),
    ):
        if key_type in keys:
            sport = keys.get(key_id, 0)
            dport = keys[key_type] << 8 | keys.get(key_code, 0)
    proto = keys[nl.CTA_PROTO_NUM]
    if proto > 255 or sport > 0xFFFF or dport > 0xFFFF:
        raise MalformedMessageError("tuple with a key wider than 16 bits")
    return Tuple(family, proto, src, dst, sport, dport), zone
