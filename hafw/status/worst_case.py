"""Compute the worst-case outage after each kind of fault from the rules of the lease. Pure.

Each outage is a sum of terms. Each term names the rule that it comes from, so that an operator can
check it and see what would shorten it. Round trips are measured from loop to loop and include the
delay of the voter's loop. Simultaneous faults and the switch's delay are not covered.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from cluster.lease.candidacy import UNSYNCED_LEASES
from cluster.lease.handover import POSITION_BEATS, SYNCD_SILENT_MS
from hafw.config.model import ClusterConfig
from hafw.config.sections import DRIFT, LEASE_MS_MAX, LeaseConfig
from hafw.status.lease_length import REQUEST_MS
from hafw.status.model import LeaseLength, LeaseRow, PeerRow, ReportRow

ASSUMED_MS = 1.0
"""The round trip that is assumed if none was measured."""
HAND_OFF_BEATS = 4
"""A director gives a link up with the probe after three lost ones (`sync.handoff.links`)."""
RELAY_MS = 2000.0
"""A link counts as silent within a second, and hafwd polls for that once a second."""


class MeasuredDelays(msgspec.Struct, frozen=True):
    """The measured delays that outages are computed from.

    `round_trip_ms` is the p99 round trip to the voters needed, or an assumed value. `loop_ms` is
    the p99 delay of the slowest lease loop, or 0 if it was not measured.
    """

    round_trip_ms: float
    loop_ms: float = 0.0
    move_trip_ms: float | None = None
    """The round trip that a hand-over needs, in which the old holder votes too, if known."""
    is_too_distant: bool = False
    """True if a gateway that loses one voter could not keep a lease with the others."""
    stall_ms: float = 0.0
    """The longest recent stall that has cost a gateway its lease."""

    def for_moves(self) -> MeasuredDelays:
        """Return the delays that apply while all voters are present."""
        if self.move_trip_ms is None:
            return self
        return MeasuredDelays(self.move_trip_ms, self.loop_ms)


class OutageTerm(msgspec.Struct, frozen=True):
    """One term in the sum of an outage: its duration and its reason."""

    ms: float
    why: str


class Fault(msgspec.Struct, frozen=True):
    """A kind of fault, and the terms that add up to its worst-case outage.

    `least_ms` is the best case. `until` says what must happen before any node forwards again, and
    is empty if the timers alone end the outage.
    """

    fault: str
    terms: tuple[OutageTerm, ...]
    least_ms: float
    note: str
    until: str = ""

    @property
    def worst_ms(self) -> float:
        """The worst-case outage."""
        return sum(term.ms for term in self.terms)


class Votes(msgspec.Struct, frozen=True):
    """The names of the voters, and which of them can vote now.

    `source` says whether they come from the voter set in force or from cluster.yaml.
    """

    members: tuple[str, ...]
    voting: frozenset[str]
    source: str

    @property
    def majority(self) -> int:
        """The number of votes that a lease needs."""
        return len(self.members) // 2 + 1

    @property
    def spare(self) -> int:
        """The number of working voters that can be lost without losing the majority."""
        return len(self.voting) - self.majority


class Relation(msgspec.Struct, frozen=True):
    """An inequality that the timers must satisfy: `left_ms` is at most `right_ms`."""

    relation: str
    left_ms: float
    right_ms: float

    @property
    def holds(self) -> bool:
        """True if the inequality is satisfied."""
        return self.left_ms <= self.right_ms


def with_lease(config: ClusterConfig, lease_ms: int) -> ClusterConfig:
    """Return the configuration with a tuned lease as its fixed one, if that is longer."""
    lease = config.lease.model_copy(update={"lease_ms": max(lease_ms, config.lease.base_ms)})
    return config.model_copy(update={"lease": lease})


def votes_of(
    config: ClusterConfig,
    lease: Iterable[LeaseRow] = (),
    peers: Iterable[PeerRow] = (),
) -> Votes:
    """Determine the voters, and which of them vote, from the status tables.

    The node with the newest voter set is believed. Without any rows, the initial voters of
    cluster.yaml are returned, all voting.
    """
    known = [row for row in lease if row.get("voters") is not None]
    if not known:
        founders = tuple(map(config.node_name, config.voters.members))
        return Votes(founders, frozenset(founders), "cluster.yaml")
    newest = max(known, key=lambda row: row["voters_id"])
    members = tuple(newest["voters"] or ())
    voting = {
        row["peer"]
        for row in peers
        if row["node"] == newest["node"] and row.get("alive") and row.get("votes")
    }
    voting |= {newest["node"]} if newest.get("may_vote") else set()
    return Votes(members, frozenset(voting & set(members)), f"set {newest['voters_id']} in force")


def round_trip_needed(
    config: ClusterConfig, votes: Votes, measured: Mapping[str, Mapping[str, float]]
) -> float | None:
    """Return the worst round trip that a gateway needs for a majority after losing one voter.

    `measured` has the p99 by node and peer. Return None if there are too few measurements.
    """
    needed = votes.majority - 1
    worst: float | None = None
    for node, heard in measured.items():
        if node not in votes.members or node not in config.nodes:
            continue
        if config.nodes[node].role != "gateway":
            continue
        peers = {peer: ms for peer, ms in heard.items() if peer in votes.members}
        for lost in peers:
            left = sorted(ms for peer, ms in peers.items() if peer != lost)
            if 0 < needed <= len(left):
                worst = max(worst or 0.0, left[needed - 1])
    return worst


def move_round_trip(
    config: ClusterConfig, votes: Votes, measured: Mapping[str, Mapping[str, float]]
) -> float | None:
    """Return the worst round trip from a gateway to another, or to its nearest majority."""
    gateways = {name for name, node in config.nodes.items() if node.role == "gateway"}
    trips_ms: list[float] = []
    for node in gateways & measured.keys():
        heard = measured[node]
        nearest_ms = sorted(heard[peer] for peer in votes.voting & heard.keys())
        trips_ms += nearest_ms[: votes.majority - 1]
        trips_ms += [heard[peer] for peer in gateways & heard.keys()]
    return max(trips_ms, default=None)


def needs_distant_voter(votes: Votes, reports: Iterable[ReportRow]) -> bool:
    """Return True if the loss of one voter would leave a gateway too few timely votes."""
    for report in reports:
        distant = votes.voting.intersection(report.get("distant_voters", ()))
        if distant and len(distant) >= votes.spare:
            return True
    return False


def needed_ms(lease: LeaseConfig, measured: MeasuredDelays) -> float:
    """Return the shortest lease that a holder can renew in time if one round trip is lost."""
    return lease.heartbeat_ms + 2 * measured.round_trip_ms + measured.loop_ms


def relations(config: ClusterConfig, measured: MeasuredDelays) -> list[Relation]:
    """Return the inequalities between the timers and the measured delays, with their values."""
    lease = config.lease
    moving = measured.for_moves()
    found = [
        Relation(
            "heartbeat_ms + 2 round trips + loop delay <= lease_ms",
            needed_ms(lease, measured),
            lease.base_ms,
        ),
        Relation(
            "worst planned move <= lease left to the old node (else packets may be lost)",
            sum(term.ms for term in _hand_over(config, moving)),
            _accept_left_ms(config, moving),
        ),
    ]
    if measured.stall_ms:
        stalled_ms = lease.heartbeat_ms + measured.stall_ms
        found.append(Relation("heartbeat_ms + stall <= lease_ms", stalled_ms, lease.base_ms))
    return found


def _claim(measured: MeasuredDelays) -> tuple[OutageTerm, ...]:
    """Return the terms of the time that a node needs to acquire a free lease."""
    return (
        OutageTerm(2 * measured.round_trip_ms, "2 round trips: prepare, propose"),
        OutageTerm(measured.loop_ms, "loop delay of the claiming node"),
    )


def _hand_over(config: ClusterConfig, measured: MeasuredDelays) -> tuple[OutageTerm, ...]:
    """Return the terms of the time that a planned hand-over takes."""
    return (
        OutageTerm(
            float(POSITION_BEATS * config.lease.heartbeat_ms),
            f"the holder's syncd reports its position: at most {POSITION_BEATS} heartbeats",
        ),
        OutageTerm(measured.round_trip_ms / 2, "release, one way"),
        *_claim(measured),
        OutageTerm(float(config.sync.beacon_ms), "a beacon: the new node's syncd has caught up"),
    )


def _accept_left_ms(config: ClusterConfig, measured: MeasuredDelays) -> float:
    """Return the least time for which a holder accepts packets after starting a hand-over.

    That is the rest of its lease, which it stops renewing, but at most one second.
    """
    lease = config.lease
    left_ms = lease.base_ms * (1 - DRIFT) - lease.heartbeat_ms - measured.round_trip_ms
    return min(left_ms, LEASE_MS_MAX * (1 - DRIFT))


def _handed_off(config: ClusterConfig) -> tuple[OutageTerm, ...]:
    """Return the pause of a balanced group's flows whose owner or link is lost, if any."""
    if not any(group.is_balanced for group in config.groups.values()):
        return ()
    why = f"only handed-off flows: {HAND_OFF_BEATS} heartbeats until the director notices"
    return (OutageTerm(float(HAND_OFF_BEATS * config.lease.heartbeat_ms), why),)


