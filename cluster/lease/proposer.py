r"""The PaxosLease proposer of one group, which wins and renews leases.

::

    start -> PREPARE --majority promised--> PROPOSE --majority granted--> held
                |  \-- a higher promise: drop, try again after a random pause
                \----- a running lease elsewhere: ask again when it ends

Every `Propose` carries a request number. Once a majority has granted a request, **the holder's
deadline is the time that request was sent plus T(1-ε)**. The grants are younger than the request,
so they outlast the deadline whatever the network's delay.

The node's own acceptor counts like any other, but is asked last, when its vote would complete the
majority. A gateway that is cut off therefore never promises itself an epoch that would disturb the
holder when the gateway returns.

A lease is *contiguous* if no other node can have held the group since this node last did. The
promises of a majority show that, because one of those voters granted any lease that opened. In
detail:

- Only promises that remember a lease count, because a restarted voter has forgotten its grants. A
  voter that remembers epoch e never granted a higher one before its restart, or its era would have
  made it refuse e. A grant for which the era was waived does not count.
- An earlier claim of this node that never opened passes on its own contiguity.
- Grants from an earlier voter set do not count, because majorities of sets that are two changes
  apart may share no voter.
- The single promise of a node alone (`cluster.lease.two_node`) shows nothing, and a node that held
  a lease by its own vote cannot know who else held the group meanwhile.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum

import msgspec

from cluster.lease.acceptor import Acceptor
from cluster.lease.events import Effect
from cluster.lease.view import NodeView
from cluster.lease.wire import (
    LeaseAccepted,
    LeaseNack,
    LeasePrepare,
    LeaseRelease,
    Message,
    Promise,
    Propose,
)
from hafw.base.human import epoch_era
from hafw.base.ipc.messages import Position

REQUESTS_MAX = 256
"""The most requests of one claim that await a majority; older ones are dropped."""
HISTORY_MAX = 64
"""The number of this node's claims whose contiguity is remembered."""


class ClaimPhase(Enum):
    """The Paxos phase of a claim: collecting promises, or collecting grants."""

    PREPARE = "prepare"
    PROPOSE = "propose"


class PendingPropose(msgspec.Struct):
    """One `Propose` that was sent, with the voters that have granted it so far."""

    sent_ns: int
    lease_ns: int
    voters: set[int] = msgspec.field(default_factory=set)


class Claim(msgspec.Struct):
    """This node's state of one epoch, from the first `LeasePrepare` to the end of the lease."""

    epoch: int
    started_ns: int
    phase: ClaimPhase = ClaimPhase.PREPARE
    promises: dict[int, Promise] = msgspec.field(default_factory=dict)
    requests: dict[int, PendingPropose] = msgspec.field(default_factory=dict)
    deadline_ns: int = 0
    due_ns: int = 0
    """When the request that follows the last granted one is due."""
    opened: bool = False
    contiguous: bool = False
    succeeds: int = 0
    """The highest epoch granted before this one, according to the promises."""
    resend_ns: int | None = None
    refused: bool = False
    """True if a voter refused the held lease, or our own acceptor refused the new claim."""
    await_position: Position | None = None
    await_until_ns: int = 0
    unsynced: bool = False
    alone: bool = False
    """True if the lease was ever granted without a majority, in two-node mode."""

    @property
    def longest_ask_ns(self) -> int:
        """The longest lease among the unanswered requests, which voters may have granted, or 0."""
        return max((request.lease_ns for request in self.requests.values()), default=0)


