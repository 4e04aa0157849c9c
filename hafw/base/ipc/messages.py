"""Messages that the daemons of one node exchange, including their status replies. Pure types.

hafw-leased and hafw-syncd each have one Unix datagram socket (`hafw.base.paths.NodePaths`). A
datagram holds one tagged struct in msgpack, of at most `DATAGRAM_BYTES_MAX`. Replies go to the
sender's bound address, so a sender without an address gets none. Times named `*_ns` are
CLOCK_BOOTTIME nanoseconds, which all network namespaces of a machine share.

hafw-raftd takes one SOCK_SEQPACKET connection per request
(`hafw.base.paths.NodePaths.raftd_socket`), with one tagged struct in each direction. It is
unprivileged, and could not send a datagram to a client's socket in a directory that belongs to
root. Commands and the replicated state travel in the encoding of `cluster.raft.state_machine`.

During an upgrade or a downgrade, the daemons of two consecutive releases talk to each other. A
receiver ignores unknown fields, so a field that must not be ignored needs a new message. Each
condition travels with its sentence, which stands in for a kind that the receiver does not know.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Literal

import msgspec

from hafw.base.conditions import Condition
from hafw.base.flow import FlowKey


class DurationStats(msgspec.Struct, frozen=True):
    """The minimum, percentiles and maximum of the durations measured in the last minute."""

    min_ms: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    count: int


class LoopDelay(msgspec.Struct, frozen=True):
    """Statistics of how late a daemon's loop woke up.

    The percentiles and `max_ms` cover the last minute, and the other fields the time since the
    daemon started. Bucket n counts delays above 2^(n-1) and up to 2^n microseconds. `worst_age_s`
    is the time since the worst delay.
    """

    p50_ms: float
    p99_ms: float
    max_ms: float
    buckets: list[int] = []
    worst_ms: float = 0.0
    worst_age_s: float = 0.0


class LinkStatus(msgspec.Struct, frozen=True):
    """The status of one heartbeat path to one peer.

    The path is `alive` if an authenticated heartbeat arrived within one lease. At rest, the
    peer's pulses count for each path that brought its last heartbeat. `round_trip` is
    measured out over the fastest path and back over this one; it is None until the first sample.
    """

    name: str
    alive: bool
    age_ms: float | None
    received: int
    round_trip: DurationStats | None = None
    returns: int = 0
    """How often the path failed and recovered in the last five minutes, while others worked."""


class PeerStatus(msgspec.Struct, frozen=True):
    """The status of a peer, taken from its authenticated heartbeats.

    `synced`, `reasons` and `upstream` are keyed by group index; `upstream` is False if an upstream
    check of the group fails on the peer. `votes` is True if the peer votes in this node's current
    voter set, and `able` if it may hold groups. `round_trip` is that of the fastest path.
    """

    node_id: int
    alive: bool
    proven: bool
    age_ms: float | None
    era: int
    synced: dict[int, bool]
    reasons: dict[int, str]
    rtt_ms: float | None
    links: list[LinkStatus]
    round_trip: DurationStats | None = None
    votes: bool = False
    able: bool = False
    voters_id: int = 0
    """The id of the voter set that the peer uses."""
    upstream: dict[int, bool] = {}


class GroupLeaseStatus(msgspec.Struct, frozen=True):
    """The lease and gate status of one group, as hafw-leased sees it.

    The deadlines are read back from the kernel map; 0 means closed. `synced` is True if this node
    could take the group now without losing flows. Otherwise `reason` says why not.
    """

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
    moves_counted_s: list[float] = []
    """For how much longer each recent move counts (`cluster.lease.move_budget`)."""


class VoterSetStatus(msgspec.Struct, frozen=True):
    """The status of a current or pending voter set.

    `stored_by` lists the nodes known to have the set on disk, including this one. `settles_ms` is
    the time until a pending set can take effect. It is None for the current set, and until
    majorities of both the old and the new set have stored the pending one.
    """

    id: int
    members: list[int]
    stored_by: list[int]
    settles_ms: float | None = None


class DampedStatus(msgspec.Struct, frozen=True):
    """The flap damping of one node for one group: the node is not preferred as holder.

    `losses`, `why` (the cause of the last loss) and `left_s` (the stable time still required; None
    while the fault lasts) are the reporting node's own count. `told_by` lists the other nodes that
    damp it. If only they do, `losses` is 0.
    """

    group: int
    node_id: int
    losses: int
    why: str
    left_s: float | None
    told_by: list[int]


class CandidateStatus(msgspec.Struct, frozen=True):
    """How the faults of one candidate of a group compare (`cluster.lease.burden`).

    Candidates with a lower `cost` rank higher. `worse` is True if the candidate has other faults
    than the holder, and they are not lighter. `synced` is True if it has the flows, whatever its
    faults.
    """

    group: int
    node_id: int
    cost: int
    worse: bool
    synced: bool


class StallStatus(msgspec.Struct, frozen=True):
    """A node's worst stall of the last week, and whether it has `lost` a lease by it.

    `count` is the number of its stalls since its hafw-leased started.
    """

    node_id: int
    length_ms: int
    age_s: float
    lost: bool
    count: int


class Tenure(msgspec.Struct, frozen=True):
    """The time for which a node has been ACTIVE without a break, which may span several epochs.

    `from_id` is the holder before it, or 0 if unknown. The times are those of
    `LeasedStatus.now_ns` at which the first and the latest epoch began.
    """

    first_epoch: int
    from_id: int
    first_ns: int
    latest_ns: int
    has_all_flows: bool = False
    """True if `from_id` has handed the group over, with every flow that it had published."""


class TakeoverStatus(msgspec.Struct, frozen=True):
    """How the lease before a group's newest `epoch` ended.

    `from_id` held that lease, and is 0 if the daemon knows of none. `stall_ms` is the length of
    the stall that cost the lease, or 0 if none is known yet. `fault` is the main fault that the
    node has now, if it is reachable.
    """

    group: int
    epoch: int
    from_id: int
    released: bool = False
    stall_ms: int = 0
    fault: str = ""
    tenure: Tenure | None = None
    """None unless this node is ACTIVE."""


class SyncPassStatus(msgspec.Struct, frozen=True):
    """The progress of the holder's pass over its own conntrack entries.

    `kind` is ``take`` (adoption after a takeover), ``repair`` (after lost events) or ``refresh``.
    `total` is the number of entries known so far. `adopted` counts former replicas that now have
    this node's mark and a normal timeout. `per_s` is the rate since the pass began.
    """

    kind: str
    running: bool
    done: int
    total: int
    adopted: int
    per_s: float


class SyncDigestStatus(msgspec.Struct, frozen=True):
    """The result of a follower's comparison of its flows with the holder's digests.

    `clean_age_s` is the time since all buckets were last equal, or None if they never were.
    `differing` counts buckets that differ or are being repaired. `repairs` and `repaired` (flows)
    count from the start of hafw-syncd.
    """

    clean_age_s: float | None
    differing: int
    missing: int
    repairs: int
    repaired: int
    in_vain: int


PACKET_BYTES_MAX = 1 << 17
"""The largest packet on hafw-raftd's local socket. A full history takes about half of it."""
REPORT_BYTES_MAX = 16384
"""The largest encoded report of one node, with room for fields that later releases add."""


