"""Route requests to move a group to the group's holder.

Any node accepts a request. If it is not the holder, it forwards the request and repeats it until
the holder answers. If the group has no holder, the request waits for the next one. A *dry run*
only asks whether the move would start.

A *forced* move is requested on its target. The target asks any holder to give the group up, and
claims it as soon as it is free, regardless of rank and sync state. Force never overrides the need
for a majority, the running lease of an unreachable node, or maintenance.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cluster.lease.events import NS_PER_MS, Effect, LeaseParams, LogEvent, ReplyMove
from cluster.lease.group import GroupCore
from cluster.lease.handover import NOT_HELD, WAIT_MS_MAX, MoveOrigin, no_candidate, not_moved
from cluster.lease.view import NodeView
from cluster.lease.wire import ForwardedDryRun, ForwardedMove, MoveAnswer
from hafw.base.ipc.messages import MoveReply, MoveRequest

HOLDER_MS = 1000
"""How long beyond one lease a move waits if the group has no holder, as during a failover."""
FORWARD_GRACE_MS = 10_000
"""How long beyond its own `wait_s` the answer to a forwarded move is awaited."""
DRY_RUN_MS = 1000
"""How long the answer to a forwarded dry run is awaited. An older holder never answers. The dry
run then reports no objection, and the holder decides when it gets the real request.
"""
PENDING_MOVES_MAX = 16
FORCE_MS = 4000
"""How long a forced claim may take: a restarted voter's wait (2 s) and a few leases."""


class _Wanted(msgspec.Struct, frozen=True):
    """A local move request, with the time until which it may wait for a holder."""

    token: str
    request: MoveRequest
    until_ns: int


class _Ask(msgspec.Struct, frozen=True):
    """A move request that was forwarded to `holder` and awaits its answer."""

    wanted: _Wanted
    holder: int
    message: ForwardedMove
    until_ns: int


