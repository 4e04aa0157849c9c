"""The types of the status document: one `TypedDict` for the rows of each table. Pure.

The keys and their order are a contract (docs/reference/status.md), and keys are only ever added.
A key is `NotRequired` if a row may lack it: read such a key with ``get``.
To add a column, add it here and to the reference; mypy then shows where it must be filled in.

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
    """The node's id in cluster.yaml."""
    role: str | None
    """``gateway`` or ``witness``."""
    state: str | None
    """The membership state in Raft: ``online``, ``draining``, ``maintenance`` or ``left``."""
    active_for: list[str]
    """The groups for which hafw-leased reports the node as ACTIVE."""
    assembled_by: Literal["hafwd", "hafwctl"]
    """The program that gathered the status. It is hafwctl if hafwd did not answer."""
    up: bool
    """True if every daemon of the node runs and answers."""


class DaemonRow(TypedDict):
    """One daemon of a node."""

    node: str
    daemon: str
    """``hafwd``, ``leased``, ``syncd`` or ``raftd``."""
    state: DaemonState
    pid: int | None
    """The process that holds the daemon's lock."""
    up_s: float | None
    """The time since the process started."""
    restarts: int | None
    """How often the running hafwd has restarted the daemon."""
    reason: str
    """Why the daemon is not up: its last error, or what it waits for."""
    stopped: NotRequired[bool]
    """True if SIGSTOP or a debugger has stopped the process."""
    exits: NotRequired[int | None]
    """How often the daemon has exited or failed to start, although it was not told to stop."""


class GroupRow(TypedDict):
    """A group on one node, according to both hafw-leased and the gate in the kernel."""

    node: str
    group: str
    vrid: int | None
    """The last byte of the virtual MAC address."""
    vips: list[str]
    """The virtual addresses on all segments."""
    role: GroupRole | None
    """The node's role according to hafw-leased."""
    holder: str | None
    """The node that holds the lease, or ``-`` if no node does."""
    epoch: str | None
    """The lease's fencing number, as ``era.counter.node``."""
    epoch_number: int | None
    """The fencing number as one integer that only grows."""
    assigned: str | None
    """The node that should hold the group according to Raft."""
    lease_left_ms: float | None
    """The time until the lease expires."""
    gate: GateState | None
    announce_left_ms: float | None
    """The time until the gate stops outgoing frames."""
    accept_left_ms: float | None
    """The time until the gate stops incoming frames."""
    dropped_in: int | None
    """The incoming frames that the gate has dropped."""
    dropped_out: int | None
    """The outgoing frames that the gate has dropped."""
    handed_over: int | None
    """The frames accepted while the gate was ``accept only``."""
    moves: int | None
    """The changes of holder that this hafw-leased has seen."""
    renewals: int | None
    """How often this node has renewed the lease."""


class DeviceRow(TypedDict):
    """A group's virtual MAC interface on one segment."""

    node: str
    group: str
    segment: str
    device: str
    """The name of the macvlan interface."""
    present: bool | None
    """True if the interface exists."""
    up: bool | None
    """True if the interface is up."""
    gated: bool | None
    """True if the gate runs first on both ingress and egress."""


class PolicyRow(TypedDict):
    """The policy of one gateway."""

    node: str
    state: str
    """One of the states of `hafw.base.ipc.messages.PolicyFacts`."""
    hash: str | None
    """A hash that is equal on all nodes that have the same policy."""
    generation: int | None
    """The number of loads on this node since it booted."""
    rules: int | None
    """The number of rules."""
    file: str | None
    """The file from which the policy was loaded."""
    loaded_at: str | None
    """The time of the load."""
    error: str
    """Why the newest policy was refused, or what has drifted."""
    cluster_generation: NotRequired[int | None]
    """The cluster's revision that is loaded. None for a policy of this node alone."""
    confirm_left_s: NotRequired[float | None]
    """The time until an unconfirmed revision is rolled back."""
    live_entries: NotRequired[int | None]
    """The number of entries in all lists of `hafwctl set`."""


class CounterRow(TypedDict):
    """One counter of a daemon."""

    node: str
    daemon: str
    counter: str
    """The counter's name, which may change between releases."""
    value: int


# ---- hafw-leased -------------------------------------------------------------------------------