class _Message(msgspec.Struct, frozen=True, tag=True):
    """The base of messages to and from hafw-raftd, tagged by class name."""


class RaftStatusRequest(_Message, frozen=True):
    """A request for hafw-raftd's `RaftStatus`."""


class ProposeRequest(_Message, frozen=True):
    """A request to commit a command through Raft, answered with `ProposeReply`."""

    command: bytes


class ProposeReply(_Message, frozen=True):
    """The outcome of a `ProposeRequest`.

    If `known` is False, the command may or may not be committed. If `again` is True, the failure
    is temporary, such as an election, and the client may retry.
    """

    ok: bool
    reason: str = ""
    known: bool = True
    again: bool = False


class RaftPeer(msgspec.Struct, frozen=True):
    """The connection status of another Raft member."""

    node_id: int
    connected: bool
    age_ms: float | None


class RaftStatus(_Message, frozen=True, omit_defaults=True):
    """hafw-raftd's reply to `RaftStatusRequest`.

    `role` is follower, candidate or leader. `leader_id` is 0 if no leader is known, and the state
    is then `read_only`. `state` is in the encoding of `cluster.raft.state_machine`, and `digest`
    is its hash. `recovering` says why this node does not vote yet, and is empty if it votes.
    """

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
    conditions: list[Condition] = []
    """`alarms` as conditions, in the same order."""


