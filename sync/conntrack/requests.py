"""Builds ctnetlink requests from flow entries. Pure.

Creation and update are different messages. A creation states NAT in the only form that the kernel
turns into a translating entry: CTA_TUPLE_REPLY is the plain inverse of ORIG, and both CTA_NAT_SRC
and CTA_NAT_DST are present, each with a range of exactly one address and port. A clash then fails
with EEXIST and never silently picks another port (`nf_nat_setup_info`, `get_unique_tuple`).

A flow without NAT gets the identity translation in both attributes. That changes neither its
tuples nor the result of a clash. It sets the *_NAT_DONE bits as a nat chain would, and puts the
flow into the by-source table that later port allocations consult. Each attribute costs 0.6 us of
kernel time.

An update never carries NAT (EOPNOTSUPP). A DELETE always carries a tuple, because without one it
would flush the table (`ctnetlink_del_conntrack`). The tuple is always the first attribute, which
`is_delete_of_one` relies on.
"""

from __future__ import annotations

from dataclasses import replace

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    IPPROTO_GRE,
    IPPROTO_ICMP,
    IPPROTO_ICMPV6,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    IPS_ASSURED,
    IPS_CONFIRMED,
    IPS_EXPECTED,
    IPS_FIXED_TIMEOUT,
    IPS_SEEN_REPLY,
    SCTP_STATES,
    TCP_FLAG_BE_LIBERAL,
    TCP_FLAG_CLOSE_INIT,
    TCP_FLAG_DATA_UNACKNOWLEDGED,
    TCP_FLAG_MAXACK_SET,
    TCP_FLAG_OFFLOADED,
    TCP_FLAG_RECHECK,
    TCP_OVER,
    FlowEntry,
    FlowKey,
    SctpState,
    SeqAdj,
    SynProxy,
    TcpState,
    Tuple,
    inverse,
)
from sync.conntrack import attributes as nl

_OF_ONE_NODE = TCP_FLAG_DATA_UNACKNOWLEDGED | TCP_FLAG_MAXACK_SET | TCP_FLAG_OFFLOADED
"""The TCP flags that follow from the packets that a node has seen, and are valid there only."""
TCP_FLAGS_UPDATE_MASK = 0xFF & ~(TCP_FLAG_BE_LIBERAL | _OF_ONE_NODE)
"""The TCP flags that an update writes. It keeps those that say whether windows are known here."""
TIMEOUT_DEFAULT_S = 60
"""The timeout of a creation if neither entry nor caller gives one. The kernel requires one."""

_WINDOW_SCALE = 0x01
_SACK_PERM = 0x02
_CREATE_STATUS = IPS_SEEN_REPLY | IPS_ASSURED
_ALWAYS = {IPPROTO_GRE: IPS_CONFIRMED | IPS_FIXED_TIMEOUT}
"""The status bits of a creation, by protocol. nf_conntrack_gre_packet refreshes a flow with
timeouts that its first packet has stored. A created entry has none and would expire at its first
packet, so a GRE entry gets a fixed timeout that packets do not change.
"""
_H_ZONE = nl.attribute(nl.CTA_ZONE, 2)
_H_STATUS = nl.attribute(nl.CTA_STATUS, 4)
_H_TIMEOUT = nl.attribute(nl.CTA_TIMEOUT, 4)
_H_STATUS_MASK = nl.attribute(nl.CTA_STATUS_MASK, 4)
_H_MARK = nl.attribute(nl.CTA_MARK, 4)
_H_MARK_MASK = nl.attribute(nl.CTA_MARK_MASK, 4)
_H_TCP = nl.nest(nl.CTA_PROTOINFO, 44)
_TCP_FLAGS_ONLY = nl.nest(nl.CTA_PROTOINFO, 20) + nl.nest(nl.CTA_PROTOINFO_TCP, 16)
_LIBERAL_OFF = bytes((0, TCP_FLAG_BE_LIBERAL, 0, 0))
_LIBERAL_ON = bytes((TCP_FLAG_BE_LIBERAL, TCP_FLAG_BE_LIBERAL | TCP_FLAG_MAXACK_SET, 0, 0))
_OFFLOADED_ON = bytes((TCP_FLAG_BE_LIBERAL | TCP_FLAG_OFFLOADED,) * 2 + (0, 0))
_MAXACK_OFF = bytes((0, TCP_FLAG_MAXACK_SET, 0, 0))
_RECHECK_ON = bytes((TCP_FLAG_RECHECK, TCP_FLAG_RECHECK | TCP_FLAG_MAXACK_SET, 0, 0))
_u32 = nl.U32.pack
_u16 = nl.U16.pack
_tcp_info = nl.TCP_INFO.pack


