"""The state that all groups of a node share: peers, voter set, era and sync status."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import msgspec

from cluster.lease.burden import NO_BURDEN, Burden, Comparison
from cluster.lease.damping import LEASED_RESTARTED, NO_UPSTREAM, SILENT, DampedState, Damping
from cluster.lease.events import (
    NEWCOMER,
    BlockedReported,
    GroupParams,
    LeaseParams,
    OwnFaults,
    Rng,
    SendEnvelope,
    TuningRecord,
)
from cluster.lease.fitness import FitnessTracker
from cluster.lease.ground import (
    WITHOUT_CONSENT,
    Ground,
    Quorum,
    ground_of,
    quorum_of,
)
from cluster.lease.heartbeat_timer import HeartbeatTimer
from cluster.lease.session import SessionTable, SessionVerdict
from cluster.lease.tuning import LeaseLength
from cluster.lease.two_node import PeerSilenceTimer, would_hear_peer
from cluster.lease.unicast import messages_for
from cluster.lease.wire import (
    ECHOES_MAX,
    NO_PLEDGE,
    NO_REPORT,
    NO_ROUTES,
    REASON_CHARS_MAX,
    AdvertisedVoters,
    Beat,
    Echo,
    Envelope,
    GroupBeat,
    LeasePrepare,
    Message,
    NodeReport,
    PledgeReport,
    Propose,
    StallReport,
    WantedLease,
)
from hafw.base.conditions.fitness import POLICY_OUTDATED
from hafw.base.human import epoch_counter, epoch_era, make_epoch
from hafw.base.ipc.messages import Placement, Position, SyncBeacon
from hafw.config.sections import VoterSet

SLOWEST_PERCENT = 77
"""The lowest rate of a slewed clock. adjtimex(2) allows 10 % by the tick, 0.1 % by the frequency
and adjtime, and 12.5 % by the PLL: a quarter of 0.5 s (ntp_offset_chunk in kernel/time/ntp.c).
"""


class PeerView(msgspec.Struct):
    """What this node knows about one peer, from the peer's verified session.

    Heartbeats with a sequence number below `beat_seq` are ignored.
    """

    node_id: int
    session: int = 0
    session_ns: int = 0
    """When this session was first heard."""
    has_voted: bool = False
    """True once this session has outwaited the leases of the peer's earlier processes."""
    heard_ns: int = 0
    beat: Beat | None = None
    beat_seq: int = -1
    beat_ns: int = 0
    rtt_ns: int | None = None
    rtt_at_ns: int = 0
    echoed_ns: int | None = None
    """When we sent the newest heartbeat that this session of the peer has acknowledged."""
    routes: frozenset[int] = frozenset()
    """The address families in which the peer reports a default route."""
    groups: dict[int, GroupBeat] = msgspec.field(default_factory=dict)
    burdens: dict[int, tuple[Burden, bool]] = msgspec.field(default_factory=dict)
    """The peer's burden, and whether it is synced, for each group in which it has faults."""
    files_changed_ns: int | None = None
    """When the peer was last seen to take another cluster.yaml."""
    multicast_arrives: bool = False
    """True if this node receives the peer's multicast over every path."""
    unicast_until_ns: int = 0
    """Until when the peer gets unicast copies because its acknowledgements were late."""
    needs_unicast: bool = True
    """True if the peer gets a unicast copy of each datagram that is sent to all nodes."""
    pulse_number: int = 0
    """The number of this session's last pulse. Lower ones are replays."""
    pledge: PledgeReport = NO_PLEDGE
    """The peer's part in pledges, from its last heartbeat."""
    forced_ns: int | None = None
    """When the peer last reported that an operator had told it to run alone."""
    round_trips_ns: list[int] = msgspec.field(default_factory=list)
    """The latest round trips to this session of the peer."""
    before_silence: tuple[int, int] = (0, 0)
    """The number and the arrival of the peer's last heartbeat before its latest silence."""
    silence_echoes: int = 0
    """How many more of our heartbeats echo that one, to show the peer how long it was away."""
    returned_ns: int = 0
    """When the peer was last heard again after a silence of more than half a lease."""
    rejoined_ns: int | None = None
    """When the peer was last heard again after it had been cut off."""
    reannounced_ns: int | None = None
    """When the peer was last seen to announce a group again."""

    @property
    def ground(self) -> Ground:
        """The ground on which the peer may hold leases, as far as pledges determine it."""
        return ground_of(self.pledge)

    @property
    def votes(self) -> bool:
        """True if the peer's last heartbeat says that it votes."""
        return self.beat is not None and self.beat.votes

    @property
    def able(self) -> bool:
        """True if the peer's last heartbeat says that it may hold groups."""
        return self.beat is not None and self.beat.able

    @property
    def report(self) -> NodeReport:
        """What the peer's last heartbeat said about it, or the defaults if there is none."""
        return NO_REPORT if self.beat is None else self.beat.report

    @property
    def typical_rtt_ns(self) -> int:
        """The median of the latest round trips, where missing ones count as 0."""
        longest_first = sorted(self.round_trips_ns, reverse=True)
        middle = ROUND_TRIPS_KEPT // 2
        return longest_first[middle] if len(longest_first) > middle else 0

    def saw_round_trip(self, took_ns: int, now_ns: int) -> None:
        """Record the latest round-trip time to this peer."""
        self.rtt_ns = max(0, took_ns)
        self.rtt_at_ns = now_ns
        self.round_trips_ns.append(self.rtt_ns)
        del self.round_trips_ns[:-ROUND_TRIPS_KEPT]

    def forget(self, session: int, now_ns: int) -> None:
        """Switch to the peer's new session, and discard what its old one reported."""
        self.session = session
        self.session_ns = now_ns
        self.has_voted = False
        self.beat = None
        self.beat_seq = -1
        self.echoed_ns = None
        self.pulse_number = 0
        self.round_trips_ns = []
        self.silence_echoes = 0
        self.pledge = NO_PLEDGE
        self.groups = {}
        self.burdens = {}

    def take(self, beat: Beat, seq: int, now_ns: int) -> bool:
        """Store the peer's heartbeat. Return False, storing nothing, if a later one has
        arrived.
        """
        if seq < self.beat_seq:
            return False
        if beat.report.reannouncements != self.report.reannouncements:
            self.reannounced_ns = now_ns
        self.beat = beat
        self.beat_seq = seq
        self.beat_ns = now_ns
        self.has_voted |= beat.votes
        self.groups = {group.group: group for group in beat.groups}
        self.routes = beat.report.routes
        self.pledge = beat.report.pledge
        if self.ground in WITHOUT_CONSENT:
            self.forced_ns = now_ns
        self.burdens = {}
        for group, (burden, synced) in beat.report.burdens.items():
            if burden.total.amount and burden.hard.amount <= burden.total.amount:
                self.burdens[group] = burden, synced
        return True