class ReportsRequest(_Message, frozen=True):
    """hafwd's request to publish its own status report and fetch those of the other nodes.

    `report` (`hafw.status.report`) is empty if the client only fetches. A new value of
    `change` makes hafw-raftd send the report at once. `have` maps node ids to the numbers of the
    reports that the client already has. The reply is `ReportsReply`.
    """

    report: Annotated[bytes, msgspec.Meta(max_length=REPORT_BYTES_MAX)] = b""
    change: int = 0
    have: dict[int, int] = {}


class ReceivedReport(msgspec.Struct, frozen=True):
    """The latest status report received from another node, with its age.

    `report` is empty if the client already has this `number`. If it is empty under a new number,
    the node's hafw-raftd has restarted and has not reported yet.
    """

    node_id: int
    number: int
    age_ms: float
    report: bytes = b""


class ReportsReply(_Message, frozen=True):
    """The other nodes' reports, as many as fit in a packet. The client asks again for the rest."""

    reports: list[ReceivedReport]


RaftMessage = (
    RaftStatusRequest | ProposeRequest | ProposeReply | RaftStatus | ReportsRequest | ReportsReply
)
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(RaftMessage)


def encode_raft(message: RaftMessage) -> bytes:
    """Encode a message to or from hafw-raftd as one packet."""
    return _encoder.encode(message)


def decode_raft(packet: bytes) -> RaftMessage:
    """Decode a packet to or from hafw-raftd.

    Invalid input raises msgspec.DecodeError, UnicodeDecodeError or, if it is nested too deeply,
    RecursionError.
    """
    message: RaftMessage = _decoder.decode(packet)
    return message


DATAGRAM_BYTES_MAX = 65536
HEAVY_S_MAX = 5.0
"""The longest period that one `HeavyWork` message may announce."""


class Message(msgspec.Struct, frozen=True, tag=True):
    """The base of messages to and from hafw-leased and hafw-syncd, tagged by class name."""


class Position(msgspec.Struct, frozen=True):
    """A position in one sender's replication stream: everything up to `seq` of `session`."""

    sender_id: int
    session: int
    seq: int


# ---- syncd -> leased ------------------------------------------------------------------------


class SyncBeacon(Message, frozen=True):
    """hafw-syncd's periodic report to hafw-leased of which groups are synced on this node.

    It is sent with each beacon to the peers, and at once on a change. If it is three
    `sync.beacon_ms` later than a beacon at rest would be, the node counts as unsynced.

    `synced` says, by group index, whether this node could take the group without losing flows, and
    `reasons` says why not. `applied` has the applied position of each peer's stream.
    `stale_entries` counts entries that are still to be recreated.
    """

    synced: dict[int, bool]
    reasons: dict[int, str]
    applied: list[Position]
    stale_entries: int


class NearlySynced(Message, frozen=True):
    """The unsynced groups of which this node lacks only a few flows. It expires like a beacon."""

    groups: frozenset[int]


class PositionReply(Message, frozen=True):
    """The reply to `PositionRequest`: a stream position that covers all events read so far."""

    group: int
    epoch: int
    position: Position


class NewEpochRequest(Message, frozen=True):
    """A request that hafw-leased claim a higher epoch for a group that this node holds.

    hafw-syncd sends it after a restart on the ACTIVE node, because it has lost its registry (ADR
    0008).
    """

    group: int
    held_epoch: int
    reason: str


# ---- leased -> syncd ------------------------------------------------------------------------


class RestAllowed(Message, frozen=True):
    """hafw-leased's permission to send beacons less often at rest, repeated every second."""


