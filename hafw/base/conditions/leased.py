"""The conditions of hafw-leased, except the reasons for being unfit."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, WARNING, Failover, Follows, Kind, Need

_CUT_OFF = Follows("cut_off", node="node")

# ---- groups ------------------------------------------------------------------------------------

UPSTREAM_CHECK_FAILS = Kind(
    "upstream_check_fails",
    FAILURE,
    "group {group}: the upstream check of segment {segment} fails",
    takes=Need.INTERNET,
    failover=Failover.COUNTED,
)
OPTIONAL_SEGMENT_FAULT = Kind(
    "optional_segment_fault",
    WARNING,
    "{reason}; no group moves, because {segment} is optional",
    "on {node}: `ip -br address`; check the interface, cable and switch port of {segment}",
    failover=Failover.COUNTED,
)
DAMPED = Kind(
    "damped",
    WARNING,
    "group {group}: {peer} is damped after {count} losses ({reason}): not preferred, [until it "
    "has been stable for another {left_s:.0f} s|and the fault persists]; to prefer it again at "
    "once: hafwctl node undamp {peer}",
    "repair the cause first. Damping does not stop the moves of a check that flaps: raise its "
    "keys fall and rise in cluster.yaml, or count for an upstream check",
    failover=Failover.UNAFFECTED,
)
DAMPED_BY_PEERS = Kind(
    "damped_by_peers",
    WARNING,
    "group {group}: {peer} is damped, as counted by {peers}",
    follows=[Follows("damped", group="group", peer="peer")],
    failover=Failover.UNAFFECTED,
)
HELD_ALONE = Kind(
    "held_alone",
    FAILURE,
    "group {group}: held alone, {peer} does not answer: if it is still running, this is a split "
    "brain",
    failover=Failover.COUNTED,
)
ACTIVE_WITHOUT_SYNCD = Kind(
    "active_without_syncd",
    FAILURE,
    "group {group}: this node is ACTIVE and its syncd has been silent for {age_s:.1f} s",
    failover=Failover.COUNTED,
)
TAKEN_UNSYNCED = Kind(
    "taken_unsynced",
    WARNING,
    "group {group}: taken unsynced, because no synced candidate was reachable",
    failover=Failover.UNAFFECTED,
)

# ---- peers -------------------------------------------------------------------------------------

DUPLICATE_NODE = Kind(
    "duplicate_node",
    FAILURE,
    "another machine runs as {peer}: stop one of the two at once, or there may be a split brain",
    failover=Failover.UNPREDICTABLE,
)
LOCKED_OUT = Kind(
    "locked_out",
    FAILURE,
    "the heartbeats of {peer} are ignored, because another machine has started as {peer}",
    "switch the other machine off; if this lasts, on {peer}: `systemctl restart hafwd`",
    failover=Failover.UNPREDICTABLE,
)
LOCKOUT_ENDING = Kind(
    "lockout_ending",
    NOTE,
    "the other machine with this node's id is gone, so hafwd restarts its daemons to rejoin",
)
HEARTBEAT_VERSION_DIFFERS = Kind(
    "heartbeat_version_differs",
    FAILURE,
    "{peer} runs [a newer{newer}|an older] hafw, whose heartbeats this one cannot read (version "
    "{version}, here {own_version}): the two count as lost to each other until they have the same "
    "release",
    failover=Failover.COUNTED,
)
ERA_IMPLAUSIBLE = Kind(
    "era_implausible",
    FAILURE,
    "{peer} reports era {era}, but this node has era {own_era}: one of the two era files is "
    "damaged; on the node that differs from the others stop hafwd, write a number just above the "
    "others' era into the file, start hafwd",
    failover=Failover.COUNTED,
)

# ---- voters ------------------------------------------------------------------------------------

FOUNDERS_DIFFER = Kind(
    "founders_differ",
    FAILURE,
    "a peer has a different voter set {voter_set}: its cluster.yaml names other founders",
    failover=Failover.COUNTED,
)
VOTERS_UNKNOWN = Kind(
    "voters_unknown",
    FAILURE,
    "this node is new and votes once it knows the voters: it waits for a node that knows them, "
    "or until all nodes of cluster.yaml are reachable and new[ (missing: {peers}). If a node "
    "cannot be started, remove it from cluster.yaml on all the others, run hafwctl config apply "
    "--local and restart hafwd there; add it again when it is available]",
    failover=Failover.COUNTED,
)
VOTER_NOT_CONFIGURED = Kind(
    "voter_not_configured",
    FAILURE,
    "node {node_id} is in voter set {voter_set} and not in cluster.yaml: it is unreachable and "
    "counts as lost; remove it (hafwctl node remove node{node_id}), or put it back "
    "into the file",
    failover=Failover.COUNTED,
)
VOTERS_FILE_LOST = Kind(
    "voters_file_lost",
    FAILURE,
    "this node has lost its voters file, or was reinstalled, and does not vote: leave it "
    "running, and run hafwctl node replace with its name on another gateway",
    failover=Failover.COUNTED,
)
VOTER_SETS_CONFLICT = Kind(
    "voter_sets_conflict",
    FAILURE,
    "two different voter sets {next_voter_set} are stored: set {voter_set} stays in force until "
    "enough of its voters are reachable to choose one of the two",
    failover=Failover.UNAFFECTED,
)
NOT_A_VOTER = Kind("not_a_voter", NOTE, "this node does not vote: set {voter_set} is {peers}")
PEERS_NOT_VOTERS = Kind(
    "peers_not_voters",
    NOTE,
    "in cluster.yaml and not in voter set {voter_set}: {peers} (hafwctl node add, or hafwctl node "
    "remove)",
)
VOTER_SET_CHANGING = Kind(
    "voter_set_changing",
    NOTE,
    "voter set {voter_set} ({peers}) follows, stored by {stored_by}: [{settled}in force in "
    "{left_s:.1f} s|majorities of both sets have not stored it yet]",
)
SOLE_VOTER = Kind(
    "sole_voter",
    WARNING,
    "a voter is absent, so {peer} may forward without a majority; if {peer} fails, another "
    "gateway can take over by itself only with quorum: take-over",
    "start or replace the absent node; full voting then returns by itself",
    failover=Failover.COUNTED,
)
TWO_VOTERS = Kind(
    "two_voters",
    NOTE,
    "there are only two voters, so {peer} may forward without the other one; if {peer} fails, "
    "another gateway can take over by itself only with quorum: take-over",
)
RUNS_ALONE = Kind(
    "runs_alone",
    WARNING,
    "{peer} was told to run alone: if other nodes run where it cannot reach them, two gateways "
    "may forward (split brain)",
    "connect the other nodes before you start them; full voting then returns by itself",
    failover=Failover.COUNTED,
)
TOOK_OVER_ALONE = Kind(
    "took_over_alone",
    WARNING,
    "{peer} has taken over without a majority, because no other gateway answered: if the network "
    "is split, each part may have an ACTIVE gateway",
    "start or replace the absent nodes; full voting then returns by itself",
    failover=Failover.COUNTED,
)
VIP_ANSWERED = Kind(
    "vip_answered",
    FAILURE,
    "this gateway does not take group {group}, because {mac} claims its VIP on {segment}",
    "if that is another gateway, repair the keys or links between the two; if it is not, "
    "start the absent nodes, or on {node}: `hafwctl node run-alone`",
    failover=Failover.COUNTED,
)
NO_NEIGHBOUR_ANSWERS = Kind(
    "no_neighbour_answers",
    FAILURE,
    "this gateway does not take group {group}, because no neighbour answers, so it may be cut off "
    "from an ACTIVE gateway",
    "check its cables, switch ports and default router; if no other gateway forwards, on {node}: "
    "`hafwctl node run-alone`",
    follows=[_CUT_OFF],
    failover=Failover.COUNTED,
)
NO_ROUTER_TO_ASK = Kind(
    "no_router_to_ask",
    NOTE,
    "this gateway may fail to take over without a majority, because it has no router to ask: give "
    "it a default router on a segment of group {group}, or give that group an upstream check",
)
RUN_ALONE_STILL_STORED = Kind(
    "run_alone_still_stored",
    FAILURE,
    "UNSAFE: the permission to run alone has ended, but cannot be removed from the disk: if this "
    "gateway boots while it is cut off, two gateways forward (split brain)",
    "make /var/lib/hafw on {node} writable; if that takes a reboot, keep its links connected and "
    "the other nodes running",
    failover=Failover.UNAFFECTED,
)
VOTE_PLEDGED = Kind(
    "vote_pledged",
    FAILURE,
    "{observer} has pledged its vote to {peer}, which is unreachable and may be forwarding alone",
    "start {peer}; if it stays off and no gateway forwards, on a gateway: "
    "`hafwctl node run-alone`",
    follows=[_CUT_OFF],
    failover=Failover.COUNTED,
)
TWO_NODE_FALLBACK = Kind(
    "two_node_fallback",
    WARNING,
    "{peers: and } lost their witness and use the two-node rules: if all paths between them are "
    "cut, both may forward (split brain)",
    "start or replace the absent nodes; full voting then returns by itself",
    failover=Failover.COUNTED,
)
TAKE_OVER_UNAVAILABLE = Kind(
    "take_over_unavailable",
    NOTE,
    "this cluster cannot use quorum: take-over, which needs {what}",
)
TWO_NODE_QUORUM = Kind(
    "two_node_quorum",
    NOTE,
    "two nodes without a witness (quorum: two-node): if all links and segments between them are "
    "cut, both forward (split brain)",
)
TWO_NODE_LINKS_ONLY = Kind(
    "two_node_links_only",
    NOTE,
    "no segment carries heartbeats, so a cut of the links alone makes both nodes forward",
)

# ---- files -------------------------------------------------------------------------------------

ERA_FILE_UNWRITABLE = Kind(
    "era_file_unwritable",
    FAILURE,
    "the era file cannot be written, so this node renews leases but cannot take over or elect: "
    "{error}",
    failover=Failover.BLOCKED,
)
VOTERS_FILE_UNWRITABLE = Kind(
    "voters_file_unwritable",
    FAILURE,
    "the voters file cannot be written: {error}",
    failover=Failover.UNAFFECTED,
)
STATE_FILES_RESTORED = Kind(
    "state_files_restored",
    FAILURE,
    "{file} was removed and has been written again",
    failover=Failover.UNAFFECTED,
)
STATE_FILES_LOST = Kind(
    "state_files_lost",
    FAILURE,
    "{file} was removed, and hafw-leased cannot write it again ({error}): do not restart it "
    "before it can; see: df {directory}",
    failover=Failover.UNAFFECTED,
)

# ---- timing ------------------------------------------------------------------------------------

LEASE_TOO_SHORT = Kind(
    "lease_too_short",
    WARNING,
    "the lease of {lease_ms} ms is too short for this machine or its network: heartbeat + 2 "
    "round trips + loop delay need {needed_ms:.0f} ms",
    "`hafwctl timers`",
    follows=[Follows("voter_too_distant", node="node")],
    failover=Failover.UNAFFECTED,
)
VOTER_TOO_DISTANT = Kind(
    "voter_too_distant",
    WARNING,
    "a round trip to {peer} takes {round_trip_ms:.0f} ms, so its vote comes too late for a lease "
    "of {lease_ms} ms",
    "[remove lease.lease_ms if it is set, so that the lease tunes itself up to 1000 ms; or set it "
    "to {fitting_ms}; or ]use a faster path to {peer}",
    failover=Failover.COUNTED,
)
NODE_STALLED = Kind(
    "node_stalled",
    NOTE,
    "{peer} stalled for {stall_ms} ms[ and lost its lease{lost}], {text}[ (the worst of {count} "
    "stalls)][; {what}]",
    extra=["age_s", "fitting_ms"],
)
CLOCK_RATE = Kind(
    "clock_rate",
    WARNING,
    "the clock runs {percent:.1f}% too [fast{fast}|slow], leases allow {limit:.0f}%: limit the "
    "slew of the time daemon (chrony: maxslewrate 5000)",
    failover=Failover.UNAFFECTED,
)
LOOP_NOT_PINNED = Kind(
    "loop_not_pinned",
    WARNING,
    "the lease loop cannot be bound to CPU {cpu} ({error}): policy loads may delay it",
    failover=Failover.UNAFFECTED,
)
HEARTBEAT_PATH_FLOODED = Kind(
    "heartbeat_path_flooded",
    WARNING,
    "the heartbeat port is flooded over {link}, so heartbeats on that path may be late or lost",
    "look for a switch loop on {link}, or for a host that sends to `lease.port`",
    failover=Failover.UNAFFECTED,
)
LOOP_MEMORY_UNLOCKED = Kind(
    "loop_memory_unlocked",
    WARNING,
    "the memory of the lease loop is not locked (mlockall: {error}): paging may delay it; it "
    "needs CAP_IPC_LOCK",
    failover=Failover.UNAFFECTED,
)
LOOP_NOT_REALTIME = Kind(
    "loop_not_realtime",
    WARNING,
    "the lease loop is not real-time (SCHED_FIFO: {error}): other processes may delay it; it "
    "needs CAP_SYS_NICE",
    failover=Failover.UNAFFECTED,
)