ROUND_TRIPS_KEPT = 15
REACHABLE_BEATS = 3
"""A peer that is silent for this many heartbeats counts as neither a candidate nor a voter."""
UNACKED_BEATS = 3
"""After this many unacknowledged heartbeats, all paths are used before the peer counts as lost."""
ALL_PATHS_LEASES = 10
"""For how many leases all paths stay in use, even after contact returns: the fault may recur."""
UNHEARD_NS = 3_000_000_000
"""The age that a peer's last heartbeat may reach in the steady state, where they are rare."""
WANTED_NS = 60_000_000_000
"""For how long the lease that a peer wants still counts after the peer has fallen silent."""
BEACONS_STALE = 3
"""After this many missed beacons of hafw-syncd, this node counts as unsynced."""
COUNTER_MAX = (1 << 32) - 1
ERA_LEAP_MAX = 1000
"""An era further than this above ours is ignored unless a majority of voters has reached it. One
damaged era file must not push the whole cluster's eras to the end of their range.
"""


class NodeView:
    """A node's view of itself and its peers, shared by all groups. Only `LeaseCore` writes it."""

    def __init__(
        self,
        params: LeaseParams,
        *,
        voters: VoterSet,
        era: int,
        era_durable: bool,
        sessions: SessionTable,
        rng: Rng,
        now_ns: int,
        tuning: TuningRecord | None = None,
    ) -> None:
        # No more than 29 attributes: Python 3.11 calls the methods of larger objects slowly.
        self.params = params
        self.rng = rng
        self.sessions = sessions
        self.counters: Counter[str] = Counter()
        self.era = era
        self.era_wanted = era if era_durable else era + 1
        self.era_durable = era_durable
        self.votes_from_ns = now_ns + params.longer(params.wait_after_ns(params.earlier_lease_ns))
        self.slow_until_ns = 0
        """Until when this node expects a time daemon to slow its clock down."""
        nodes = params.nodes or params.voters.members
        self.peers = {node: PeerView(node) for node in nodes if node != params.node_id}
        """All other nodes, whether or not they are in `voters`."""
        self.voters_next: VoterSet | None = None  # The stored pending set.
        self.voters_lost = False
        """True if this node has lost its voters file, and therefore does not vote."""
        self.beacon: SyncBeacon | None = None
        self.beacon_ns = now_ns
        self.fitness = FitnessTracker(params)
        self.standing = Placement({}, [], [])
        self.stopping = False
        self.length = LeaseLength(params, tuning, now_ns)
        self.beat_soon = False
        self.everywhere = False
        """True if datagrams go over every path, instead of in round robin."""
        self._search_until_ns = 0
        self.pace = HeartbeatTimer(params.heartbeat_ns, now_ns)
        self.use_voters(voters)
        self.pair = PeerSilenceTimer(params, now_ns) if params.two_node else None
        """Set while the two-node rules apply: always, or while this node is paired."""
        self.flaps = FlapWatch(self)
        self._request = 0
        self.pledge = NO_PLEDGE
        """This node's part in pledges, which `cluster.lease.pledges` keeps up to date."""

    def use_voters(self, voters: VoterSet) -> None:
        """Make `voters` the current voter set, for requesting, counting and casting votes."""
        self.voters = voters
        self.advertised_voters = AdvertisedVoters(voters.id, voters.members)
        self.voters_hash = voters.hash
        self.majority = voters.majority

    @property
    def is_voter(self) -> bool:
        """True if this node is a member of the current voter set."""
        voters = self.advertised_voters
        return self.params.node_id in voters.members and voters.id > NEWCOMER

    @property
    def quorum(self) -> Quorum:
        """The votes that this node needs for a lease."""
        params = self.params
        return quorum_of(
            params.node_id, self.voters.members, self.pledge, two_node=params.two_node
        )

    @property
    def ground(self) -> Ground:
        """The ground on which this node may hold leases."""
        return ground_of(self.pledge, two_node=self.params.two_node)

    # ---- alone with one peer ------------------------------------------------------------------

    def turn(self, now_ns: int) -> None:
        """Tell the two-node watch that the loop is running, and count late iterations."""
        if self.pair is not None:
            late = self.pair.turn(now_ns, votes=self.may_vote(now_ns))
            self.counters["turns_too_late"] += late

    def ticked(self, now_ns: int, beat_ns: int) -> None:
        """Tell the two-node watch that a tick is done, and when the next heartbeat is due."""
        if self.pair is not None:
            self.pair.ticked(now_ns, beat_ns)

    def next_tick_ns(self, now_ns: int, beat_ns: int) -> int:
        """Return when to tick next: at the heartbeat, or earlier if this node may be alone then.

        Call this after all effects have been carried out.
        """
        at_ns = None if self.pair is None else self.pair.wait(now_ns)
        return beat_ns if at_ns is None else min(at_ns, beat_ns)

    def on_peer_envelope(self, verdict: SessionVerdict, envelope: Envelope, now_ns: int) -> bool:
        """Record in two-node mode that the peer is alive, even if its session is unverified.

        Return True if this is the peer's first envelope after a gap.
        """
        if self.pair is None or verdict not in (SessionVerdict.ACT, SessionVerdict.HELLO):
            return False
        if self.pledge.to and not self.sessions.belongs_to(envelope.session, self.pledge.to):
            return False
        return self.pair.on_envelope(envelope, now_ns)

    def doubt(self, now_ns: int) -> None:
        """Restart the two-node silence timer, because the peer may be alive after all."""
        if self.pair is not None:
            self.pair.doubt(now_ns)

    def alone(self, group: int, now_ns: int, *, holding: bool) -> bool:
        """Return True if, in two-node mode, this node's own vote is enough for the group.

        The only peer must have been silent long enough, and missing carriers must not explain
        the silence.
        """
        return (
            self.pair is not None
            and (len(self.peers) == 1 or not self.params.two_node)
            and not self.fitness.has_only_dead_ports(group)
            and (
                not self.fitness.carrier(group)
                or would_hear_peer(self.fitness.groups[group], self.fitness.faults.dead)
            )
            and self.pair.alone(now_ns, holding=holding)
        )

    def outranked(self, group: int, epoch: int, now_ns: int) -> bool:
        """Return True if a peer is ACTIVE with a higher epoch.

        With a majority, that happens only if this node's clock has stopped. If an operator has
        told a gateway to run alone, `cluster.lease.pledges` decides instead of the epochs.
        """
        node, peer_epoch = self.active_peer(group, now_ns)
        if peer_epoch <= epoch:
            return False
        forced_ns = self.peers[node].forced_ns
        was_forced = forced_ns is not None and now_ns - forced_ns < 2 * self.params.longest_ns
        return self.pair is not None or not was_forced

    # ---- voting -------------------------------------------------------------------------------

    def needed(self, group: int, now_ns: int, *, holding: bool) -> int:
        """Return the number of votes needed for the group: a majority, or only this node's."""
        is_alone = self.alone(group, now_ns, holding=holding)
        return 1 if self.quorum.is_met([self.params.node_id], is_alone=is_alone) else self.majority

    def may_vote_for(self, peer: int) -> bool:
        """Return False if this node's vote is pledged to another gateway than `peer`."""
        return self.pledge.to in (0, peer)

    def may_vote(self, now_ns: int) -> bool:
        """Return True if this node may vote for a new lease.

        That needs a stored era, except in two-node mode: there the claimant, which has stored the
        era, is part of every later majority.
        """
        return (self.era_durable or self.pair is not None) and self.may_renew(now_ns)

    def may_vote_for_itself(self, now_ns: int) -> bool:
        """Return True if this node may vote for a new lease of its own (ADR 0014)."""
        return self.may_renew(now_ns) if self.pledge.diskless else self.may_vote(now_ns)

    @property
    def has_usable_era(self) -> bool:
        """True if this node's era is on disk, or an operator lets it claim without that."""
        return self.era_durable or self.pledge.diskless

    def may_renew(self, now_ns: int) -> bool:
        """Return True if this node is a voter that knows its voter set, past its start-up wait."""
        if not (self.era_durable or self.params.longest_is_stored):
            return False  # The next process would not wait until this one's grants have ended.
        return self.is_voter and not self.voters_lost and now_ns >= self.votes_from_ns

    def waives_era(self, ask: LeasePrepare | Propose, now_ns: int) -> bool:
        """Return True if this node answers the request whatever its own era is (ADR 0005).

        Eras only make the epochs of new leases grow. While some disk lags, the holder may be
        unable to win a new epoch, so its running lease is renewed under the old one.
        """
        if isinstance(ask, Propose) and ask.opened:
            is_needed = self._some_era_lags(now_ns)
        else:
            is_needed = self.pair is not None and not self.era_durable
        return is_needed and self.may_renew(now_ns) and self.credible(epoch_era(ask.epoch))

    def _some_era_lags(self, now_ns: int) -> bool:
        """Return True if this node or a reachable peer has not stored the newest era."""
        if not self.era_durable or self.era_wanted > self.era:
            return True
        for peer in self.peers.values():
            if peer.beat and peer.beat.era < self.era and self._is_reachable(peer, now_ns):
                return True
        return False

    def disks_prevent_election(self, group: int, now_ns: int) -> bool:
        """Return True if failed disks leave too few voters to elect the group's next holder."""
        if not self._some_era_lags(now_ns):
            return False
        if self.may_vote(now_ns):
            return not self.voters_ready(group, now_ns)
        # A vote that is pledged to this node cannot go to a successor.
        voting = self.voting_peers(now_ns)
        free = [peer for peer in voting if not peer.pledge.to]
        return len(free) < self.majority and all(peer.ground is Ground.MAJORITY for peer in free)

    def lacks_votes(self, node: int, now_ns: int) -> bool:
        """Return True if too few nodes vote to elect a peer, as during that peer's restart wait.

        A holder that runs alone would otherwise release the group to nobody.
        """
        target = self.peers[node]
        votes = target.votes
        if votes and (target.ground is not Ground.MAJORITY or self.ground not in WITHOUT_CONSENT):
            return False
        if self.ground is Ground.SILENCE and not self.params.two_node:
            return not votes  # Paired gateways ignore the witness.
        voting = self.voting_peers(now_ns)
        willing = sum(peer is target or peer.pledge.to in (0, node) for peer in voting)
        return willing + self.may_vote(now_ns) < self.majority

    def able(self) -> bool:
        """Return True if this node may hold groups: a voting gateway that is in service."""
        if not (self.params.gateway and self.is_voter and self.has_usable_era):
            return False
        # Without a majority, Raft cannot end the maintenance of a gateway that must run alone.
        is_out = self.params.node_id in self.standing.out and self.ground not in WITHOUT_CONSENT
        return not (self.stopping or is_out)

    def order(self, group: GroupParams) -> tuple[int, ...]:
        """Return the group's candidates, best first: the order from Raft, else the configured."""
        agreed = tuple(self.standing.orders.get(group.index, ()))
        return agreed if sorted(agreed) == sorted(group.order) else group.order

    def voters_ready(self, group: int, now_ns: int) -> bool:
        """Return True if enough reachable voters are ready to vote to grant the group's lease."""
        own = self.params.node_id
        ready = [peer.node_id for peer in self.voting_peers(now_ns) if peer.pledge.to in (0, own)]
        if self.may_vote_for_itself(now_ns):
            ready.append(own)
        return self.quorum.is_met(ready, is_alone=self.alone(group, now_ns, holding=False))

    def reaches_most_voters(self, now_ns: int) -> bool:
        """Return True if this node and its voting peers are a majority, whatever the pledges."""
        return len(self.voting_peers(now_ns)) + self.is_voter >= self.majority

    def claim_timeout_ns(self, now_ns: int) -> int:
        """Return how long a claim may take: two round trips, and a third after a refusal."""
        params = self.params
        trips_ns = [peer.typical_rtt_ns for peer in self.voting_peers(now_ns)]
        trip_ns = min(max(trips_ns, default=0), self.lease_ns)
        return max(params.step_ns, 3 * trip_ns + 2 * params.heartbeat_ns)

    def voting_peers(self, now_ns: int) -> list[PeerView]:
        """Return the reachable peers that vote in this node's voter set."""
        return [peer for peer in self.alive_peers(now_ns) if peer.votes and self.in_set(peer)]

    def counts(self, node: int) -> bool:
        """Return True if `node` is a member of the current voter set."""
        return node in self.voters.members

    def in_set(self, peer: PeerView) -> bool:
        """Return True if the peer is a member of our current voter set and uses the same set."""
        return (
            self.counts(peer.node_id)
            and peer.beat is not None
            and peer.beat.voters == self.advertised_voters
        )

    def advertised_era(self) -> int:
        """Return the era to advertise. It is 0 until ours is on disk, so that no peer adopts
        it.
        """
        return self.era if self.era_durable else 0

    def credible(self, era: int) -> bool:
        """Return True if a peer's era is not implausibly far ahead, so that it may be adopted."""
        eras = [p.beat.era for p in self.peers.values() if p.beat and self.counts(p.node_id)]
        eras.sort(reverse=True)
        # An era that a majority has reached cannot come from one damaged file.
        reached = eras[self.majority - 1] if len(eras) >= self.majority else 0
        return era <= max(self.era, reached) + ERA_LEAP_MAX

    def want_era(self, era: int) -> None:
        """Schedule raising our era to `era`, if it is plausible. It applies once it is on disk."""
        if era <= self.era_wanted:
            return
        if self.credible(era):
            self.era_wanted = era
        else:
            self.counters["eras_ignored"] += 1

    def next_epoch(self, group: int, floor: int) -> int | None:
        """Return a new epoch above `floor` and above every promise that the peers report.

        Return None if this node must first raise its era on disk.
        """
        top = floor
        era = self.era_wanted if self.pledge.diskless else self.era
        for peer in self.peers.values():
            if group in peer.groups and self.credible(epoch_era(peer.groups[group].promised)):
                top = max(top, peer.groups[group].promised)
        counter = 1
        if epoch_era(top) >= era:
            era = epoch_era(top)
            counter = epoch_counter(top) + 1
            if counter > COUNTER_MAX:
                era = era + 1
                counter = 1
        if era > self.era:
            self.want_era(era)
            if not self.pledge.diskless:
                return None
        return make_epoch(era, counter, self.params.node_id)

    # ---- the length of leases -----------------------------------------------------------------

    @property
    def has_fixed_lease(self) -> bool:
        """True while the partner's fixed waits must outlast this node's leases.

        That is so under the two-node rules, and while this node runs without the consent of a
        partner: no voter then knows how long its gate stays open.
        """
        is_unseen = self.pledge.falls_back and self.ground in WITHOUT_CONSENT
        return is_unseen or self.pair is not None

    @property
    def lease_ns(self) -> int:
        """The lease, except during heavy work."""
        if self.has_fixed_lease:
            return self.params.lease_ns
        return max(self.params.lease_ns, self.length.tuned_ns)

    @property
    def step_ns(self) -> int:
        """`LeaseParams.step_ns` for the tuned lease."""
        return min(self.lease_ns, self.params.lease_ns_max)

    def observe_delay(self, delay_ns: int, now_ns: int) -> None:
        """Record by how much a renewal or the loop was late, and lengthen the lease if needed."""
        if self.length.observe(delay_ns, now_ns):
            self.agree_on_length(now_ns)
            self.beat_soon = True

    def review_length(self, now_ns: int) -> None:
        """Take the round trips and the wanted leases into account, once per heartbeat."""
        if self.length.tuner is None:
            return
        voters = self.voting_peers(now_ns) if self.params.gateway else []
        trip_ns = max((peer.typical_rtt_ns for peer in voters), default=0)
        self.length.tuner.review(trip_ns, now_ns)
        self.agree_on_length(now_ns)

    def agree_on_length(self, now_ns: int) -> None:
        """Choose the lease from those that the nodes want.

        A stalled witness costs no lease while the gateways are a majority. It then counts
        only if its timers are fixed.
        """
        if self.length.tuner is None:
            return
        own = self.params.node_id
        targets: dict[int, WantedLease | None] = {own: self.length.tuner.wanted}
        for node, peer in self.peers.items():
            if peer.beat is not None and now_ns - peer.heard_ns < WANTED_NS:
                targets[node] = peer.report.wanted
        gateways = {node for group in self.params.groups for node in group.order}
        voting = {own} | {peer.node_id for peer in self.voting_peers(now_ns)}
        if len(voting & gateways) >= self.majority:
            for node in targets.keys() - gateways:
                if targets[node] is not None:
                    del targets[node]
        self.length.agree(targets)

    def lease_asked_ns(self, now_ns: int, *, opened: bool) -> int:
        """Return the lease duration to request: the maximum during heavy work, else the usual.

        A longer lease than every voter grants is shortened to what the running peers grant.
        """
        params = self.params
        if params.lease_ns > params.lease_ns_max:
            limits = [
                peer.report.longest_lease_ns
                for peer in self.peers.values()
                if peer.beat is not None and now_ns - peer.heard_ns < params.lease_ns
            ]
            return max(params.lease_ns_max, min([params.lease_ns, *limits]))
        if opened and now_ns < self.length.heavy_until_ns and not self.has_fixed_lease:
            return self.params.lease_ns_max
        return self.lease_ns

    def slowed(self, duration_ns: int, now_ns: int) -> int:
        """Return the least that the clock advances in a duration, if it is being slowed down."""
        if now_ns < self.slow_until_ns:
            return duration_ns * SLOWEST_PERCENT // 100
        return duration_ns

    def own_wait_ns(self, now_ns: int) -> int:
        """Return a wait that outlasts all grants of this node, also those before its start."""
        return max(self.params.wait_after_ns(0), self.params.shorter(self.votes_from_ns - now_ns))

    def cluster_wait_ns(self, now_ns: int) -> int:
        """Return a wait that outlasts all grants of this node and of the reachable peers."""
        peer_waits_ns = (peer.report.wait_ns for peer in self.alive_peers(now_ns))
        return max([self.own_wait_ns(now_ns), *peer_waits_ns])

    def wait_like_peers(self, now_ns: int) -> None:
        """Take the peers' wait if it is longer. A node without state files cannot know its own."""
        if (wait_ns := self.cluster_wait_ns(now_ns)) > self.own_wait_ns(now_ns):
            self.votes_from_ns = now_ns + self.params.longer(wait_ns)

    def next_request(self) -> int:
        """Return a new sequence number for a `Propose`."""
        self._request += 1
        return self._request

    # ---- who is there -------------------------------------------------------------------------

    def alive(self, node: int, now_ns: int) -> bool:
        """Return True if `node` is this node or sent a valid heartbeat within
        `REACHABLE_BEATS`."""
        if node == self.params.node_id:
            return True
        peer = self.peers.get(node)
        return peer is not None and self._is_reachable(peer, now_ns)

    def is_deaf(self, node: int) -> bool:
        """Return True if a peer kept sending for two leases without acknowledging a heartbeat.

        It takes the holder for dead and so still reports itself synced, but would miss a release.
        """
        peer = self.peers.get(node)
        if peer is None or peer.echoed_ns is None:
            return False
        return peer.heard_ns - peer.echoed_ns > 2 * self.lease_ns

    def unheard_by_successor(self, node: int) -> list[int]:
        """Return the nodes that a peer does not hear, if a move to it would fail for that reason.

        The peer must hear this node's release, and the grants of a majority.
        """
        own = self.params.node_id
        if self.is_deaf(node):
            return [own]
        beat = self.peers[node].beat
        if beat is None:
            return []
        names_others = any(other != own for other, _, _ in beat.echoes)
        if not (names_others or self.peers[node].multicast_arrives):
            return []  # `cluster.lease.unicast` may have removed the other nodes.
        limit_ns = UNHEARD_NS + 2 * self.params.lease_ns
        heard = {own, node} | {other for other, _, age_ns in beat.echoes if age_ns <= limit_ns}
        unheard = [voter for voter in self.voters.members if voter not in heard]
        return unheard if len(self.voters.members) - len(unheard) < self.majority else []

    def _is_reachable(self, peer: PeerView, now_ns: int) -> bool:
        """Return True if the peer's verified session was active within `REACHABLE_BEATS`."""
        heard_for_ns = REACHABLE_BEATS * self.params.heartbeat_ns
        return peer.beat is not None and now_ns - peer.heard_ns <= heard_for_ns

    def round_trip_at(self, node: int, now_ns: int) -> int | None:
        """Return the round trip to the peer if it was measured at exactly `now_ns`, else None.

        A trip that reaches back into the peer's silence has measured a stall, not the network.
        """
        peer = self.peers.get(node)
        if peer is None or peer.rtt_ns is None or peer.rtt_at_ns != now_ns:
            return None
        return peer.rtt_ns if now_ns - peer.rtt_ns >= peer.returned_ns else None

    def alive_peers(self, now_ns: int) -> list[PeerView]:
        """Return the peers that are reachable now."""
        return [peer for peer in self.peers.values() if self._is_reachable(peer, now_ns)]

    def can_carry(self, node: int, now_ns: int) -> bool:
        """Return True if `node` is reachable and reports that it may hold groups."""
        if node == self.params.node_id:
            return self.able()
        return self.alive(node, now_ns) and self.peers[node].able

    def synced(self, node: int, group: int, now_ns: int) -> bool:
        """Return True if `node` is ready to take the group (`cluster.lease.burden`).

        It must be reachable and have all flows, and no other such candidate may outdo it.
        """
        if not self.can_carry(node, now_ns):
            return False
        if node == self.params.node_id:
            if self.own_readiness(group, now_ns)[0]:
                return True
        elif (beat := self.peers[node].groups.get(group)) is None or beat.synced:
            return beat is not None
        comparison = self.comparison(group, now_ns)
        return comparison is not None and comparison.is_ready(node)

    def comparison(self, group: int, now_ns: int) -> Comparison | None:
        """Compare the group's candidates by their faults. Return None if none has any.

        Also return None while a reachable candidate has a fault but reports no burden. A node
        with a hard fault is then never ready, and all failing upstream checks count alike.
        """
        own = self.params.node_id
        fitness = self.fitness
        if group not in fitness.burdens:
            for peer in self.peers.values():
                if group in peer.burdens:
                    break
            else:
                return None
        burdens = {}
        synced = []
        for node in fitness.groups[group].order:
            if node == own:
                burdens[node] = fitness.burdens.get(group, NO_BURDEN)
                has_flows = self._own_synced(group, now_ns)
            else:
                peer = self.peers[node]
                beat = peer.groups.get(group)
                advertised = peer.burdens.get(group)
                faultless = beat is not None and beat.carrier and beat.upstream
                if advertised is None and not faultless and self._is_reachable(peer, now_ns):
                    return None
                burdens[node], has_flows = advertised or (
                    NO_BURDEN,
                    beat is not None and beat.synced,
                )
            if has_flows and self.can_carry(node, now_ns) and not self.is_deaf(node):
                synced.append(node)
        return Comparison(burdens, synced)

    def all_share(self, group: int) -> bool:
        """Return True if all candidates have this node's faults, which may last for months.

        Nothing then has to be compared, and this is much cheaper than `comparison`.
        """
        own = self.fitness.burdens.get(group)
        for node in self.fitness.groups[group].order:
            if node != self.params.node_id:
                advertised = self.peers[node].burdens.get(group)
                if advertised is None or advertised[0] != own:
                    return False
        return own is not None

    def _own_synced(self, group: int, now_ns: int) -> bool:
        """Return True if this node has the group's flows and the cluster's policy."""
        return self.own_sync(group, now_ns)[0] and not self.fitness.lacks_policy(group)

    def costs(self, group: GroupParams, now_ns: int) -> dict[int, int]:
        """Return the cost of each candidate's faults, by which ready candidates are ranked."""
        comparison = self.comparison(group.index, now_ns)
        if comparison is None:
            return {node: int(not self.sound(node, group.index, now_ns)) for node in group.order}
        return {node: burden.total.amount for node, burden in comparison.burdens.items()}

    def may_replace(self, node: int, holder: int, group: int, now_ns: int) -> bool:
        """Return True unless the faults of `node` forbid a planned move from `holder` to it."""
        comparison = self.comparison(group, now_ns)
        if comparison is not None and node in comparison.burdens:
            burden = comparison.burdens[node]
            held = comparison.burdens.get(holder)
            return not comparison.is_outdone(node) and (held is None or burden.may_replace(held))
        if node == self.params.node_id:
            return not self.fitness.why_not(group)
        beat = self.peers[node].groups.get(group)
        return beat is None or beat.carrier

    def readiness(self, node: int, holder: int, group: int, now_ns: int) -> tuple[bool, str]:
        """Return whether the group could be moved from `holder` to `node`, and why not."""
        is_own = node == self.params.node_id
        if is_own:
            ready, reason = self.own_readiness(group, now_ns)
        else:
            ready = (beat := self.peers[node].groups[group]).synced
            reason = beat.reason
        comparison = self.comparison(group, now_ns)
        if ready or comparison is None or not self.may_replace(node, holder, group, now_ns):
            return ready, reason
        if node in comparison.synced:
            return True, ""
        if is_own:
            return False, self.own_sync(group, now_ns)[1] or reason
        return False, self.why_unsynced(node, group)

    def own_handicap(self, holder: int, group: int, now_ns: int) -> str:
        """Describe this node's fault in the group, unless `holder` has the same faults."""
        fault = self.fitness.why_not(group) or self.fitness.upstream(group)
        comparison = self.comparison(group, now_ns) if fault else None
        if comparison is None or self.fitness.lacks_policy(group):
            return fault
        return "" if comparison.burdens.get(holder) == self.fitness.burdens[group] else fault

    def why_unsynced(self, node: int, group: int) -> str:
        """Return why a peer is not synced. Its heartbeat names a fault instead, if it has one."""
        peer = self.peers[node]
        if (beat := peer.groups.get(group)) is None:
            return "it reports nothing for this group"
        if beat.carrier or group not in peer.burdens or peer.burdens[group][1]:
            return beat.reason
        return "it lacks flows or the cluster's policy"

    def active_peer(self, group: int, now_ns: int) -> tuple[int, int]:
        """Return (node, epoch) of the reachable ACTIVE peer with the highest epoch, or (0, 0)."""
        found = 0, 0
        for peer in self.peers.values():
            beat = peer.groups.get(group)
            if beat is not None and beat.active > found[1] and self._is_reachable(peer, now_ns):
                found = peer.node_id, beat.active
        return found

    def peer_counts_our_lease(self, group: int, now_ns: int) -> bool:
        """Return True if a reachable peer's acceptor counts a lease of this node as running."""
        beats = (peer.groups.get(group) for peer in self.alive_peers(now_ns))
        return any(beat is not None and beat.holder == self.params.node_id for beat in beats)

    # ---- own syncd ----------------------------------------------------------------------------

    def syncd_silent_ns(self, now_ns: int) -> int:
        """Return the age of hafw-syncd's last beacon if the next is overdue, else 0."""
        late = self.beacon is None or now_ns >= self.beacon_overdue_ns()
        return max(1, now_ns - self.beacon_ns) if late else 0

    def beacon_overdue_ns(self) -> int:
        """Return the first instant at which hafw-syncd counts as silent without a new beacon."""
        return self.beacon_ns + self.beacon_lifetime_ns()

    def beacon_lifetime_ns(self) -> int:
        """Return for how long a report of hafw-syncd counts."""
        return self.params.rest_beacon_ns + BEACONS_STALE * self.params.beacon_ns + 1

    def on_beacon(self, beacon: SyncBeacon, now_ns: int) -> None:
        """Store hafw-syncd's beacon, and send a heartbeat soon if the sync state has changed."""
        old = self.beacon
        self.beacon = beacon
        self.beacon_ns = now_ns
        if old is None or old.synced != beacon.synced:
            self.beat_soon = True

    def on_faults(self, faults: OwnFaults | BlockedReported, now_ns: int) -> None:
        """Update this node's fitness, and send a heartbeat soon.

        Only a change of carrier restarts the two-node silence timer. Otherwise a flapping upstream
        check would keep a node from ever being alone.
        """
        dead = self.fitness.faults.dead
        self.fitness.take(faults)
        self.beat_soon = True
        if self.fitness.faults.dead != dead:
            self.doubt(now_ns)

    def compare_routes(self, now_ns: int) -> None:
        """Compare this node's default routes and faults with the peers', once per heartbeat."""
        fitness = self.fitness
        if fitness.compares_routes:
            peers = self.alive_peers(now_ns)
            is_changing = fitness.settling.is_recent(now_ns) and not self._files_agree(now_ns)
            fitness.compare(
                {peer.node_id: peer.routes for peer in peers},
                {peer.node_id: peer.report.group_routes for peer in peers},
                only_known=is_changing,
            )
        for group, burden in fitness.burdens.items():
            for peer in self.peers.values():
                if group in peer.burdens and peer.burdens[group][0] == burden:
                    fitness.mark_shared(group)

    def on_files_changed(self, now_ns: int) -> None:
        """Excuse the faults that peers may share. Call this before their new burdens are known."""
        groups = {group for peer in self.peers.values() for group in peer.burdens}
        faults = {group: self.fitness.identities(group) for group in groups}
        self.fitness.settling.excuse(faults, now_ns)

    def settle(self, now_ns: int) -> None:
        """Advance the settling after a change of cluster.yaml, once per heartbeat."""
        self.fitness.settle(agreed=self._files_agree(now_ns), now_ns=now_ns)

    def _files_agree(self, now_ns: int) -> bool:
        """Return True if all reachable peers run this node's file, as far as they tell."""
        digests = {peer.report.files_digest for peer in self.alive_peers(now_ns) if peer.beat}
        return digests <= {0, self.params.files_digest}

    def sound(self, node: int, group: int, now_ns: int) -> bool:
        """Return True if `node` is reachable and all its upstream checks for the group pass."""
        if node == self.params.node_id:
            return not self.fitness.upstream(group)
        beat = self.peers[node].groups.get(group) if self.alive(node, now_ns) else None
        return beat is not None and beat.upstream

    def own_readiness(self, group: int, now_ns: int) -> tuple[bool, str]:
        """Return whether this node has no hard fault and is synced, and the reason if not."""
        fault = self.fitness.why_not(group)
        return (False, fault) if fault else self.own_sync(group, now_ns)

    def own_sync(self, group: int, now_ns: int) -> tuple[bool, str]:
        """Return whether the local hafw-syncd reports the group synced, and the reason if not."""
        if not self.params.gateway:
            return False, "a witness"
        if self.beacon is None or self.syncd_silent_ns(now_ns):
            return False, "syncd silent"
        if group in self.fitness.outdated:
            return False, POLICY_OUTDATED().text
        if group not in self.beacon.synced:
            known = self.fitness.groups.get(group)
            if known is not None and self.params.node_id not in known.order:
                return False, "no candidate"
        synced = self.beacon.synced.get(group, False)
        reason = "" if synced else self.beacon.reasons.get(group, "syncd gives no reason")
        return synced, reason[:REASON_CHARS_MAX]

    def applied(self, position: Position) -> bool:
        """Return True if the local hafw-syncd has applied a peer's stream up to `position`."""
        return self.beacon is not None and any(
            seen.sender_id == position.sender_id
            and seen.session == position.session
            and seen.seq >= position.seq
            for seen in self.beacon.applied
        )

    # ---- sending ------------------------------------------------------------------------------

    def on_multicast_received(self, peers: frozenset[int]) -> None:
        """Store whose multicast arrives over every path, for the next heartbeat to report."""
        for peer in self.peers.values():
            peer.multicast_arrives = peer.node_id in peers

    def choose_paths(self, now_ns: int, *, rests: bool = False) -> None:
        """Use all paths, and unicast copies, if a peer has recently stopped acknowledging us.

        An acknowledgement normally arrives up to two heartbeats after the heartbeat it echoes.
        Unicast resumes early enough to renew the lease even if all multicast stops at once. The
        rare heartbeats of a node that `rests` always use all paths.
        """
        beat_ns = self.params.heartbeat_ns
        doubt_ns = UNACKED_BEATS * beat_ns
        late_ns = min(doubt_ns, self.params.lease_ns - beat_ns) - beat_ns // 2
        search_ns = ALL_PATHS_LEASES * self.params.step_ns
        for peer in self.peers.values():
            if peer.echoed_ns is not None and doubt_ns < now_ns - peer.echoed_ns < search_ns:
                self._search_until_ns = now_ns + search_ns
            if peer.echoed_ns is None or now_ns - peer.echoed_ns > late_ns:
                peer.unicast_until_ns = now_ns + search_ns
            peer.needs_unicast = (
                self.pair is not None  # Two-node mode acts on silence, so it saves no copy.
                or now_ns < peer.unicast_until_ns
                or self.params.node_id not in peer.report.multicast_from
            )
        is_paired = self.ground is Ground.SILENCE and not self.params.two_node
        self.everywhere = rests or is_paired or now_ns < self._search_until_ns

    def echoes(self, now_ns: int) -> list[Echo]:
        """Return the round trips for a heartbeat."""
        echoes = [
            (peer.node_id, peer.beat_seq, now_ns - peer.beat_ns)
            for peer in self.peers.values()
            if peer.beat is not None
        ]
        for peer in self.peers.values():
            if peer.silence_echoes and len(echoes) < ECHOES_MAX:
                peer.silence_echoes -= 1
                seq, arrived_ns = peer.before_silence
                echoes.insert(0, (peer.node_id, seq, now_ns - arrived_ns))
        return echoes

    def report(
        self, now_ns: int, *, terms: int, stall: StallReport | None, contested: tuple[int, ...]
    ) -> NodeReport:
        """Return what a heartbeat says about this node."""
        params = self.params
        fitness = self.fitness
        heard = [peer.node_id for peer in self.peers.values() if peer.multicast_arrives]
        wait_ns = self.own_wait_ns(now_ns)
        has_long_leases = wait_ns > params.restart_wait_ns
        burdens = {}
        if params.gateway:
            for group, burden in fitness.burdens.items():
                burdens[group] = burden, self._own_synced(group, now_ns)
        return NodeReport(
            multicast_from=tuple(heard),
            terms=terms,
            longest_lease_ns=params.longest_ns if has_long_leases else 0,
            wait_ns=wait_ns if has_long_leases else 0,
            pledge=self.pledge,
            lease_ns=params.lease_ns if params.may_take_over_alone else 0,
            stall=stall,
            contested=contested,
            revision=fitness.revision if contested else 0,
            routes=fitness.routes if params.gateway else NO_ROUTES,
            group_routes=fitness.group_routes if params.gateway else NO_ROUTES,
            files_digest=params.files_digest if params.gateway else 0,
            burdens=burdens,
            marks_answers=params.gateway,
            spares_arp=params.gateway,
            reannouncements=self.counters["reannouncements"],
            wanted=None if self.length.tuner is None else self.length.tuner.wanted,
        )

    def send_heartbeat(self, messages: list[Message]) -> tuple[int, list[SendEnvelope]]:
        """Return the sequence number of a new heartbeat, and the effects that send it."""
        seq = self.sessions.next_seq()
        params = self.params
        if not params.unicast:
            return seq, [self._envelope(0, seq, messages)]
        return seq, [self._envelope(n, seq, messages_for(n, messages, params)) for n in self.peers]

    def send(self, to: int, *messages: Message) -> SendEnvelope:
        """Return an effect that sends the messages in a new envelope to `to` (0 for all)."""
        return self._envelope(to, self.sessions.next_seq(), list(messages))

    def _envelope(self, to: int, seq: int, messages: list[Message]) -> SendEnvelope:
        """Return an effect that sends the messages under this sequence number."""
        heard = self.sessions.heard()
        if to and self.params.unicast:
            heard = [entry for entry in heard if entry.node == to]
        return SendEnvelope(
            to,
            Envelope(
                session=self.sessions.own,
                seq=seq,
                to=to,
                voters_id=self.voters.id,
                voters_hash=self.voters_hash,
                heard=heard,
                messages=messages,
            ),
            everywhere=self.everywhere,
            multicast_only=frozenset() if to else self.multicast_only(),
        )

    def multicast_only(self) -> frozenset[int]:
        """Return the peers that need no unicast copy of a datagram for all nodes."""
        return frozenset([node for node, peer in self.peers.items() if not peer.needs_unicast])