def build_create(
    entry: FlowEntry,
    *,
    seq: int = 0,
    pristine: bool = True,
    hold_s: int | None = None,
    mark: int | None = None,
    with_master: bool = False,
) -> bytes:
    """Build a request that creates `entry`, or fails with EEXIST if one of its tuples is taken.

    With `pristine`, a TCP entry gets BE_LIBERAL on both sides and neither MAXACK_SET nor
    DATA_UNACKNOWLEDGED, as a replica must start (docs/internals/kernel-facts.md). The timeout is
    the greater of the entry's and `hold_s`. `mark` replaces the entry's mark. `with_master` adds
    CTA_TUPLE_MASTER, which fails with ENOENT if this node does not have the master; without it the
    flow is independent.
    """
    orig = entry.key.orig
    reply = entry.reply
    assert reply.family == orig.family, (orig, reply)
    timeout_s = max(entry.timeout_s or 0, hold_s or 0) or TIMEOUT_DEFAULT_S
    mark = entry.mark if mark is None else mark
    parts = [
        _tuple(nl.CTA_TUPLE_ORIG, orig),
        _tuple(nl.CTA_TUPLE_REPLY, inverse(orig)),
        _nat(nl.CTA_NAT_SRC, reply.dst, reply.sport if _has_icmp(orig) else reply.dport, orig),
        # The kernel translates an ICMP id once, with the source; the destination keeps it.
        _nat(nl.CTA_NAT_DST, reply.src, orig.sport if _has_icmp(orig) else reply.sport, orig),
        _u32(_H_TIMEOUT, timeout_s),
        # Any other bit is refused or silently ignored at creation.
        _u32(_H_STATUS, entry.status & _CREATE_STATUS | _ALWAYS.get(orig.proto, IPS_CONFIRMED)),
    ]
    if entry.key.zone:
        parts.append(_u16(_H_ZONE, entry.key.zone))
    if mark:
        parts.append(_u32(_H_MARK, mark))
    if entry.tcp is not None and orig.proto == IPPROTO_TCP:
        parts.append(_tcp(_pristine(entry.tcp) if pristine else entry.tcp, 0xFF))
    if entry.sctp is not None and orig.proto == IPPROTO_SCTP:
        parts.append(_sctp(entry.sctp))
    if entry.helper is not None:
        parts.append(_helper(entry.helper))
    if entry.labels is not None:
        parts.append(_padded(nl.CTA_LABELS, entry.labels))
    if entry.seqadj is not None:
        parts.append(_seqadj(nl.CTA_SEQ_ADJ_ORIG, entry.seqadj[0]))
        parts.append(_seqadj(nl.CTA_SEQ_ADJ_REPLY, entry.seqadj[1]))
    if entry.synproxy is not None:
        parts.append(_synproxy(entry.synproxy))
    if with_master and entry.master is not None:
        parts.append(_tuple(nl.CTA_TUPLE_MASTER, entry.master))
    flags = nl.NLM_F_REQUEST | nl.NLM_F_CREATE | nl.NLM_F_EXCL
    return _message(nl.CT_NEW, flags, seq, orig.family, parts)