class RoleChange(Message, frozen=True):
    """This node's role in a group, sent to hafw-syncd at each change and every 100 to 650 ms.

    `epoch` is the newest known epoch of the group, and `holder_id` its holder (0 for nobody; this
    node if `active`). `contiguous` is True if this node also held the preceding epoch. No other
    node can then have forwarded the group's packets, so the TCP windows are not stale.
    """

    group: int
    active: bool
    epoch: int
    holder_id: int
    contiguous: bool
    stands_in: bool = False
    """True while this node stands in for `holder_id` (`cluster.lease.stand_in`)."""
    has_carried: bool = False
    """True while it does so, and has forwarded packets."""
    stale_windows: int = 0
    """A count that grows when a stand-in has left the TCP windows in this kernel stale."""


class Rivals(Message, frozen=True):
    """The gateways that may hold a group too (`cluster.lease.rivals`), if there are any.

    It precedes each `RoleChange` of the holder.
    """

    group: int
    nodes: frozenset[int]


class Fitness(Message, frozen=True, omit_defaults=True):
    """A report to hafw-syncd of whether this node can forward the flows of a balanced group.

    It is sent with each `RoleChange` and when it changes. `why_not` is empty if the node can
    forward. `unheard` maps a peer's id to a segment of the group on which that peer's heartbeats
    do not arrive.
    """

    group: int
    why_not: str
    unheard: dict[int, str] = {}


class PositionRequest(Message, frozen=True):
    """A request that hafw-syncd publish all pending events and reply with its stream position.

    hafw-leased sends it during a planned move.
    """

    group: int
    epoch: int


# ---- hafwd or hafwctl -> leased, syncd ---------------------------------------------------------


class ConfigOffered(Message, frozen=True):
    """The news for hafw-syncd that hafwd has left it a configuration (`hafw.config.running`)."""


class StatusRequest(Message, frozen=True):
    """A request for a daemon's status, answered with `LeasedStatus` or `SyncdStatus`."""


class LeaseLengthRequest(Message, frozen=True):
    """A request that hafw-leased answers with `LeaseLengthStatus`."""


class Placement(Message, frozen=True, tag="Standing"):
    """The part of the Raft state that ranks candidates, sent by hafwd to hafw-leased.

    `orders` has each group's candidates, best first, by group index. Nodes in `last` are drained
    and rank behind all other synced nodes. Nodes in `out` are in maintenance or have left, and
    claim nothing. `cleared` counts how often each node's flap history was reset
    (`cluster.lease.damping`).
    """

    orders: dict[int, list[int]]
    last: list[int]
    out: list[int]
    cleared: dict[int, int] = {}
    moves: list[tuple[int, int, int]] = []
    """The group, epoch and age in milliseconds of each recent move. The stored copy has none."""


class FastPathPermit(Message, frozen=True, omit_defaults=True):
    """hafwd's verdict on where the fast path may be used, sent to hafw-syncd every second.

    `why_not` names an obstacle to the whole fast path, or is empty. `obstacles` names one for each
    segment interface that must stay slow. Nothing goes fast before the first message.
    """

    why_not: str
    obstacles: dict[str, str] = {}


class Weights(Message, frozen=True, omit_defaults=True):
    """The gateways' weights in a balanced group, which hafwd sends to hafw-syncd periodically.

    No flow is handed off before the first message. A node that is missing from `weights` gets no
    flows, not even those pinned to it. `least_packets` is the lowest packet count at which any
    policy rule hands a flow off. `why_not` gives a reason, by node id, for each node that would
    not treat flows as the director does.
    """

    group: int
    weights: dict[int, int]
    least_packets: int | None = None
    why_not: dict[int, str] = {}


SEGMENT_WEIGHT = 100
"""The weight of a fault of one segment, unless cluster.yaml gives the segment another."""
WEIGHT_MAX = 10_000
SETTLE_MS_MAX = 3_600_000