class MoveRouter:
    """The router of one node's move requests, which starts them or forwards them to the holder."""

    def __init__(self, view: NodeView, groups: Mapping[int, GroupCore]) -> None:
        self._view = view
        self._groups = groups
        self._waiting: list[_Wanted] = []
        """Requests that wait for their group to have a holder."""
        self._asks: dict[int, _Ask] = {}
        self._forced: dict[int, tuple[str, int]] = {}

    @property
    def idle(self) -> bool:
        """True if no request waits for an answer."""
        return not (self._waiting or self._asks or self._forced)

    def on_move(self, token: str, request: MoveRequest, now_ns: int) -> list[Effect]:
        """Validate a local client's move request, then start, forward or force the move."""
        group = self._groups.get(request.group)
        if group is None:
            return self._refuse(token, f"there is no group {request.group}")
        if not 0 <= request.wait_s * 1000 <= WAIT_MS_MAX:  # A NaN is outside, too.
            return self._refuse(token, f"wait_s is 0 to {WAIT_MS_MAX // 1000} seconds")
        if len(self._asks) + len(self._waiting) >= PENDING_MOVES_MAX:
            return self._refuse(token, "too many move requests are pending")
        until_ns = now_ns + self._view.params.lease_ns + HOLDER_MS * NS_PER_MS
        wanted = _Wanted(token, request, until_ns)
        if request.force:
            return self._on_force(wanted, group, now_ns)
        return self._to_holder(wanted, now_ns)

    def tick(self, now_ns: int) -> list[Effect]:
        """Retransmit, complete or time out the pending requests. Called at each heartbeat."""
        effects: list[Effect] = []
        for number, ask in list(self._asks.items()):
            if now_ns < ask.until_ns:
                effects.append(self._view.send(ask.holder, ask.message))
            else:
                del self._asks[number]
                silent = (
                    f"{self._view.params.label(ask.holder)} holds the group and did not answer"
                )
                dry_run = isinstance(ask.message, ForwardedDryRun)
                effects += self._refuse(ask.wanted.token, "" if dry_run else silent)
        for index, (token, until_ns) in list(self._forced.items()):
            group = self._groups[index]
            if group.active:
                reply = MoveReply(moved=True, released=True, epoch=group.role.epoch, reason="")
                effects.append(ReplyMove(token, reply))
            elif now_ns >= until_ns:
                effects += self._refuse(
                    token,
                    self._why_not(index, now_ns) or _not_won(self._view.params, group, now_ns),
                )
            else:
                continue
            del self._forced[index]
        waiting = self._waiting
        self._waiting = []
        for wanted in waiting:
            effects += self._to_holder(wanted, now_ns)
        return effects

    def forget_group(self, index: int) -> list[Effect]:
        """Refuse the pending requests for a group that has left cluster.yaml."""
        tokens = [waiting.token for waiting in self._waiting if waiting.request.group == index]
        self._waiting = [waiting for waiting in self._waiting if waiting.request.group != index]
        for number, ask in list(self._asks.items()):
            if ask.message.group == index:
                tokens.append(self._asks.pop(number).wanted.token)
        if index in self._forced:
            tokens.append(self._forced.pop(index)[0])
        reason = "the group was removed from cluster.yaml"
        return [effect for token in tokens for effect in self._refuse(token, reason)]

    def on_ask(self, sender: int, ask: ForwardedMove, now_ns: int) -> list[Effect]:
        """Handle a move request or dry run that another node forwarded to this one."""
        group = self._groups.get(ask.group)
        if group is None or isinstance(ask, ForwardedDryRun):
            reason = f"there is no group {ask.group}"
            if group is not None:
                reason = group.handover.refusal(ask.target, ask.wait_ms, now_ns)
            return [self._view.send(sender, MoveAnswer(ask.request, False, False, 0, reason))]
        answered = group.answered.get(sender)
        if answered is not None and answered.request == ask.request:
            return [self._view.send(sender, answered)]
        origin = MoveOrigin(node=sender, request=ask.request)
        if group.handover.serves(origin):
            return []
        force = ask.force and ask.target == sender
        return group.handover.start(origin, ask.target, ask.wait_ms, now_ns, force=force)

    def on_answer(self, sender: int, answer: MoveAnswer, now_ns: int) -> list[Effect]:
        """Pass the holder's answer to a forwarded request on to the local client."""
        ask = self._asks.get(answer.request)
        if ask is None or ask.holder != sender:
            return []
        del self._asks[answer.request]
        if answer.reason == NOT_HELD and not ask.message.force:  # Its lease has just ended.
            return self._await_holder(ask.wanted, answer.reason, now_ns)
        if ask.message.force and not answer.moved and not answer.released:
            self._groups[ask.message.group].force(0)
        reply = MoveReply(
            moved=answer.moved,
            released=answer.released,
            epoch=answer.epoch,
            reason=answer.reason,
        )
        return [ReplyMove(ask.wanted.token, reply)]

    # ---- parts --------------------------------------------------------------------------------

    def _to_holder(self, wanted: _Wanted, now_ns: int) -> list[Effect]:
        """Start the move if this node is the holder, else forward it or wait for a holder."""
        token = wanted.token
        request = wanted.request
        group = self._groups[request.group]
        wait_ms = int(request.wait_s * 1000)
        if group.active and request.dry_run:
            return self._refuse(token, group.handover.refusal(request.target_id, wait_ms, now_ns))
        if group.active:
            return group.handover.start(MoveOrigin(token), request.target_id, wait_ms, now_ns)
        holder = group.role.holder
        if not holder or holder == self._view.params.node_id:
            return self._await_holder(wanted, "no node is known to hold the group now", now_ns)
        if not self._view.alive(holder, now_ns):
            silent = f"{self._view.params.label(holder)} holds the group and is unreachable"
            return self._await_holder(wanted, silent, now_ns)
        return self._forward(wanted, holder, now_ns)

    def _await_holder(self, wanted: _Wanted, without: str, now_ns: int) -> list[Effect]:
        """Queue the request until there is a holder. After its time, refuse it with `without`."""
        if now_ns >= wanted.until_ns:
            return self._refuse(wanted.token, without)
        self._waiting.append(wanted)
        return []

    def _on_force(self, wanted: _Wanted, group: GroupCore, now_ns: int) -> list[Effect]:
        """Start a forced move to this node: ask any holder to release, and claim at once."""
        token = wanted.token
        request = wanted.request
        view = self._view
        own = self._view.params.node_id
        refusal = self._why_not(group.params.index, now_ns)
        if request.target_id != own:
            target = self._view.params.label(request.target_id)
            refusal = f"a group can be forced to a node only on that node: run this on {target}"
        elif own not in group.params.order:
            refusal = no_candidate(own, group.params, self._view.params.label)
        elif group.active:
            refusal = "this node is already the holder"
        elif group.params.index in self._forced:
            refusal = "the group is being forced to this node already"
        if refusal or request.dry_run:
            return self._refuse(token, refusal)
        until_ns = now_ns + FORCE_MS * NS_PER_MS
        view.counters["moves_forced"] += 1
        note = LogEvent("force_asked", (("group", group.params.index), ("to", own)))
        group.force(until_ns)
        holder = group.role.holder
        if holder and holder != own and view.alive(holder, now_ns):
            return [note, *self._forward(wanted, holder, now_ns)]
        self._forced[group.params.index] = (token, until_ns)
        return [note]

    def _forward(self, wanted: _Wanted, holder: int, now_ns: int) -> list[Effect]:
        """Send the request to the holder, and keep it for retransmission."""
        token = wanted.token
        request = wanted.request
        if not 0 <= request.target_id < 1 << 8:
            return self._refuse(token, f"there is no node {request.target_id}")
        number = self._view.next_request()
        wait_ms = int(request.wait_s * 1000)
        kind = ForwardedDryRun if request.dry_run else ForwardedMove
        ask = kind(number, request.group, request.target_id, wait_ms, request.force)
        patience_ms = DRY_RUN_MS if request.dry_run else wait_ms + FORWARD_GRACE_MS
        until_ns = now_ns + patience_ms * NS_PER_MS
        self._asks[number] = _Ask(wanted, holder, ask, until_ns)
        return [self._view.send(holder, ask)]

    def _why_not(self, index: int, now_ns: int) -> str:
        """Return why this node cannot claim the group even by force, or "" if it can."""
        view = self._view
        if view.params.node_id in view.standing.out:
            return "this node is in maintenance or has left: hafwctl node online first"
        if not view.able():
            return "this node cannot carry groups now (stopping, or its era file fails)"
        if not view.voters_ready(index, now_ns):
            silent = [
                view.params.label(node)
                for node, peer in sorted(view.peers.items())
                if not view.alive(node, now_ns) or not peer.votes or peer.pledge.to
            ]
            return (
                "no majority of the voters is reachable and may vote (unreachable, pledged or "
                f"just started: {', '.join(silent) or 'none'}), and without it two "
                "nodes could be ACTIVE. If the other gateways are off: hafwctl node run-alone"
            )
        return ""

    def _refuse(self, token: str, reason: str) -> list[Effect]:
        """Reply to the client that nothing moved. An empty reason answers a successful dry run."""
        self._view.counters["moves_refused"] += reason != ""
        return [ReplyMove(token, not_moved(reason))]


def _not_won(params: LeaseParams, group: GroupCore, now_ns: int) -> str:
    """Return the reason why a forced claim did not win the lease in time."""
    running = group.acceptor.running_for(now_ns)
    if running:
        return f"the lease of {params.label(running)} is still running"
    return f"no majority granted a lease within {FORCE_MS / 1000:g} s"
