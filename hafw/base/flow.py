"""The types of conntrack entries that all of hafw shares, and the layout of the ct mark.

A `Tuple` is the kernel's `struct nf_conntrack_tuple`. A `FlowEntry` is one conntrack entry as
ctnetlink reports it (linux/netfilter/nfnetlink_conntrack.h). Its `reply` is always the tuple from
the event or dump, that is, *after* NAT. The codec derives from it the form needed to create the
entry.
"""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address

AF_INET = 2
AF_INET6 = 10
IPPROTO_ICMP = 1
IPPROTO_TCP = 6
IPPROTO_UDP = 17
IPPROTO_GRE = 47
IPPROTO_ICMPV6 = 58
IPPROTO_SCTP = 132
IPPROTO_UDPLITE = 136

# linux/netfilter/nf_conntrack_common.h, enum ip_conntrack_status.
IPS_EXPECTED = 1 << 0
IPS_SEEN_REPLY = 1 << 1
IPS_ASSURED = 1 << 2
IPS_CONFIRMED = 1 << 3
IPS_SRC_NAT = 1 << 4
IPS_DST_NAT = 1 << 5
IPS_SEQ_ADJUST = 1 << 6
IPS_FIXED_TIMEOUT = 1 << 10
IPS_HELPER = 1 << 13

# linux/netfilter/nf_conntrack_tcp.h
TCP_FLAG_CLOSE_INIT = 0x04
TCP_FLAG_BE_LIBERAL = 0x08
TCP_FLAG_DATA_UNACKNOWLEDGED = 0x10
TCP_FLAG_MAXACK_SET = 0x20
TCP_FLAG_OFFLOADED = 0x40
"""hafw's own flag, in a bit that the kernel leaves unused: the entry's windows are out of date,
and the fast path checks them instead. Such an entry also has BE_LIBERAL. The flag is set on both
sides.
"""
TCP_FLAG_RECHECK = TCP_FLAG_OFFLOADED
"""The same bit on the original side only: hafw-syncd has cleared MAXACK_SET, and makes the entry
strict when the kernel sets it again (`sync.groups.liberal`).
"""
TCP_STATES = (
    "NONE",
    "SYN_SENT",
    "SYN_RECV",
    "ESTABLISHED",
    "FIN_WAIT",
    "CLOSE_WAIT",
    "LAST_ACK",
    "TIME_WAIT",
    "CLOSE",
    "SYN_SENT2",
)
TCP_OVER = (TCP_STATES.index("TIME_WAIT"), TCP_STATES.index("CLOSE"))
"""The TCP states in which a SYN starts a new connection."""
# linux/netfilter/nf_conntrack_sctp.h, enum sctp_conntrack.
SCTP_STATES = (
    "NONE",
    "CLOSED",
    "COOKIE_WAIT",
    "COOKIE_ECHOED",
    "ESTABLISHED",
    "SHUTDOWN_SENT",
    "SHUTDOWN_RECD",
    "SHUTDOWN_ACK_SENT",
    "HEARTBEAT_SENT",
)

# linux/netfilter/nf_conntrack_common.h: the expectation exists but matches nothing yet.
EXPECT_INACTIVE = 0x2

# The ct mark: [31:28] group, [27:22] current owner, [21:16] chosen owner; the rest is the user's.
# 0 is a flow of the node itself, which is never replicated.
MARK_MASK = 0xFFFF0000
USER_MARK_MASK = 0x0000FFFF
GROUP_SHIFT = 28
GROUP_MASK = 0xF << GROUP_SHIFT
OWNER_SHIFT = 22
OWNER_MASK = 0x3F << OWNER_SHIFT
CHOSEN_SHIFT = 16
NEVER_MARK = 63 << CHOSEN_SHIFT
"""The mark of a forwarded flow that is never replicated: group 0 and an unused node id."""

UPLINK_SHIFT = 8
UPLINK_ID_MAX = 0x7F
"""If the policy has uplinks, bits 14 to 8 of the user's half hold the id of the flow's uplink."""