class LeaseRow(TypedDict):
    """The state of a node's hafw-leased."""

    node: str
    realtime: bool
    """True if hafw-leased runs with real-time priority."""
    may_vote: bool
    """False shortly after a start, and if the era cannot be stored."""
    votes_in_ms: float
    """The time until the node may vote."""
    era: int
    """The number of times that hafw-leased has started, stored durably."""
    voters_id: int
    """The id of the voter set in force."""
    voters_hash: str
    """The hash of the voter set in force."""
    voters: list[str] | None
    """The members of the voter set in force."""
    loop_p50_ms: float
    """The median of how late the lease loop woke in the last minute."""
    loop_p99_ms: float
    """The 99th percentile of the loop's delay in the last minute."""
    loop_max_ms: float
    """The loop's longest delay in the last minute."""
    loop_worst_ms: float
    """The loop's longest delay since hafw-leased started."""
    loop_worst_age_s: float | None
    """The time since the longest delay."""
    lease_ms: float | None
    """The length of the lease that the node requests now."""
    heavy_left_s: float | None
    """For how long the node keeps requesting the longer lease that covers a policy load."""


class LoopRow(TypedDict):
    """One bucket of the histogram of the lease loop's delays."""

    node: str
    late_up_to_ms: float
    """The upper edge of the bucket. The lower edge is half of that."""
    count: int
    """How often the loop woke this late."""


class PeerRow(TypedDict):
    """Another node, as seen through its heartbeats."""

    node: str
    peer: str
    alive: bool
    """True if an authenticated heartbeat arrived within one lease."""
    proven: bool
    """True if the peer has echoed this node's session, so that its heartbeats are no replay."""
    age_ms: float | None
    """The time since the last heartbeat."""
    rtt_ms: float | None
    """The last round trip, over the fastest path."""
    era: int | None
    """The peer's era."""
    links_alive: int
    """The number of paths on which heartbeats arrive."""
    links: int
    """The number of paths to the peer."""
    votes: bool
    """True if the peer may vote."""
    able: bool
    """True if the peer could carry groups."""
    state: str | None
    """The peer's membership state in Raft."""
    rtt_min_ms: float | None
    """The shortest round trip of the last minute."""
    rtt_p50_ms: float | None
    """The median round trip of the last minute."""
    rtt_p99_ms: float | None
    """The 99th percentile of the round trips of the last minute."""


class LinkRow(TypedDict):
    """One heartbeat path to a peer."""

    node: str
    peer: str
    link: str
    """The name of a link or a segment."""
    alive: bool
    """True if a heartbeat arrived on this path within one lease."""
    age_ms: float | None
    """The time since the last heartbeat."""
    received: int
    """The number of heartbeats received."""
    returns: NotRequired[int]
    """How often the path failed and came back in the last five minutes."""
    rtt_min_ms: float | None
    """The shortest round trip of the last minute that returned over this path."""
    rtt_p50_ms: float | None
    """The median of those round trips."""
    rtt_p99_ms: float | None
    """The 99th percentile of those round trips."""


class DampedRow(TypedDict):
    """A node that has flapped, and is not preferred for a group until it has been stable."""

    node: str
    group: str
    damped: str
    """The node that is damped."""
    losses: int
    """How often `node` has counted the damped node as lost."""
    why: str
    """The cause of the last loss."""
    quiet_left_s: float | None
    """How long the node must still stay fit. None while the fault lasts."""
    told_by: list[str]
    """The other nodes that damp it too."""


class SurvivalRow(TypedDict):
    """Whether a group would survive one more loss without losing flows."""

    node: str
    group: str
    kind: str
    """What is lost: ``node``, ``link`` or ``segment``."""
    losing: str
    """The name of the node, link or segment."""
    survives: bool
    why: str
    """Which node would be ACTIVE, or what would be missing."""
    cause: NotRequired[str]
    """`why` without the remark on what becomes of a segment."""
    differs: NotRequired[bool]
    """True if the successor's settings differ from the holder's."""
    unconfirmed: NotRequired[bool]
    """True if `survives` is false because the outcome is unknown, as without a peer's report."""
    do: NotRequired[str]
    """What would let the group survive, unless a problem says so; or the test of `assumes`."""
    assumes: NotRequired[str]
    """What `survives` relies on without a test."""


