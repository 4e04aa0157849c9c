r"""Hand a group over to another node: on request, or away from a fault on the holder.

::

    WAIT_SYNC --target synced--> POSITION --syncd answers--> RELEASED --target active--> moved
        |                           |                            \-- nobody takes it in time:
        \-- not within wait_s       \-- no answer: open again        released, not moved

WAIT_SYNC may last for minutes and does not restrict the holder. It still claims new epochs, and
gives the group to another node if a local fault requires that.

POSITION closes the *announce* gate, and leaves *accept* at its stored deadline without renewing
it. The lease itself is still renewed, so the holder may open again. `LeaseRelease` gives the lease
up and makes this node BACKUP. It is repeated with each heartbeat for one lease. In all these
waits, a lease counts as at most one second.

The new holder opens its gate only after it has applied the old holder's last change. The release
that carries this position may be lost on the way. But only voters that received it may vote for
the new holder, so the promises of a majority carry it too (`Promise.given`).

The ports of a switch do not change at the same instant, so the holder may briefly be the only node
with a dead segment. A move to a peer without faults does no harm then. But a peer that has another
fault would interrupt traffic that never used the switch. Before such a move, the holder waits:

1. A carrier that it has just lost gets `LOSS_BEATS` heartbeats to fail on the peer too.
2. If the peer has just recovered from a fault, the holder's broken segments get two seconds to
   recover too. Ports negotiate separately, and Linux may report a carrier up to a second late.

A move for a fault is a *failover* if the fault is new and either hard or the first to move the
group lately, or if half of the group's segments are broken. Any other one, as for a check that
flaps or a peer that has recovered, waits for the budget (`cluster.lease.move_budget`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum
from typing import Protocol

import msgspec

from cluster.lease.acceptor import Acceptor
from cluster.lease.burden import NO_BURDEN, Cost, WeighedFault, cost_of
from cluster.lease.candidacy import ConditionTimer, ranked_successors
from cluster.lease.events import (
    NS_PER_MS,
    Effect,
    GroupParams,
    LeaseParams,
    LogEvent,
    ReplyMove,
    RequestPosition,
    SetGate,
)
from cluster.lease.move_budget import RecentMoves, wait_for_moves_s
from cluster.lease.proposer import Claim, Proposer
from cluster.lease.role import Role
from cluster.lease.view import NodeView
from cluster.lease.wire import LeaseRelease, Message, MoveAnswer
from hafw.base.human import epoch_node
from hafw.base.ipc.messages import POSITION_LATE, MoveReply, Position, PositionReply

TARGET_LEASES = 3
"""For how many leases the target waits for the position, and the old holder for the target."""


class HandOverTarget:
    """The target's side of a hand-over, which delays opening until the flows are replicated."""

    def __init__(self, params: LeaseParams, role: Role) -> None:
        self._own = params.node_id
        self._wait_ns = TARGET_LEASES * params.step_ns
        self._role = role
        self._given: LeaseRelease | None = None
        """The newest release to this node, kept until its gate opens."""
        self._settled_epoch = 0
        """Releases up to this epoch are no longer waited for, even if a voter still reports
        them.
        """

    def take(self, release: LeaseRelease) -> None:
        """Remember a release if it is addressed to this node and is the newest so far."""
        newest = self._settled_epoch if self._given is None else self._given.epoch
        if release.to == self._own and release.epoch > newest:
            self._given = release

    def settle(self) -> None:
        """Stop waiting for the remembered release, after opening or after a timeout."""
        if self._given is not None:
            self._settled_epoch = self._given.epoch
            self._given = None

    def apply_release(self, claim: Claim, now_ns: int) -> None:
        """Make a granted claim wait for the old holder's stream position, if one applies.

        Until this node has opened its gate, any later claim must wait too.
        """
        if claim.await_position is not None or self._given is None:
            return
        if self._is_latest(self._given, claim):
            claim.await_position = self._given.position
            claim.await_until_ns = now_ns + self._wait_ns
        else:
            self.settle()

    def _is_latest(self, given: LeaseRelease, claim: Claim) -> bool:
        """Return True if no node is known to have opened its gate since the release.

        The releasing node was ACTIVE, even if nobody saw that, because only an ACTIVE node
        releases to a specific node. Failed claims of any node may lie in between. If one of them
        did open unnoticed, the wait is still bounded.
        """
        return given.epoch == claim.succeeds or given.epoch >= self._role.epoch