class FlapWatch:
    """One node's flap detection for all its groups, merged with the damping that peers report."""

    def __init__(self, view: NodeView) -> None:
        self._view = view
        self._own = view.params.node_id
        self._params = view.params.damping
        self._groups: dict[int, tuple[tuple[int, ...], Damping]] = {}
        self._cleared: dict[int, int] = {}
        self._checked_ns = self._listening_ns = 0
        self.configure()

    def configure(self) -> None:
        """Watch the view's groups. Losses are kept unless the settings of damping have changed."""
        params = self._view.params
        kept = self._groups if params.damping == self._params else {}
        self._params = params.damping
        self._groups = {}
        for group in params.groups:
            if params.damping is not None and self._own in group.order:
                damping = kept[group.index][1] if group.index in kept else Damping(params.damping)
                damping.keep_only(group.order)
                self._groups[group.index] = group.order, damping

    @property
    def watches(self) -> bool:
        """True if damping is enabled and this node is a candidate of at least one group."""
        return bool(self._groups)

    # ---- seeing -------------------------------------------------------------------------------

    def on_heartbeat(self, peer: PeerView, now_ns: int) -> None:
        """Record the peer's fitness for each group from its latest heartbeat."""
        for index, (order, _) in self._groups.items():
            beat = peer.groups.get(index)
            if beat is None or peer.node_id not in order:
                continue
            fault = "" if beat.upstream else NO_UPSTREAM
            fault = fault if beat.carrier else beat.reason
            advertised = peer.burdens.get(index)
            burden = advertised[0] if advertised else NO_BURDEN
            self._weigh(peer.node_id, index, fault, burden, now_ns)

    def on_restart(self, node: int, now_ns: int) -> None:
        """Count a restart of the peer's hafw-leased as a loss in each of its groups."""
        for order, damping in self._groups.values():
            if node in order:
                self._observe(damping, node, LEASED_RESTARTED, now_ns)

    def check(self, running: Mapping[int, int], now_ns: int) -> None:
        """Record this node's own fitness and the peers that are silent. Called at each heartbeat.

        Silence does not count while our own loop was stalled or all peers are silent, since the
        fault may be ours. Nor does it count for a node whose lease still runs; `running` maps each
        group to that node.
        """
        view = self._view
        params = self._view.params
        if now_ns - self._checked_ns > 2 * params.heartbeat_ns:
            self._listening_ns = now_ns
        self._checked_ns = now_ns
        silent = [
            node
            for node, peer in view.peers.items()
            if peer.beat is not None
            and now_ns - max(peer.heard_ns, self._listening_ns) > view.lease_ns
        ]
        deaf = len(silent) == len(view.peers) > 1
        for index, (order, damping) in self._groups.items():
            self.check_own(index, now_ns)
            for node in silent:
                if node in order and not deaf and running.get(index) != node:
                    self._observe(damping, node, SILENT, now_ns)

    def check_own(self, group: int, now_ns: int) -> None:
        """Record this node's own fitness for a group."""
        if group not in self._groups:
            return
        fitness = self._view.fitness
        burden = fitness.burdens.get(group)
        fault = (fitness.why_not(group) or fitness.upstream(group)) if burden else ""
        self._weigh(self._own, group, fault, burden or NO_BURDEN, now_ns)

    def listened_until(self, at_ns: int) -> None:
        """Record that the loop was not stalled until `at_ns`, although it sent no heartbeat."""
        self._checked_ns = max(self._checked_ns, at_ns)

    def apply_resets(self, cleared: dict[int, int]) -> None:
        """Reset the losses of each node whose reset counter in the Raft state has grown."""
        for node, times in cleared.items():
            if times > self._cleared.get(node, 0):
                for _, damping in self._groups.values():
                    damping.clear(node)
        self._cleared = dict(cleared)

    def _weigh(self, node: int, group: int, fault: str, burden: Burden, now_ns: int) -> None:
        """Record a node's fault as far as it is its own, and withdraw losses that are shared."""
        damping = self._groups[group][1]
        cost = burden.total.amount
        is_worse = bool(fault) and not self._is_lightest(node, group, now_ns)
        if not damping.is_to_blame(node, cost, is_worse=is_worse):
            fault = ""
        self._observe(damping, node, fault, now_ns, cost)
        for suspect in damping.unproven():
            comparison = self._view.comparison(group, now_ns)
            if comparison is not None and comparison.is_shared(suspect):
                damping.withdraw(suspect, comparison.burdens[suspect].total.amount)

    def _is_lightest(self, node: int, group: int, now_ns: int) -> bool:
        """Return True if no candidate is better off than the node, so its faults are no loss."""
        fitness = self._view.fitness
        if self._view.all_share(group):
            return True
        if group in fitness.waived or fitness.settling.excused.get(group):
            return True  # The nodes may weigh the same fault by different files.
        comparison = self._view.comparison(group, now_ns)
        return comparison is not None and comparison.is_lightest(node)

    def _observe(
        self, damping: Damping, node: int, fault: str, now_ns: int, cost: int = 0
    ) -> None:
        """Record a node's fault for one group, unless it is drained or in maintenance."""
        standing = self._view.standing
        if node in standing.last or node in standing.out:
            damping.excuse(node)
        elif damping.observe(node, fault, now_ns, cost):
            self._view.counters["nodes_damped"] += 1

    # ---- telling ------------------------------------------------------------------------------

    def advertised(self, group: int, now_ns: int) -> list[int]:
        """Return the nodes that this node itself damps for the group, to list in a heartbeat."""
        return list(self.seen(group, now_ns))

    def seen(self, group: int, now_ns: int) -> dict[int, DampedState]:
        """Return the nodes that this node itself damps for the group, with their damping state."""
        known = self._groups.get(group)
        return {} if known is None else known[1].damped(now_ns)

    def damped(self, group: int, now_ns: int) -> set[int]:
        """Return the nodes that this node or any reachable peer damps for the group."""
        return {*self.seen(group, now_ns), *self.told_by(group, now_ns)}

    def told_by(self, group: int, now_ns: int) -> dict[int, list[int]]:
        """Map each node that peers damp for the group to the list of those peers."""
        found: dict[int, list[int]] = {}
        for peer in self._view.alive_peers(now_ns):
            beat = peer.groups.get(group)
            for node in () if beat is None else beat.damped:
                found.setdefault(node, []).append(peer.node_id)
        return found