USER_LABELS = 32
"""With `vrf: true`, the conntrack labels from this number on belong to hafw."""

HANDOVER_MARK = 0x4841
"""The skb mark ("HA") of a packet that may continue an existing flow but not start one."""
HOST_PROBE_MARK = 0x4842
"""The skb mark of the probes that hafw-syncd sends with a host's address as their source. They
must bypass conntrack.
"""
WINDOW_PROBE_ACK = 0x6861_6677
"""The acknowledgement number of the probes for idle flows, and so the sequence number of a RST
that answers one (RFC 9293, section 3.10.7.1). The ruleset drops such a RST.
"""
OPEN_MARK = 0x4843
"""The skb mark of a packet that the gate has let in on an interface that hafw did not create."""
VRF_LOOP_MARK = 0x48450000
"""The skb mark of a packet that a gateway sends to itself in a VRF. No policy can set it."""
HELD_MARK = 0x48480000
"""The skb mark of a held first packet that hafw-syncd sends. The gate turns it round."""
HELD_LOG_GROUP = 0x6867
HELD_LOG_PREFIX = "hafw hold"
"""The NFLOG group and prefix with which the ruleset passes such a packet to hafw-syncd."""
DIVERT_MARK = 0x48490000
"""The upper half of the skb mark of a packet that must pass the engine of its flow's owner."""
PROBE_ZONE = 0x4846
"""The conntrack zone ("HF") of the self-test's probes. No host's packet can match an entry."""
SYNCD_PORT = 0x48414657
"""The netlink port id ("HAFW") of hafw-syncd. An event with this id does not end a flow."""


def hafw_mark(group: int, owner: int, chosen: int) -> int:
    """Build hafw's upper 16 bits of a ct mark from a group index and two node ids."""
    assert 1 <= group <= 15, group
    assert 1 <= owner <= 62, owner
    assert 1 <= chosen <= 62, chosen
    return group << GROUP_SHIFT | owner << OWNER_SHIFT | chosen << CHOSEN_SHIFT


def delayed_mark(group: int) -> int:
    """Return the ct mark of a forwarded flow that is still too young to be replicated.

    Group and owner are 0, and the field of the chosen owner holds the group's index.
    """
    assert 1 <= group <= 15, group
    return group << CHOSEN_SHIFT


def mark_group(mark: int) -> int:
    """Return the group index in a ct mark. 0 means a flow of the node itself."""
    return mark >> GROUP_SHIFT & 0xF


def mark_owner(mark: int) -> int:
    """Return the node id of the flow's current owner in a ct mark."""
    return mark >> OWNER_SHIFT & 0x3F


# The mark of a flow in a balanced group also holds the hand-off hint of a rule or classifier, as
# "chosen owner" XOR "current owner". A mark that names one node twice has no hint.
HINT_NONE = 0
HINT_DIRECTOR = 1
_WISH_AFTER = 2
_WISH_OWNER = 32
HANDOFF_STEPS = tuple(digit * 10**power for power in range(10) for digit in (1, 2, 5))
"""The packet counts that a hand-off hint can encode. The last two are taken by `INSPECT_HINTS`."""
HINT_INSPECT = 31
INSPECT_HINTS = (HINT_INSPECT - 1, HINT_INSPECT)
"""The hints of a flow whose packets go to the inspection engine. There are two because the
lowest bit of an SCTP flow flips (`hafw.policy.compiler.event_masks`).
"""
PINNED_ID_MAX = 32


def hint_after_packets(packets: int) -> int:
    """Return the hint to hand a flow off after `packets`, rounded up to `HANDOFF_STEPS`.

    More than a billion packets count as a billion.
    """
    hint = _WISH_AFTER + next(index for index, step in enumerate(HANDOFF_STEPS) if step >= packets)
    return min(hint, min(INSPECT_HINTS) - 1)