POSITION_BEATS = 2
"""How many heartbeats hafw-syncd has to report its position before the move is cancelled. The rest
of the lease must suffice for the target to open (`hafw.status.worst_case`).
"""
SYNCD_SILENT_MS = 3000
"""A holder whose hafw-syncd has been silent for this long gives the group to a synced peer."""
LOSS_BEATS = 2
RECOVERY_DIVISOR = 5
"""The wait after a peer's recovery is `LeaseParams.settle_ns` divided by this."""
WAIT_MS_MAX = 600_000
NODE_STOPS = "the node stops"
NOT_HELD = "this node does not hold the group"
"""The only refusal that a forwarding node acts on: it looks for the holder again. These
words are therefore part of the protocol, and must not change.
"""


class MoveOrigin(msgspec.Struct, frozen=True):
    """The requester of a move: a local client (`token`), or a node that forwards for one."""

    token: str = ""
    node: int = 0
    request: int = 0


def no_candidate(
    node: int, group: GroupParams, label: Callable[[int], str] = "node {}".format
) -> str:
    """Return the refusal for a move to a node that is not a candidate of the group."""
    order = ", ".join(map(label, group.order))
    return f"{label(node)} is not a candidate for group {group.label}; candidates are {order}"


def not_moved(reason: str, *, released: bool = False) -> MoveReply:
    """Return the reply that no node is known to have taken the group."""
    return MoveReply(moved=False, released=released, epoch=0, reason=reason)


class HandOverPhase(Enum):
    """The phase of a hand-over on the old holder."""

    WAIT_SYNC = "wait_sync"
    POSITION = "position"
    RELEASED = "released"


class _Move(msgspec.Struct):
    """A hand-over in progress. `origin` is None if a local fault started it."""

    origin: MoveOrigin | None
    target: int
    step: HandOverPhase
    until_ns: int
    epoch: int = 0
    force: bool = False
    position: Position | None = None
    repeat_until_ns: int = 0


class HeldGroup(Protocol):
    """The part of a group's state (`cluster.lease.group`) that a hand-over reads and changes."""

    params: GroupParams
    acceptor: Acceptor
    proposer: Proposer
    role: Role
    answered: dict[int, MoveAnswer]
    gate_ns: int

    def store_gate(self, deadline_ns: int) -> list[Effect]:
        """Return the effects that keep the gate open until the deadline."""

    def drop_lease(self) -> None:
        """Stop being the group's holder."""