class Proposer:
    """The Paxos proposer of one group. `held` is its granted lease, `claim` a pending one."""

    def __init__(self, group: int, view: NodeView, acceptor: Acceptor) -> None:
        self._group = group
        self._view = view
        self._acceptor = acceptor
        self.held: Claim | None = None
        self.claim: Claim | None = None
        self.retry_ns = 0
        self._floor = 0
        self._won_ns = 0
        self._awaits_era = False
        """True after a voter refused our era. Until that is raised, claim once per heartbeat."""
        self._was_own: dict[int, bool] = {}

    @property
    def active_epoch(self) -> int:
        """The epoch of the held lease if the gate has opened under it, or 0."""
        return self.held.epoch if self.held is not None and self.held.opened else 0

    # ---- asking -------------------------------------------------------------------------------

    def start(self, now_ns: int, *, unsynced: bool = False) -> list[Effect]:
        """Start a claim above every known epoch. Do nothing if our era must be raised first."""
        if not self._view.has_usable_era:
            return []
        if self.held is not None and self._view.era_wanted > self._view.era:
            return []  # The claim might fail, and voters that had promised would stop renewing.
        epoch = self._view.next_epoch(self._group, max(self._floor, self._acceptor.promised))
        if epoch is None:
            return []
        self._floor = epoch
        self.claim = Claim(epoch, now_ns, unsynced=unsynced)
        self._view.counters["claims_started"] += 1
        return self._ask(self.claim, now_ns)

    def repeat(self, now_ns: int) -> list[Message]:
        """Return the renewal and any unanswered request, to send with the next heartbeat."""
        claims = (self.held, self.claim)
        return [self._request(claim, now_ns) for claim in claims if claim is not None]

    def resend(self, now_ns: int) -> list[Effect]:
        """Repeat the claim's request once the lease that blocked it at a voter has ended."""
        claim = self.claim
        if claim is None or claim.resend_ns is None or now_ns < claim.resend_ns:
            return []
        claim.resend_ns = None
        return self._ask(claim, now_ns)

    def drop(self, *, retry_ns: int) -> list[Effect]:
        """Abandon the pending claim until `retry_ns`, and release its grants if that is safe."""
        claim = self.claim
        assert claim is not None
        self.claim = None
        self.retry_ns = max(self.retry_ns, retry_ns)
        restarted = claim.started_ns < self._view.votes_from_ns
        if claim.phase is ClaimPhase.PREPARE or self.held is not None or restarted:
            # Releasing a second claim while the gate is open under the first would free voters
            # whose grants the open gate still needs. The first may belong to this node's previous
            # process, whose gate can stay open until M after our start.
            return []
        return self.give_up(claim.epoch)

    def back_off(self, counter: str, now_ns: int) -> list[Effect]:
        """Abandon the pending claim for a random part of a heartbeat, and count the cause."""
        self._view.counters[counter] += 1
        pause_ns = self._view.rng.randrange(self._view.params.heartbeat_ns)
        return self.drop(retry_ns=now_ns + pause_ns)

    def give_up(self, epoch: int) -> list[Effect]:
        """Release the lease `epoch` to any node. Its gate must already be closed."""
        release = LeaseRelease(self._group, epoch, 0, None)
        self._acceptor.release(self._view.params.node_id, release)
        return [self._view.send(0, release)]

    def _ask(self, claim: Claim, now_ns: int) -> list[Effect]:
        """Send the claim's request to all nodes, and count the promises if it needs any."""
        effects: list[Effect] = [self._view.send(0, self._request(claim, now_ns))]
        if claim.phase is ClaimPhase.PREPARE:
            effects += self._count_promises(claim, now_ns)
        return effects

    def _request(self, claim: Claim, now_ns: int) -> LeasePrepare | Propose:
        """Create the request of the claim's phase. A `Propose` is numbered, and its time kept."""
        if claim.phase is ClaimPhase.PREPARE:
            return LeasePrepare(self._group, claim.epoch)
        request = self._view.next_request()
        lease_ns = self._view.lease_asked_ns(now_ns, opened=claim.opened)
        claim.requests[request] = PendingPropose(now_ns, lease_ns)
        while len(claim.requests) > REQUESTS_MAX:
            del claim.requests[next(iter(claim.requests))]
        return Propose(self._group, claim.epoch, request, lease_ns, claim.opened)

    def start_above(self, epoch: int) -> None:
        """Make all later claims use epochs above `epoch`."""
        self._floor = max(self._floor, epoch)

    def era_raised(self, now_ns: int) -> None:
        """Allow an immediate retry of a claim that was refused because our era was too low."""
        if self._awaits_era:
            self._awaits_era = False
            self.retry_ns = min(self.retry_ns, now_ns)

    # ---- answers ------------------------------------------------------------------------------

    def on_promise(self, sender: int, promise: Promise, now_ns: int) -> list[Effect]:
        """Record a voter's promise, and start the propose phase once a majority has promised."""
        claim = self.claim
        if claim is None or claim.epoch != promise.epoch or claim.phase is not ClaimPhase.PREPARE:
            return []
        if not self._view.counts(sender):
            return []
        claim.promises[sender] = promise
        return self._count_promises(claim, now_ns)

    def on_accepted(self, sender: int, accepted: LeaseAccepted, now_ns: int) -> Claim | None:
        """Record a grant. Return the claim if a majority has now extended its deadline."""
        for claim in (self.held, self.claim):
            if claim is not None and claim.epoch == accepted.epoch:
                request = claim.requests.get(accepted.request)
                if request is None or not self._view.counts(sender):
                    return None
                request.voters.add(sender)
                return self._count_grants(claim, accepted.request, request, now_ns)
        return None

    def grant_alone(self, now_ns: int) -> Claim | None:
        """Grant our latest request if our own vote is enough. Return the claim if it extends."""
        if not self._own_vote_suffices(now_ns):
            return None
        pair = self._view.pair
        if pair is not None and self._won_ns == now_ns:
            return None  # This tick already writes the gate, and the next one renews.
        for claim in (self.claim, self.held):
            if claim is not None and claim.requests:
                number = next(reversed(claim.requests))
                request = claim.requests[number]
                if pair is not None and request.sent_ns == now_ns:
                    # Sending may take so long that the peer claims, or is heard, meanwhile.
                    pair.tick_again(now_ns)
                    return None
                granted = self._count_grants(claim, number, request, now_ns)
                if granted is not None:
                    return granted
        return None

    def promise_alone(self, now_ns: int) -> list[Effect]:
        """Complete the prepare phase if our own vote has become enough since the claim began."""
        claim = self.claim
        if claim is None or claim.phase is not ClaimPhase.PREPARE:
            return []
        if not self._own_vote_suffices(now_ns):
            return []
        return self._count_promises(claim, now_ns)

    def on_nack(self, nack: LeaseNack, now_ns: int) -> list[Effect]:
        """Handle a voter's refusal: raise our era, wait for the running lease, or retry later."""
        if not self._view.credible(max(nack.era, epoch_era(nack.promised))):
            self._view.counters["eras_ignored"] += 1
            return []  # The voter's era file is damaged, so it must not delay us.
        claim = self.claim
        if claim is None or claim.epoch != nack.epoch:
            if self.held is not None and self.held.epoch == nack.epoch:
                self.held.refused = True
            return []
        self._floor = max(self._floor, nack.promised)
        if nack.era > epoch_era(claim.epoch):
            self._view.counters["claims_era_low"] += 1
            self._view.want_era(nack.era)
            self._awaits_era = self._view.era < nack.era
            pause_ns = self._view.params.heartbeat_ns if self._awaits_era else 0
            return self.drop(retry_ns=now_ns + pause_ns)
        if nack.left_ns > 0:
            at_ns = now_ns + nack.left_ns
            claim.resend_ns = at_ns if claim.resend_ns is None else min(claim.resend_ns, at_ns)
            return []
        if nack.promised > claim.epoch:
            return self.back_off("claims_outbid", now_ns)
        return []

    def _count_promises(self, claim: Claim, now_ns: int) -> list[Effect]:
        """Add our own promise if it completes a majority, and then start the propose phase."""
        view = self._view
        own = view.params.node_id
        completes = own not in claim.promises and self._is_enough({*claim.promises, own}, now_ns)
        if completes and view.may_vote_for_itself(now_ns):
            ask = LeasePrepare(self._group, claim.epoch)
            answer = self._acceptor.prepare(own, ask, era=view.era, now_ns=now_ns)
            if isinstance(answer, Promise):
                claim.promises[own] = answer
            elif answer.promised > claim.epoch:
                claim.refused = True
        if not self._is_enough(claim.promises, now_ns):
            return []
        claim.succeeds = max(promise.last_epoch for promise in claim.promises.values())
        claim.contiguous = self._is_contiguous(claim)
        self._remember(claim.epoch, claim.contiguous)
        claim.phase = ClaimPhase.PROPOSE
        return self._ask(claim, now_ns)

    def _count_grants(
        self, claim: Claim, number: int, request: PendingPropose, now_ns: int
    ) -> Claim | None:
        """Add our own grant if it completes a majority. Return the claim if its lease extends."""
        view = self._view
        own = view.params.node_id
        if own not in request.voters and self._is_enough({*request.voters, own}, now_ns):
            ask = Propose(self._group, claim.epoch, number, request.lease_ns, claim.opened)
            answer = self._own_answer(ask, now_ns)
            if isinstance(answer, LeaseAccepted):
                request.voters.add(own)
            elif answer and (answer.promised > claim.epoch or answer.era > epoch_era(claim.epoch)):
                # We were outbid, or won while our acceptor was in its start-up wait and the era
                # has risen since.
                claim.refused = True
        if not self._is_enough(request.voters, now_ns):
            return None
        deadline_ns = self.deadline_of(request, now_ns)
        # This request makes all earlier ones obsolete.
        for old in [key for key in claim.requests if key <= number]:
            del claim.requests[old]
        if deadline_ns <= now_ns:
            view.counters["grants_too_late"] += 1  # The lease would already have expired.
            return None
        if claim.opened:
            view.observe_delay(now_ns - claim.due_ns, now_ns)
        claim.due_ns = request.sent_ns + view.params.heartbeat_ns
        if deadline_ns <= claim.deadline_ns:
            return None
        claim.deadline_ns = deadline_ns
        claim.refused = False
        if not view.quorum.is_met(request.voters):
            claim.alone = True
            self._remember(claim.epoch, False)
        if claim is self.claim:
            self.claim = None
            self.held = claim
            self._won_ns = now_ns
        return claim

    def _own_answer(self, ask: Propose, now_ns: int) -> LeaseAccepted | LeaseNack | None:
        """Return our own acceptor's answer to our request, or None if it may not vote."""
        view = self._view
        own = view.params.node_id
        if view.waives_era(ask, now_ns):
            return self._acceptor.propose_in_any_era(own, ask, now_ns=now_ns)
        if view.may_vote_for_itself(now_ns):
            return self._acceptor.propose(own, ask, era=view.era, now_ns=now_ns)
        return None

    def _own_vote_suffices(self, now_ns: int) -> bool:
        """Return True if this node needs no other vote than its own."""
        return self._is_enough((self._view.params.node_id,), now_ns)

    def _is_enough(self, voters: Collection[int], now_ns: int) -> bool:
        """Return True if these votes win or renew the lease now."""
        is_alone = self._view.alone(self._group, now_ns, holding=self.held is not None)
        return self._view.quorum.is_met(voters, is_alone=is_alone)

    def deadline_of(self, request: PendingPropose, now_ns: int) -> int:
        """Return when the lease from a granted request ends: its send time plus T(1-ε)."""
        assert request.sent_ns <= now_ns
        lease_ns = self._view.slowed(request.lease_ns, now_ns)
        return request.sent_ns + self._view.params.shorter(lease_ns)

    def needs_epoch(self, now_ns: int) -> bool:
        """Return True if renewals are being refused and half the lease is gone.

        The holder then needs a new epoch. The voters have promised a higher one to a claim that
        failed, or have restarted and can only grant a later era. One of two nodes does not wait
        for a restarted peer, because it needs half a lease in hand to continue alone.
        """
        view = self._view
        held = self.held
        if held is None or not held.refused:
            return False
        if view.pair is not None and epoch_era(held.epoch) < view.era:
            return True
        return held.deadline_ns - now_ns <= view.lease_ns // 2

    def voters_changed(self, now_ns: int) -> list[Effect]:
        """Discard pending requests and claims, because grants of two voter sets do not add up."""
        if self.held is not None:
            self.held.requests.clear()
        return [] if self.claim is None else self.drop(retry_ns=now_ns)

    # ---- contiguity ---------------------------------------------------------------------------

    def mark_opened(self, claim: Claim) -> None:
        """Record that the gate has opened under this claim."""
        claim.opened = True
        self._remember(claim.epoch, not claim.alone)

    def _remember(self, epoch: int, own: bool) -> None:
        """Record whether a claim that directly follows `epoch` would be contiguous."""
        self._was_own[epoch] = own
        while len(self._was_own) > HISTORY_MAX:
            del self._was_own[next(iter(self._was_own))]

    def _is_contiguous(self, claim: Claim) -> bool:
        """Return True if the promises show that no other node has held the group since we did."""
        if not self._view.quorum.is_met(claim.promises):
            return False
        if self.held is not None and self.held.opened and not self.held.alone:
            return True  # Our gate is open and a majority promised, so nobody succeeded us.
        voters = [node for node, p in claim.promises.items() if p.last_epoch and p.last_in_set]
        if not self._view.quorum.is_met(voters):
            return False
        remembering = [claim.promises[node] for node in voters]
        top = max(remembering, key=lambda promise: promise.last_epoch)
        if top.last_epoch in self._was_own:
            return self._was_own[top.last_epoch]
        # The epoch predates this process, so it must be ours and known to have opened.
        return top.last_holder == self._view.params.node_id and any(
            p.last_opened for p in remembering if p.last_epoch == top.last_epoch
        )
