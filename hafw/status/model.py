"""The types of the status document: one `TypedDict` for the rows of each table. Pure.

The keys and their order are a contract (docs/reference/status-keys.md). Keys are only added.
A key is `NotRequired` if a row may lack it: read such a key with ``get``.
To add a column, describe it here and run ``python -m docs.generate.interfaces``; mypy then shows
where it must be filled in.

In every row, ``node`` is the node that was asked and ``group`` is a group's name. None means that
the value cannot be determined now, usually because the daemon that knows it does not answer.
"""

from typing import Literal, NotRequired, TypedDict, get_args

from hafw.base.conditions.fields import Value

DaemonState = Literal["up", "starting", "silent", "stopping", "down", "off"]
"""``silent``: the process exists but does not answer. ``off``: it is not meant to run."""
GroupRole = Literal["ACTIVE", "BACKUP", "-"]
"""A node's role in a group. ``-`` is for a node that is not a candidate."""
GateState = Literal["open", "accept only", "shut"]
"""What the gate lets through. It is ``accept only`` during a planned hand-over."""
OnlineState = Literal["online", "outage", "unknown"]
"""Whether hosts have what they need from the gateways."""


# ---- nodes and groups --------------------------------------------------------------------------


class NodeRow(TypedDict):
    """A node that was asked for its status."""

    node: str
    id: int | None
    """The node's id."""
    role: str | None
    """``gateway`` or ``witness``."""
    state: str | None
    """The membership state stored in Raft: ``online``, ``draining``, ``maintenance`` or ``left``.
    ``null`` if hafw-raftd does not answer.
    """
    active_for: list[str]
    """The groups for which hafw-leased reports the node as ACTIVE."""
    assembled_by: Literal["hafwd", "hafwctl"]
    """The program that collected the data: ``hafwd``, or ``hafwctl`` if hafwd did not answer."""
    up: bool
    """True if every daemon of the node runs and answers."""


class DaemonRow(TypedDict):
    """One daemon of a node."""

    node: str
    daemon: str
    """``hafwd``, ``leased``, ``syncd`` (on gateways only) or ``raftd``."""
    state: DaemonState
    """``up``; ``starting`` (no control socket yet); ``silent`` (hung or stopped); ``stopping``;
    ``down``; or ``off`` (disabled by ``sync.enabled: false``).
    """
    pid: int | None
    """The daemon's process id."""
    up_s: float | None
    """The time since the process started."""
    restarts: int | None
    """How often the running hafwd has restarted the daemon. ``null`` if hafwd is down."""
    reason: str
    """Why the daemon is not up: its last error, or what it is waiting for."""
    stopped: NotRequired[bool]
    """True if SIGSTOP or a debugger has stopped the process."""
    exits: NotRequired[int | None]
    """How often the daemon has exited or failed to start, although it was not told to stop. Three
    exits within ten minutes are the problem ``daemon_keeps_exiting``, for any daemon. It ends when
    the daemon has run twice as long as between those exits, or for ``damping.quiet_s_max``.
    """


class GroupRow(TypedDict):
    """A group on one node, according to both hafw-leased and the gate in the kernel."""

    node: str
    group: str
    vrid: int | None
    """The last byte of the virtual MAC address. ``null`` if all of the group's segments are
    routed.
    """
    vips: list[str]
    """All VIPs of the group."""
    role: GroupRole | None
    """``ACTIVE`` or ``BACKUP``, according to hafw-leased. ``-`` if the node is not a candidate for
    the group, and ``null`` if hafw-leased does not answer.
    """
    holder: str | None
    """The gateway that holds the group's lease, as far as this node knows, or ``-``."""
    epoch: str | None
    """The serial number of the group's lease, written as ``era.counter.node``."""
    epoch_number: int | None
    """The epoch as one increasing integer."""
    assigned: str | None
    """The gateway that should be ACTIVE according to Raft. Without failback, this is the gateway
    that was ACTIVE last, as long as its state is ``online``. In all other cases it is the first
    ``online`` gateway in the group's ``order``. If no candidate is ``online``, hafw chooses among
    the ``draining`` ones in the same way. ``null`` if no gateway qualifies, or if hafw-raftd does
    not answer.
    """
    lease_left_ms: float | None
    """The time until the group's lease expires, according to hafw-leased."""
    gate: GateState | None
    """The gate's state in the kernel: ``open``, ``accept only`` (during a switchover) or ``shut``.
    ``null`` on a witness, or if the gate cannot be read.
    """
    announce_left_ms: float | None
    """The time until the gate stops the node from sending with the virtual MAC address; 0 if the
    gate is shut.
    """
    accept_left_ms: float | None
    """The time until the gate stops accepting frames for the virtual MAC address; 0 if the gate is
    shut.
    """
    dropped_in: int | None
    """Incoming frames that the gate has dropped."""
    dropped_out: int | None
    """Outgoing frames that the gate has dropped."""
    handed_over: int | None
    """Frames that the gate accepted while in the state ``accept only``. They were in flight during
    a switchover.
    """
    moves: int | None
    """Changes of ACTIVE gateway that the running hafw-leased has seen."""
    renewals: int | None
    """How often this node has renewed the group's lease."""