# ---- hafw-raftd --------------------------------------------------------------------------------


class RaftRow(TypedDict):
    """The state of a node's hafw-raftd."""

    node: str
    role: str
    """``follower``, ``candidate`` or ``leader``."""
    leader: str
    """The leader's name, or ``-`` if none is known."""
    term: int
    """The Raft term of the last known election."""
    commit: int
    """The index of the last entry that a majority has."""
    applied: int
    """The index of the last entry applied to this node's state."""
    quorum: bool
    """True if the node reaches a majority, itself included."""
    read_only: bool
    """True if no leader is known, so that nothing can be changed."""
    connected: int
    """The number of other members that are reachable."""
    peers: int
    """The number of other members."""
    entries: int
    """The number of journal entries since the last snapshot."""
    recovering: str
    """Why the node does not vote for now. Empty if it votes."""
    members: int
    """The number of members in the state."""
    moves: int
    """The number of moves in the history."""
    digest: str
    """A hash of the state, equal on members that have applied the same entries."""


MoveRow = TypedDict(
    "MoveRow",
    {
        "node": NotRequired[str],  # Absent from the rows of `hafwctl cluster history`.
        "group": str,
        "when": str,  # The time, in ISO 8601.
        "from": str,  # The previous holder, or "-".
        "to": str,  # The new holder. In the history, "-" records that "from" was damped.
        "epoch": str,  # The epoch of the new lease.
        "planned": bool,  # True for a hand-over, False for a failover.
        "why": str,  # The cause of the move.
    },
)
"""A change of a group's holder."""


# ---- hafw-syncd --------------------------------------------------------------------------------

SyncRow = TypedDict(
    "SyncRow",
    {
        "node": str,
        "group": str,
        "synced": bool,  # True if the node could take over without losing a published flow.
        "reason": str,  # Why the node is not synced.
        "owned": int,  # The flows that this node owns.
        "replicas": int,  # The entries held for flows of other nodes.
        "liberal": int,  # Adopted TCP entries whose windows are not known yet.
        "stale": int,  # Entries that wait to be replaced.
        "clean_s": float | None,  # The time since all digests last equalled the holder's.
        "differing": int | None,  # The digest buckets that differ or are being repaired.
        "repairs": int | None,  # How often buckets were fetched again.
        "repaired": int | None,  # The flows that repairs have created, replaced or deleted.
        "pass": str | None,  # The holder's latest pass over its entries: take, repair or refresh.
        "pass_running": bool,  # True until the pass is complete.
        "pass_done": int | None,  # The entries processed.
        "pass_total": int | None,  # The entries to process, as far as known.
        "pass_adopted": int | None,  # The replicas adopted.
        "pass_per_s": int | None,  # The entries processed per second.
        "codec": str,  # "native", or "reference (WHY)".
    },
)
"""The replication of one group's flows on one gateway."""


class StreamRow(TypedDict):
    """The streams of conntrack deltas between a gateway and one peer."""

    node: str
    peer: str
    accepted: bool
    """True if the peer's session has answered the challenge."""
    lag_deltas: int | None
    """The peer's datagrams that were sent and are not applied yet."""
    applied_seq: int | None
    """The sequence number of the last datagram applied."""
    high_water_seq: int | None
    """The highest sequence number known to have been sent."""
    beacon_age_ms: float | None
    """The time since the peer's last beacon."""
    delay_p50_ms: float | None
    """The median time from sending to applying. None unless both nodes share a clock."""
    delay_p99_ms: float | None
    """The 99th percentile of the time from sending to applying."""
    at_risk: int | None
    """This node's new flows that the peer has not confirmed."""
    confirm_p50_ms: float | None
    """The median time until the peer confirms a delta."""
    confirm_p99_ms: float | None
    """The 99th percentile of the time until the peer confirms a delta."""
    over: str
    """The path in use: ``links``, or the segment that replaces them."""


class EngineColumns(TypedDict):
    """The director's figures for one gateway's inspection engine."""

    share: float
    """Its share of the new inspected flows, from 0 to 1."""
    flows: int
    """The flows that this director has given it."""
    bytes: int
    """The bytes of those flows."""
    backlog: int
    """The packets that wait in its queues."""
    why_not: str
    """Why it must not inspect any flow. Empty if it may."""


