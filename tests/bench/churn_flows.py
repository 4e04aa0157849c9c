"""Random flows of every replicated kind for the churn test, generated from a seed.

A flow is built from two *slots*: one number determines its original tuple and one its reply tuple.
No two live flows share a slot, so there are no unintended clashes. A flow that takes the original
slot of a deleted flow reuses its tuple; one that takes the reply slot reuses its NAT binding.

=============== =====================================================================
share of all    kind
=============== =====================================================================
60 %            TCP: SNAT, DNAT or none; 1 in 8 not ASSURED yet; 3 % through SYNPROXY
3 %             TCP with the helper ftp, half of them with sequence adjustment
25 %            UDP: SNAT or DNAT; of it 4 % with the helper tftp
12 %            ICMP echo, GRE, SCTP, UDP-Lite, ESP
40 % of these   IPv6
10 %            in zones 1 to 5
20 %            with labels
=============== =====================================================================
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, replace
from ipaddress import ip_address
from random import Random

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    IPPROTO_ICMP,
    IPPROTO_ICMPV6,
    IPPROTO_TCP,
    IPPROTO_UDP,
    IPS_ASSURED,
    IPS_CONFIRMED,
    IPS_SEEN_REPLY,
    USER_MARK_MASK,
    FlowEntry,
    FlowKey,
    SctpState,
    SeqAdj,
    SynProxy,
    TcpState,
    Tuple,
    inverse,
)
from sync.conntrack.requests import build_create, build_update

LONG_S = 7200
"""The timeout of a flow that must outlive the test."""
SLOTS_MAX = 0x1F << 16
"""The number of hosts per role in 10.0.0.0/8. The second byte of an address encodes the role."""
SHORT_S = 8
"""The timeout of the one flow in 64 that expires on the owner during the test."""
SEEN = IPS_CONFIRMED | IPS_SEEN_REPLY
ASSURED = SEEN | IPS_ASSURED
_GRE = 47
_ESP = 50
_SCTP = 132
_UDPLITE = 136
_V4_VIP = ip_address("198.51.100.254").packed
_V6_VIP = ip_address("2001:db8:2::fe").packed
_PORTS = 60_000
_ESTABLISHED = 3
_CLOSING = (4, 5, 6, 7)
_SCTP_ESTABLISHED = 4
_SCTP_SHUTDOWN = (5, 6, 7)


@dataclass(frozen=True, slots=True)
class FlowUpdate:
    """A ctnetlink update request for a live flow, with the entry that results from it."""

    message: bytes
    entry: FlowEntry


def random_flow(
    seed: int, number: int, orig_slot: int, reply_slot: int, *, mark: int
) -> FlowEntry:
    """Generate random flow `number` of a seed. `mark` supplies the top 16 bits of its ct mark."""
    rng = Random(seed << 40 ^ number)
    kind = rng.random()
    v6 = _is_v6(orig_slot)
    proto, dport, helper = _protocol(kind, rng, v6=v6)
    key = FlowKey(rng.randrange(1, 6) if rng.random() < 0.1 else 0, _orig(orig_slot, proto, dport))
    dnat = proto in (IPPROTO_TCP, IPPROTO_UDP) and helper is None and rng.random() < 0.25
    if dnat:
        key = FlowKey(key.zone, _dnat_orig(orig_slot, proto))
    reply = _reply(key.orig, reply_slot, dnat=dnat, nat=rng.random() < 0.9)
    tcp = None
    sctp = None
    synproxy = None
    status = ASSURED if rng.random() < 0.6 else SEEN
    if proto == _SCTP and status == ASSURED:
        sctp = SctpState(_SCTP_ESTABLISHED, rng.getrandbits(32), rng.getrandbits(32))
    if proto == IPPROTO_TCP:
        scales = rng.randrange(15), rng.randrange(15)
        tcp = TcpState(_ESTABLISHED, 0x23, 0x23, *scales)
        status = ASSURED
        if rng.random() < 0.03:
            synproxy = SynProxy(rng.getrandbits(32), rng.getrandbits(32), rng.getrandbits(32))
        if rng.random() < 1 / 8 and helper is None:
            tcp = TcpState(1, 0x03, 0, scales[0], 0)
            status = IPS_CONFIRMED
    seqadj = None
    if helper == "ftp" and rng.random() < 0.5:
        seqadj = SeqAdj(rng.getrandbits(32), 0, rng.randrange(-40, 40) or 1), SeqAdj(0, 0, 0)
    return FlowEntry(
        key,
        reply,
        status,
        SHORT_S if rng.random() < 1 / 64 else LONG_S + rng.randrange(600),
        mark | rng.getrandbits(16),
        tcp,
        helper,
        _labels(rng) if rng.random() < 0.2 else None,
        None,
        seqadj,
        sctp=sctp,
        synproxy=synproxy,
    )


def blocking_flow(entry: FlowEntry) -> FlowEntry:
    """Return an unreplicated flow with the same reply tuple as `entry`, which blocks the insertion
    of its replica. The entry must have ports.
    """
    orig = replace(entry.key.orig, src=_other_host(entry.key.orig.src))
    return FlowEntry(FlowKey(entry.key.zone, orig), entry.reply, SEEN, LONG_S, 0, entry.tcp)


def create_message(entry: FlowEntry) -> bytes:
    """Build the request that creates an entry as packets would: strict, and with its own
    timeout.
    """
    return build_create(entry, pristine=False)


def random_update(entry: FlowEntry, rng: Random) -> FlowUpdate:
    """Pick a random update of a flow: its mark, labels, sequence adjustment or protocol state."""
    match rng.randrange(4):
        case 0:
            mark = entry.mark & ~USER_MARK_MASK | rng.getrandbits(16)
            after = replace(entry, mark=mark)
            value = mark & USER_MARK_MASK
            return FlowUpdate(build_update(entry.key, mark=(value, USER_MARK_MASK)), after)
        case 1:
            labels = _labels(rng)
            after = replace(entry, labels=labels)
            return FlowUpdate(build_update(entry.key, labels=labels), after)
        case 2 if entry.seqadj is not None:
            first = entry.seqadj[0]
            moved = replace(first, position=(first.position + 1000) & 0xFFFFFFFF,
                            before=first.after, after=first.after + 3)  # fmt: skip
            after = replace(entry, seqadj=(moved, entry.seqadj[1]))
            return FlowUpdate(build_update(entry.key, seqadj=after.seqadj), after)
        case _:
            return _forward(entry, rng)


def _forward(entry: FlowEntry, rng: Random) -> FlowUpdate:
    """Build the update that moves a flow to its next protocol state: established, closing or
    ASSURED.
    """
    tcp = entry.tcp
    status = ASSURED
    if tcp is not None and not entry.status & IPS_ASSURED:
        tcp = TcpState(_ESTABLISHED, 0x23, 0x23, tcp.wscale_orig, rng.randrange(15))
    elif tcp is not None:
        state = min((s for s in _CLOSING if s > tcp.state), default=tcp.state)
        tcp = replace(tcp, state=state)
    sctp = entry.sctp
    if sctp is not None:
        state = min((s for s in _SCTP_SHUTDOWN if s > sctp.state), default=sctp.state)
        sctp = replace(sctp, state=state)
    elif entry.key.orig.proto == _SCTP:
        sctp = SctpState(_SCTP_ESTABLISHED, rng.getrandbits(32), rng.getrandbits(32))
    # `build_create` gives GRE a fixed timeout, and the kernel rejects a change with EPERM.
    timeout_s = None if entry.key.orig.proto == _GRE else LONG_S
    after = replace(
        entry, tcp=tcp, sctp=sctp, status=status, timeout_s=timeout_s or entry.timeout_s
    )
    message = build_update(
        entry.key, status=status, timeout_s=timeout_s, tcp=tcp, tcp_flags_mask=0xFF, sctp=sctp
    )
    return FlowUpdate(message, after)


def _protocol(kind: float, rng: Random, *, v6: bool) -> tuple[int, int, str | None]:
    """Choose the protocol, destination port and conntrack helper for a random `kind` between 0 and
    1.
    """
    if kind < 0.60:
        return IPPROTO_TCP, rng.choice((80, 443, 8443)), None
    if kind < 0.63:
        return IPPROTO_TCP, 21, "ftp"
    if kind < 0.87:
        return IPPROTO_UDP, rng.choice((53, 123, 4500)), None
    if kind < 0.88:
        return IPPROTO_UDP, 69, "tftp"
    return (
        rng.choice((IPPROTO_ICMPV6 if v6 else IPPROTO_ICMP, _GRE, _ESP, _SCTP, _UDPLITE)),
        7,
        None,
    )


def _is_v6(slot: int) -> bool:
    """Return True if flows in this slot use IPv6, as 40 % do."""
    return slot % 5 < 2


def _address(slot: int, net: int, *, v6: bool) -> bytes:
    """Return the host address of a slot. Protocols without ports need a distinct host for each
    slot.
    """
    if v6:
        return ip_address(f"2001:db8:{net:x}::").packed[:8] + struct.pack(">Q", slot + 16)
    return bytes((10, net + (slot >> 16), slot >> 8 & 0xFF, slot & 0xFF))


def _other_host(address: bytes) -> bytes:
    """Return a different host address that no slot uses."""
    return address[:1] + bytes([address[1] ^ 0x80]) + address[2:]


def _server(slot: int, *, v6: bool) -> bytes:
    """Return the server address of a slot. Slots that share a port get different servers."""
    if v6:
        return ip_address("2001:db8:2::").packed[:12] + struct.pack(">I", 0x10000 + slot // _PORTS)
    return bytes((198, 51, 100, 10 + slot // _PORTS % 200))


def _orig(slot: int, proto: int, dport: int) -> Tuple:
    """Return the original tuple of an outbound flow in a slot."""
    v6 = _is_v6(slot)
    family = AF_INET6 if v6 else AF_INET
    src = _address(slot, 0, v6=v6)
    dst = _server(0, v6=v6)
    port = 1024 + slot % _PORTS
    if proto in (IPPROTO_ICMP, IPPROTO_ICMPV6):
        return Tuple(family, proto, src, dst, port, (128 if v6 else 8) << 8)
    if proto == _ESP:
        return Tuple(family, proto, src, dst, 0, 0)
    return Tuple(family, proto, src, dst, port, dport)


def _dnat_orig(slot: int, proto: int) -> Tuple:
    """Return the original tuple of a flow in a slot that goes to a forwarded port of the VIP."""
    v6 = _is_v6(slot)
    vip = _V6_VIP if v6 else _V4_VIP
    family = AF_INET6 if v6 else AF_INET
    return Tuple(family, proto, _address(slot, 0x40, v6=v6), vip, 1024 + slot % _PORTS, 8080)


def _reply(orig: Tuple, slot: int, *, dnat: bool, nat: bool) -> Tuple:
    """Return the reply tuple for a reply slot: DNAT to its internal host, SNAT to the VIP, or no
    NAT.
    """
    plain = inverse(orig)
    v6 = orig.family == AF_INET6
    if dnat:
        return replace(plain, src=_address(slot, 0x20, v6=v6), sport=8000 + slot % 1000)
    if not nat or orig.proto == _ESP:
        return plain
    vip = _V6_VIP if v6 else _V4_VIP
    port = 1024 + slot % _PORTS
    # The server address changes too, because it distinguishes slots that have the same port.
    moved = replace(plain, src=_server(slot, v6=v6), dst=vip)
    if orig.proto in (IPPROTO_ICMP, IPPROTO_ICMPV6):
        return replace(moved, sport=port)
    if orig.proto == _GRE:
        # nf_nat_core.c does not translate GRE keys, so the address must distinguish the slots.
        return replace(moved, src=_address(slot, 0x20, v6=v6))
    if orig.proto == _UDPLITE:  # Linux 7.3 tracks it by addresses alone.
        moved = replace(moved, src=_address(slot, 0x20, v6=v6))
    return replace(moved, dport=port)


def _labels(rng: Random) -> bytes:
    """Return a random, non-empty set of conntrack labels."""
    return (rng.getrandbits(126) | 1).to_bytes(16, "little")


def reuse_tuple(entry: FlowEntry, reply_slot: int) -> FlowEntry:
    """Return a flow that reuses the original tuple of a deleted flow, with a different NAT
    binding.
    """
    dnat = entry.key.orig.dst in (_V4_VIP, _V6_VIP)
    return replace(entry, reply=_reply(entry.key.orig, reply_slot, dnat=dnat, nat=True))


def reuse_nat_binding(entry: FlowEntry, orig_slot: int) -> FlowEntry | None:
    """Return another host's flow that reuses the NAT binding of a deleted flow, or None if that
    flow had no translated port.
    """
    if not is_snat_to_vip(entry):
        return None
    v6 = entry.key.orig.family == AF_INET6
    orig = replace(entry.key.orig, src=_address(orig_slot, 0, v6=v6))
    return replace(entry, key=FlowKey(entry.key.zone, orig))


def is_snat_to_vip(entry: FlowEntry) -> bool:
    """Return True if the flow is TCP or UDP with SNAT to the VIP."""
    snat = entry.reply.dst in (_V4_VIP, _V6_VIP)
    return snat and entry.key.orig.proto in (IPPROTO_TCP, IPPROTO_UDP)