class DeviceRow(TypedDict):
    """A group's virtual MAC interface on one segment."""

    node: str
    group: str
    segment: str
    """The segment that the interface is on."""
    device: str
    """The name of the macvlan interface."""
    present: bool | None
    """True if the interface exists."""
    up: bool | None
    """True if the interface is up."""
    gated: bool | None
    """True if the gate is the first BPF program on both ingress and egress. If the interface is up
    without the gate, nothing fences it, so ``status`` treats the gate as open.
    """


class PolicyRow(TypedDict):
    """The policy of one gateway."""

    node: str
    state: str
    """``in force``; ``loading``; ``kept`` (a newer policy was refused, and the old one stays);
    ``failed`` (no policy is loaded, so the node neither forwards nor takes a group's lease);
    ``gone`` (the policy's tables were removed); or ``recorded`` (hafwd is down, and the tables
    that it loaded last are present).
    """
    hash: str | None
    """The policy's hash. Nodes with the same policy have the same hash."""
    generation: int | None
    """The number of policy loads on this node since it booted."""
    rules: int | None
    """The number of loaded rules."""
    file: str | None
    """The file that the policy came from."""
    loaded_at: str | None
    """The time of the load."""
    error: str
    """Why the newest policy was refused, or how the kernel's rules differ from the policy."""
    cluster_generation: NotRequired[int | None]
    """The loaded revision. ``null`` if the policy was loaded on this node only, or if hafwd is
    down.
    """
    confirm_left_s: NotRequired[float | None]
    """The time until an unconfirmed revision is rolled back."""
    live_entries: NotRequired[int | None]
    """The number of entries in all live lists, the address lists that can change while the policy
    is loaded.
    """


class CounterRow(TypedDict):
    """One counter of a daemon."""

    node: str
    daemon: str
    """``hafwd``, ``leased``, ``syncd`` or ``raftd``."""
    counter: str
    """The counter's name. Names may change between releases."""
    value: int
    """The counter's value."""


# ---- hafw-leased -------------------------------------------------------------------------------


class LeaseLength(TypedDict):
    """The length of the cluster's leases, and the reason why they are not shorter."""

    lease_ms: int
    """The length of the cluster's lease, except during a policy load. A failover takes about this
    long, and new connections wait for it.
    """
    is_tuned: bool
    """True if the cluster's lease tunes itself, and false if it is fixed."""
    is_settled: bool
    """False while the lease or ``stand_in_ms`` is getting shorter."""
    limit: str
    """Why the cluster's lease is not shorter. A tuned lease has ``floor``, ``shortening``,
    ``delay`` or ``round_trip``. A fixed lease has ``given`` for a ``lease_ms`` in cluster.yaml,
    ``silence`` under the two-node rules or after a takeover without a majority, or ``peer`` if
    another node does not tune it.
    """
    limited_by: str | None
    """The node that is the cause of ``delay``, ``round_trip`` or ``peer``."""
    delay_ms: float | None
    """That node's delay or round trip."""
    renewal_ms: float
    """The interval between renewals."""
    stand_in_ms: NotRequired[int | None]
    """The silence of an ACTIVE gateway after which a BACKUP carries its established connections.
    ``null`` if some group has no such stand-in.
    """
    no_stand_in: NotRequired[str | None]
    """Why a group has no stand-in: ``strict``, ``routed``, ``own_mac``, ``provider``,
    ``balanced``, ``routes``, ``strict_router``, ``inspection``, ``old_release``,
    ``not_ready``, ``no_votes``, ``moves``, ``pauses`` or ``no_answer``.
    """