class BalanceRow(TypedDict):
    """One candidate of a balanced group. `share` to `links` are the director's figures."""

    node: str
    group: str
    director: str | None
    """The ACTIVE node, which dispatches the flows."""
    owner: str
    """The candidate that the row describes."""
    weight: int
    """The weight from cluster.yaml or from `hafwctl group weights`."""
    share: float | None
    """The owner's target share of the flows, from 0 to 1."""
    flows: int | None
    """The owner's flows that are long enough to be handed off."""
    packets: int | None
    """The packets of those flows."""
    load: float | None
    """The fraction of its busiest CPU that the owner spends on packets."""
    links: list[str] | None
    """The links over which packets can be dispatched to the owner."""
    carried: int | None
    """The flows that the owner itself reports forwarding for the director."""
    why_not: str
    """Why the owner takes no flows. Empty if it takes some."""
    age_ms: float | None
    """The age of the director's figures."""
    staying: NotRequired[dict[str, int]]
    """In the director's own row, the number of long flows not handed off, by reason."""
    engine: NotRequired[EngineColumns | None]
    """None unless the gateways share inspection."""


# ---- conditions --------------------------------------------------------------------------------


class ConditionColumns(TypedDict):
    """A `hafw.base.conditions.Condition` as JSON: its stable code and its fields."""

    code: str
    fields: dict[str, Value]


class AlarmRow(TypedDict):
    """A failure or warning that a daemon raises. Any alarm makes the cluster unhealthy."""

    node: str
    source: str
    """The daemon that raised the alarm."""
    alarm: str
    """The text, for people."""
    code: NotRequired[str]
    fields: NotRequired[dict[str, Value]]


class NoteRow(TypedDict):
    """Information that does not make the cluster unhealthy."""

    node: str
    source: str
    """The daemon or subject that the note comes from."""
    note: str
    """The text, for people."""
    code: NotRequired[str]
    fields: NotRequired[dict[str, Value]]


class ProblemRow(TypedDict):
    """One reason why the cluster is not healthy."""

    scope: str
    """The node or group that has the problem, or ``policy``."""
    problem: str
    """The text, for people."""
    severity: str
    """A value of `hafw.base.conditions.Severity`."""
    do: str
    """The remedy. Empty if there is nothing to add to the text."""
    code: NotRequired[str]
    fields: NotRequired[dict[str, Value]]


# ---- the verdict -------------------------------------------------------------------------------


class NeedRow(TypedDict):
    """Whether hosts have one thing that they need, in one address family."""

    need: str
    """A value of `hafw.base.conditions.model.Need`."""
    family: int
    """4 or 6."""
    state: OnlineState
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
    """``outage`` if any need has that state, else ``unknown`` if the router has."""
    summary: str
    """The verdict in one sentence, for people."""
    needs: list[NeedRow]
    """The needs that hafw can see. Without a line or a name service, their rows are absent."""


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
    """The flows that the fast path knows."""
    percent: int | None
    """The share of the last ten seconds' packets that went fast. It is null without packets."""


class AttractionColumns(TypedDict):
    """Whether the network would send a group's traffic to a gateway, and whether it does."""

    able: bool | None
    """True if the gateway could attract the traffic."""
    reason: str
    """Why it could not."""
    arrived: bool | None
    """True if the traffic is sent to this gateway now."""
    astray: str
    """Why this gateway thinks that the traffic has not reached the holder."""
    reach: NotRequired[str]
    """On the holder, the self-test's result: confirmed, pending, failed or untested."""
    foreign_mac: NotRequired[dict[str, str]]
    """By segment, the test of a foreign MAC: proven, refused, doubtful or inconclusive."""


class TunnelSummary(TypedDict):
    """The public settings of a group's WireGuard tunnel."""

    group: str
    """The group that the tunnel follows."""
    hashes: dict[str, str]
    """A hash of each of ``key``, ``port``, ``peers`` and ``allowed addresses``."""


