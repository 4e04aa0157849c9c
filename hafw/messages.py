"""What the daemons of one node say to each other, and the status they give. Pure types.

Transport: one Unix datagram socket each (`hafw.paths.NodePaths`), msgpack of one tagged struct a
datagram, at most `DATAGRAM_BYTES_MAX`. A request is answered to the sender's bound address; a
sender without an address gets no answer. Times are CLOCK_BOOTTIME nanoseconds (`*_ns`), which all
network namespaces of a machine share, unless a name says `_s` (seconds) or `_ms`.

hafw-raftd is asked by one Unix sequential-packet connection a question
(`hafw.paths.NodePaths.raftd_socket`), msgpack of one tagged struct each way: raftd is unprivileged
and could not send to an asker's address in a folder of root's. Commands and the state are those of
`cluster.raft.state_machine`, encoded.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec

from hafw.flow import FlowKey

HEARS_NOBODY = "hears no other node"
"""So begins hafwd's alarm if this node's own packet filter drops what the others send."""


class Spread(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Durations of the last minute, in milliseconds."""

    min_ms: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    count: int


class LoopDelay(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How late the daemon's own loop woke: over the last minute, and since its start. Bucket n of
    `buckets` counts what was later than 2^(n-1) and at most 2^n microseconds; `worst_age_s` is how
    long ago the worst was."""

    p50_ms: float
    p99_ms: float
    max_ms: float
    buckets: list[int] = []
    worst_ms: float = 0.0
    worst_age_s: float = 0.0


class LinkStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One path to one peer. `alive`: an authenticated heartbeat came within one lease.
    `round_trip`: out over the fastest path, back over this one; None: not measured yet."""

    name: str
    alive: bool
    age_ms: float | None
    received: int
    round_trip: Spread | None = None
    returns: int = 0
    """How often it was gone and came back in the last five minutes, while other paths worked."""


class PeerStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A peer as heard over authenticated heartbeats. `synced` by group index, as it reports, and
    `upstream`: false if a check of the group fails there. `votes` (in the set in force here) and
    `able` (to carry groups) as its last heartbeat says; `round_trip` over the fastest path."""

    node_id: int
    alive: bool
    proven: bool
    age_ms: float | None
    era: int
    synced: dict[int, bool]
    reasons: dict[int, str]
    rtt_ms: float | None
    links: list[LinkStatus]
    round_trip: Spread | None = None
    votes: bool = False
    able: bool = False
    voters_id: int = 0
    """The number of the voter set that it acts in."""
    upstream: dict[int, bool] = {}


class GroupLeaseStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One group as leased sees it. Deadlines are read back from the kernel map (0 = shut).
    `synced`: this node could carry it now without losing flows; else `reason`."""

    group: int
    active: bool
    epoch: int
    holder_id: int
    lease_left_ms: float
    announce_deadline_ns: int
    accept_deadline_ns: int
    dropped_in: int
    dropped_out: int
    moves: int
    renewals: int
    synced: bool = False
    reason: str = ""


class VoterSetStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A voter set as leased knows it. `stored_by`: the nodes that are known to have it on disk,
    this one included. `settles_ms`: how long until it can be in force; None: a majority of the
    old or of the new set has not stored it yet, or it is in force."""

    id: int
    members: list[int]
    stored_by: list[int]
    settles_ms: float | None = None


class DampedStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A node that flapped is not preferred for a group. `losses`, the last one's reason and the
    quiet that is missing (None: the fault lasts) as the node that answers has counted; `told_by`
    are the other nodes that say so, and it alone may be one that does not (`losses` 0)."""

    group: int
    node_id: int
    losses: int
    why: str
    left_s: float | None
    told_by: list[int]


class SyncPassStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The holder's pass over its own entries. `kind`: ``take`` (a takeover: adoption), ``repair``
    (after lost events) or ``refresh``. `total` as far as is known; `adopted`: entries that were
    replicas and have our mark and a normal timeout now; `per_s` since it began."""

    kind: str
    running: bool
    done: int
    total: int
    adopted: int
    per_s: float


class SyncDigestStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A follower's comparison with the holder's digests. `clean_age_s`: since all buckets were
    equal last; None if they never were. `differing`: buckets that differ or are being repaired.
    `repairs` and the `repaired` flows are since the start of this syncd."""

    clean_age_s: float | None
    differing: int
    missing: int
    repairs: int
    repaired: int
    in_vain: int


PACKET_BYTES_MAX = 1 << 17
"""A full history is about half of it."""
REPORT_BYTES_MAX = 16384
"""Of one node's report. A later release may say more than this one does."""


class _Message(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """Base: tagged by class name."""


class RaftStatusRequest(_Message, frozen=True):
    """Answered with `RaftStatus`."""


class ProposeRequest(_Message, frozen=True):
    """Have the cluster agree on a command. Answered with `ProposeReply`."""

    command: bytes


class ProposeReply(_Message, frozen=True):
    """`known` false: it may or may not be carried out. `again`: the reason passes by itself, as an
    election does."""

    ok: bool
    reason: str = ""
    known: bool = True
    again: bool = False


class RaftPeer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Another member as heard over the links."""

    node_id: int
    connected: bool
    age_ms: float | None


class RaftStatus(_Message, frozen=True):
    """`role`: follower, candidate or leader, as this node believes. `leader_id` 0: none is known,
    and everything is `read_only`. `state` as `cluster.raft.state_machine` encodes it, and its
    `digest`. `recovering`: why it does not vote for now; empty if it does."""

    node_id: int
    pid: int
    uid: int
    role: str
    leader_id: int
    term: int
    commit: int
    applied: int
    entries: int
    quorum: bool
    read_only: bool
    recovering: str
    peers: list[RaftPeer]
    state: bytes
    digest: str
    counters: dict[str, int]
    alarms: list[str]


class ReportsRequest(_Message, frozen=True):
    """What hafwd has the other nodes told of this one (`hafw.node.status.report`), empty if it
    only asks; and which reports of theirs it `have`s already, by node id. Answered with
    `ReportsReply`. `change` is another number whenever they should know at once."""

    report: Annotated[bytes, msgspec.Meta(max_length=REPORT_BYTES_MAX)] = b""
    change: int = 0
    have: dict[int, int] = {}


class HeardReport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The last report of a node, and how long ago it came. Empty if the asker has the `number`;
    with another number, because the node's raftd is a new one that has not reported yet."""

    node_id: int
    number: int
    age_ms: float
    report: bytes = b""


class ReportsReply(_Message, frozen=True):
    """As many as fit: whoever misses one asks again."""

    reports: list[HeardReport]


RaftMessage = (
    RaftStatusRequest | ProposeRequest | ProposeReply | RaftStatus | ReportsRequest | ReportsReply
)
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(RaftMessage)


def encode_raft(message: RaftMessage) -> bytes:
    """One packet."""
    return _encoder.encode(message)


def decode_raft(packet: bytes) -> RaftMessage:
    """Raises msgspec.DecodeError (and what that leaves out: UnicodeDecodeError; RecursionError for
    what is nested too deep)."""
    message: RaftMessage = _decoder.decode(packet)
    return message


DATAGRAM_BYTES_MAX = 65536
HEAVY_S_MAX = 5.0
"""Longest that one word about heavy work holds."""


class Message(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """Base: tagged by class name."""


class Position(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A place in one sender's replication stream: everything up to `seq` of `session`."""

    sender_id: int
    session: int
    seq: int


# ---- syncd -> leased ------------------------------------------------------------------------


class SyncBeacon(Message, frozen=True):
    """Every `sync.beacon_ms`, and at once on a change. Stale after 3 beacons = unsynced.

    `synced` is syncd's answer to "could this node carry this group without losing flows?", per
    group index; `reasons` says why not. `applied` is the position applied of each peer's stream.
    `stale_entries` counts entries that still await their pristine replacement.
    """

    synced: dict[int, bool]
    reasons: dict[int, str]
    applied: list[Position]
    stale_entries: int


class PositionReply(Message, frozen=True):
    """Answer to `PositionRequest`: every event of the group read so far is at or before it."""

    group: int
    epoch: int
    position: Position


class NewEpochRequest(Message, frozen=True):
    """A restarted syncd on the ACTIVE node has no registry: leased claims a higher epoch for the
    group this node already holds (ADR 0012)."""

    group: int
    held_epoch: int
    reason: str


# ---- leased -> syncd ------------------------------------------------------------------------


class RoleChange(Message, frozen=True):
    """The role of this node in a group. Sent at each change and repeated every 100 ms.

    `epoch` is the newest epoch known for the group and `holder_id` its node (0 = nobody).
    `contiguous`: this node held the immediately preceding epoch too, so nobody else can have
    carried the group's packets since (its windows are not stale). For role ACTIVE `holder_id` is
    this node.
    """

    group: int
    active: bool
    epoch: int
    holder_id: int
    contiguous: bool


class Fitness(Message, frozen=True, omit_defaults=True):
    """Why this node cannot forward flows of a balanced group; empty: it can. Sent with each
    `RoleChange`, and when it changes. `unheard` names, by node id, a segment of the group on which
    that peer's heartbeats do not arrive."""

    group: int
    why_not: str
    unheard: dict[int, str] = {}


class PositionRequest(Message, frozen=True):
    """In a planned hand-over: drain the event socket, publish, and say the stream position."""

    group: int
    epoch: int


# ---- hafwd or hafwctl -> leased, syncd ---------------------------------------------------------


class StatusRequest(Message, frozen=True):
    """Answered with `LeasedStatus` or `SyncdStatus`."""


class Standing(Message, frozen=True):
    """What Raft has agreed on that ranks candidates; to each leased. `orders`: best first, by
    group index. `last`: drained nodes, behind all others that are synced. `out`: nodes in
    maintenance, or that left: they claim nothing. `cleared`: how often each node was cleared of
    its losses (`cluster.lease.damping`)."""

    orders: dict[int, list[int]]
    last: list[int]
    out: list[int]
    cleared: dict[int, int] = {}


class Weights(Message, frozen=True, omit_defaults=True):
    """To syncd, of a balanced group; hafwd repeats it. Until the first one nothing is handed off.
    `weights` by node id; a node that is not named gets no flow, not even one that is pinned to
    it. `least_packets`: the fewest after which a rule of the policy has a flow handed off.
    `why_not` names, by id, the nodes that would not treat flows as the director does."""

    group: int
    weights: dict[int, int]
    least_packets: int | None = None
    why_not: dict[int, str] = {}


class Blocked(Message, frozen=True):
    """To leased: somebody else's rules let no new flow of these groups through here, by group
    index, and why. It holds until the next one."""

    reasons: dict[int, str]


class HeavyWork(Message, frozen=True):
    """To leased: for `for_s` seconds from now the machine does what may hold up its loop; repeated
    while it lasts, 0 when it is done (`cluster.lease.view.NodeView.lease_asked_ns`)."""

    for_s: Annotated[float, msgspec.Meta(ge=0, le=HEAVY_S_MAX)]


class MoveRequest(Message, frozen=True, omit_defaults=True):
    """Ask leased to hand a group over. Any node may be asked; it forwards to the holder. `wait_s`
    bounds how long an unsynced target is waited for; 0 refuses at once. `force`
    (`cluster.lease.move_requests`): asked of the target itself; the votes of a majority it needs
    all the same. `dry_run`: nothing moves, and the reply's `reason` is why nothing would, or
    empty. A leased that does not know `dry_run` drops the request, as it refuses unknown fields;
    that is why a flag that is not set is not sent."""

    group: int
    target_id: int
    wait_s: float
    force: bool = False
    dry_run: bool = False


class MoveReply(Message, frozen=True):
    """The outcome: `moved` once the target holds a newer epoch, else why not. Nothing changed if
    `moved` is false and `released` is false; `released` without `moved` means the lease was given
    up and the target did not take it in time (somebody claims it by rank then)."""

    moved: bool
    released: bool
    epoch: int
    reason: str


class VotersRequest(Message, frozen=True):
    """To leased: let this voter set follow the one in force (`cluster.lease.voters`). Asking any
    node is enough, and asking again does no harm."""

    id: Annotated[int, msgspec.Meta(ge=1)]
    members: Annotated[
        list[Annotated[int, msgspec.Meta(ge=1, le=62)]], msgspec.Meta(min_length=1, max_length=62)
    ]


class VotersReply(Message, frozen=True):
    """`reason`: why not; empty if the set is stored here, or about to be."""

    reason: str


# ---- status ------------------------------------------------------------------------------------


class LeasedStatus(Message, frozen=True):
    """hafw-leased's answer to `StatusRequest`. `counters` are refusals and events by name."""

    node_id: int
    pid: int
    session: int
    era: int
    now_ns: int
    may_vote: bool
    votes_from_ns: int
    voters_id: int
    voters_hash: str
    realtime: bool
    groups: list[GroupLeaseStatus]
    peers: list[PeerStatus]
    loop_delay: LoopDelay
    counters: dict[str, int]
    alarms: list[str]
    voters: VoterSetStatus | None = None
    """The set in force here; whether this node is in it says whether it is a voter at all."""
    voters_next: VoterSetStatus | None = None
    voters_lost: bool = False
    """This node has lost its voters file, and does not vote until it is added anew."""
    damped: list[DampedStatus] = []
    lease_ms: float = 0.0
    """What its holders ask for now; `heavy_left_s`: for how long that is a long lease."""
    heavy_left_s: float = 0.0
    two_node: bool = False
    """It runs as one of two nodes of which one may decide alone."""
    unfit: list[str] = []
    """Why this node cannot forward now, each with what to do about it; empty: it can."""


class SyncGroupStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One group as syncd sees it. `liberal` counts adopted TCP entries whose windows are still
    to be learnt; `stale` those that await a pristine replacement; `own_pass` is the pass of the
    holder that runs, or its last one; `digest` is of a follower."""

    group: int
    active: bool
    epoch: int
    holder_id: int
    synced: bool
    reason: str
    owned: int
    replicas: int
    liberal: int
    stale: int
    own_pass: SyncPassStatus | None = None
    digest: SyncDigestStatus | None = None


class SyncPeerStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A peer's stream as received. `lag_deltas`: its high-water mark minus what is applied, in
    datagrams; `delay_*_ms`: send to applied, over the last minute."""

    node_id: int
    session: int
    accepted: bool
    applied_seq: int
    high_water_seq: int
    lag_deltas: int
    beacon_age_ms: float | None
    delay_p50_ms: float | None
    delay_p99_ms: float | None
    flows_at_risk: int | None = None
    """Flows first published here that this peer has not confirmed; None if it is not heard."""
    confirm_p50_ms: float | None = None
    confirm_p99_ms: float | None = None
    """Sealed here until applied there, by this node's clock, the peer's answer included."""
    seals_key: int | None = None
    seals_key_s: float = 0.0
    """The key under which its last beacon came, and for how long all of them did."""
    opens_keys: dict[int, int] = {}
    """The keys it opens with, by id: fingerprints."""
    name: str = ""
    over: str = "links"
    """What deltas for it go over: ``links``, or the segment that stands in (``segment lan``);
    empty if neither brings anything of it."""


class OwnerStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A candidate of a balanced group as its director sees it; the director is among them."""

    node_id: int
    share: float
    """What it should have of the flows, 0 to 1: by weight, health and load."""
    flows: int
    """What it has of those that are long enough to be handed off."""
    packets: int
    """Of such flows, since this syncd started; some seconds behind."""
    load: float
    """The part of its busiest CPU's time that goes into packets, damped: 0 to 1."""
    links: list[str]
    """Over which packets can be dispatched to it."""
    why_not: str = ""
    """It takes no flows, whatever its weight."""


class BalanceStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A balanced group on one node. `owners` is empty unless it is the director; `carried` counts
    the flows that it forwards for another director. `staying` counts, by reason, the long flows
    that a director does not hand off; the count is 0 where such flows are not counted."""

    group: int
    owners: list[OwnerStatus]
    carried: int
    staying: dict[str, int] = {}


class FlowRequest(Message, frozen=True):
    """To syncd: what do you know of this flow? Answered with `FlowReply`."""

    key: FlowKey


class FlowReply(Message, frozen=True):
    """`replicated`: the registry has it. `why` it is where it is, and for `since_s` now: only its
    director and its owner know, and only in a balanced group."""

    replicated: bool
    why: str = ""
    since_s: float | None = None


class SyncdStatus(Message, frozen=True, omit_defaults=True):
    """hafw-syncd's answer to `StatusRequest`."""

    node_id: int
    pid: int
    session: int
    seq: int
    codec: str
    """``native``, or ``reference`` and why in brackets."""
    groups: list[SyncGroupStatus]
    peers: list[SyncPeerStatus]
    counters: dict[str, int]
    alarms: list[str]
    seals_key: int = 0
    opens_keys: dict[int, int] = {}
    """This node's own keys, as in `SyncPeerStatus`."""
    balance: list[BalanceStatus] = []


class VerifyRequest(Message, frozen=True):
    """To syncd: compare your kernel with your registry now, and the registry with the holder's
    next digest. Answered with `VerifyReply` when done."""


class SyncVerdict(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a verification found of one group. `flows` are in the registry, `entries` in the
    kernel; `missing` only in the registry, `left_over` only in the kernel; `stale` in both, but
    another life of the tuple or with windows that may be out of date. `differing`: digest buckets
    that differ from the holder's at its position `seq`; None on the holder, and if no digest came
    (then `error` says so). `error`: why there is no verdict; empty if there is."""

    group: int
    active: bool
    flows: int
    entries: int
    missing: int
    stale: int
    left_over: int
    differing: int | None
    seq: int
    took_s: float
    error: str = ""


class VerifyReply(Message, frozen=True):
    """Answer to `VerifyRequest`."""

    node_id: int
    groups: list[SyncVerdict]


class ResyncRequest(Message, frozen=True):
    """To syncd: fetch full snapshots of all groups that others hold."""


class ResyncReply(Message, frozen=True):
    """Answer to `ResyncRequest`: the groups that are fetched again, and of the others why not."""

    groups: list[int]
    refused: dict[int, str]


LeasedMessage = (
    SyncBeacon
    | PositionReply
    | NewEpochRequest
    | StatusRequest
    | MoveRequest
    | MoveReply
    | Standing
    | HeavyWork
    | Blocked
    | VotersRequest
    | VotersReply
    | LeasedStatus
)
SyncdMessage = (
    RoleChange
    | PositionRequest
    | StatusRequest
    | SyncdStatus
    | VerifyRequest
    | VerifyReply
    | ResyncRequest
    | ResyncReply
    | Fitness
    | Weights
    | FlowRequest
    | FlowReply
)

_leased_decoder = msgspec.msgpack.Decoder(LeasedMessage)
_syncd_decoder = msgspec.msgpack.Decoder(SyncdMessage)


def encode(message: LeasedMessage | SyncdMessage) -> bytes:
    """One datagram."""
    return _encoder.encode(message)


def decode_leased(datagram: bytes) -> LeasedMessage:
    """What comes to leased, or its answers. Raises msgspec.DecodeError on anything else
    (and what that leaves out: UnicodeDecodeError; RecursionError for what is nested too deep)."""
    message: LeasedMessage = _leased_decoder.decode(datagram)
    return message


def decode_syncd(datagram: bytes) -> SyncdMessage:
    """What comes to syncd, or its answers. Raises msgspec.DecodeError on anything else
    (and what that leaves out: UnicodeDecodeError; RecursionError for what is nested too deep)."""
    message: SyncdMessage = _syncd_decoder.decode(datagram)
    return message


@dataclass(frozen=True, slots=True)
class PolicyFacts:
    """`in force`; `kept` (a newer one failed, an older one is loaded); `failed` (none is
    loaded); `gone` (somebody removed the tables); `recorded` (hafwd is down: what it loaded)."""

    state: Literal["in force", "kept", "failed", "gone", "recorded", "loading"]
    hash: str | None = None
    generation: int | None = None
    rules: int | None = None
    file: str | None = None
    loaded_at: str | None = None
    error: str = ""
    source: str = ""
    """Hash of the bytes of the policy and cluster files."""
    cluster_generation: int | None = None
    confirm_left_s: float | None = None
    live_entries: int | None = None