class LeaseRow(TypedDict):
    """The state of a node's hafw-leased."""

    node: str
    realtime: bool
    """True if hafw-leased runs with real-time priority."""
    may_vote: bool
    """True if the node may vote for a group's new lease. A node may not vote during a waiting
    period after hafw-leased starts, or, except with ``quorum: two-node``, while it cannot write
    its ``era`` to disk.
    """
    votes_in_ms: float
    """The time until the node may vote."""
    era: int
    """A counter of the starts of hafw-leased, stored on disk."""
    voters_id: int
    """The number that identifies the current set of voters."""
    voters_hash: str
    """The hash of that voter set."""
    voters: list[str] | None
    """The members of that voter set. ``nodeN`` is a voter with id N that is not in cluster.yaml.
    """
    loop_p50_ms: float
    """How late the lease loop woke up, as the median of the last minute."""
    loop_p99_ms: float
    """The 99th percentile of that delay."""
    loop_max_ms: float
    """The largest delay in the last minute."""
    loop_worst_ms: float
    """The largest delay since hafw-leased started."""
    loop_worst_age_s: float | None
    """The time since that largest delay."""
    lease_ms: float | None
    """The duration that this node requests for a group's lease: normally the length in force.
    During a policy load the node requests at least 1,000 ms, except with ``quorum: two-node``.
    """
    heavy_left_s: float | None
    """How long the node will keep requesting longer leases for its groups, as it does during a
    policy load.
    """
    length: LeaseLength | None
    """The length of the cluster's lease, as this node sees it. ``null`` if it is not known."""


class LoopRow(TypedDict):
    """One bucket of the histogram of the lease loop's delays."""

    node: str
    late_up_to_ms: float
    """The bucket's upper bound. The lower bound is half of it, or 0 for the first bucket. The last
    bucket, 16777.216, also counts all longer delays.
    """
    count: int
    """The number of wake-ups in the bucket."""


class PeerRow(TypedDict):
    """Another node, as seen through its heartbeats."""

    node: str
    peer: str
    """The sender of the heartbeats."""
    alive: bool
    """True if an authenticated heartbeat arrived within the length of the cluster's lease."""
    proven: bool
    """True if the peer has proved that its heartbeats are not replayed."""
    age_ms: float | None
    """The time since the last heartbeat."""
    rtt_ms: float | None
    """The last round-trip time between the two lease loops, over the fastest path."""
    era: int | None
    """The peer's counter of starts, as in the table ``lease``."""
    links_alive: int
    """The number of paths (sync links and segments) on which heartbeats arrive."""
    links: int
    """The total number of paths."""
    votes: bool
    """True if the peer's last heartbeat says that it may vote."""
    able: bool
    """True if the peer could hold groups: it is a gateway, is not stopping, and can write its
    ``era`` to disk.
    """
    state: str | None
    """The peer's membership state in Raft: ``online``, ``draining``, ``maintenance`` or ``left``.
    ``null`` if this node's hafw-raftd does not answer.
    """
    rtt_min_ms: float | None
    """The shortest round-trip time in the last minute. ``null`` if none was measured."""
    rtt_p50_ms: float | None
    """The median round-trip time in the last minute."""
    rtt_p99_ms: float | None
    """The 99th percentile of the round-trip time, accurate to 1/16 of its value."""


class LinkRow(TypedDict):
    """One heartbeat path to a peer."""

    node: str
    peer: str
    """The sender of the heartbeats."""
    link: str
    """The path: a sync link or a segment."""
    alive: bool
    """True if a heartbeat arrived on this path within the length of the cluster's lease. With
    more than two segments, heartbeats use the segments in rotation, so a segment is allowed
    proportionally more time.
    """
    age_ms: float | None
    """The time since the last heartbeat on this path."""
    received: int
    """The number of heartbeats received."""
    returns: NotRequired[int]
    """How often the path failed and recovered in the last five minutes while other paths worked.
    Three or more raise the warning ``link_flapping``.
    """
    rtt_min_ms: float | None
    """The shortest round-trip time in the last minute. The round trip goes to the peer over the
    fastest path, and returns over this row's path. ``null`` if none was measured.
    """
    rtt_p50_ms: float | None
    """The median round-trip time in the last minute."""
    rtt_p99_ms: float | None
    """The 99th percentile of the round-trip time, accurate to 1/16 of its value."""


class DampedRow(TypedDict):
    """A node that has flapped, and is not preferred for a group until it has been stable."""

    node: str
    group: str
    damped: str
    """The damped node."""
    losses: int
    """How many failures of the damped node the queried node has counted. 0 if only other nodes
    have counted any.
    """
    why: str
    """The cause of the last failure: no heartbeats, a fault that kept the damped node from
    forwarding, a failed check, or a restart of its hafw-leased.
    """
    quiet_left_s: float | None
    """How much longer the damped node must stay healthy before the damping ends. ``null`` if the
    fault persists, or if only other nodes have counted failures.
    """
    told_by: list[str]
    """The other nodes that report the node as damped."""