def hint_for_owner(node_id: int) -> int:
    """Return the hint to hand a flow off to the node `node_id` at once."""
    assert 1 <= node_id <= PINNED_ID_MAX, node_id
    return _WISH_OWNER + node_id - 1


def hinted_packets(wish: int, default: int) -> int:
    """Return after how many packets a hint hands its flow off, or `default` without a hint."""
    if wish == HINT_NONE:
        return default
    return HANDOFF_STEPS[wish - _WISH_AFTER] if _WISH_AFTER <= wish < _WISH_OWNER else 1


def hinted_owner(wish: int) -> int:
    """Return the node id to which a hand-off hint pins its flow, or 0."""
    return max(0, wish - _WISH_OWNER + 1)


def mark_hint(mark: int) -> int:
    """Return the hand-off hint that a ct mark encodes."""
    return (mark >> CHOSEN_SHIFT ^ mark >> OWNER_SHIFT) & 0x3F


def is_inspected(mark: int) -> bool:
    """Return True if a ct mark sends the flow's packets to the inspection engine."""
    return bool(mark & OWNER_MASK) and mark_hint(mark) in INSPECT_HINTS


def with_owner(mark: int, owner: int) -> int:
    """Return the ct mark with another owner, keeping its group, hint and user bits."""
    chosen = owner ^ mark_hint(mark)
    return mark & (GROUP_MASK | USER_MARK_MASK) | owner << OWNER_SHIFT | chosen << CHOSEN_SHIFT


@dataclass(frozen=True, slots=True)
class Tuple:
    """A conntrack tuple: the protocol, addresses and ports of one direction of a flow.

    `src` and `dst` are packed network-order addresses (4 or 16 bytes by `family`). `sport` and
    `dport` are host-order ports; for ICMP and ICMPv6 `sport` is the query id and `dport` is
    ``type << 8 | code``; for protocols without ports both are 0.
    """

    family: int
    proto: int
    src: bytes
    dst: bytes
    sport: int
    dport: int

    def __str__(self) -> str:
        kind = IPv4Address if self.family == AF_INET else IPv6Address
        return f"{self.proto} {kind(self.src)}:{self.sport} -> {kind(self.dst)}:{self.dport}"


# nf_conntrack_proto_icmp.c and nf_conntrack_proto_icmpv6.c, invmap: query types and their answers.
_ICMP_INVERSE = {8: 0, 0: 8, 13: 14, 14: 13, 15: 16, 16: 15, 17: 18, 18: 17}
_ICMPV6_INVERSE = {128: 129, 129: 128, 139: 140, 140: 139}


def inverse(orig: Tuple) -> Tuple:
    """Return the reply tuple of a flow without NAT (`nf_ct_invert_tuple`).

    An ICMP type without a reply type is kept, since the kernel tracks no such flow.
    """
    proto = orig.proto
    if proto in (IPPROTO_ICMP, IPPROTO_ICMPV6):
        types = _ICMP_INVERSE if proto == IPPROTO_ICMP else _ICMPV6_INVERSE
        kind = orig.dport >> 8
        answer = types.get(kind, kind) << 8 | (orig.dport & 0xFF)
        return Tuple(orig.family, proto, orig.dst, orig.src, orig.sport, answer)
    return Tuple(orig.family, proto, orig.dst, orig.src, orig.dport, orig.sport)


@dataclass(frozen=True, slots=True)
class FlowKey:
    """The identity of a flow on every node: its conntrack zone and original tuple."""

    zone: int
    orig: Tuple

    def __str__(self) -> str:
        return f"{self.orig} zone {self.zone}" if self.zone else str(self.orig)


SENTINELS = {
    AF_INET: FlowKey(0, Tuple(AF_INET, 253, bytes((192, 0, 0, 8)), bytes(4), 0, 0)),
    AF_INET6: FlowKey(0, Tuple(AF_INET6, 253, bytes((1, 0)) + bytes(14), bytes(16), 0, 0)),
}
"""Dummy entries that a node keeps while it holds a group. No packet matches them, so their
deletion reveals a flush of the whole table (`sync.groups.flush_guard`). They use the dummy address
of RFC 7600, the discard prefix of RFC 6666, and an experimental protocol number.
"""