class Fault(msgspec.Struct, frozen=True, omit_defaults=True):
    """One reason, found by hafwd, why this node serves a group badly or not at all.

    Without `weight`, `segment` and `family`, the fault affects the whole group and outweighs all
    others.
    """

    group: int
    name: str
    """The fault's identity, such as ``check:dns``. It is equal on all nodes with this fault."""
    condition: Condition
    weight: Annotated[int, msgspec.Meta(ge=1, le=WEIGHT_MAX)] | None = None
    segment: str = ""
    """The only segment affected. The fault then counts as that segment's, with its weight."""
    settle_ms: Annotated[int, msgspec.Meta(ge=0, le=SETTLE_MS_MAX)] = 0
    """How much later than this node another one may notice that the same fault began or ended."""
    soft: bool = False
    """If True, the fault only lowers the node's rank, and an operator's decisions outrank it."""
    family: Literal[4, 6] | None = None
    """The only IP version affected. Such faults in all of a group's versions stop the group."""


class Blocked(Message, frozen=True):
    """hafwd's report to hafw-leased of all the faults that it has found, valid until the next."""

    faults: list[tuple[Fault, str]] = []
    """Each fault with its sentence, which stands in for a condition of an unknown kind."""
    reasons: dict[int, str] = {}
    """Always empty. A hafw-leased of 0.12.0 refuses a report without this key."""


class LoadedRevision(Message, frozen=True):
    """hafwd's notice to hafw-leased of the revision in force. A later one has a higher key."""

    sort_key: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class PolicyInspects(Message, frozen=True):
    """hafwd's notice to hafw-leased of whether the loaded policy inspects connections."""

    inspects: bool


class HeavyWork(Message, frozen=True):
    """A notice to hafw-leased that its loop may be delayed during the next `for_s` seconds.

    The sender repeats it while the work lasts, and sends 0 at the end. Meanwhile holders ask for
    long leases (`cluster.lease.view.NodeView.lease_asked_ns`).
    """

    for_s: Annotated[float, msgspec.Meta(ge=0, le=HEAVY_S_MAX)]


class MoveRequest(Message, frozen=True, omit_defaults=True):
    """A request that hafw-leased move a group to another node.

    Any node accepts the request and forwards it to the holder. `wait_s` limits the wait for an
    unsynced target; 0 refuses at once. A request with `force` goes to the target itself, which
    still needs a majority of votes (`cluster.lease.move_requests`). With `dry_run` nothing moves,
    and the reply's `reason` says why the move would be refused, or is empty.
    """

    group: int
    target_id: int
    wait_s: float
    force: bool = False
    dry_run: bool = False


POSITION_LATE = "the holder's syncd did not report its position in time"
BEACON_LATE = "the holder's own syncd is not ready: syncd silent"
RETRIED_MOVE_REASONS = (POSITION_LATE, BEACON_LATE)
"""The reasons of a `MoveReply` that clients retry."""


class MoveReply(Message, frozen=True):
    """The outcome of a `MoveRequest`.

    `moved` is True once the target holds a newer epoch. Otherwise `reason` says why not, and
    nothing has changed unless `released` is True. In that case the holder gave up the lease and
    the target did not take it in time, so the candidates claim it by rank.
    """

    moved: bool
    released: bool
    epoch: int
    reason: str


class VotersRequest(Message, frozen=True):
    """A request that hafw-leased make this the next voter set (`cluster.lease.voters`).

    It is enough to ask one node, and the request is idempotent.
    """

    id: Annotated[int, msgspec.Meta(ge=1)]
    members: Annotated[
        list[Annotated[int, msgspec.Meta(ge=1, le=62)]], msgspec.Meta(min_length=1, max_length=62)
    ]


class RunAloneRequest(Message, frozen=True):
    """A request that hafw-leased hold groups without a majority. `VotersReply` answers it."""

    dry_run: bool = False


class VotersReply(Message, frozen=True):
    """The reply to `VotersRequest`: why it was refused, or empty if the set is being stored."""

    reason: str


class ConfigureRequest(Message, frozen=True):
    """A request that hafw-leased run the configuration with this digest (`cluster.leased.plan`).

    It is answered at once, and the client repeats it until the reply is final. An empty digest
    only asks what is running, and withdraws an unfinished request.
    """

    digest: Annotated[str, msgspec.Meta(max_length=64)]