class SurvivalRow(TypedDict):
    """Whether a group would survive one more loss without losing flows."""

    node: str
    group: str
    kind: str
    """What fails: a ``node``, a ``link``, or a ``segment``."""
    losing: str
    """The name of that node, link or segment."""
    survives: bool
    """True if the group would survive."""
    why: str
    """Which gateway would be ACTIVE, or what is missing: a quorum, a synced successor or another
    path.
    """
    cause: NotRequired[str]
    """The same text as in the key ``why``, but without the prefix ``dead there:``. ``why`` has
    that prefix if the segment would be down on the ACTIVE gateway.
    """
    differs: NotRequired[bool]
    """True if the successor's configuration differs from the ACTIVE gateway's."""
    unconfirmed: NotRequired[bool]
    """True if ``survives`` is false because the outcome is unknown, as when a peer has not
    reported for 15 s, or a gateway would have to take over without a majority. ``status`` then
    says "may not be survived". If ``survives`` is true, the successor's ports are untested.
    """
    do: NotRequired[str]
    """What would let the group survive. It can be empty if a row of ``problems`` has the remedy.
    Beside ``assumes``, it says how to test that.
    """
    assumes: NotRequired[str]
    """What the prediction relies on without a test, or empty."""


# ---- hafw-raftd --------------------------------------------------------------------------------


class RaftRow(TypedDict):
    """The state of a node's hafw-raftd."""

    node: str
    role: str
    """``follower``, ``candidate`` or ``leader``, as the node itself believes."""
    leader: str
    """The leader that the node follows; ``-`` if there is none."""
    term: int
    """The Raft term of the last election that the node knows of."""
    commit: int
    """The index of the last log entry that a majority has stored."""
    applied: int
    """The index of the last entry that this node has applied."""
    quorum: bool
    """True if the node can reach a majority, including itself."""
    read_only: bool
    """True if no leader is known."""
    connected: int
    """The number of other members that are reachable over any link."""
    peers: int
    """The number of other members."""
    entries: int
    """The number of journal entries since Raft last wrote its whole state to disk."""
    recovering: str
    """Why the node does not vote in Raft at present, such as a lost or damaged journal. Empty if
    it votes.
    """
    members: int
    """The number of members in the node's Raft state."""
    moves: int
    """The number of moves in the node's copy of the cluster's history."""
    digest: str
    """A hash of the node's Raft state. Members that have applied the same entries have the same
    digest.
    """


MoveRow = TypedDict(
    "MoveRow",
    {
        "node": NotRequired[str],
        "group": str,
        "when": str,
        "from": str,
        "to": str,
        "epoch": str,
        "planned": bool,
        "why": str,
    },
)
"""A move of a group to another gateway.

when: The time of the move, in ISO 8601.
from: The previous ACTIVE gateway; ``-`` if none is known.
to: The new ACTIVE gateway. In the history, ``-`` records that the node in ``from`` was damped.
epoch: The epoch of the group's new lease, as in the table ``groups``.
planned: True for a switchover, whether you requested it or hafw started it by itself.
why: The reason for the move.
node: The queried node. The rows of ``hafwctl cluster history`` lack this key.
"""


# ---- hafw-syncd --------------------------------------------------------------------------------

