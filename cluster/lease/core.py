"""The lease core of one node: PaxosLease for every group, in one pure state machine.

At most one node is ACTIVE for each group (ADR 0005), for these reasons:

1. A voter that granted a lease of T grants none to another node for T(1+ε) (`acceptor`).
2. A holder uses T(1-ε), counted from when it *sent* the granted request (`proposer`).
3. A voter votes for nobody for M(1+ε) after it starts. It also refuses every epoch of an era below
   its own, which it raised and stored on disk first (this module). M exceeds the longest lease
   that the voter may have granted, also under an earlier cluster.yaml (ADR 0005).
4. The gate takes absolute deadlines, so an effect that is carried out late can only end early.
5. Only the holder releases a lease, for its own epoch, and after closing its announce gate.
6. A group that leaves cluster.yaml keeps its acceptor, so a voter that gets the group back still
   honours its grants and promises (this module).
7. Native renewals follow rules 1 and 2, and are applied before anything else happens (`steady`).
8. A gateway's own vote is enough only while every majority must include it (`pledges`).
   An operator or the fallback can waive that, and the wire is then asked first (`look`).

A stand-in opens only the accept deadline, and so is never ACTIVE (`stand_in`).

None of these depends on T, so each request may have another length (`tuning`).

`handle` applies one event and `tick` the passing of time. Both return effects in the order in
which they must be carried out, and `deadline` says when to tick next.

All messages travel in envelopes (`wire`), and only those from a verified session count
(`session`). If an envelope names another voter set, only two kinds of message in it count: the
heartbeat, which shows how the sets succeed each other (`voters`), and releases, which describe the
sender's own gate.

An epoch of a higher era than ours is answered only after that era is on our disk. The era is
raised as soon as a heartbeat shows a higher one, so a claim seldom waits for a disk. The renewal
of a running lease never does (`NodeView.waives_era`, ADR 0005).
"""

from __future__ import annotations

from typing import assert_never

from msgspec.structs import replace

from cluster.lease.events import (
    NEWCOMER,
    NS_PER_MS,
    BlockedReported,
    Effect,
    EnvelopeReceived,
    EraFailed,
    EraPersisted,
    Event,
    GroupParams,
    HeavyWorkUntil,
    HolderSilent,
    LeaseParams,
    LogEvent,
    LookResult,
    MoveRequested,
    MulticastReceived,
    OwnFaults,
    PersistEra,
    PersistTuning,
    PlacementChanged,
    PulsesAllowed,
    Reconfigured,
    ReplyVoters,
    RevisionReported,
    Rng,
    RunAloneRequested,
    SignsOfLife,
    StandInCarried,
    StopRequested,
    SyncdMessageReceived,
    TuningRecord,
    UnreadableDatagram,
    VoterChangeRequested,
    VoterRecord,
    VotersFailed,
    VotersPersisted,
)
from cluster.lease.group import GroupCore, Vote
from cluster.lease.lockout import LockoutWatch
from cluster.lease.move_requests import MoveRouter
from cluster.lease.pledges import Pledges
from cluster.lease.session import SessionTable, SessionVerdict
from cluster.lease.stalls import StallWatch
from cluster.lease.stand_in import StandIns
from cluster.lease.steady import SteadyState
from cluster.lease.tuning import WAITS, Tuner
from cluster.lease.view import NodeView, PeerView
from cluster.lease.voters import VoterChange
from cluster.lease.wire import (
    Beat,
    Envelope,
    ForwardedMove,
    LeaseNack,
    LeasePrepare,
    LeaseRelease,
    Message,
    MoveAnswer,
    Propose,
)
from hafw.base.human import epoch_era
from hafw.base.ipc.messages import (
    NearlySynced,
    NewEpochRequest,
    Placement,
    PolicyInspects,
    PositionReply,
    SyncBeacon,
)

ERA_RETRY_MS = 1000
ERA_STALL_MS = 2000
"""A write of the era file that takes longer counts as failed until it ends."""
BEATS_SENT_MAX = 64
SESSION_ID_BITS = 63
CUT_OFF_NS = 1_000_000_000
"""A peer that has been silent for longer may have missed flows without knowing it."""
SLOW_NS = 10_000_000_000
"""How long leases stay short after the clock has last lost time."""
SILENCE_ECHOES = 3
"""How many heartbeats tell a peer that has returned for how long it was silent."""