class OtherFiles(TypedDict):
    """The files that a service's program reads, but that no revision carries."""

    groups: list[str]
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
    """The node that the row describes."""
    age_ms: float
    """The time since the report arrived. It is 0 for the asked node's own report."""
    role: str | None
    """``gateway`` or ``witness``."""
    release: str | None
    """The version of hafw."""
    up: bool
    """True if every daemon runs and answers."""
    roles: dict[str, str | None]
    """``ACTIVE`` or ``BACKUP``, by group."""
    not_synced: dict[str, str]
    """Why the node is not synced, by group."""
    synced: bool | None
    """True if the node is synced for all of its groups."""
    lag_deltas: int | None
    """The largest replication lag of any group, in datagrams."""
    unfit: list[str]
    """The reasons why the node cannot forward."""
    unfit_conditions: NotRequired[list[ConditionColumns]]
    """`unfit` as conditions, in the same order."""
    policy: str | None
    """The hash of the policy in force."""
    policy_state: str | None
    """The same as `PolicyRow.state`."""
    policy_source: str | None
    """The hash of the files that the policy was compiled from."""
    policy_generation: int | None
    """The number of policy loads since the node booted."""
    cluster_hash: str
    """The hash of the settings in cluster.yaml."""
    cluster_file: str
    """The hash of the bytes of cluster.yaml."""
    witness_hash: str
    """`cluster_hash` without ``on_role``. A witness's file is compared by this hash."""
    default_routes: list[int]
    """The address families (4, 6) that have a default route."""
    routes: int | None
    """The number of configured routes and rules."""
    routes_hash: str | None
    """The hash of those routes and rules."""
    route_names: list[str]
    """The routes and rules as text. Empty if the report has no room for them."""
    sizes: dict[str, int]
    """The sysctls that should be equal on all gateways."""
    macs: dict[str, str]
    """The MAC address on each segment and link."""
    mtus: NotRequired[dict[str, int]]
    """The MTU on each segment and link."""
    serving: NotRequired[Serving]
    """The listening ports, WireGuard tunnels and time zone, which gateways compare."""
    round_trips_ms: NotRequired[dict[str, float]]
    """The 99th percentile of the last minute's round trips to each reachable peer."""
    distant_voters: NotRequired[list[str]]
    """The voters whose votes reach this gateway too late for a lease."""
    balanced: NotRequired[list[str]]
    """The groups that the node's cluster.yaml balances."""
    problems: int
    """The number of the node's own problems."""
    problem_texts: list[ProblemRow]
    """As many of those problems as the report has room for."""
    acknowledged: NotRequired[list[ConditionColumns]]
    """The acknowledged warnings that affect a failover."""
    drills: NotRequired[list[dict[str, str]]]
    """The node's last and next scheduled drill."""
    traffic: NotRequired[TrafficColumns | None]
    fast_path: NotRequired[FastPathColumns | None]
    attraction: NotRequired[dict[str, AttractionColumns]]
    """The groups whose traffic the node observes."""
    needs: NotRequired[list[NeedRow]]
    """What hosts get from the gateway while it is ACTIVE."""


# ---- the document ------------------------------------------------------------------------------


class StatusTables(TypedDict):
    """The status tables of one node or of several, in the order in which JSON shows them."""

    nodes: list[NodeRow]
    daemons: list[DaemonRow]
    groups: list[GroupRow]
    devices: list[DeviceRow]
    lease: list[LeaseRow]
    loop: list[LoopRow]
    peers: list[PeerRow]
    links: list[LinkRow]
    damped: list[DampedRow]
    survival: list[SurvivalRow]
    raft: list[RaftRow]
    moves: list[MoveRow]
    sync: list[SyncRow]
    streams: list[StreamRow]
    balance: list[BalanceRow]
    policy: list[PolicyRow]
    counters: list[CounterRow]
    alarms: list[AlarmRow]
    notes: list[NoteRow]
    reports: list[ReportRow]


class StatusDocument(StatusTables):
    """The output of `hafwctl status --json`: the tables, and the verdict over them."""

    cluster: str
    """The cluster's name."""
    healthy: bool
    """True if there are no problems."""
    verdict: Verdict
    survives_any_loss: NotRequired[bool | None]
    """True if the loss of any one node, link or segment would be survived."""
    problems: list[ProblemRow]


COLUMNS: dict[str, tuple[str, ...]] = {
    table: tuple(get_args(rows)[0].__annotations__)
    for table, rows in StatusTables.__annotations__.items()
}
"""The keys of each table's rows, in order."""