def build_update(
    key: FlowKey,
    *,
    seq: int = 0,
    status: int | None = None,
    timeout_s: int | None = None,
    mark: tuple[int, int] | None = None,
    tcp: TcpState | None = None,
    tcp_flags_mask: int = TCP_FLAGS_UPDATE_MASK,
    seqadj: tuple[SeqAdj, SeqAdj] | None = None,
    expected: bool = False,
    sctp: SctpState | None = None,
    synproxy: SynProxy | None = None,
    labels: bytes | None = None,
) -> bytes:
    """Build a request that changes an existing entry, but never its NAT.

    The request fails with ENOENT if there is no entry. `mark` is (value, mask): new = old & ~mask
    | value. `status` can only add SEEN_REPLY and ASSURED; clearing either fails with EBUSY. With
    `status`, `expected` must match the kernel entry's IPS_EXPECTED, or the request fails with
    EBUSY. `tcp_flags_mask` selects the flags of `tcp` to write; see `_reopens` for closed flows.
    Labels fail with ENOSPC on a node without a `ct label` rule.

    The kernel applies timeout, status, TCP, mark, sequence adjustment, synproxy and labels in this
    order and stops at the first error, so a failed update may be partly applied.
    """
    parts = _address(key)
    if status is not None:
        bits = status & _CREATE_STATUS | IPS_CONFIRMED | (IPS_EXPECTED if expected else 0)
        parts.append(_u32(_H_STATUS, bits))
    if timeout_s is not None:
        parts.append(_u32(_H_TIMEOUT, timeout_s))
    if mark is not None:
        value, mask = mark
        # ctnetlink_change_mark: (old & ~mask) XOR value; equal to OR only inside the mask.
        assert value & ~mask == 0, f"mark {value:#x} has bits outside its mask {mask:#x}"
        parts.append(_u32(_H_MARK, value))
        parts.append(_u32(_H_MARK_MASK, mask))
    if tcp is not None:
        parts.append(_tcp(_reopens(tcp), tcp_flags_mask))
    if sctp is not None:
        parts.append(_sctp(sctp))
    if seqadj is not None:
        parts.append(_seqadj(nl.CTA_SEQ_ADJ_ORIG, seqadj[0]))
        parts.append(_seqadj(nl.CTA_SEQ_ADJ_REPLY, seqadj[1]))
    if synproxy is not None:
        parts.append(_synproxy(synproxy))
    if labels is not None:
        parts.append(_padded(nl.CTA_LABELS, labels))
    return _message(nl.CT_NEW, nl.NLM_F_REQUEST, seq, key.orig.family, parts)


def clear_liberal(key: FlowKey, *, seq: int = 0) -> bytes:
    """Build a request that makes a TCP flow strict, without changing its state."""
    return _tcp_flags(key, _LIBERAL_OFF, seq)


def set_liberal(key: FlowKey, *, seq: int = 0) -> bytes:
    """Build a request that makes a TCP flow liberal and clears its MAXACK_SET flags."""
    return _tcp_flags(key, _LIBERAL_ON, seq)


def set_offloaded(key: FlowKey) -> bytes:
    """Build a request that leaves the window check of a TCP flow to the fast path."""
    return _tcp_flags(key, _OFFLOADED_ON)


def forget_acks(key: FlowKey) -> bytes:
    """Build a request after which the kernel does not compare a RST with the flow's last ACKs."""
    return _tcp_flags(key, _MAXACK_OFF)


def recheck_windows(key: FlowKey) -> bytes:
    """Build a request that clears the MAXACK_SET flags of a TCP flow, and notes that it has."""
    return _tcp_flags(key, _RECHECK_ON, reply=_MAXACK_OFF)


def _tcp_flags(key: FlowKey, change: bytes, seq: int = 0, *, reply: bytes = b"") -> bytes:
    """Build a request that changes a TCP flow's flags: on both sides, unless `reply` is given."""
    parts = [*_address(key), _TCP_FLAGS_ONLY, nl.TCP_D, change, nl.TCP_E, reply or change]
    return _message(nl.CT_NEW, nl.NLM_F_REQUEST, seq, key.orig.family, parts)