class ConfigureReply(Message, frozen=True):
    """The reply to `ConfigureRequest`, with the digest of the configuration that is `running`.

    `refusal` says why the requested one needs a restart, and `error` why it could not be read.
    """

    running: str
    refusal: str = ""
    error: str = ""


# ---- status ------------------------------------------------------------------------------------


class LeasedStatus(Message, frozen=True, omit_defaults=True):
    """hafw-leased's reply to `StatusRequest`. `counters` counts refusals and events by name."""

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
    """The current voter set on this node. The node is a voter only if it is a member."""
    voters_next: VoterSetStatus | None = None
    voters_lost: bool = False
    """True if this node has lost its voters file. It does not vote until it is added again."""
    damped: list[DampedStatus] = []
    lease_ms: float = 0.0
    """The lease duration that this node currently asks for as a holder."""
    heavy_left_s: float = 0.0
    two_node: bool = False
    """True in two-node mode, where one node may decide alone."""
    unfit: list[str] = []
    """Those of `alarms` that keep this node from forwarding."""
    conditions: list[Condition] = []
    """`alarms` as conditions, in the same order."""
    candidates: list[CandidateStatus] = []
    """The candidates of the groups in which any of them has a fault."""
    config: str = ""
    """The digest of the configuration that the daemon runs."""
    stalls: list[StallStatus] = []
    takeovers: list[TakeoverStatus] = []

    @property
    def has_fallen_back(self) -> bool:
        """True while two gateways use the two-node rules because they lost their witness."""
        return any(condition.code == "two_node_fallback" for condition in self.conditions)

    @property
    def sole_voter(self) -> str:
        """The name of the reachable gateway that needs no other node's vote, or empty."""
        for condition in self.conditions:
            if condition.code in ("sole_voter", "two_voters", "runs_alone", "took_over_alone"):
                return str(condition.fields["peer"])
        return ""


class LeaseLimit(StrEnum):
    """The reason why the lease is not shorter (`cluster.lease.tuning`)."""

    GIVEN = "given"
    """cluster.yaml has a `lease_ms`."""
    SILENCE = "silence"
    """The gateway acts on its partner's silence, for which the timers are fixed."""
    PEER = "peer"
    """A node does not tune the lease, because its cluster.yaml has a `lease_ms`."""
    DELAY = "delay"
    """A node's loop or a renewal was late."""
    ROUND_TRIP = "round_trip"
    """A voter is far from a gateway."""
    SHORTENING = "shortening"
    """Nothing forbids a shorter lease, and the next step is coming."""
    NOT_AT_REST = "not_at_rest"
    """Only a node of 0.12.0 reports this, whose shortest leases need pulses."""
    FLOOR = "floor"
    """No shorter lease exists."""


class NoStandIn(StrEnum):
    """The reason why no BACKUP would stand in for a silent holder (`cluster.lease.stand_in`)."""

    STRICT = "strict"
    ROUTED = "routed"
    OWN_MAC = "own_mac"
    PROVIDER = "provider"
    BALANCED = "balanced"
    ROUTES = "routes"
    """The group has `routes` or `addresses`, which a BACKUP lacks."""
    STRICT_ROUTER = "strict_router"
    """The group has `send_from_virtual_mac`."""
    INSPECTION = "inspection"
    OLD_RELEASE = "old_release"
    NOT_READY = "not_ready"
    """No BACKUP is synced, in service, and as fit as the holder."""
    NO_VOTES = "no_votes"
    MOVES = "moves"
    PAUSES = "pauses"
    NO_ANSWER = "no_answer"


class LeaseLengthStatus(Message, frozen=True):
    """The length of the cluster's leases as one node sees it, apart from heavy work.

    `node_id` is the node that `limit` concerns, and `delay_ms` that node's delay or round trip.
    """

    lease_ms: int
    renewal_ms: float
    """The interval between renewals."""
    limit: LeaseLimit
    node_id: int
    delay_ms: float
    stand_in_ms: int = 0
    """The silence after which a BACKUP stands in, or 0 if `no_stand_in` prevents that."""
    no_stand_in: NoStandIn | None = NoStandIn.OLD_RELEASE
    is_wait_settled: bool = True


