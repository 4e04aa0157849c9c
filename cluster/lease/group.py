r"""One group on one node: its acceptor, proposer and gate, and the transitions between roles.

::

    free --claim wins--> held --position applied (or none awaited)--> ACTIVE --lost--> free
                                                                         \--released--> free

`tick` runs after every event and at every deadline. It handles what has ended, then what is in
progress, then what may start, so every decision sees the same facts whatever woke the node.

A new holder announces its virtual MAC in a quick burst and then periodically, because switches
learn the new port from these frames and forget it within minutes. One frame per port is enough for
a switch, so each port's first frame is sent first. The rest of up to a thousand VIPs follows in
small batches, between which the lease loop keeps running.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import zip_longest

from cluster.lease.acceptor import Acceptor
from cluster.lease.candidacy import UNSYNCED_LEASES, Candidacy
from cluster.lease.events import NS_PER_MS, Announce, Effect, GroupParams, LogEvent, SetGate
from cluster.lease.ground import Ground
from cluster.lease.handover import NODE_STOPS, HandOver, HandOverTarget
from cluster.lease.look import Look
from cluster.lease.precedence import Precedence
from cluster.lease.proposer import Claim, Proposer
from cluster.lease.rivals import RivalWatch
from cluster.lease.role import Role
from cluster.lease.view import NodeView, PeerView
from cluster.lease.wire import (
    GroupBeat,
    LeaseAccepted,
    LeaseNack,
    LeasePrepare,
    LeaseRelease,
    Message,
    MoveAnswer,
    Promise,
    Propose,
)
from hafw.base.human import epoch_node
from hafw.base.ipc.messages import NewEpochRequest

ANNOUNCE_MS = (0, 20, 50, 100, 250, 500, 1000, 2000, 4000)
"""Milliseconds after the takeover; then every announce interval."""
BATCH_FRAMES = 32
"""Frames per batch: about 0.3 ms of the lease loop, which must renew every 20 ms."""
BATCH_GAP_NS = 2 * NS_PER_MS
"""The longest that the loop sleeps while announcements are pending."""


class AnnounceQueue:
    """A group's announcement frames, interleaved by port and handed out in batches."""

    def __init__(self, frames: Mapping[str, Sequence[bytes]]) -> None:
        rounds = zip_longest(
            *([(port, frame) for frame in port_frames] for port, port_frames in frames.items())
        )
        self._frames = [
            item for round_frames in rounds for item in round_frames if item is not None
        ]
        self._place = len(self._frames)
        self._again = False

    @property
    def pending(self) -> bool:
        """True while frames of the current round remain to be taken."""
        return self._place < len(self._frames)

    def start(self) -> None:
        """Start a round of all frames, or queue one more round if one is in progress.

        Restarting the round instead would starve the last frames during a takeover's burst.
        """
        if self.pending:
            self._again = True
        else:
            self._place = 0

    def take(self) -> list[tuple[str, bytes]]:
        """Return the next batch of (port, frame) pairs."""
        batch = self._frames[self._place : self._place + BATCH_FRAMES]
        self._place += len(batch)
        if self._again and not self.pending:
            self._again = False
            self._place = 0
        return batch


class AnnounceTimer:
    """The timer of a group's announcements: a burst after a takeover, then a fixed interval."""

    def __init__(self, interval_ns: int) -> None:
        self._interval_ns = interval_ns
        self.started_ns = 0
        self._step = 0
        self.at_ns: int | None = None

    def start(self, now_ns: int) -> None:
        """Start the burst, unless the timer runs: the same holder's new epoch needs none."""
        if self.at_ns is None:
            self.started_ns = now_ns
            self._step = 0
            self.at_ns = now_ns

    def stop(self) -> None:
        """Cancel the remaining announcements."""
        self.at_ns = None

    def due(self, now_ns: int) -> bool:
        """Return True, and advance the timer, if an announcement is due. Missed ones merge."""
        if self.at_ns is None or now_ns < self.at_ns:
            return False
        while self._step < len(ANNOUNCE_MS) and self._step_ns() <= now_ns:
            self._step += 1
        self.at_ns = self._step_ns() if self.is_in_burst else now_ns + self._interval_ns
        return True

    @property
    def is_in_burst(self) -> bool:
        """True until the last announcement of the burst is due."""
        return self._step < len(ANNOUNCE_MS)

    def _step_ns(self) -> int:
        """Return the time of the burst's current step."""
        return self.started_ns + ANNOUNCE_MS[self._step] * NS_PER_MS