class LeaseCore:
    """The pure state machine that elects the holder of every group on one node.

    The caller feeds it events and the time, and carries out the returned effects in order.
    """

    def __init__(
        self,
        params: LeaseParams,
        *,
        era: int,
        era_durable: bool,
        rng: Rng,
        now_ns: int,
        standing: Placement | None = None,
        record: VoterRecord | None = None,
        tuning: TuningRecord | None = None,
    ) -> None:
        """Create the core at the start of the process. Voting begins M(1+ε) after `now_ns`.

        `era` is the value from the era file, plus one if the raised era is on disk
        (`era_durable`). `record` is the content of the voters file, and defaults to the founding
        set. `tuning` is the last `PersistTuning` of an earlier process.
        """
        assert params.lease_ns_max <= params.restart_wait_ns
        sessions = SessionTable(
            params.node_id, lambda: rng.randrange((1 << SESSION_ID_BITS) - 1) + 1
        )
        self.params = params
        record = record or VoterRecord(params.voters)
        self.view = NodeView(
            params,
            voters=record.current,
            era=era,
            era_durable=era_durable,
            sessions=sessions,
            rng=rng,
            now_ns=now_ns,
            tuning=tuning,
        )
        if standing is not None:
            self.view.standing = standing
        self.groups = {group.index: GroupCore(group, self.view) for group in params.groups}
        self.view.voters_lost = record.lost
        self._removed: dict[int, GroupCore] = {}
        """The groups that have left cluster.yaml since the start. They neither vote nor claim."""
        self._acceptors = [group.acceptor for group in self.groups.values()]
        """The acceptors of all groups, including the removed ones."""
        self.voters = VoterChange(record, self.view, self._acceptors)
        self._pledges: Pledges | None = None
        if params.pledges is not None:
            self._pledges = Pledges(
                params.pledges, self.view, self.groups, self._acceptors, self.voters, now_ns
            )
        self.era_error = ""
        """Why the era file could not be written, or empty."""
        self.wrong_voters_ns: int | None = None
        """When a peer last used a different voter set with the same id as ours."""
        self.duplicate_id_ns: int | None = None
        """When another process with this node's id last sent a datagram."""
        self._persisting = False
        self._era_stalls_ns = now_ns
        self._era_retry_ns = now_ns
        self._exit_by_ns = now_ns
        self._beats_sent: dict[int, int] = {}
        self._awaiting_era: dict[tuple[int, int], LeasePrepare | Propose] = {}
        self._asks = MoveRouter(self.view, self.groups)
        waits = Tuner(WAITS, tuning.wait if tuning else None, now_ns)
        self.stand_ins = StandIns(self.view, self.groups, waits)
        self.steady = SteadyState(self.view, self.groups, self.voters, self._asks, self.stand_ins)
        self.stalls = StallWatch(self.view, self.groups)
        self.lockout = LockoutWatch(self.view, self.groups)

    # ---- the machine --------------------------------------------------------------------------

    def handle(self, event: Event, *, now_ns: int) -> list[Effect]:
        """Apply one event and return the effects, in the order they must be carried out.

        `now_ns` must be read after the event happened and before any effect is carried out.
        """
        self.notice_stall(now_ns)
        self.steady.catch_up()
        self.view.turn(now_ns)
        effects = self._expire(now_ns)
        match event:
            # This is the common case. A pattern with fields is four times slower.
            case EnvelopeReceived():
                effects += self._on_envelope(event.sender, event.envelope, now_ns)
            case SyncdMessageReceived():
                effects += self._on_syncd(event.message, now_ns)
            case HolderSilent():
                effects += self.stand_ins.on_silent(event, now_ns)
            case SignsOfLife():
                self.stand_ins.on_signs(event, now_ns)
            case StandInCarried(index):
                self.stand_ins.on_carried(index, now_ns)
            case PolicyInspects(inspects):
                self.stand_ins.inspects = inspects
            case EraPersisted(era):
                effects += self._on_era(era, now_ns)
            case EraFailed(_, error):
                self._persisting = False
                self._era_retry_ns = now_ns + ERA_RETRY_MS * NS_PER_MS
                effects += self._on_era_failed(error)
            case VotersPersisted(record):
                self.voters.on_persisted(record)
                self._wake_pledges()
            case VotersFailed(error):
                self.voters.on_failed(error, now_ns)
                effects.append(LogEvent("voters_write_failed", (("error", error),)))
            case VoterChangeRequested(token, voters):
                effects.append(ReplyVoters(token, self.voters.ask(voters)))
            case RunAloneRequested():
                effects.append(ReplyVoters(event.token, self._run_alone(event, now_ns)))
            case MoveRequested(token, request):
                effects += self._asks.on_move(token, request, now_ns)
            case OwnFaults() | BlockedReported():
                effects += self._on_faults(event, now_ns)
            case Reconfigured():
                effects += self._reconfigure(event, now_ns)
            case UnreadableDatagram():
                self._on_unreadable(now_ns)
            case LookResult():
                if event.group in self.groups:
                    effects += self.groups[event.group].look.on_result(event, now_ns)
            case MulticastReceived(peers):
                self.view.on_multicast_received(peers)
            case PulsesAllowed(settings):
                self.steady.settings = settings
            case PlacementChanged(standing):
                if set(standing.last) - set(self.view.standing.last):
                    for group in self.groups.values():
                        group.handover.on_drain()
                self.view.standing = standing
                self.view.flaps.apply_resets(standing.cleared)
                for index, epoch, age_ms in standing.moves:
                    if index in self.groups:
                        self.groups[index].handover.recent.add(epoch, now_ns - age_ms * NS_PER_MS)
            case HeavyWorkUntil(until_ns):
                self.view.length.heavy_until_ns = until_ns
                self.view.beat_soon = True  # Renew now, with the new lease duration.
            case RevisionReported(revision):
                self.view.fitness.revision = revision
            case StopRequested():
                return effects + self._stop(now_ns)
            case _:
                assert_never(event)
        return effects + self._tick(now_ns, has_read_input=False)

    def tick(self, *, now_ns: int) -> list[Effect]:
        """Advance the timers and return the effects. This is cheap, and safe at any time.

        The caller first passes the datagrams that have arrived to `handle`.
        """
        self.notice_stall(now_ns)
        self.steady.catch_up()
        return self._tick(now_ns, has_read_input=True)

    def notice_stall(self, now_ns: int) -> None:
        """Record that the loop runs, and a stall if it has not run for too long."""
        self.stalls.on_turn(now_ns, self.steady.pulsed_ns())

    def notice_slew(self, gain_ns: int, *, now_ns: int) -> list[Effect]:
        """Correct the leases for time that a time daemon has added to the clock, or taken from it.

        The caller does this before it passes the input that has arrived meanwhile. A voter's
        promises are extended by each gain. A holder cannot wait for each loss, because its gate
        must close in time while it is frozen. It therefore assumes the slowest clock.
        """
        view = self.view
        self.steady.catch_up()
        if gain_ns > 0:
            self._extend_promises(gain_ns, now_ns)
            return []
        was_slow = now_ns < view.slow_until_ns
        view.slow_until_ns = now_ns + SLOW_NS
        if was_slow:
            return []
        effects: list[Effect] = []
        for group in self.groups.values():
            effects += group.shorten_lease(-gain_ns, now_ns)
        self.steady.review(now_ns)  # This cancels an order for pulses with the longer lease.
        return effects

    def _extend_promises(self, gain_ns: int, now_ns: int) -> None:
        """Extend every wait for another node's lease, unless it would be over without the gain."""
        view = self.view
        unslewed_ns = now_ns - gain_ns
        for acceptor in self._acceptors:
            if acceptor.until_ns > unslewed_ns:
                acceptor.until_ns += gain_ns
        if view.votes_from_ns > unslewed_ns:
            view.votes_from_ns += gain_ns
        if self.voters.settles_ns is not None and self.voters.settles_ns > unslewed_ns:
            self.voters.settles_ns += gain_ns
        if view.pair is not None:
            view.pair.postpone(gain_ns)

    def _tick(self, now_ns: int, *, has_read_input: bool) -> list[Effect]:
        """Advance the timers, once the native renewals have been applied."""
        view = self.view
        pace = self.view.pace
        view.turn(now_ns)
        effects: list[Effect] = []
        if self._pledges is not None:
            effects += self._pledges.tick(now_ns)
        effects += self._change_voters(now_ns)
        if not self.stand_ins.idle:
            effects += self.stand_ins.tick(now_ns)
        for group in self.groups.values():
            effects += group.tick(now_ns)
        if view.beat_soon:
            view.beat_soon = False
            if not self.steady.rests:  # Any news ends the rest, and is then sent at once.
                pace.soon(now_ns)
        reads_backlog = False
        if view.pair is not None:
            reads_backlog = view.pair.reads_backlog(now_ns, has_read_input=has_read_input)
            holding = any(group.active for group in self.groups.values())
            if view.pair.retry_due(now_ns, holding=holding):
                pace.immediately(now_ns)
        if pace.unsent and not reads_backlog:
            for node, grant in pace.owed(now_ns, follows=self._follows()):
                effects.append(view.send(node, grant))
        self.steady.review(now_ns)
        if now_ns >= pace.next_ns and not (reads_backlog and self._follows()):
            effects += self._beat(now_ns)
        view.ticked(now_ns, pace.due_ns)
        return effects + self._raise_era(now_ns)

    def deadline(self, *, now_ns: int) -> int:
        """Return when `tick` must be called next. Call this after carrying out all effects.

        A shell that allows pulses must also observe `SteadyState.deadline`.
        """
        first_ns = self.view.next_tick_ns(now_ns, self.view.pace.next_ns)
        pledge_ns = None if self._pledges is None else self._pledges.deadline()
        if pledge_ns is not None:
            first_ns = min(first_ns, pledge_ns)
        if not self.stand_ins.idle:
            first_ns = self.stand_ins.deadline(first_ns)
        change_ns = self.voters.deadline()
        if change_ns is not None and change_ns > now_ns:
            first_ns = min(first_ns, change_ns)
        for group in self.groups.values():
            if self.steady.rests:
                first_ns = group.deadline_at_rest(first_ns)
            else:
                first_ns = group.deadline(now_ns, first_ns)
        return first_ns

    def may_exit(self, *, now_ns: int) -> bool:
        """Return True once a node that was asked to stop is no longer needed by the others.

        The caller then passes `StopRequested` again, which sends the last heartbeat.
        """
        if self._pledges is not None:
            return self._pledges.may_exit(now_ns)
        return now_ns >= self._exit_by_ns or not self._peer_needs_vote(now_ns)

    def _peer_needs_vote(self, now_ns: int) -> bool:
        """Return True if the other of two nodes is ready for a group that it does not hold yet.

        Without our vote, it could claim the group only after a whole lease of silence.
        """
        view = self.view
        return view.may_vote(now_ns) and any(
            view.synced(node, group.index, now_ns)
            for group in self.params.groups
            if not view.active_peer(group.index, now_ns)[0]
            for node in group.order
        )

    def _stop(self, now_ns: int) -> list[Effect]:
        """Release all leases, and tell the peers that this node is stopping."""
        effects: list[Effect] = []
        self.view.stopping = True
        self._exit_by_ns = now_ns + self.params.step_ns
        for group in self.groups.values():
            effects += group.stop(now_ns)
        effects += self.stand_ins.tick(now_ns)
        if self._pledges is not None:
            self._pledges.leave(now_ns)
            effects += self._pledges.tick(now_ns)
        self.steady.review(now_ns)
        return effects + self._beat(now_ns)

    def _run_alone(self, request: RunAloneRequested, now_ns: int) -> str:
        """Make this node the sole voter. Return why that is refused, or an empty string."""
        if self._pledges is None:
            return "with quorum: two-node, a gateway continues alone without a command"
        # A claim that has its votes may skip its look even if the permission is refused.
        held_back = [
            group for group in self.groups.values() if group.look.is_only_obstacle(now_ns)
        ]
        refusal = self._pledges.force_refusal(now_ns)
        if refusal and not held_back:
            return refusal
        if request.dry_run:
            return ""
        if not refusal:
            self._pledges.force()
        for group in held_back if refusal else self.groups.values():
            group.look.waive()
        return ""

    def _on_unreadable(self, now_ns: int) -> None:
        """Take evidence about another gateway that no shared key vouches for."""
        self.view.doubt(now_ns)
        if self._pledges is not None:
            self._pledges.on_unreadable(now_ns)
        for group in self.groups.values():
            group.look.on_unreadable(now_ns)

    def _wake_pledges(self) -> None:
        """Have the pledges reviewed in this tick."""
        if self._pledges is not None:
            self._pledges.wake()

    def _expire(self, now_ns: int) -> list[Effect]:
        """Close the gates whose leases have expired or are outranked."""
        effects: list[Effect] = []
        for group in self.groups.values():
            effects += group.expire(now_ns)
        return effects

    def _change_voters(self, now_ns: int) -> list[Effect]:
        """Advance a change of the voter set, and restart pending claims if the set switched."""
        if self.voters.idle:
            return []
        switched, effects = self.voters.tick(now_ns)
        if switched:
            voters = self.view.voters
            self.view.pace.forget()
            for acceptor in self._acceptors:
                acceptor.in_set = False  # The grant stays, but is from an old set.
            for group in self.groups.values():
                effects += group.proposer.voters_changed(now_ns)
            self.view.beat_soon = True
            members = ",".join(map(str, voters.members))
            effects.append(LogEvent("voters_changed", (("id", voters.id), ("members", members))))
        return effects

    def _on_faults(self, faults: OwnFaults | BlockedReported, now_ns: int) -> list[Effect]:
        """Take this node's faults, and announce the groups whose new VIPs are now in place."""
        incomplete = self.view.fitness.waived
        self.view.on_faults(faults, now_ns)
        effects: list[Effect] = []
        for index, group in self.groups.items():
            effects += group.on_policy_state(now_ns)
            if len(self.view.fitness.waived.get(index, ())) < len(incomplete.get(index, ())):
                group.announce_again(now_ns)
        return effects

    # ---- another cluster.yaml -----------------------------------------------------------------

    def _reconfigure(self, event: Reconfigured, now_ns: int) -> list[Effect]:
        """Take the groups of a new file. The lease of a group that stays is not touched."""
        view = self.view
        wanted = {group.index: group for group in event.groups}
        if event.files_digest != self.params.files_digest:
            view.on_files_changed(now_ns)
        self.params = view.params = replace(
            self.params,
            groups=event.groups,
            damping=event.damping,
            files_digest=event.files_digest,
            pledges=event.pledges or self.params.pledges,
        )
        if self._pledges is not None and event.pledges is not None:
            self._pledges.configure(event.pledges)
        effects: list[Effect] = []
        for index in sorted(self.groups.keys() - wanted.keys()):
            self._removed[index] = group = self.groups.pop(index)
            effects += [*group.withdraw(now_ns), *self._asks.forget_group(index)]
        for index, params in wanted.items():
            if index not in self.groups:
                self.groups[index] = self._add_group(params)
            effects += self.groups[index].reconfigure(params, now_ns)
        if event.faults.dead != view.fitness.faults.dead:
            view.doubt(now_ns)
        for index in view.fitness.reconfigure(self.params, event.faults, now_ns):
            self.groups[index].announce_again(now_ns)
        view.flaps.configure()
        return effects + self._on_faults(event.faults, now_ns)

    def _add_group(self, params: GroupParams) -> GroupCore:
        """Return the state of a group that joins cluster.yaml: its earlier one, if it has one."""
        group = self._removed.pop(params.index, None)
        if group is None:
            group = GroupCore(params, self.view)
            self._acceptors.append(group.acceptor)
        # Raft's history sorts epochs by the group's name, which may have had another index.
        group.proposer.start_above(max(acceptor.promised for acceptor in self._acceptors))
        return group

    # ---- heartbeats ---------------------------------------------------------------------------

    def _follows(self) -> bool:
        """Return True if this node has no lease or claim, and so aligns with a holder."""
        for group in self.groups.values():
            if group.proposer.held is not None or group.proposer.claim is not None:
                return False
        return True

    def _beat(self, now_ns: int) -> list[Effect]:
        """Send a heartbeat with any grants, renewals and retransmissions, and do periodic work."""
        view = self.view
        riding = view.pace.begin(now_ns, follows=self._follows())
        view.compare_routes(now_ns)
        if view.fitness.settling.active:
            view.settle(now_ns)
        if view.flaps.watches:
            running = {n: group.acceptor.running_for(now_ns) for n, group in self.groups.items()}
            view.flaps.check(running, now_ns)
        view.choose_paths(now_ns, rests=self.steady.rests)
        view.review_length(now_ns)
        self.stand_ins.review_wait(now_ns)
        current, follows = self.voters.advertised()
        contested = tuple(
            index for index, group in self.groups.items() if group.precedence.is_contested(now_ns)
        )
        stall = self.stalls.report(now_ns)
        report = replace(
            view.report(now_ns, terms=self.steady.digest, stall=stall, contested=contested),
            stand_in_wait_ms=self.stand_ins.wanted_wait_ms,
            stand_ins=self.stand_ins.reports(now_ns),
            no_stand_in=self.stand_ins.obstacles(now_ns),
        )
        beat = Beat(
            voters=current,
            next=follows,
            era=view.advertised_era(),
            votes=view.may_vote(now_ns),
            able=view.able(),
            groups=[group.beat(now_ns) for group in self.groups.values()],
            echoes=view.echoes(now_ns),
            report=report,
        )
        messages: list[Message] = [beat, *riding]
        for group in self.groups.values():
            messages += group.repeat(now_ns)
        seq, sent = view.send_heartbeat(messages)
        view.counters["heartbeats_sent"] += 1
        self._beats_sent[seq] = now_ns
        while len(self._beats_sent) > BEATS_SENT_MAX:
            del self._beats_sent[next(iter(self._beats_sent))]
        effects: list[Effect] = [*sent, *view.fitness.changes_to_log()]
        for group in self.groups.values():
            effects += group.grant_alone(now_ns)
        return effects + self._persist_tuning(now_ns) + self._asks.tick(now_ns)

    def _persist_tuning(self, now_ns: int) -> list[Effect]:
        """Store what the tuners have learnt, if either has news."""
        leases = self.view.length.tuner
        waits = self.stand_ins.tuner
        if waits.is_stored and (leases is None or leases.is_stored):
            return []
        record = TuningRecord(0) if leases is None else leases.take_record(now_ns)
        return [PersistTuning(replace(record, wait=waits.take_record(now_ns)))]

    def _on_beat(self, sender: int, beat: Beat, seq: int, now_ns: int) -> None:
        """Store a peer's heartbeat, and learn its era, voter sets and round trip from it."""
        view = self.view
        peer = self.view.peers[sender]
        if peer.beat is not None and beat.report.files_digest != peer.report.files_digest:
            peer.files_changed_ns = now_ns
            view.on_files_changed(now_ns)
        known_pledge = peer.pledge
        known_target = peer.report.wanted
        if not peer.take(beat, seq, now_ns):
            view.counters["beats_overtaken"] += 1
            return
        if beat.report.wanted != known_target:
            view.agree_on_length(now_ns)
        view.flaps.on_heartbeat(peer, now_ns)
        view.want_era(beat.era)
        if view.voters.id == NEWCOMER:
            view.wait_like_peers(now_ns)
        self.voters.on_beat(beat, sole=peer.pledge.sole)
        if peer.pledge != known_pledge:
            self._wake_pledges()
            view.beat_soon = True  # A stopping peer waits for the acknowledgement.
        if beat.report.stall is not None:
            self.stalls.on_report(sender, beat.report.stall, now_ns)
        for node, echoed_seq, held_ns in beat.echoes:
            if node == self.params.node_id and not self.lockout.is_ignored_by(sender):
                self._on_echo(peer, echoed_seq, held_ns, now_ns)

    def _compare_revisions(self, peer: PeerView, beat: Beat, now_ns: int) -> list[Effect]:
        """Pass the revision in a peer's newest heartbeat to the groups that it contests."""
        effects: list[Effect] = []
        for index in beat.report.contested:
            if beat is peer.beat and index in self.groups:
                effects += self.groups[index].on_contest(peer, beat.report.revision, now_ns)
        return effects

    def _on_echo(self, peer: PeerView, seq: int, held_ns: int, now_ns: int) -> None:
        """Learn the round trip, or that our clock had stopped, from the echo of a heartbeat."""
        sent_ns = self._beats_sent.get(seq)
        if sent_ns is None:
            self._on_forgotten_echo(peer, seq, held_ns, now_ns)
            return
        peer.echoed_ns = max(peer.echoed_ns or 0, sent_ns)
        took_ns = now_ns - sent_ns - held_ns
        if took_ns < -self.params.heartbeat_ns:
            if peer.round_trips_ns:  # Until then, the echo may be for our previous process.
                self.stalls.on_echo(sent_ns, held_ns, now_ns)
        elif not self.stalls.has_stalled_since(sent_ns):
            peer.saw_round_trip(took_ns, now_ns)

    def _on_forgotten_echo(self, peer: PeerView, seq: int, held_ns: int, now_ns: int) -> None:
        """Take a lower bound as the round trip if it spans more than `BEATS_SENT_MAX`."""
        oldest_seq, sent_ns = next(iter(self._beats_sent.items()), (0, 0))
        least_ns = now_ns - sent_ns - held_ns
        is_long = seq < oldest_seq and least_ns > self.params.lease_ns
        if is_long and not self.stalls.has_stalled_since(sent_ns):
            peer.saw_round_trip(least_ns, now_ns)

    # ---- envelopes ----------------------------------------------------------------------------

    def _on_envelope(self, sender: int, envelope: Envelope, now_ns: int) -> list[Effect]:
        """Check an envelope's sender, session and voter set, then handle its messages."""
        view = self.view
        if sender not in view.peers:
            self._on_unknown_sender(sender, envelope.session, now_ns)
            return []
        if envelope.to not in (0, self.params.node_id):
            view.counters["not_for_us"] += 1
            return []
        verdict, soon = view.sessions.receive(sender, envelope, now_ns=now_ns)
        view.counters["sessions_redrawn"] = view.sessions.redrawn
        view.beat_soon = view.beat_soon or soon
        if view.on_peer_envelope(verdict, envelope, now_ns):
            view.pace.immediately(now_ns)
        if verdict is SessionVerdict.HELLO and self._pledges is not None:
            self._pledges.on_unverified(sender, now_ns)
        if verdict is not SessionVerdict.ACT:
            view.counters["unproven" if verdict is SessionVerdict.HELLO else verdict.value] += 1
            if verdict is SessionVerdict.RETIRED:
                self.lockout.on_retired(sender, now_ns)
            return []
        self.lockout.on_envelope(sender, envelope, now_ns)
        peer = view.peers[sender]
        effects: list[Effect] = []
        if peer.session != envelope.session:
            view.flaps.on_restart(sender, now_ns)
            peer.forget(envelope.session, now_ns)
            self.stalls.forget(sender)
            for group in self.groups.values():
                group.answered.pop(sender, None)  # A new process restarts its request numbers.
            for key in [key for key in self._awaiting_era if key[0] == sender]:
                del self._awaiting_era[key]
            effects.append(LogEvent("peer_proven", (("peer_id", sender),)))
        if peer.beat is not None and now_ns - peer.heard_ns > 2 * self.params.heartbeat_ns:
            peer.before_silence = peer.beat_seq, peer.beat_ns
            peer.silence_echoes = SILENCE_ECHOES
            if now_ns - peer.heard_ns > self.params.lease_ns // 2:
                peer.returned_ns = now_ns
            if now_ns - peer.heard_ns > CUT_OFF_NS:
                peer.rejoined_ns = now_ns
        peer.heard_ns = now_ns
        self._announce_after_rival(peer, now_ns)
        messages = envelope.messages
        if not self._same_voters(envelope):
            messages = self._hold_in_any_set(envelope, now_ns)
        for message in messages:
            effects += self._on_message(sender, message, envelope.seq, now_ns)
        self.stand_ins.on_heard(peer, now_ns)
        return effects

    def _announce_after_rival(self, peer: PeerView, now_ns: int) -> None:
        """Announce our groups again if the peer was ACTIVE for them until this envelope.

        Switches and hosts may have learnt from its frames. The last burst starts with the
        envelope which shows that the peer's gate has closed.
        """
        for index, beat in peer.groups.items():
            if beat.active and index in self.groups:
                self.groups[index].announce_again(now_ns)

    def _on_unknown_sender(self, sender: int, session: int, now_ns: int) -> None:
        """Count an authenticated envelope whose sender is not a peer.

        The sender is a node that cluster.yaml does not list, this process itself, or another
        machine with our id.
        """
        view = self.view
        if sender != self.params.node_id:
            view.counters["unknown_sender"] += 1
        elif session == view.sessions.own:
            view.counters["own_echo_heard"] += 1
        else:
            view.counters["own_id_heard"] += 1
            self.duplicate_id_ns = now_ns
            view.doubt(now_ns)

    def _same_voters(self, envelope: Envelope) -> bool:
        """Return True if the envelope names this node's current voter set."""
        return (
            envelope.voters_id == self.view.voters.id
            and envelope.voters_hash == self.view.voters_hash
        )

    def _hold_in_any_set(self, envelope: Envelope, now_ns: int) -> list[Message]:
        """Return the messages that count although their envelope names another voter set."""
        held = [message for message in envelope.messages if self._holds_in_any_set(message)]
        rival = envelope.voters_id == self.view.voters.id
        if rival or len(held) < len(envelope.messages):
            self.view.counters["wrong_voters"] += 1
        if rival:
            self.wrong_voters_ns = now_ns
        return held

    def _holds_in_any_set(self, message: Message) -> bool:
        """Return True for heartbeats and releases, which are valid in any voter set.

        A release states that a gate is closed for its epoch, whoever counts the votes. The target
        of a move needs it even if it switches to a new set later than the holder.
        """
        return isinstance(message, Beat | LeaseRelease)

    def _on_message(self, sender: int, message: Message, seq: int, now_ns: int) -> list[Effect]:
        """Dispatch one peer message."""
        view = self.view
        match message:
            case Beat():
                self._on_beat(sender, message, seq, now_ns)
                # After a split brain, yield before answering the winner's renewal.
                yielded = self._compare_revisions(view.peers[sender], message, now_ns)
                return yielded if view.pair is None else yielded + self._expire(now_ns)
            case ForwardedMove():
                return self._asks.on_ask(sender, message, now_ns)
            case MoveAnswer():
                return self._asks.on_answer(sender, message, now_ns)
            case _:
                return self._on_vote(sender, message, seq, now_ns)

    def _on_vote(self, sender: int, message: Vote, seq: int, now_ns: int) -> list[Effect]:
        """Pass a message to its group. A request of a higher era waits until that is stored."""
        view = self.view
        group = self.groups.get(message.group)
        if group is None:
            view.counters["unknown_group"] += 1
            return []
        if isinstance(message, LeasePrepare | Propose) and (
            epoch_era(message.epoch) > view.era or not view.era_durable
        ):
            view.want_era(epoch_era(message.epoch))
            if not view.waives_era(message, now_ns):
                # Answered once the era is durable here (`_on_era`).
                view.counters["votes_awaiting_era"] += 1
                self._awaiting_era[sender, message.group] = message
                return []
        if isinstance(message, LeaseRelease):
            # Ignore earlier heartbeats, which still show the sender as ACTIVE.
            peer = view.peers[sender]
            peer.beat_seq = max(peer.beat_seq, seq)
            peer.groups.pop(message.group, None)
        effects = group.on_message(sender, message, now_ns)
        is_taken = isinstance(message, LeaseNack) and message.leased_to
        if is_taken and self.stalls.is_overdrawn(now_ns):
            # The successor itself may be out of reach.
            effects += group.yield_lease(message.epoch, now_ns)
        return effects

    # ---- era ----------------------------------------------------------------------------------

    def _raise_era(self, now_ns: int) -> list[Effect]:
        """Request a write of the era file if one is needed and none is in progress."""
        view = self.view
        if self._persisting and view.era_durable and now_ns >= self._era_stalls_ns:
            return self._on_era_failed("the disk does not respond")
        if self._persisting or now_ns < self._era_retry_ns:
            return []
        if view.era_durable and view.era_wanted <= view.era:
            return []
        self._persisting = True
        self._era_stalls_ns = now_ns + ERA_STALL_MS * NS_PER_MS
        return [PersistEra(max(view.era_wanted, view.era))]

    def _on_era_failed(self, error: str) -> list[Effect]:
        """Stay out of elections until an era is stored. Running leases are still renewed."""
        self.view.era_durable = False
        self.era_error = error
        self.view.counters["era_write_failed"] += 1
        return [LogEvent("era_write_failed", (("error", error),))]

    def _on_era(self, era: int, now_ns: int) -> list[Effect]:
        """Adopt an era that is now on disk, and answer the vote requests that waited for it."""
        view = self.view
        self._persisting = False
        view.era = max(view.era, era)
        view.era_durable = True
        self.era_error = ""
        for group in self.groups.values():
            group.proposer.era_raised(now_ns)
        effects = self._change_voters(now_ns)  # Before anything is granted in the new era.
        waiting = self._awaiting_era
        self._awaiting_era = {}
        for (sender, _), message in waiting.items():
            effects += self._on_message(sender, message, -1, now_ns)
        return effects

    # ---- syncd --------------------------------------------------------------------------------

    def _on_syncd(
        self, message: SyncBeacon | NearlySynced | PositionReply | NewEpochRequest, now_ns: int
    ) -> list[Effect]:
        """Handle a message from this node's hafw-syncd."""
        match message:
            case SyncBeacon():
                self.view.on_beacon(message, now_ns)
                return []
            case NearlySynced():
                for index, known in self.groups.items():
                    known.set_nearly_synced(index in message.groups, now_ns)
                return []
            case PositionReply():
                group = self.groups.get(message.group)
                return [] if group is None else group.handover.on_position(message, now_ns)
            case NewEpochRequest():
                group = self.groups.get(message.group)
                return [] if group is None else group.new_epoch(message, now_ns)
            case _:
                assert_never(message)