@dataclass(frozen=True, slots=True)
class TcpState:
    """The TCP state of a conntrack entry (CTA_PROTOINFO_TCP).

    `flags_*` are the IP_CT_TCP_FLAG_* bits of each direction. The window scales are valid only if
    WINDOW_SCALE (0x01) is set in both directions.
    """

    state: int
    flags_orig: int
    flags_reply: int
    wscale_orig: int
    wscale_reply: int


@dataclass(frozen=True, slots=True)
class SctpState:
    """The SCTP state and verification tags of a conntrack entry (CTA_PROTOINFO_SCTP).

    A packet with the wrong tag for its direction is INVALID (nf_conntrack_proto_sctp.c), so a
    replica needs both tags. `vtag_orig` is the one that packets in the original direction carry.
    """

    state: int
    vtag_orig: int
    vtag_reply: int


@dataclass(frozen=True, slots=True)
class SynProxy:
    """The SYNPROXY state of a TCP conntrack entry (CTA_SYNPROXY).

    `isn` is the client's initial sequence number, and `tsoff` is added to the server's timestamps.
    """

    isn: int
    its: int
    tsoff: int


@dataclass(frozen=True, slots=True)
class SeqAdj:
    """The TCP sequence adjustment of one direction of a flow (CTA_SEQ_ADJ).

    Sequence numbers from `position` on are shifted by `after` bytes, and earlier ones by `before`.
    Offsets are signed 32-bit numbers.
    """

    position: int
    before: int
    after: int


@dataclass(frozen=True, slots=True)
class FlowEntry:
    """One conntrack entry. `None` means that the message did not carry the attribute."""

    key: FlowKey
    reply: Tuple
    status: int
    timeout_s: int | None = None
    mark: int = 0
    tcp: TcpState | None = None
    helper: str | None = None
    labels: bytes | None = None
    kernel_id: int | None = None
    """CTA_ID, which links events to the registry. It has no meaning on other nodes."""
    seqadj: tuple[SeqAdj, SeqAdj] | None = None
    """The adjustments of the original and reply direction. Only dumps and GETs carry them."""
    master: Tuple | None = None
    """CTA_TUPLE_MASTER: the original tuple of the flow whose expectation created this one."""
    sctp: SctpState | None = None
    """Always present in dumps and GETs, but in events only if the state has changed."""
    synproxy: SynProxy | None = None
    """None also if the kernel reports zeros, because every replica has the extension."""


@dataclass(frozen=True, slots=True)
class ExpectNat:
    """The NAT of an expectation, applied to the expected flow's first packet (CTA_EXPECT_NAT).

    `direction` is that of the expectation (0 original, 1 reply). Only the tuple's source is used.
    """

    direction: int
    address: bytes
    port: int


@dataclass(frozen=True, slots=True)
class Expectation:
    """A conntrack expectation: a flow that a helper such as FTP expects (ctattr_expect).

    The mask covers only the source, because the destination always matches in full (`struct
    nf_conntrack_tuple_mask`).
    """

    master: FlowKey
    """The zone and original tuple of the flow whose helper created the expectation."""
    expected: Tuple
    mask_src: bytes
    mask_sport: int
    timeout_s: int
    flags: int = 0
    """NF_CT_EXPECT_PERMANENT 1, INACTIVE 2, USERSPACE 4."""
    policy_class: int = 0
    nat: ExpectNat | None = None
    function: str | None = None
    """CTA_EXPECT_FN: the kernel function that sets up the expected flow's NAT."""
    helper: str | None = None
    """CTA_EXPECT_HELP_NAME: the helper of the master."""

    @property
    def key(self) -> FlowKey:
        """The identity of the expectation. No two in a zone may overlap (`expect_clash`)."""
        return FlowKey(self.master.zone, self.expected)