def build_delete(key: FlowKey, *, seq: int = 0) -> bytes:
    """Build a request that deletes exactly the flow `key`. It always contains a tuple."""
    assert isinstance(key, FlowKey), key
    message = _message(nl.CT_DELETE, nl.NLM_F_REQUEST, seq, key.orig.family, _address(key))
    assert is_delete_of_one(message), "a DELETE without a tuple would flush the table"
    return message


def build_get(key: FlowKey, *, seq: int = 0) -> bytes:
    """Build a request that looks up one entry, or fails with ENOENT."""
    return _message(nl.CT_GET, nl.NLM_F_REQUEST, seq, key.orig.family, _address(key))


def build_dump(
    *, seq: int = 0, mark: int | None = None, mask: int | None = None, assured: bool | None = None
) -> bytes:
    """Build a request that dumps all entries, or those whose ``mark & mask`` equals `mark`.

    `assured` selects only the entries with IPS_ASSURED, or only those without.
    """
    parts: list[bytes] = []
    if mark is not None:
        mask = 0xFFFFFFFF if mask is None else mask
        assert mark & ~mask == 0, f"mark {mark:#x} has bits outside its mask {mask:#x}"
        parts = [_u32(_H_MARK, mark), _u32(_H_MARK_MASK, mask)]
    if assured is not None:
        parts.append(_u32(_H_STATUS, IPS_ASSURED if assured else 0))
        parts.append(_u32(_H_STATUS_MASK, IPS_ASSURED))
    return _message(nl.CT_GET, nl.NLM_F_REQUEST | nl.NLM_F_DUMP, seq, 0, parts)


def tcp_is_learnt(entry: FlowEntry) -> bool:
    """Return True if this kernel has seen an ACK in both directions, and so knows the windows."""
    tcp = entry.tcp
    return tcp is not None and bool(tcp.flags_orig & tcp.flags_reply & TCP_FLAG_MAXACK_SET)


def tcp_lacks_scale(entry: FlowEntry) -> bool:
    """Return True if the entry may have been picked up mid-stream, without its window scales.

    Such an entry must stay liberal. The kernel gives both of its sides SACK_PERM and no scale
    (`tcp_new`). A real client rarely offers SACK without a scale.
    """
    tcp = entry.tcp
    if tcp is None or (tcp.flags_orig | tcp.flags_reply) & _WINDOW_SCALE:
        return False
    return bool(tcp.flags_orig & tcp.flags_reply & _SACK_PERM)


def tcp_is_offloaded(entry: FlowEntry) -> bool:
    """Return True if the fast path checks the entry's TCP windows instead of the kernel."""
    tcp = entry.tcp
    return tcp is not None and bool(tcp.flags_orig & tcp.flags_reply & TCP_FLAG_OFFLOADED)


def is_delete_of_one(message: bytes) -> bool:
    """Return True if the message deletes a single flow, named by a complete original tuple."""
    if len(message) < nl.HEADER_BYTES + 4:
        return False
    length, kind = nl.NLA.unpack_from(message, nl.HEADER_BYTES)
    return bool(
        nl.NLMSG.unpack_from(message)[1] == nl.CT_DELETE
        and kind == nl.CTA_TUPLE_ORIG | nl.NLA_F_NESTED
        and length >= 4 + nl.V4_PLAIN.size
        and nl.HEADER_BYTES + length <= len(message)
    )


def _message(kind: int, flags: int, seq: int, family: int, parts: list[bytes]) -> bytes:
    """Join attributes into a ctnetlink message with its headers."""
    body = b"".join(parts)
    header = nl.HEADER.pack(nl.HEADER_BYTES + len(body), kind, flags, seq, 0, family, 0, 0)
    return header + body