SyncRow = TypedDict(
    "SyncRow",
    {
        "node": str,
        "group": str,
        "synced": bool,
        "reason": str,
        "owned": int,
        "replicas": int,
        "liberal": int,
        "stale": int,
        "clean_s": float | None,
        "differing": int | None,
        "repairs": int | None,
        "repaired": int | None,
        "pass": str | None,
        "pass_running": bool,
        "pass_done": int | None,
        "pass_total": int | None,
        "pass_adopted": int | None,
        "pass_per_s": int | None,
        "codec": str,
    },
)
"""The replication of one group's connections on one gateway.

synced: True if this node could take over the group now without losing a replicated connection.
reason: Why the node is not synced.
owned: The number of connections that this node owns.
replicas: The number of entries that it holds for other nodes' connections.
liberal: The number of TCP connections that this node has taken over, and whose TCP windows its
    kernel does not know yet. Out-of-window packets of these connections pass.
stale: The number of conntrack entries that may be out of date, and are waiting to be replaced by a
    fresh copy.
clean_s: The time since all digests last matched the ACTIVE gateway's. ``null`` if they never have,
    and on the ACTIVE gateway.
differing: How many of the 256 digest buckets differ from the ACTIVE gateway's or are being
    repaired. ``null`` on the ACTIVE gateway.
repairs: How often this node has repaired differing buckets by fetching their connections again,
    since hafw-syncd started.
repaired: The connections that those repairs created, replaced or deleted.
pass: The kind of the ACTIVE gateway's current or last pass, which is a scan of its conntrack
    entries. A ``take`` pass adopts the replicas after a takeover. A ``repair`` pass runs after
    conntrack events were lost. A ``refresh`` pass periodically sends all connections again.
    ``null`` on a BACKUP.
pass_running: True if that pass has not finished.
pass_done: The entries that the pass has processed.
pass_total: The entries that the pass has to process, as far as is known.
pass_adopted: The number of replicas that the pass has adopted, by giving them this node's ct mark
    and a normal timeout.
pass_per_s: The pass's rate in entries per second.
codec: The code that encodes and decodes connections, which is always ``native``.
"""


class StreamRow(TypedDict):
    """The streams of conntrack deltas between a gateway and one peer."""

    node: str
    peer: str
    """The other gateway."""
    accepted: bool
    """True if the peer's running hafw-syncd has answered this node's authentication challenge."""
    lag_deltas: int | None
    """Datagrams that the peer has sent and this node has not applied yet."""
    applied_seq: int | None
    """The sequence number of the last applied datagram."""
    high_water_seq: int | None
    """The highest sequence number that the peer is known to have sent."""
    beacon_age_ms: float | None
    """The time since the peer's last beacon, a periodic message with its latest sequence number.
    """
    delay_p50_ms: float | None
    """The replication delay, as the median of the last minute. Measuring it needs a clock that
    both gateways share, so it is ``null`` outside a lab.
    """
    delay_p99_ms: float | None
    """The 99th percentile of the replication delay."""
    at_risk: int | None
    """New connections whose replication the peer has not confirmed yet. They would be lost if
    ``node`` died now and the peer took over. The peer confirms nothing while it fetches a snapshot
    or waits for a lost datagram. ``null`` if the peer is unreachable.
    """
    confirm_p50_ms: float | None
    """The time from sending a connection until the peer's confirmation arrives, as the median of
    the last minute. It includes the return path, so it is an upper bound of the replication delay.
    """
    confirm_p99_ms: float | None
    """The 99th percentile of that time. Connections that are younger than this may have no replica
    yet.
    """
    over: str
    """The path in use: ``links``, or a segment such as ``segment lan`` while all sync links to the
    peer are down. Empty if no path works.
    """


class EngineColumns(TypedDict):
    """The director's figures for one gateway's inspection engine."""

    share: float
    """The engine's share of the new inspected connections, from 0 to 1."""
    flows: int
    """The connections that the director has given the engine since the director booted."""
    bytes: int
    """The bytes of those connections."""
    backlog: int
    """The packets that wait in its queues."""
    why_not: str
    """Why the engine must not inspect any connection. Empty if it may."""


class BalanceRow(TypedDict):
    """One candidate of a balanced group. `share` to `links` are the director's figures."""

    node: str
    group: str
    director: str | None
    """The ACTIVE gateway; ``null`` if none is known."""
    owner: str
    """The gateway that the row describes."""
    weight: int
    """The owner's weight from cluster.yaml, or as set by ``hafwctl group weights``."""
    share: float | None
    """The owner's target share of the connections, from 0 to 1, based on weight, health and load.
    """
    flows: int | None
    """The number of connections that the owner forwards, counting only connections that are long
    enough to be handed off.
    """
    packets: int | None
    """The packets of those connections since the director's hafw-syncd started. The value lags by
    a few seconds.
    """
    load: float | None
    """The fraction of time that the owner's busiest CPU spends on packets, from 0 to 1."""
    links: list[str] | None
    """The sync links over which the director can send packets to the owner."""
    carried: int | None
    """The number of connections that the owner forwards for the director, by the owner's own
    count; ``null`` if the owner does not report it.
    """
    why_not: str
    """Why the owner takes no connections regardless of its weight. Empty if it takes connections.
    """
    age_ms: float | None
    """The age of the director's figures; 0 on the director."""
    staying: NotRequired[dict[str, int]]
    """In the director's row: the reasons why long connections are not handed off, each with the
    number of connections affected. The number is 0 if hafw does not count connections for that
    reason.
    """
    engine: NotRequired[EngineColumns | None]
    """The owner's inspection engine. ``null`` unless the gateways share inspection."""