class HandOver:
    """The holder's state machine for handing one group over, one move at a time."""

    def __init__(self, group: HeldGroup, view: NodeView) -> None:
        self._group = group
        self._view = view
        self._move: _Move | None = None
        self._syncd_timer = ConditionTimer(SYNCD_SILENT_MS * NS_PER_MS)
        self._worse_since_ns: int | None = None
        """Since when a peer that could take the group has had lighter faults than ours."""
        self._drained_despite: set[str] = set()
        """The faults that this node has had without a break since a gateway was last drained."""
        self._tolerated: Sequence[WeighedFault] = ()
        """This node's faults when there last was no such peer."""
        self._peer_costs: dict[int, Cost] = {}
        self._recovered_ns: dict[int, int] = {}
        """The peers' recent recoveries, as this node has seen them as a holder with faults."""
        self.recent = RecentMoves(view.params.move_window_ns)
        self._seen_epoch = 0

    @property
    def gate_frozen(self) -> bool:
        """True if renewals must not extend the gate's deadlines, because a move has begun."""
        return self._move is not None and self._move.step is HandOverPhase.POSITION

    @property
    def busy(self) -> bool:
        """True if a move is past WAIT_SYNC, so that no new epoch may be claimed."""
        return self._move is not None and self._move.step is not HandOverPhase.WAIT_SYNC

    def serves(self, origin: MoveOrigin) -> bool:
        """Return True if the move in progress was requested by `origin`."""
        return self._move is not None and self._move.origin == origin

    def deadline(self) -> int | None:
        """Return when the current step of the move times out, or None without a move."""
        return None if self._move is None else self._move.until_ns

    # ---- starting -----------------------------------------------------------------------------

    def start(
        self, origin: MoveOrigin, target: int, wait_ms: int, now_ns: int, *, force: bool = False
    ) -> list[Effect]:
        """Start a requested move, or answer with a refusal.

        With `force`, neither the target nor the local hafw-syncd needs to be synced.
        """
        if refusal := self.refusal(target, wait_ms, now_ns, force=force):
            self._view.counters["moves_refused"] += 1
            return self._answer(origin, not_moved(refusal))
        wait_ns = min(wait_ms, WAIT_MS_MAX) * NS_PER_MS
        self._move = _Move(origin, target, HandOverPhase.WAIT_SYNC, now_ns + wait_ns, force=force)
        return self.tick(now_ns)

    def refusal(self, target: int, wait_ms: int, now_ns: int, *, force: bool = False) -> str:
        """Return why a move to `target` would be refused now, or "" if it would start."""
        if self._move is not None:
            return "another move of this group is under way"
        return self._unfit(target, now_ns, force=force) or (
            "" if wait_ms or force else self._reason_to_wait(target, now_ns)
        )

    def _unfit(self, target: int, now_ns: int, *, force: bool) -> str:
        """Return a reason against the move that waiting cannot fix, or "".

        `hafw.features.membership.group_move` checks whether the target is drained, because
        hafw-leased learns of a drain, and of its end, up to a second late.
        """
        view = self._view
        group = self._group.params
        if not self._group.proposer.active_epoch:
            return NOT_HELD
        if target == view.params.node_id:
            return "that node is already the holder"
        name = view.params.label(target)
        if target not in group.order:
            return no_candidate(target, group, view.params.label)
        if not view.alive(target, now_ns):
            return f"{name} is unreachable"
        if target not in (view.voters_next or view.voters).members:
            return f"{name} does not vote, or is being removed from the voters"
        if not view.can_carry(target, now_ns):
            return (
                f"{name} cannot carry groups now (in maintenance, stopping, or its era file fails)"
            )
        if not force and (unheard := view.unheard_by_successor(target)):
            names = ", ".join(map(view.params.label, unheard))
            return f"{name} receives no heartbeats from {names}: check its links and packet filter"
        if view.disks_prevent_election(group.index, now_ns):
            return f"too few voters can write their era files to elect {name}"
        beat = view.peers[target].groups.get(group.index)
        replaces = force or view.may_replace(target, view.params.node_id, group.index, now_ns)
        if beat is not None and not replaces:
            return f"{name} cannot forward: {beat.reason}"
        synced, reason = view.own_sync(group.index, now_ns)
        if not synced and not force:
            return f"the holder's own syncd is not ready: {reason}"
        return ""

    def _reason_to_wait(self, target: int, now_ns: int) -> str:
        """Return why the target is not synced or cannot be elected yet, or "" if it is ready."""
        view = self._view
        index = self._group.params.index
        name = view.params.label(target)
        if not view.synced(target, index, now_ns):
            return f"{name} is not synced: {view.why_unsynced(target, index)}"
        if view.lacks_votes(target, now_ns):
            return f"too few nodes vote to elect {name}; a node that has just started votes soon"
        return ""

    # ---- running ------------------------------------------------------------------------------

    def tick(self, now_ns: int) -> list[Effect]:
        """Advance the move in progress, or start one if a local fault requires it."""
        if self._group.role.epoch != self._seen_epoch:
            self._count_move(now_ns)
        if self._drained_despite:
            self._drained_despite &= self._view.fitness.identities(self._group.params.index)
        move = self._move
        if move is None:
            return self._watch_fitness(now_ns) or self._watch_syncd(now_ns)
        match move.step:
            case HandOverPhase.WAIT_SYNC:
                effects = self._wait_sync(move, now_ns)
                if self.busy or self._move is None:
                    return effects
                # A local fault does not wait for the target of a requested move.
                return self._watch_fitness(now_ns)
            case HandOverPhase.POSITION:
                return self._wait_position(move, now_ns)
            case HandOverPhase.RELEASED:
                return self._wait_target(move, now_ns)

    def counted_s(self, now_ns: int) -> list[float]:
        """Return for how much longer each recent move counts. No switch sees a routed group's."""
        return self.recent.counted_s(now_ns) if self._group.params.look_segments else []

    def _count_move(self, now_ns: int) -> None:
        """Take note of a new epoch, which is a move if another node had the one before."""
        before = epoch_node(self._seen_epoch)
        self._seen_epoch = self._group.role.epoch
        holder = epoch_node(self._seen_epoch)
        if before != holder:
            self.recent.announced_ns = now_ns
        if before in (0, holder):
            return
        self.recent.add(self._seen_epoch, now_ns)
        comparison = self._view.comparison(self._group.params.index, now_ns)
        burdens = comparison.burdens if comparison else {}
        if burdens.get(holder, NO_BURDEN).total.is_lighter(burdens.get(before, NO_BURDEN).total):
            self.recent.note_fault(now_ns)

    def repeat(self, now_ns: int) -> list[Message]:
        """Return the release to retransmit with this heartbeat, for one lease after releasing."""
        move = self._move
        if (
            move is None
            or move.step is not HandOverPhase.RELEASED
            or now_ns >= move.repeat_until_ns
        ):
            return []
        return [LeaseRelease(self._group.params.index, move.epoch, move.target, move.position)]

    def on_position(self, reply: PositionReply, now_ns: int) -> list[Effect]:
        """Release the lease, now that hafw-syncd has reported its stream position."""
        move = self._move
        if move is None or move.step is not HandOverPhase.POSITION or move.epoch != reply.epoch:
            return []
        return self._release(move, reply.position, now_ns)

    def cancel(self, reason: str) -> list[Effect]:
        """Fail the move in progress with `reason`, unless it has already released the lease."""
        has_released = self._move is not None and self._move.step is HandOverPhase.RELEASED
        return [] if has_released else self.stop(reason)

    def stop(self, reason: str = NODE_STOPS) -> list[Effect]:
        """End any move because the node leaves the group, and answer its requester."""
        move = self._move
        if move is None:
            return []
        released = move.step is HandOverPhase.RELEASED
        return self._end(move, not_moved(reason, released=released))

    def _wait_sync(self, move: _Move, now_ns: int) -> list[Effect]:
        """Once the target is synced, close the announce gate and ask for the stream position.

        The move fails if the target becomes unfit, or is not synced in time.
        """
        refusal = self._unfit(move.target, now_ns, force=move.force)
        if not refusal and not move.force:
            refusal = self._reason_to_wait(move.target, now_ns)
            if refusal and now_ns < move.until_ns:
                return []
        if refusal:
            return self._end(move, not_moved(refusal))
        view = self._view
        index = self._group.params.index
        proposer = self._group.proposer
        held = self._group.proposer.held
        assert held is not None
        if proposer.claim is not None or proposer.needs_epoch(now_ns):
            return []  # A new epoch is about to be claimed, and the move must use it.
        move.step = HandOverPhase.POSITION
        move.epoch = held.epoch
        move.until_ns = now_ns + POSITION_BEATS * view.params.heartbeat_ns
        return [
            self._close_announce(now_ns),
            RequestPosition(index, held.epoch),
            LogEvent("move_began", (("group", index), ("target_id", move.target))),
        ]

    def _close_announce(self, now_ns: int) -> SetGate:
        """Return the effect that closes the announce gate, and limits accept to `step_ns`."""
        lease_ns = self._view.params.shorter(self._view.params.step_ns)
        accept_ns = min(self._group.gate_ns, now_ns + lease_ns)
        return SetGate(self._group.params.index, 0, accept_ns)

    def _wait_position(self, move: _Move, now_ns: int) -> list[Effect]:
        """Handle a timeout of the position request: reopen the gate, or release regardless."""
        if now_ns < move.until_ns:
            return []
        held = self._group.proposer.held
        assert held is not None  # A lost lease cancels the move first.
        self._view.counters["moves_without_position"] += 1
        if move.origin is None or move.force:  # Forced, or escaping a fault.
            return self._release(move, None, now_ns)
        effects = self._end(move, not_moved(POSITION_LATE))
        # The lease was renewed meanwhile, so the gate may open again.
        return [*self._group.store_gate(held.deadline_ns), *effects]

    def _release(self, move: _Move, position: Position | None, now_ns: int) -> list[Effect]:
        """Give up the lease in favour of the move's target, and tell all nodes."""
        held = self._group.proposer.held
        assert held is not None
        assert held.epoch == move.epoch
        lease_ns = self._view.params.step_ns
        index = self._group.params.index
        move.step = HandOverPhase.RELEASED
        if move.force and not self._view.synced(move.target, index, now_ns):
            position = None  # The target would wait for a position that it cannot reach.
        move.position = position
        move.repeat_until_ns = now_ns + lease_ns
        move.until_ns = now_ns + TARGET_LEASES * lease_ns + 5 * self._view.params.heartbeat_ns
        self._group.drop_lease()
        self._group.role.released(move.epoch)
        release = LeaseRelease(index, move.epoch, move.target, move.position)
        self._group.acceptor.release(self._view.params.node_id, release)
        self._view.counters["moves_released"] += 1
        return [
            self._view.send(0, release),
            *self._group.role.report(now_ns),
            LogEvent("lease_released", (("group", index), ("epoch", move.epoch))),
        ]

    def _wait_target(self, move: _Move, now_ns: int) -> list[Effect]:
        """Finish a released move once a new holder has opened, or when the wait times out."""
        epoch = self._group.role.epoch
        if epoch > move.epoch:
            moved = epoch_node(epoch) == move.target
            reason = (
                "" if moved else f"{self._view.params.label(epoch_node(epoch))} took it instead"
            )
            return self._end(move, MoveReply(moved, released=True, epoch=epoch, reason=reason))
        if now_ns < move.until_ns:
            return []
        target = self._view.params.label(move.target)
        reason = f"{target} did not take the lease in time; the best-ranked node will claim it"
        return self._end(move, not_moved(reason, released=True))

    def _end(self, move: _Move, reply: MoveReply) -> list[Effect]:
        """Clear the move in progress, and send the outcome to its requester if it has one."""
        self._move = None
        return [] if move.origin is None else self._answer(move.origin, reply)

    def _answer(self, origin: MoveOrigin, reply: MoveReply) -> list[Effect]:
        """Send a move's outcome to the local client or to the forwarding node."""
        if not origin.node:
            return [ReplyMove(origin.token, reply)]
        reason = reply.reason[:400]
        answer = MoveAnswer(origin.request, reply.moved, reply.released, reply.epoch, reason)
        self._group.answered[origin.node] = answer
        return [self._view.send(origin.node, answer)]

    # ---- a node that cannot forward, a silent syncd ---------------------------------------------

    def on_drain(self) -> None:
        """Record that the operator has drained a gateway in spite of this node's faults."""
        self._drained_despite = self._view.fitness.identities(self._group.params.index)

    def _watch_fitness(self, now_ns: int) -> list[Effect]:
        """Start a move if a peer has lighter faults, once the difference has lasted long enough.

        The target must rank above this node (`Preference`), or two nodes would pass the group
        back and forth. So a drained node is chosen only if it outdoes this one, or if it can serve
        a segment that has died here since the drain.
        """
        view = self._view
        group = self._group
        index = self._group.params.index
        faults = view.fitness.weighed.get(index, ())
        epoch = group.proposer.active_epoch
        if not faults or not epoch or group.proposer.claim is not None:
            self._worse_since_ns = None
            if not faults or group.proposer.held is None:
                self._forget_faults()
            return []
        self._note_recoveries(now_ns)
        if view.all_share(index) or view.fitness.is_excused(index):
            self._worse_since_ns = None
            self._tolerated = faults
            return []
        comparison = view.comparison(index, now_ns)
        own = view.params.node_id
        unfit = view.fitness.why_not(index)
        outdone = bool(unfit) if comparison is None else comparison.is_outdone(own)
        heirs = ranked_successors(view, group.params, now_ns)
        if not outdone:
            heirs = self._lighter_heirs(heirs, now_ns)
        if not heirs:
            self._worse_since_ns = None
            self._tolerated = faults
            return []
        if self._worse_since_ns is None:
            self._worse_since_ns = now_ns
        settled = [fault for fault in faults if self._has_settled(fault, heirs[0], now_ns)]
        if len(settled) < len(faults):
            lightest = Cost() if comparison is None else comparison.burdens[heirs[0]].total
            if not self._is_certain(settled, lightest):
                return []
        must_wait = wait_for_moves_s(self.counted_s(now_ns), for_fault=True)
        if must_wait and not self._is_failover(settled, now_ns, outdone=outdone):
            return []
        view.flaps.check_own(index, now_ns)  # The fault may be over before the next heartbeat.
        if not outdone:
            view.counters["moves_no_upstream"] += 1
            fault = view.fitness.upstream(index) or unfit
            return self._start_fault_move(heirs[0], epoch, fault, now_ns)
        cause = "no_carrier" if unfit == view.fitness.carrier(index) else "cannot_forward"
        view.counters[f"moves_{cause}"] += 1
        return self._start_fault_move(heirs[0], epoch, unfit, now_ns)

    def _is_failover(self, faults: Sequence[WeighedFault], now_ns: int, *, outdone: bool) -> bool:
        """Return True if a move away from these faults must not wait for the budget."""
        new = [fault for fault in faults if self._is_new(fault)]
        if new and not self.recent.has_moved_for_fault(now_ns):
            return True
        is_broken = self._view.fitness.is_mostly_broken(self._group.params.index)
        return outdone and (is_broken or any(not fault.soft for fault in new))

    def _lighter_heirs(self, heirs: list[int], now_ns: int) -> list[int]:
        """Return those of the heirs that rank above this node by the cost of their faults."""
        view = self._view
        group = self._group.params
        own = self._view.params.node_id
        costs = view.costs(group, now_ns)
        stays = {*view.standing.last, *view.standing.out}
        if own in stays:
            stays = set()
        if (comparison := view.comparison(group.index, now_ns)) is not None:
            burdens = comparison.burdens
            heirs = [node for node in heirs if burdens[node].total.is_lighter(burdens[own].total)]
            stays -= {node for node in heirs if self._overrides_drain(node, burdens[node].total)}
        return [node for node in heirs if node not in stays and costs[node] < costs[own]]

    def _overrides_drain(self, node: int, cost: Cost) -> bool:
        """Return True if a drained peer with this cost should take over from a dead segment.

        Checks without a segment do not count, because traffic still passes while they fail.
        """
        faults = self._view.fitness.weighed.get(self._group.params.index, ())
        blocking = [fault for fault in faults if fault.segment or not fault.soft]
        is_new = any(fault.identity not in self._drained_despite for fault in blocking)
        return (
            is_new and node not in self._view.standing.out and cost.is_lighter(cost_of(blocking))
        )

    def _note_recoveries(self, now_ns: int) -> None:
        """Record the cost of each peer's faults, and the time if that cost has fallen."""
        for node, peer in self._view.peers.items():
            advertised = peer.burdens.get(self._group.params.index)
            earlier = self._peer_costs.pop(node, None)
            if advertised is None:
                continue
            cost = advertised[0].total
            self._peer_costs[node] = cost
            if earlier is not None and cost.amount < earlier.amount:
                self._recovered_ns[node] = now_ns

    def _forget_faults(self) -> None:
        """Forget the faults of all nodes, because this one has none or does not hold the group."""
        self._tolerated = ()
        self._peer_costs.clear()
        self._recovered_ns.clear()

    def _has_settled(self, fault: WeighedFault, target: int, now_ns: int) -> bool:
        """Return True if a fault has had time to begin on `target` too, or to end here."""
        params = self._view.params
        since_ns = self._worse_since_ns
        assert since_ns is not None
        if now_ns < since_ns + fault.settle_ns:
            return False
        cost = self._peer_costs.get(target)
        if cost is None or not fault.segment:
            return True
        if self._is_new(fault):
            may_spread = fault.dead and cost != cost_of(self._tolerated)
            return not may_spread or now_ns >= since_ns + LOSS_BEATS * params.heartbeat_ns
        if target not in self._recovered_ns:
            return True
        # A peer whose faults come and go must not prolong the wait.
        began_ns = min(self._recovered_ns[target], since_ns)
        return now_ns >= began_ns + params.settle_ns // RECOVERY_DIVISOR

    def _is_new(self, fault: WeighedFault) -> bool:
        """Return True if this node did not have the fault when no peer was lighter."""
        return all(fault.identity != earlier.identity for earlier in self._tolerated)

    def _is_certain(self, settled: Sequence[WeighedFault], peer_cost: Cost) -> bool:
        """Return True if the settled faults alone justify a move, whatever the others turn out as.

        They do if one of them is new, or if they cost more than all faults of the peer. A shared
        check therefore neither moves the group nor delays a move away from a pulled cable.
        """
        return any(map(self._is_new, settled)) or peer_cost.is_lighter(cost_of(settled))

    def follow_stand_in(self, node: int, now_ns: int) -> list[Effect]:
        """Start an immediate hand-over to a peer that already carries the group's packets."""
        proposer = self._group.proposer
        if not proposer.active_epoch or proposer.claim is not None or self.busy:
            return []
        self._view.counters["moves_to_stand_in"] += 1
        fault = "it has stood in, because this node did not answer"
        return self._start_fault_move(node, proposer.active_epoch, fault, now_ns)

    def _start_fault_move(self, node: int, epoch: int, fault: str, now_ns: int) -> list[Effect]:
        """Start an immediate hand-over to `node` because of a local fault."""
        view = self._view
        index = self._group.params.index
        until_ns = now_ns + POSITION_BEATS * view.params.heartbeat_ns
        reason = f"the group was given to {self._view.params.label(node)}: {fault}"
        waiting = self.cancel(reason)
        move = _Move(None, node, HandOverPhase.POSITION, until_ns, epoch=epoch)
        self._move = move
        self._worse_since_ns = None
        self.recent.note_fault(now_ns)
        facts = (("group", index), ("target_id", node), ("why", fault))
        shut: list[Effect] = [
            *waiting,
            self._close_announce(now_ns),
            LogEvent("move_began", facts),
        ]
        if view.syncd_silent_ns(now_ns):
            return [*shut, *self._release(move, None, now_ns)]
        return [*shut, RequestPosition(index, epoch)]

    def _watch_syncd(self, now_ns: int) -> list[Effect]:
        """Give the group to a synced peer if the local hafw-syncd has been silent too long."""
        view = self._view
        proposer = self._group.proposer
        heirs = []
        if proposer.active_epoch and proposer.claim is None and view.syncd_silent_ns(now_ns):
            heirs = ranked_successors(view, self._group.params, now_ns)
        # Only time with a successor counts. When hafw-syncd resumes, a peer can hear it before
        # this node does, and calls itself synced although it lacks the flows of the pause.
        self._syncd_timer.observe(bool(heirs), now_ns)
        expires_ns = self._syncd_timer.expires_ns()
        if expires_ns is None or now_ns < expires_ns:
            return []
        self._syncd_timer.observe(False, now_ns)
        view.counters["moves_syncd_silent"] += 1
        return self._start_fault_move(heirs[0], proposer.active_epoch, "syncd silent", now_ns)