Vote = LeasePrepare | Propose | Promise | LeaseAccepted | LeaseNack | LeaseRelease


class GroupCore:
    """The lease state machine of one group on one node.

    Only `LeaseCore`, its `SteadyState` and the group's own `HandOver` change it.
    """

    def __init__(self, params: GroupParams, view: NodeView) -> None:
        self.params = params
        self._view = view
        self._own = view.params.node_id
        self.acceptor = Acceptor(params.index, view.params)
        self._granted_to = 0
        """The session of the peer that the acceptor last granted to."""
        self.proposer = Proposer(params.index, view, self.acceptor)
        self.handover = HandOver(self, view)
        self.look = Look(params, view)
        self.answered: dict[int, MoveAnswer] = {}
        self.gate_ns = 0
        """The accept deadline last stored in the gate."""
        self.role = Role(params.index, view, self.acceptor, self.proposer)
        self.rivals = RivalWatch(params.index, view)
        self.precedence = Precedence(params.index, view, self.rivals)
        self.moves = 0
        self.renewals = 0
        self.lost_ns = 0
        """When a lease of this node last expired or yielded to a successor, or 0."""
        self._candidacy = Candidacy(params, view, self.acceptor)
        self._takeover = HandOverTarget(view.params, self.role)
        self._expired_epoch = 0
        self._expired_until_ns = 0
        """Until when voters may still count that lease of ours, which has expired here."""
        self.announces = AnnounceTimer(view.params.announce_interval_ns)

    @property
    def active(self) -> bool:
        """True if this node holds the lease and has opened the gate under it."""
        return self.proposer.active_epoch != 0

    @property
    def is_settled(self) -> bool:
        """True if a candidate is ACTIVE, and this node neither claims nor moves the group."""
        held = self.proposer.held
        holder = self.role.holder
        return (
            holder in self.params.order
            and (held is None or (holder == self._own and self.gate_ns == held.deadline_ns))
            and self.proposer.claim is None
            and self.handover.deadline() is None
        )

    def would_renew(self, now_ns: int) -> bool:
        """Return True if this node's acceptor would grant the ACTIVE node's next renewal."""
        holder = self.role.holder
        return self.acceptor.would_renew(self.role.epoch, now_ns) and (
            holder == self._own or not self._is_another_process(holder, now_ns)
        )

    # ---- messages -----------------------------------------------------------------------------

    def on_message(self, sender: int, message: Vote, now_ns: int) -> list[Effect]:
        """Handle a peer's Paxos message or release for this group."""
        match message:
            case LeasePrepare() | Propose():
                return self._vote(sender, message, now_ns)
            case Promise():
                self._learn(message)
                return [
                    *self.proposer.on_promise(sender, message, now_ns),
                    *self.grant_alone(now_ns),
                ]
            case LeaseAccepted():
                self.look.on_grant(sender, message)
                claim = self.proposer.on_accepted(sender, message, now_ns)
                return [] if claim is None else self._on_grant(claim, now_ns)
            case LeaseNack():
                return self.proposer.on_nack(message, now_ns)
            case LeaseRelease():
                self._on_release(sender, message, now_ns)
                return []

    def _vote(self, sender: int, ask: LeasePrepare | Propose, now_ns: int) -> list[Effect]:
        """Answer a candidate's `LeasePrepare` or `Propose`, if this node may vote."""
        view = self._view
        if epoch_node(ask.epoch) != sender or sender not in self.params.order:
            view.counters["not_a_candidate"] += 1
            return []
        waives_era = view.waives_era(ask, now_ns)
        if not (waives_era or view.may_vote(now_ns)) or not view.may_vote_for(sender):
            view.counters["votes_withheld"] += 1
            return []
        answer: Message
        if self._is_another_process(sender, now_ns):
            answer = self.acceptor.refuse(ask.epoch, era=view.era, now_ns=now_ns)
        elif isinstance(ask, LeasePrepare):
            answer = self.acceptor.prepare(sender, ask, era=view.era, now_ns=now_ns)
        elif not 0 < ask.lease_ns <= view.params.longest_ns:
            view.counters["lease_too_long"] += 1
            return []
        else:
            if waives_era:
                answer = self.acceptor.propose_in_any_era(sender, ask, now_ns=now_ns)
            else:
                answer = self.acceptor.propose(sender, ask, era=view.era, now_ns=now_ns)
            if isinstance(answer, LeaseAccepted):
                self._granted_to = view.peers[sender].session
                if ask.opened:
                    view.pace.grant(sender, answer)
                    return []
        if isinstance(answer, LeaseNack):
            view.counters["votes_refused"] += 1
        return [view.send(sender, answer)]

    def _is_another_process(self, sender: int, now_ns: int) -> bool:
        """Return True if the sender has the holder's id, but not the session that was granted.

        It may be another machine with the same id and its own gate, so it must wait for the lease
        to end like any other node.
        """
        return (
            self.acceptor.running_for(now_ns) == sender
            and self._view.peers[sender].session != self._granted_to
        )

    def _on_release(self, sender: int, release: LeaseRelease, now_ns: int) -> None:
        """Record a holder's release, and allow an immediate claim if it is addressed to us."""
        if release.to or self.acceptor.running_for(now_ns) == sender:
            self.role.released(release.epoch)
            self.look.on_release(now_ns)
        if not self.acceptor.release(sender, release):
            self._view.counters["releases_stale"] += 1
        self._takeover.take(release)
        if release.to == self._own:
            self.proposer.retry_ns = 0

    def _learn(self, promise: Promise) -> None:
        """Learn from a promise which lease last opened, and of any release to this node."""
        if promise.last_opened:
            self.role.opened(promise.last_epoch)
        if promise.given is not None:
            self.role.released(promise.given.epoch)
            self._takeover.take(promise.given)

    def on_contest(self, peer: PeerView, revision: int, now_ns: int) -> list[Effect]:
        """Compare revisions with a peer that has held the group beside a rival."""
        if self._own not in self.params.order or peer.node_id not in self.params.order:
            return []
        if self.precedence.precedes(revision, now_ns):
            self.force(now_ns + UNSYNCED_LEASES * self._view.params.step_ns)
        if not self.precedence.is_preceded_by(peer, revision, now_ns):
            return []
        self.precedence.stand_back(peer, revision, now_ns)
        if self.proposer.held is None and self.proposer.claim is None:
            return []
        if self.active and self.precedence.outdoes(peer, now_ns):
            return []
        effects = self.stop(now_ns, "another gateway has a later revision")
        facts = (("group", self.params.index), ("peer_id", peer.node_id))
        return [*effects, LogEvent("later_revision_heard", facts)]

    def force(self, until_ns: int) -> None:
        """Until `until_ns`, claim the group as soon as it is free, whatever our rank or sync."""
        self._candidacy.force(until_ns)

    def set_nearly_synced(self, nearly_synced: bool, now_ns: int) -> None:
        """Record whether hafw-syncd reports that only a few of the group's flows are missing."""
        until_ns = now_ns + self._view.beacon_lifetime_ns() if nearly_synced else 0
        self._candidacy.nearly_synced_until_ns = until_ns

    def grant_alone(self, now_ns: int) -> list[Effect]:
        """Advance the claim or renewal by our own vote, if that is enough for a majority."""
        effects = self.proposer.promise_alone(now_ns)
        claim = self.proposer.grant_alone(now_ns)
        return effects if claim is None else [*effects, *self._on_grant(claim, now_ns)]

    def new_epoch(self, request: NewEpochRequest, now_ns: int) -> list[Effect]:
        """Claim a higher epoch for a restarted hafw-syncd. The gate stays open meanwhile."""
        is_current = self.active and self.proposer.active_epoch == request.held_epoch
        if not is_current or self.proposer.claim is not None or self.handover.busy:
            return []
        self._view.counters["new_epochs_asked"] += 1
        note = LogEvent("new_epoch_asked", (("group", self.params.index), ("why", request.reason)))
        return [note, *self.proposer.start(now_ns)]

    # ---- holding ------------------------------------------------------------------------------

    def _on_grant(self, claim: Claim, now_ns: int) -> list[Effect]:
        """Act on a majority's grant: extend the gate's deadline, or open it for a new lease."""
        self.rivals.on_grant(self.params.order, now_ns)
        self.precedence.on_grant(now_ns)
        if claim.opened:
            self.renewals += 1
            return [] if self.handover.gate_frozen else self.store_gate(claim.deadline_ns)
        self._takeover.apply_release(claim, now_ns)
        if claim.await_position is not None and not self._view.applied(claim.await_position):
            return []
        return self._open(claim, now_ns) if self.look.may_open(claim, now_ns) else []

    def shorten_lease(self, lost_ns: int, now_ns: int) -> list[Effect]:
        """End the lease earlier, because the clock has lost time and will lose more."""
        held = self.proposer.held
        if held is None:
            return []
        left_ns = max(0, held.deadline_ns - lost_ns - now_ns)
        held.deadline_ns = min(held.deadline_ns, now_ns + self._view.slowed(left_ns, now_ns))
        if self.handover.gate_frozen or self.gate_ns <= held.deadline_ns:
            return []
        return self.store_gate(held.deadline_ns)

    def on_policy_state(self, now_ns: int) -> list[Effect]:
        """Close the gate when the policy is gone, and reopen it when the policy is back.

        Without a policy, packets would pass unfiltered and untranslated, and the kernel would
        reset connections to a VIP. So even the accept deadline left from a move is cleared. The
        lease continues, which is why the gate may open again.
        """
        if self._view.fitness.faults.unfiltered:
            return self.store_gate(0) if self.gate_ns else []
        held = self.proposer.held
        if held is None or not held.opened or self.gate_ns or self.handover.gate_frozen:
            return []
        self.announce_again(now_ns)  # The closed gate may have dropped them all.
        return self.store_gate(held.deadline_ns)

    def announce_again(self, now_ns: int) -> None:
        """Start a new burst of announcements if this node is ACTIVE."""
        if self.active:
            self.announces.stop()
            self.announces.start(now_ns)
            self._view.counters["reannouncements"] += 1

    def store_gate(self, deadline_ns: int) -> list[Effect]:
        """Return the effect that sets both gate deadlines. Without a policy they are 0."""
        if self._view.fitness.faults.unfiltered:
            deadline_ns = 0
        self.gate_ns = deadline_ns
        return [SetGate(self.params.index, deadline_ns, deadline_ns)]

    def _open(self, claim: Claim, now_ns: int) -> list[Effect]:
        """Become ACTIVE: open the gate, announce the VIPs, and notify hafw-syncd."""
        view = self._view
        index = self.params.index
        self.proposer.mark_opened(claim)
        has_all_flows = claim.await_position is not None and view.applied(claim.await_position)
        self.role.won(claim.epoch, now_ns, has_all_flows=has_all_flows)
        self.look.is_open = True
        self._expired_until_ns = 0
        self._takeover.settle()
        self.moves += 1
        view.beat_soon = True
        view.pace.urgently(now_ns)  # The peers relay to the old holder until they know.
        view.counters["takeovers"] += 1
        if claim.unsynced:
            view.counters["unsynced_claims"] += 1
        effects = self.store_gate(claim.deadline_ns)
        self.announces.start(now_ns)
        if self.announces.due(now_ns):
            effects.append(Announce(index))
        facts: tuple[tuple[str, int | str | bool], ...] = (
            ("group", index),
            ("epoch", claim.epoch),
            ("contiguous", claim.contiguous),
            ("synced", not claim.unsynced),
        )
        return [*effects, *self.role.report(now_ns), LogEvent("lease_won", facts)]

    def drop_lease(self) -> None:
        """Drop the held lease and stop announcing, without changing the gate."""
        self.proposer.held = None
        self.role.tenure = None
        self.look.is_open = False
        self.announces.stop()
        self._candidacy.reset()
        self._view.beat_soon = True

    def _close_gate(self, event: str, now_ns: int) -> list[Effect]:
        """Drop the held lease, close the gate, cancel any move, and log `event`."""
        held = self.proposer.held
        assert held is not None
        self.drop_lease()
        self.gate_ns = 0
        facts = (("group", self.params.index), ("epoch", held.epoch))
        effects: list[Effect] = [SetGate(self.params.index, 0, 0)]
        effects += self.handover.cancel("the lease ended during the move")
        return [*effects, *self.role.report(now_ns), LogEvent(event, facts)]

    def reconfigure(self, params: GroupParams, now_ns: int) -> list[Effect]:
        """Take new settings. A node that is no longer a candidate gives its lease up."""
        effects = [] if self._own in params.order else self.withdraw(now_ns)
        if params.frames_digest != self.params.frames_digest:
            self.handover.recent.announced_ns = now_ns
        self.params = params
        self._candidacy.group = params
        self.look.group = params
        return effects

    def withdraw(self, now_ns: int) -> list[Effect]:
        """Stop being a candidate, and close the gate. The acceptor keeps what it has granted."""
        if self._own not in self.params.order:
            return []
        self._candidacy = Candidacy(self.params, self._view, self.acceptor)
        self.look.rounds = None  # A removed group does not get the result of its round.
        self.gate_ns = 0
        # The gate may be open without a lease: after a move, or from the previous process.
        closed = SetGate(self.params.index, 0, 0)
        return [closed, *self.stop(now_ns, "cluster.yaml took the group from its holder")]

    def stop(self, now_ns: int, reason: str = NODE_STOPS) -> list[Effect]:
        """Stop cleanly: close the gate and release the lease, so that a peer claims at once."""
        effects = self.handover.stop(reason)
        held = self.proposer.held
        if held is not None:
            effects += self._close_gate("lease_given_up", now_ns)
            effects += self.proposer.give_up(held.epoch)
        if self.proposer.claim is not None:
            effects += self.proposer.drop(retry_ns=now_ns)
        return effects

    # ---- time ---------------------------------------------------------------------------------

    def tick(self, now_ns: int) -> list[Effect]:
        """Expire the lease, advance claims and moves, and send what is due."""
        effects = self.expire(now_ns)
        self.role.update(now_ns)
        if not self._view.params.gateway:
            return effects  # A witness only votes.
        if self.params.index in self._view.fitness.outdated:
            self.precedence.review(now_ns)
        looks = bool(self.params.look_segments)
        if looks:
            self.look.observe(self.role.holder, now_ns)
            if self.proposer.held is not None and self.look.is_unplugged(now_ns):
                effects += self.stop(now_ns, "the holder has lost all its ports")
        if self._view.ground is not Ground.MAJORITY:
            effects += self.grant_alone(now_ns)
        if self.proposer.claim is not None:
            effects += self._advance_claim(now_ns)
        effects += self._advance_takeover(now_ns)
        effects += self.handover.tick(now_ns)
        effects += self._reclaim_if_refused(now_ns)
        effects += self._watch_rivals(now_ns)
        effects += self._claim_if_due(now_ns)
        if looks:
            effects += self.look.tick(now_ns, is_free=not self.role.holder)
        if self.announces.due(now_ns):
            effects.append(Announce(self.params.index))
        if self.role.due(now_ns):
            effects += self.role.report(now_ns)
        return effects

    def repeat(self, now_ns: int) -> list[Message]:
        """Return the renewals, requests and releases to send with the next heartbeat."""
        again = self.proposer.repeat(now_ns)
        if self.active:
            return again
        if self.proposer.held is not None:
            self.look.on_renewal(max(self.proposer.held.requests), now_ns)
        return [*again, *self.handover.repeat(now_ns), *self._give_up_lost(now_ns)]

    def _give_up_lost(self, now_ns: int) -> list[Message]:
        """Return a release of our expired lease while we cannot reach a majority.

        If only our reception has failed, the voters got our renewals and still count the lease.
        Our gate is closed, so the others need not wait. A node that does reach a majority claims
        again instead.
        """
        index = self.params.index
        if self.proposer.held is not None or now_ns >= self._expired_until_ns:
            return []
        if self._view.voters_ready(index, now_ns):
            return []
        release = LeaseRelease(index, self._expired_epoch, 0, None)
        self.acceptor.release(self._own, release)
        return [release]

    def deadline(self, now_ns: int, first_ns: int) -> int:
        """Return when this group next needs a `tick`, or `first_ns` if that is earlier."""
        if self._own not in self.params.order:
            return first_ns
        times = [
            self.acceptor.until_ns,
            self._candidacy.at_ns,
            self.announces.at_ns,
            self.handover.deadline(),
        ]
        held = self.proposer.held
        claim = self.proposer.claim
        if held is not None:
            times.append(held.deadline_ns)
            if not held.opened:
                times.append(held.await_until_ns)
        if claim is not None:
            times.append(claim.resend_ns)
        for due_ns in times:
            if due_ns is not None and now_ns < due_ns < first_ns:
                first_ns = due_ns
        return first_ns

    def deadline_at_rest(self, first_ns: int) -> int:
        """Do as `deadline`, but leave out the end of the lease, which pulses postpone."""
        return min(first_ns, self.announces.at_ns or first_ns)

    def beat(self, now_ns: int) -> GroupBeat:
        """Build this group's entry for the next heartbeat."""
        view = self._view
        index = self.params.index
        synced, reason = view.own_readiness(index, now_ns)
        return GroupBeat(
            group=index,
            promised=self.acceptor.promised,
            active=self.proposer.active_epoch,
            holder=self.acceptor.running_for(now_ns),
            synced=synced and view.able(),
            synced_seen=self._candidacy.synced_seen(now_ns),
            reason=reason,
            upstream=not view.fitness.upstream(index),
            carrier=not view.fitness.why_not(index),
            damped=view.flaps.advertised(index, now_ns),
        )

    def expire(self, now_ns: int) -> list[Effect]:
        """Close the gate if the lease has expired, or if a peer has a higher epoch."""
        held = self.proposer.held
        if held is None:
            return []
        if self._view.outranked(self.params.index, held.epoch, now_ns):
            return self.yield_lease(held.epoch, now_ns)
        if now_ns < held.deadline_ns:
            return []
        view = self._view
        view.counters["leases_lost"] += 1
        self.precedence.on_expiry(now_ns)
        self.lost_ns = now_ns
        # Voters may have granted our unanswered renewals, including long ones.
        longest_ns = max(view.lease_ns, held.longest_ask_ns)
        self._expired_epoch = held.epoch
        self._expired_until_ns = now_ns + view.params.longer(longest_ns)
        return self._close_gate("lease_lost", now_ns)

    def yield_lease(self, epoch: int, now_ns: int) -> list[Effect]:
        """Close the gate and release the lease `epoch`, if it is held, for a successor."""
        held = self.proposer.held
        if held is None or held.epoch != epoch:
            return []
        self._view.counters["leases_yielded"] += 1
        self.lost_ns = now_ns
        effects = self._close_gate("lease_yielded", now_ns)
        return [*effects, *self.proposer.give_up(epoch)]

    def _advance_claim(self, now_ns: int) -> list[Effect]:
        """Abandon the pending claim if it is blocked, outbid or too old. Else repeat it."""
        view = self._view
        claim = self.proposer.claim
        assert claim is not None
        self.look.on_pending_claim(now_ns)
        outrun = self.acceptor.blocks(self._own, now_ns) > 0
        if outrun or view.active_peer(self.params.index, now_ns)[0]:
            return self.proposer.drop(retry_ns=now_ns)
        if claim.refused:
            # Two nodes claim at once and each has the other's vote, so one must start again.
            return self.proposer.back_off("claims_outbid", now_ns)
        if now_ns - claim.started_ns > view.claim_timeout_ns(now_ns):
            return self.proposer.back_off("claims_timed_out", now_ns)
        return self.proposer.resend(now_ns)

    def _reclaim_if_refused(self, now_ns: int) -> list[Effect]:
        """Claim a new epoch while holding the lease, if voters refuse its renewals."""
        held = self.proposer.held
        busy = self.handover.busy or self.proposer.claim is not None
        if held is None or busy or not self.proposer.needs_epoch(now_ns):
            return []
        held.refused = False
        self._view.counters["reclaims"] += 1
        return self.proposer.start(now_ns)

    def _watch_rivals(self, now_ns: int) -> list[Effect]:
        """After a split that this node has won, announce the group and pass the loser's epoch."""
        rivals = self.rivals
        proposer = self.proposer
        if proposer.held is None:
            if self.role.holder:
                rivals.clear()
            return []
        if rivals.notice_returns(now_ns):
            self.announce_again(now_ns)
        if self.handover.busy:
            had_rivals = rivals.nodes
            rivals.forget_returned()
            return [] if rivals.nodes == had_rivals else [*self.role.report(now_ns)]
        if rivals.highest_epoch <= proposer.held.epoch or now_ns < proposer.retry_ns:
            return []
        has_active_peer = self._view.active_peer(self.params.index, now_ns)[0]
        if has_active_peer or proposer.claim is not None or not self.active:
            return []
        if not self._view.voters_ready(self.params.index, now_ns):
            return []  # Voters that had promised would stop renewing, and the claim would fail.
        proposer.start_above(rivals.highest_epoch)
        return proposer.start(now_ns)

    def _claim_if_due(self, now_ns: int) -> list[Effect]:
        """Start a claim if the group is free and this node's turn has come."""
        busy = self.proposer.held is not None or self.proposer.claim is not None
        if not self._candidacy.due(now_ns, busy=busy, retry_ns=self.proposer.retry_ns):
            return []
        if not self.look.may_claim(now_ns):
            return []
        synced = self._view.synced(self._own, self.params.index, now_ns)
        effects = self.proposer.start(now_ns, unsynced=not synced)
        return [*effects, *self.grant_alone(now_ns)]

    def _advance_takeover(self, now_ns: int) -> list[Effect]:
        """Open the gate once the old holder's position and the look allow it, or give up."""
        held = self.proposer.held
        if held is None or held.opened:
            return []
        if held.await_position is None or self._view.applied(held.await_position):
            if self.look.may_open(held, now_ns):
                return self._open(held, now_ns)
            if not self.look.must_abandon(held, now_ns):
                return []
        elif now_ns < held.await_until_ns:
            return []
        self._view.counters["takeovers_abandoned"] += 1
        self._takeover.settle()
        effects = self._close_gate("takeover_abandoned", now_ns)
        self.proposer.retry_ns = now_ns + self._view.params.step_ns
        return [*effects, *self.proposer.give_up(held.epoch)]