def _path_lost(config: ClusterConfig) -> Fault:
    """Return the outage if one heartbeat path fails. Links may carry users' packets too."""
    terms = _handed_off(config)
    if config.routed.segments:
        terms += (OutageTerm(RELAY_MS, "only relayed packets: hafwd chooses another link"),)
    note = "nothing moves: heartbeats use all their paths at once"
    return Fault("one of several links, or a segment's heartbeats, cut", terms, 0.0, note)


def _partition(config: ClusterConfig) -> list[Fault]:
    """Return the loss of all heartbeat paths, for two nodes or if only links carry heartbeats."""
    if config.quorum == "two-node":
        paths = "links and segments" if config.has_segment_heartbeats else "links"
        note = "split brain: both forward until they reach each other again"
        return [Fault(f"all {paths} between two nodes without a witness cut", (), 0.0, note)]
    if config.has_segment_heartbeats or len(config.nodes) == 1:
        return []
    note = "no segment carries heartbeats, so no node can renew a lease"
    return [Fault("all links between all nodes cut", (), 0.0, note, "a majority is connected")]


def _during_a_load(
    late: OutageTerm, claim: tuple[OutageTerm, ...], fastest_ms: float, until: str
) -> Fault:
    """Return the outage if the ACTIVE node fails while it has the long lease of a policy load."""
    longest = LEASE_MS_MAX * (1 + DRIFT)
    return Fault(
        "power cut or freeze while the ACTIVE node loads a policy, or within a second after",
        (OutageTerm(longest, f"long lease of {LEASE_MS_MAX} ms + 1 % drift"), late, *claim),
        fastest_ms,
        "the long lease prevents a failover if the load delays the lease loop",
        until,
    )