class SyncGroupStatus(msgspec.Struct, frozen=True):
    """The replication status of one group, as hafw-syncd sees it.

    `liberal` counts adopted TCP entries whose windows are still unknown, and `stale` counts
    entries that are still to be recreated. `own_pass` is the holder's current or latest pass.
    `digest` is set on a follower.
    """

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


class SyncPeerStatus(msgspec.Struct, frozen=True):
    """The status of replication to and from one peer.

    `lag_deltas` is the peer's high-water mark minus the applied position, in datagrams.
    `delay_*_ms` is the time from sending there to applying here, over the last minute.
    """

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
    """New local flows that the peer has not confirmed yet, or None if it is unreachable."""
    confirm_p50_ms: float | None = None
    confirm_p99_ms: float | None = None
    """The time from sending a delta until the peer's confirmation arrives, by this node's
    clock.
    """
    seals_key: int | None = None
    seals_key_s: float = 0.0
    """How long all of the peer's beacons have been encrypted with the key `seals_key`."""
    opens_keys: dict[int, int] = {}
    """The fingerprints of the keys that the peer can decrypt with, by key id."""
    name: str = ""
    over: str = "links"
    """The path of deltas to the peer: ``links``, or a segment that replaces them (``segment
    lan``). Empty if the peer is unreachable over both.
    """


class OwnerStatus(msgspec.Struct, frozen=True):
    """The director's view of one gateway of a balanced group. The director is listed too."""

    node_id: int
    share: float
    """The gateway's target share of the flows, from 0 to 1, by weight, health and load."""
    flows: int
    """The number of its flows that are long enough to be handed off."""
    packets: int
    """The packets of those flows since hafw-syncd started. The count lags by a few seconds."""
    load: float
    """The smoothed fraction of time that its busiest CPU spends on packets, from 0 to 1."""
    links: list[str]
    """The links over which packets can be dispatched to it."""
    why_not: str = ""
    """Why it gets no flows regardless of its weight, or empty."""


class EngineStatus(msgspec.Struct, frozen=True, array_like=True):
    """The director's view of one gateway's inspection engine. Add new fields at the end."""

    share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    """Its share of the new inspected flows."""
    flows: Annotated[int, msgspec.Meta(ge=0)] = 0
    bytes: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The flows and the bytes that this director has given it since the director's boot."""
    backlog: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The packets that wait in its queues."""
    why_not: str = ""


class BalanceStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """The hand-off status of a balanced group on one node.

    `owners` is empty unless the node is the director. `carried` counts the flows that it forwards
    for another director. `staying` counts, by reason, the long flows that a director does not hand
    off; the count is 0 where such flows are not counted. `engines` is by node id.
    """

    group: int
    owners: list[OwnerStatus]
    carried: int
    staying: dict[str, int] = {}
    engines: dict[int, EngineStatus] = {}


class FlowRequest(Message, frozen=True):
    """A request for what hafw-syncd knows about one flow, answered with `FlowReply`."""

    key: FlowKey


class FlowReply(Message, frozen=True):
    """hafw-syncd's information about one flow.

    `replicated` is True if the flow is in the registry. `why` explains the choice of its owner,
    and `since_s` is the time since that choice. Only the director and the owner of a flow in a
    balanced group know these two.
    """

    replicated: bool
    why: str = ""
    since_s: float | None = None


class FastPathStatus(msgspec.Struct, frozen=True):
    """The state of a gateway's fast path."""

    permitted: bool
    """False while the ruleset has rules that the fast path would bypass."""
    flows: int
    share: float | None
    """The fraction of the last ten seconds' packets that went fast, or None without packets."""