# ---- conditions --------------------------------------------------------------------------------


class ConditionColumns(TypedDict):
    """A `hafw.base.conditions.Condition` as JSON: its stable code and its fields."""

    code: str
    fields: dict[str, Value]


class AlarmRow(TypedDict):
    """A failure or warning that a daemon raises. Any alarm makes the cluster unhealthy."""

    node: str
    source: str
    """``hafwd``, ``leased``, ``syncd`` or ``raftd``. It is ``hafwctl`` if nothing is known about
    the node.
    """
    alarm: str
    """The message."""
    code: NotRequired[str]
    fields: NotRequired[dict[str, Value]]


class NoteRow(TypedDict):
    """Information that does not make the cluster unhealthy."""

    node: str
    source: str
    """The daemon or topic that the note comes from: ``hafwd``, ``syncd``, ``voters``, ``quorum``
    or ``reports``.
    """
    note: str
    """The message."""
    code: NotRequired[str]
    fields: NotRequired[dict[str, Value]]


class ProblemRow(TypedDict):
    """One reason why the cluster is not healthy."""

    scope: str
    """What the problem concerns: a node, a group or ``policy``."""
    problem: str
    """The message. Do not parse it. If several messages contain the same long explanation, only
    the first row includes that explanation. The table ``alarms`` has every message in full.
    """
    severity: str
    """``failure`` for a problem, ``look`` for a warning."""
    do: str
    """The command or action that fixes the problem. It is empty if the message includes the fix,
    or if there is nothing to do.
    """
    code: NotRequired[str]
    fields: NotRequired[dict[str, Value]]


# ---- the verdict -------------------------------------------------------------------------------


class NeedRow(TypedDict):
    """Whether hosts have one thing that they need, in one address family."""

    need: str
    """``router``, ``internet`` or ``names``."""
    family: int
    """4 or 6."""
    state: OnlineState
    """``online``, ``outage`` or ``unknown``."""
    scope: str
    """The gateway that meets the need, or the gateway or group that has the cause."""
    part: str
    """``group NAME`` or ``segment NAME`` if only that part of the site is affected."""
    code: str
    """The code of the cause. Empty if there is none."""
    cause: str
    """The text of the cause, for people."""


class Verdict(TypedDict):
    """Whether hosts are online. `hafw.status.online` finds it."""

    state: OnlineState
    """``outage`` if hosts lack anything. ``unknown`` if a need has been seen neither to work nor
    to fail, as while no host answers or without a majority. Otherwise ``online``.
    """
    summary: str
    """The verdict in one sentence. Do not parse it."""
    needs: list[NeedRow]
    """One row for each need and address family that hafw can judge."""


# ---- reports -----------------------------------------------------------------------------------


class TrafficColumns(TypedDict):
    """A gateway's traffic counters."""

    at_s: float
    """When the counters were read, by the gateway's own clock."""
    packets: int
    """The packets sent on all segments."""
    bytes: int
    """The bytes sent on all segments."""
    entries: int | None
    """The number of conntrack entries."""


class FastPathColumns(TypedDict):
    """The use of a gateway's fast path."""

    flows: int
    """The number of connections on the fast path."""
    percent: int | None
    """The fast path's share of the packets in the last ten seconds. ``null`` without packets."""


class AttractionColumns(TypedDict):
    """Whether the network would send a group's traffic to a gateway, and whether it does."""

    able: bool | None
    """True if the gateway could attract the traffic."""
    reason: str
    """Why it could not."""
    arrived: bool | None
    """True if the traffic is sent to this gateway now."""
    astray: str
    """Why the traffic has not reached the ACTIVE gateway, as far as this gateway can tell."""
    reach: NotRequired[str]
    """On the ACTIVE gateway, the self-test's result: ``confirmed``, ``pending``, ``failed`` or
    ``untested``.
    """
    foreign_mac: NotRequired[dict[str, str]]
    """By segment, the test of a foreign MAC: ``proven``, ``refused``, ``doubtful`` or
    ``inconclusive``.
    """


class TunnelSummary(TypedDict):
    """The public settings of a group's WireGuard tunnel."""

    group: str
    """The group that the tunnel follows."""
    hashes: dict[str, str]
    """A hash of each of ``key``, ``port``, ``peers`` and ``allowed addresses``."""