def _receives_nothing(
    lease: LeaseConfig, claim: tuple[OutageTerm, ...], trip_ms: float, until: str
) -> Fault:
    """Return the outage if the ACTIVE node can send heartbeats but receives none."""
    own_ms = lease.base_ms * (1 - DRIFT)
    return Fault(
        "the ACTIVE node sends heartbeats but receives none",
        (
            OutageTerm(own_ms, f"lease of {lease.base_ms} ms - 1 % drift, as the holder counts"),
            OutageTerm(
                float(lease.heartbeat_ms),
                "a heartbeat until it releases the lease that the voters still grant",
            ),
            OutageTerm(trip_ms / 2, "release, one way"),
            *claim,
        ),
        own_ms - lease.heartbeat_ms - trip_ms + trip_ms / 2 + 2 * trip_ms,
        "the voters have granted every renewal; if no release arrives, the outage doubles",
        until,
    )


def _cold_start(config: ClusterConfig, claim: tuple[OutageTerm, ...], fastest_ms: float) -> Fault:
    """Return the time from a start of the whole cluster until a node is ACTIVE."""
    lease = config.lease
    better = max(len(group.order) for group in config.groups.values()) - 1
    step_ms = min(lease.base_ms, LEASE_MS_MAX)
    step = "lease" if step_ms == lease.base_ms else "second"
    patience_ms = max(UNSYNCED_LEASES * step_ms, lease.base_ms)
    return Fault(
        "start of the whole cluster",
        (
            OutageTerm(lease.restart_wait_ms * (1 + DRIFT), "restart wait of a voter"),
            OutageTerm(
                float(patience_ms),
                f"{patience_ms / step_ms:g} {step}s: no node is synced yet",
            ),
            OutageTerm(
                float(better * step_ms),
                f"a {step} for each reachable node before it in the order",
            ),
            *claim,
        ),
        lease.restart_wait_ms * (1 + DRIFT) + fastest_ms,
        "from the moment when a majority of the voters runs hafw-leased until a node is ACTIVE",
    )


def _needed_to_recover(config: ClusterConfig, votes: Votes) -> str:
    """Return what must happen to end an outage if no voter can be spared, or else ""."""
    if votes.spare > 0 or config.quorum == "two-node":
        return ""
    return (
        f"a lost voter is back: of {len(votes.members)} ({votes.source}) "
        f"{len(votes.voting)} vote, and {votes.majority} are needed"
    )


def _other_voter_lost(config: ClusterConfig, measured: MeasuredDelays, until: str) -> Fault:
    """Return the outage if a BACKUP or the witness fails (`Proposer.needs_epoch`)."""
    note = "the ACTIVE node cannot renew its lease" if until else "nothing moves"
    lease = config.lease
    trip_ms = measured.round_trip_ms
    begins_ms = lease.heartbeat_ms + max(lease.base_ms / 2, trip_ms)
    gap_ms = begins_ms + 2 * trip_ms + measured.loop_ms - lease.base_ms * (1 - DRIFT)
    why = "a new claim outlasts the lease, if the remaining voter has restarted since the last one"
    terms = (OutageTerm(gap_ms, why),) if gap_ms > 0 else ()
    return Fault("a BACKUP or the witness lost", terms + _handed_off(config), 0.0, note, until)