def _address(key: FlowKey) -> list[bytes]:
    """Return the tuple and zone attributes that identify a flow."""
    parts = [_tuple(nl.CTA_TUPLE_ORIG, key.orig)]
    if key.zone:
        parts.append(_u16(_H_ZONE, key.zone))
    return parts


def _has_icmp(flow: Tuple) -> bool:
    """Return True if the tuple's protocol is ICMP or ICMPv6."""
    return flow.proto in (IPPROTO_ICMP, IPPROTO_ICMPV6)


_TUPLE_HEADERS = {
    (kind, length): nl.nest(kind, length)
    # CTA_EXPECT_MASTER, _TUPLE, _MASK and CTA_EXPECT_NAT_TUPLE are 1, 2, 3 and 2.
    for kind in (nl.CTA_TUPLE_ORIG, nl.CTA_TUPLE_REPLY, nl.CTA_EXPECT_MASK, nl.CTA_TUPLE_MASTER)
    for length in (32, 48, 56, 72, 80)
}


def _tuple(kind: int, flow: Tuple) -> bytes:
    """Encode a tuple as a nested attribute of type `kind`."""
    family = flow.family
    proto = flow.proto
    src = flow.src
    dst = flow.dst
    # struct would pad or cut an address silently.
    if family == AF_INET:
        assert len(src) == 4 and len(dst) == 4, flow  # noqa: PT018
        a = nl.V4_A
        b = nl.V4_B
    else:
        assert family == AF_INET6 and len(src) == 16 and len(dst) == 16, flow  # noqa: PT018
        a = nl.V6_A
        b = nl.V6_B
    v4 = family == AF_INET
    if proto in nl.PROTOS_WITH_PORTS:
        fmt = nl.V4_PORTS if v4 else nl.V6_PORTS
        body = fmt.pack(
            a, src, b, dst, nl.PORTS_C, proto, nl.PORTS_D, flow.sport, nl.PORTS_E, flow.dport
        )
    elif proto in (IPPROTO_ICMP, IPPROTO_ICMPV6):
        fmt = nl.V4_ICMP if v4 else nl.V6_ICMP
        d, e, f = (
            (nl.ICMP_D, nl.ICMP_E, nl.ICMP_F)
            if proto == IPPROTO_ICMP
            else (nl.ICMPV6_D, nl.ICMPV6_E, nl.ICMPV6_F)
        )
        body = fmt.pack(
            a, src, b, dst, nl.ICMP_C, proto, d, flow.sport, e, flow.dport >> 8, f,
            flow.dport & 0xFF,
        )  # fmt: skip
    else:
        fmt = nl.V4_PLAIN if v4 else nl.V6_PLAIN
        body = fmt.pack(a, src, b, dst, nl.PLAIN_C, proto)
    return _TUPLE_HEADERS[kind, len(body)] + body


def _nat(kind: int, address: bytes, key: int, orig: Tuple) -> bytes:
    """Encode a NAT range of exactly `address` and, if the protocol has ports or ids, `key`."""
    v4 = orig.family == AF_INET
    low, high = (nl.V4_NAT_MIN, nl.V4_NAT_MAX) if v4 else (nl.V6_NAT_MIN, nl.V6_NAT_MAX)
    if orig.proto in nl.PROTOS_WITH_PORTS or _has_icmp(orig):
        fmt = nl.V4_NAT if v4 else nl.V6_NAT
        header = nl.nest(kind, fmt.size - 4)
        return fmt.pack(
            header, low, address, high, address, nl.NAT_PROTO, key, nl.NAT_PORT_MAX, key
        )
    fmt = nl.V4_NAT_PLAIN if v4 else nl.V6_NAT_PLAIN
    return fmt.pack(nl.nest(kind, fmt.size - 4), low, address, high, address)