class OtherFiles(TypedDict):
    """The files that a service's program reads, but that no revision carries."""

    groups: list[str]
    """The groups that the service follows."""
    digests: dict[str, list[str]]
    """Keyed digests by path. The path "" stands for all files for which a report has no room."""


class Serving(TypedDict, total=False):
    """What a gateway offers besides forwarding. A key is absent if it is unknown or unused."""

    time_zone: str
    """The offsets from UTC in winter and in summer."""
    uses_local_time: bool
    """True if a rule of the policy depends on the time zone."""
    ports: list[str]
    """The ports that the policy opens and that a program listens on, such as ``udp/53``."""
    steady_ports: list[str]
    """Those of `ports` that have been in use for several seconds."""
    standby_ports: list[str]
    """The ports whose programs are known to run on a BACKUP too."""
    wireguard: dict[str, TunnelSummary]
    """The groups' tunnels, by their names under ``devices``."""
    other_files: dict[str, OtherFiles]
    """The unlisted files of known programs, by service."""
    check_groups: dict[str, list[str]]
    """The groups of each check that does not count for all groups."""


class ReportRow(TypedDict):
    """What one node reports about itself, as received by the node that was asked."""

    node: str
    of: str
    """The node that the report describes."""
    age_ms: float
    """The time since the report arrived; 0 for the queried node's own."""
    role: str | None
    """``gateway`` or ``witness``."""
    release: str | None
    """Its version of hafw."""
    up: bool
    """True if all its daemons run and answer."""
    roles: dict[str, str | None]
    """``ACTIVE`` or ``BACKUP`` for each group; ``null`` if its hafw-leased does not answer."""
    not_synced: dict[str, str]
    """For each group, why the node could not take over now without losing connections."""
    synced: bool | None
    """True if it is synced for all its groups; ``null`` if unknown."""
    lag_deltas: int | None
    """Replication datagrams that it has not applied yet, in the group with the largest lag."""
    unfit: list[str]
    """The reasons why it cannot forward, each with a fix. Empty if it can forward."""
    unfit_conditions: NotRequired[list[ConditionColumns]]
    """The same reasons, each as ``code`` and ``fields``."""
    policy: str | None
    """The hash of its loaded policy."""
    policy_state: str | None
    """The policy's state, as in the table ``policy``."""
    policy_source: str | None
    """The hash of the policy's source files."""
    policy_generation: int | None
    """The number of policy loads since that node booted."""
    cluster_hash: str
    """The hash of the settings that its hafwd has read from cluster.yaml."""
    cluster_file: str
    """The hash of its cluster.yaml, byte for byte."""
    witness_hash: str
    """Like ``cluster_hash``, but without ``on_role``, ``checks`` and ``notify``. A witness's
    cluster.yaml may lack these keys, so ``status`` uses this hash to compare that file with the
    gateways' files.
    """
    default_routes: list[int]
    """The address families (4, 6) in which it has a default route."""
    routes: int | None
    """The number of routes in the main table that were set by hand, by network configuration
    files, by DHCP or by router advertisements.
    """
    routes_hash: str | None
    """The hash of those routes."""
    route_names: list[str]
    """Those routes as ``ip route`` prints them, with segment names in place of interface names.
    Empty if there are too many.
    """
    sizes: dict[str, int]
    """Sysctls that should match on all gateways: the size and timeouts of the conntrack table, and
    neighbour table limits.
    """
    macs: dict[str, str]
    """The MAC addresses of its segment and link interfaces. They must differ between nodes."""
    mtus: NotRequired[dict[str, int]]
    """The MTU of its interface on each segment and link. They should match on all gateways."""
    shapers: NotRequired[dict[str, str] | None]
    """The queueing disciplines that were set up by hand, by segment. ``null`` if unknown."""
    serving: NotRequired[Serving]
    """What gateways compare of their services: the listening ports, hashes of the WireGuard
    tunnels and the time zone.
    """
    round_trips_ms: NotRequired[dict[str, float]]
    """The 99th percentile of the last minute's round trips to each reachable peer."""
    distant_voters: NotRequired[list[str]]
    """The voters whose votes reach this gateway too late to renew a group's lease."""
    balanced: NotRequired[list[str]]
    """The groups that are balanced in its running configuration."""
    problems: int
    """The number of its own problems."""
    problem_texts: list[ProblemRow]
    """Its first few problems."""
    acknowledged: NotRequired[list[ConditionColumns]]
    """The ``code`` and ``fields`` of its acknowledged warnings that affect a failover."""
    drills: NotRequired[list[dict[str, str]]]
    """Its last and next scheduled drill. For each drill, ``at`` is the time, ``what`` is the kind
    of drill, and ``state`` is its progress or result. ``why`` explains that state, and ``report``
    names the drill's report.
    """
    traffic: NotRequired[TrafficColumns | None]
    """A gateway's traffic counters."""
    fast_path: NotRequired[FastPathColumns | None]
    """The use of the fast path, on a gateway that has it."""
    attraction: NotRequired[dict[str, AttractionColumns]]
    """By group, for groups that use BGP, AWS or the self-test: whether the traffic would reach
    this gateway. ``null`` or a missing group means unknown.
    """
    needs: NotRequired[list[NeedRow]]
    """What hosts get from the gateway, or would get if it were ACTIVE, as in the verdict."""