def _stand_in(length: LeaseLength | None, measured: MeasuredDelays) -> list[Fault]:
    """Return the outage of established connections in a power cut, if a BACKUP stands in."""
    wait_ms = length.get("stand_in_ms") if length else None
    if not wait_ms:
        return []
    terms = (
        OutageTerm(float(REQUEST_MS), "until the next request for a sign of life"),
        OutageTerm(float(wait_ms), "the BACKUP waits for an answer"),
        OutageTerm(measured.loop_ms, "loop delay of the BACKUP"),
    )
    note = "the BACKUP stands in; new connections wait for the next row; add the switch's delay"
    return [Fault("power cut of the ACTIVE node: established connections", terms, wait_ms, note)]


def worst_cases(
    config: ClusterConfig,
    measured: MeasuredDelays,
    votes: Votes,
    length: LeaseLength | None = None,
) -> list[Fault]:
    """Return the worst-case outage for each kind of fault, the common faults first.

    `length` says whether a BACKUP would stand in. Without it, none is assumed.
    """
    until = _needed_to_recover(config, votes)
    if not until and measured.is_too_distant and config.quorum != "two-node":
        until = "the lost node is back: the other votes come too late for this lease"
    lease = config.lease
    trip = measured.round_trip_ms
    lease_ms = lease.base_ms
    voters_hold = OutageTerm(
        lease_ms * (1 + DRIFT), f"lease of {lease_ms} ms + 1 % drift, as voters count"
    )
    late = OutageTerm(
        trip, "the last renewal in flight, and the refusal of the voter that received it last"
    )
    claim = _claim(measured)
    moving = measured.for_moves()
    hand_over = _hand_over(config, moving)
    fastest_move = 2.5 * moving.round_trip_ms
    fastest = 2 * trip
    loads_lengthen = config.quorum != "two-node" and lease.base_ms <= LEASE_MS_MAX
    accept_ms = max(0.0, _accept_left_ms(config, moving))
    return [
        *_stand_in(length, measured),
        Fault(
            "power cut or freeze of the ACTIVE node",
            (voters_hold, late, *claim),
            lease_ms * (1 + DRIFT) - lease.heartbeat_ms + fastest,
            f"a frozen node's gate closes {lease_ms * (1 - DRIFT):.0f} ms after its last "
            "renewal was sent, before another node can claim",
            until,
        ),
        Fault(
            "hafw-leased of the ACTIVE node dies or hangs",
            (
                OutageTerm(
                    2 * DRIFT * lease_ms,
                    "drift: from the gate's deadline until the lease expires at the voters",
                ),
                late,
                *claim,
            ),
            2 * DRIFT * lease_ms + fastest,
            "the node forwards until its gate closes",
            until,
        ),
        *(() if config.quorum == "two-node" else (_receives_nothing(lease, claim, trip, until),)),
        Fault(
            "a segment of the ACTIVE node loses its carrier",
            (OutageTerm(measured.loop_ms, "loop delay of the ACTIVE node"), *hand_over),
            fastest_move,
            "if another node is synced and has carrier there; otherwise the group stays",
        ),
        Fault(
            "planned move, drain",
            hand_over,
            fastest_move,
            f"no packet is lost as long as this is below {accept_ms:.0f} ms, during which the "
            "old node still accepts packets in flight; later packets may be lost. The move is "
            "cancelled if syncd does not report its position in time",
        ),
        Fault(
            "hafw-syncd of the ACTIVE node stays silent",
            hand_over[1:-1],
            fastest_move,
            f"after {SYNCD_SILENT_MS / 1000:.0f} s in which it forwards as before",
        ),
        *((_during_a_load(late, claim, fastest, until),) if loads_lengthen else ()),
        _path_lost(config),
        _other_voter_lost(config, measured, until),
        *_partition(config),
        _cold_start(config, claim, fastest),
    ]


def worst_round_trips(rows: Iterable[PeerRow]) -> dict[str, dict[str, float]]:
    """Return the p99 round trip by node and reachable peer, from the table ``peers``."""
    measured: dict[str, dict[str, float]] = {}
    for row in rows:
        p99_ms = row.get("rtt_p99_ms")
        if row.get("alive") and p99_ms is not None:
            measured.setdefault(row["node"], {})[row["peer"]] = float(p99_ms)
    return measured