class SyncdStatus(Message, frozen=True, omit_defaults=True):
    """hafw-syncd's reply to `StatusRequest`."""

    node_id: int
    pid: int
    session: int
    seq: int
    codec: str
    """``native``, or ``reference`` followed by the reason in parentheses."""
    groups: list[SyncGroupStatus]
    peers: list[SyncPeerStatus]
    counters: dict[str, int]
    alarms: list[str]
    seals_key: int = 0
    opens_keys: dict[int, int] = {}
    """The fingerprints of the keys that this node can decrypt with, by key id."""
    balance: list[BalanceStatus] = []
    conditions: list[Condition] = []
    """`alarms` as conditions, in the same order."""
    fast_path: FastPathStatus | None = None
    """None unless the fast path is enabled."""


class VerifyRequest(Message, frozen=True):
    """A request that hafw-syncd verify its replicated state, answered with `VerifyReply`.

    It compares the kernel's table with its registry, and the registry with the holder's next
    digest.
    """


class SyncVerdict(msgspec.Struct, frozen=True):
    """The result of verifying one group's replicated state.

    `flows` counts the registry and `entries` the kernel's table. `missing` flows are only in the
    registry, and `left_over` entries only in the kernel. `stale` entries are in both, but belong
    to another connection with the same tuple or may have outdated windows. `differing` counts the
    digest buckets that differ from the holder's at its position `seq`; it is None on the holder,
    and if no digest arrived. `error` says why there is no result, or is empty.
    """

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
    """The reply to `VerifyRequest`, with one result per group."""

    node_id: int
    groups: list[SyncVerdict]


class ResyncRequest(Message, frozen=True):
    """A request that hafw-syncd fetch full snapshots of all groups that other nodes hold."""


class ResyncReply(Message, frozen=True):
    """The reply to `ResyncRequest`: the groups being fetched, and why the others are not."""

    groups: list[int]
    refused: dict[int, str]


LeasedMessage = (
    SyncBeacon
    | NearlySynced
    | PositionReply
    | NewEpochRequest
    | StatusRequest
    | LeaseLengthRequest
    | LeaseLengthStatus
    | MoveRequest
    | MoveReply
    | Placement
    | HeavyWork
    | LoadedRevision
    | PolicyInspects
    | Blocked
    | VotersRequest
    | RunAloneRequest
    | VotersReply
    | ConfigureRequest
    | ConfigureReply
    | LeasedStatus
)
SyncdMessage = (
    RoleChange
    | Rivals
    | PositionRequest
    | StatusRequest
    | SyncdStatus
    | VerifyRequest
    | VerifyReply
    | ResyncRequest
    | ResyncReply
    | Fitness
    | Weights
    | RestAllowed
    | FastPathPermit
    | FlowRequest
    | FlowReply
    | ConfigOffered
)

_leased_decoder = msgspec.msgpack.Decoder(LeasedMessage)
_syncd_decoder = msgspec.msgpack.Decoder(SyncdMessage)


def encode(message: LeasedMessage | SyncdMessage) -> bytes:
    """Encode a message to or from hafw-leased or hafw-syncd as one datagram."""
    return _encoder.encode(message)


def decode_leased(datagram: bytes) -> LeasedMessage:
    """Decode a datagram to or from hafw-leased. Invalid input raises as in `decode_raft`."""
    message: LeasedMessage = _leased_decoder.decode(datagram)
    return message


def decode_syncd(datagram: bytes) -> SyncdMessage:
    """Decode a datagram to or from hafw-syncd. Invalid input raises as in `decode_raft`."""
    message: SyncdMessage = _syncd_decoder.decode(datagram)
    return message


@dataclass(frozen=True, slots=True)
class PolicyFacts:
    """The status of the policy on one node.

    `state` is ``in force``, ``kept`` (a newer policy failed and an older one is loaded),
    ``failed`` (none is loaded), ``gone`` (somebody removed the tables), ``recorded`` (hafwd is
    down, and this is what it last loaded) or ``loading``.
    """

    state: Literal["in force", "kept", "failed", "gone", "recorded", "loading"]
    hash: str | None = None
    generation: int | None = None
    rules: int | None = None
    file: str | None = None
    loaded_at: str | None = None
    error: str = ""
    source: str = ""
    """The hash of the contents of the policy and cluster files."""
    cluster_generation: int | None = None
    confirm_left_s: float | None = None
    live_entries: int | None = None