# ---- the document ------------------------------------------------------------------------------


class StatusTables(TypedDict):
    """The status tables of one node or of several, in the order in which JSON shows them."""

    nodes: list[NodeRow]
    """The queried nodes."""
    daemons: list[DaemonRow]
    """The daemons of each queried node."""
    groups: list[GroupRow]
    """One row for each node and group: the group's lease, as hafw-leased reports it, and the state
    of the gate in the kernel.
    """
    devices: list[DeviceRow]
    """The virtual MAC interfaces. Values are ``null`` if the node's network namespace is not
    accessible.
    """
    lease: list[LeaseRow]
    """The state of hafw-leased, which votes on the groups' leases."""
    loop: list[LoopRow]
    """A histogram of how late the lease loop has woken up between heartbeats, since hafw-leased
    started. Empty buckets are omitted.
    """
    peers: list[PeerRow]
    """The heartbeats that ``node`` receives from each other node."""
    links: list[LinkRow]
    """The heartbeats that ``node`` receives on each path."""
    damped: list[DampedRow]
    """The nodes that have failed repeatedly, so that other gateways are preferred to them."""
    survival: list[SurvivalRow]
    """The prediction for each group and each single loss. Where a link or segment can fail in
    several ways, its row shows the worst.
    """
    raft: list[RaftRow]
    """The state of Raft on each queried node."""
    moves: list[MoveRow]
    """The last recorded failover or switchover of each group. ``hafwctl cluster history`` shows
    the earlier ones.
    """
    sync: list[SyncRow]
    """The state of replication, with one row for each gateway and group. To find differences, the
    gateways divide their connections into 256 buckets and compare each bucket's checksum, its
    digest. A gateway that becomes ACTIVE adopts its replicas, which means that it turns them into
    connections of its own.
    """
    streams: list[StreamRow]
    """One row for each gateway and peer. Most keys describe replication from the peer to the
    gateway. The keys from ``at_risk`` to ``over`` describe the opposite direction.
    """
    balance: list[BalanceRow]
    """One row for each queried node, balanced group and candidate. The keys from ``share`` to
    ``links`` come from the director's report, and are ``null`` while that report is missing.
    """
    policy: list[PolicyRow]
    """The policy of each queried gateway."""
    counters: list[CounterRow]
    """The events and refused packets that each daemon has counted since it started."""
    alarms: list[AlarmRow]
    """The failures and warnings that the daemons raise themselves. While this table has any row,
    ``status`` does not say ``healthy``.
    """
    notes: list[NoteRow]
    """Information that does not make the cluster unhealthy."""
    reports: list[ReportRow]
    """Every node sends a report about itself over the sync links: every five seconds, and within a
    second of a change. This table has the queried node's own report, and the latest one from each
    reachable node. ``status`` compares the gateways' reports and warns about differences.
    """


class StatusDocument(StatusTables):
    """The output of `hafwctl status --json`: the tables, and the verdict over them."""

    cluster: str
    """The cluster's name."""
    healthy: bool
    """True if ``problems`` is empty."""
    verdict: Verdict
    """Whether the hosts are online."""
    survives_any_loss: NotRequired[bool | None]
    """True if the loss of any one node, link or segment would be survived. ``null`` if only the
    test of a port is missing.
    """
    lease_length: NotRequired[LeaseLength | None]
    """The length of the cluster's lease and what limits it, as an ACTIVE gateway sees it if one
    was queried. ``null`` if no hafw-leased reports it.
    """
    problems: list[ProblemRow]
    """The problems and warnings, both causes and consequences."""


COLUMNS: dict[str, tuple[str, ...]] = {
    table: tuple(get_args(rows)[0].__annotations__)
    for table, rows in StatusTables.__annotations__.items()
}
"""The keys of each table's rows, in order."""