def _reopens(tcp: TcpState) -> TcpState:
    """Return the TCP state with CLOSE_INIT set if the connection is closed, as a replica needs.

    A SYN on a closed flow creates a new entry, with events, only if this kernel has seen the RST
    itself or the flow has CLOSE_INIT (`nf_conntrack_tcp_packet`). Otherwise it revives the old
    entry. A RST does not set the flag.
    """
    if tcp.state not in TCP_OVER:
        return tcp
    closed = TCP_FLAG_CLOSE_INIT
    return replace(tcp, flags_orig=tcp.flags_orig | closed, flags_reply=tcp.flags_reply | closed)


def _pristine(tcp: TcpState) -> TcpState:
    """Return the TCP state that a new replica starts with: liberal, with no learned flags."""
    tcp = _reopens(tcp)
    keep = 0xFF & ~_OF_ONE_NODE
    liberal = TCP_FLAG_BE_LIBERAL
    return TcpState(
        tcp.state,
        (tcp.flags_orig | liberal) & keep,
        (tcp.flags_reply | liberal) & keep,
        tcp.wscale_orig,
        tcp.wscale_reply,
    )


def _tcp(tcp: TcpState, mask: int) -> bytes:
    """Encode CTA_PROTOINFO for TCP. `mask` selects the flags that are written."""
    return _H_TCP + _tcp_info(
        nl.TCP_A, tcp.state, nl.TCP_B, tcp.wscale_orig, nl.TCP_C, tcp.wscale_reply,
        nl.TCP_D, tcp.flags_orig, mask, nl.TCP_E, tcp.flags_reply, mask,
    )  # fmt: skip


def _sctp(sctp: SctpState) -> bytes:
    """Encode CTA_PROTOINFO for SCTP."""
    # Some kernels index an array of timeouts with whatever state they are given.
    assert 0 <= sctp.state < len(SCTP_STATES), sctp
    inner = (
        nl.attribute(nl.CTA_PROTOINFO_SCTP_STATE, 1)
        + bytes((sctp.state, 0, 0, 0))
        + _u32(nl.attribute(nl.CTA_PROTOINFO_SCTP_VTAG_ORIGINAL, 4), sctp.vtag_orig)
        + _u32(nl.attribute(nl.CTA_PROTOINFO_SCTP_VTAG_REPLY, 4), sctp.vtag_reply)
    )
    inner = nl.nest(nl.CTA_PROTOINFO_SCTP, len(inner)) + inner
    return nl.nest(nl.CTA_PROTOINFO, len(inner)) + inner


def _synproxy(synproxy: SynProxy) -> bytes:
    """Encode CTA_SYNPROXY."""
    inner = (
        _u32(nl.attribute(nl.CTA_SYNPROXY_ISN, 4), synproxy.isn)
        + _u32(nl.attribute(nl.CTA_SYNPROXY_ITS, 4), synproxy.its)
        + _u32(nl.attribute(nl.CTA_SYNPROXY_TSOFF, 4), synproxy.tsoff)
    )
    return nl.nest(nl.CTA_SYNPROXY, len(inner)) + inner


def _padded(kind: int, payload: bytes) -> bytes:
    """Encode an attribute, padded to a multiple of four bytes."""
    return nl.attribute(kind, len(payload)) + payload + bytes(-len(payload) % 4)


def _helper(name: str) -> bytes:
    """Encode CTA_HELP with the helper's name."""
    inner = _padded(nl.CTA_HELP_NAME, name.encode("ascii") + b"\0")
    return nl.nest(nl.CTA_HELP, len(inner)) + inner


def _seqadj(kind: int, adjustment: SeqAdj) -> bytes:
    """Encode the TCP sequence adjustment of one direction."""
    inner = (
        _u32(nl.attribute(nl.CTA_SEQADJ_CORRECTION_POS, 4), adjustment.position)
        + _u32(nl.attribute(nl.CTA_SEQADJ_OFFSET_BEFORE, 4), adjustment.before & 0xFFFFFFFF)
        + _u32(nl.attribute(nl.CTA_SEQADJ_OFFSET_AFTER, 4), adjustment.after & 0xFFFFFFFF)
    )
    return nl.nest(kind, len(inner)) + inner
