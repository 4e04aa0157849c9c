"""Decide the next step of a rolling restart. Pure core.

One gateway leads the restart, and takes each node through these steps::

    check ──► drain ──► restart ──► ready ──► online ──► the next node

`advance` compares the `Roll` with what the nodes say about themselves, and repeats its effect
until that shows. All effects are idempotent, so the leading hafwd may end at any point, as it does
when its own turn comes. A step that takes too long stops the whole restart.

Invariant: a node is asked to restart only while it holds no group, the other voters are a majority
without it, and all other nodes of the restart are ready.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Literal, assert_never

import msgspec
from msgspec.structs import replace

from cluster.raft.state import ClusterMember, SetMemberState, State
from cluster.raft.state_machine import apply, find_member

DRAINED_WHY = "rolling restart"
"""The reason that marks a drain as a restart's. Any other drain is an operator's, and stays."""
STEP_S = 180.0
"""The default limit for one step, in which a gateway may load a policy and fetch all flows."""

Step = Literal["check", "drain", "restart", "ready", "online"]


class NodeState(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a node says about itself. Each text is a reason, or empty if there is none."""

    restarted_for: str = ""
    """The id of the last rolling restart that has restarted this node."""
    leads: bool = False
    """True while this node leads a rolling restart."""
    groups: int = 0
    """The number of groups for which it is ACTIVE."""
    cannot_start: str = ""
    needed: str = ""
    """Why the other voters could not go on without this node."""
    not_drained: str = ""
    not_ready: str = ""
    failures: dict[str, str] = {}
    """The text of each failure in the node's status, by a key that outlasts a restart."""
    keeps_traffic: str = ""
    """Why no other gateway could take over this node's traffic."""
    not_arrived: str = ""
    """Why the traffic of a group is not known to reach the other gateway that holds it."""


class ClusterView(msgspec.Struct, frozen=True):
    """The states of the nodes that answer, and Raft's state, which is None without a leader."""

    nodes: Mapping[str, NodeState]
    raft: State | None


class Roll(msgspec.Struct, frozen=True):
    """A rolling restart, as the gateway that leads it stores it."""

    id: str
    leader: str
    why: str
    pending: tuple[str, ...]
    """The nodes that are still to restart, beginning with the one that `step` is about."""
    deadline: float
    """When `step` fails, in seconds since the boot."""
    step_s: float = STEP_S
    key: str = ""
    """The caller's name for this restart, by which a repeated request is recognised."""
    done: tuple[str, ...] = ()
    step: Step = "check"
    known: tuple[str, ...] = ()
    """The keys of the failures that the node had before its restart."""
    waiting: str = ""
    """What `step` is waiting for."""
    error: str = ""

    @property
    def state(self) -> Literal["running", "done", "failed"]:
        """Whether the restart goes on, is complete, or has stopped with `error`."""
        return "failed" if self.error else "running" if self.pending else "done"


class RestartNode(msgspec.Struct, frozen=True):
    """The effect of asking a node to restart, unless it has done so for this roll."""

    name: str


Effect = SetMemberState | RestartNode


def restart_order(names: Collection[str], view: ClusterView) -> tuple[str, ...]:
    """Sort nodes: those that the others must wait for, then BACKUPs, holders and witnesses."""

    def rank(name: str) -> tuple[bool, bool, int, str]:
        """Return a node's sort key."""
        state = view.nodes.get(name, NodeState())
        member = find_member(view.raft, name) if view.raft else None
        is_first = bool(state.not_ready) or is_drained_by_roll(member)
        return not is_first, bool(member and member.role == "witness"), state.groups, name

    return tuple(sorted(names, key=rank))


def start_problem(roll: Roll, view: ClusterView) -> str:
    """Return why a rolling restart could not be completed from this view on, or ""."""
    first, *later = roll.pending
    if problem := _obstacle(roll, view):
        return problem
    assert view.raft is not None
    raft = view.raft
    if is_drained_by_roll(find_member(raft, first)):
        raft = apply(raft, SetMemberState(first, "online"))[0]
    for name in later:
        state = view.nodes[name]
        # The first node may be the missing vote, which its restart is to bring back.
        needed = "" if view.nodes[first].not_ready else state.needed
        if problem := state.cannot_start or needed or _drain_refusal(raft, name, state):
            return f"{name} cannot be restarted: {problem}"
    return ""


def advance(roll: Roll, view: ClusterView, *, now: float) -> tuple[Roll, Effect | None]:
    """Take every step that the view allows. Store the new roll before carrying out the effect."""
    while roll.state == "running":
        waiting, effect = _waits_for(roll, view)
        if waiting:
            yields = roll.step == "check" and not roll.done and _other_leader(roll, view)
            if now >= roll.deadline or yields:
                return replace(roll, waiting="", error=_failure(roll, view, waiting)), None
            return replace(roll, waiting=waiting), effect
        roll = replace(_next_step(roll, view), deadline=now + roll.step_s, waiting="")
        if roll.step == "check":
            break  # The other nodes' answers may be older than this node's return.
    return roll, None


def _waits_for(roll: Roll, view: ClusterView) -> tuple[str, Effect | None]:
    """Return what the current step still waits for, or "", and the effect that brings it about."""
    name = roll.pending[0]
    state = view.nodes.get(name)
    member = find_member(view.raft, name) if view.raft else None
    if roll.step == "check":
        return _obstacle(roll, view), None
    if state is None:
        return f"{name} does not answer", None
    match roll.step:
        case "drain" | "restart":
            if state.restarted_for == roll.id:
                return "", None
            if obstacle := _obstacle(roll, view):
                return obstacle, None
            if _is_online_gateway(member):
                return f"{name} is not drained", SetMemberState(name, "draining", DRAINED_WHY)
            if state.not_drained:
                return f"{name} is not drained: {state.not_drained}", None
            if state.not_arrived and is_drained_by_roll(member):
                return state.not_arrived, None
            if roll.step == "drain":
                return "", None
            return f"{name} has not restarted", RestartNode(name)
        case "ready":
            new = (text for key, text in state.failures.items() if key not in roll.known)
            problem = state.not_ready or next(new, "")
            return problem and f"{name} is not ready: {problem}", None
        case "online":
            if is_drained_by_roll(member):
                return f"{name} is not online", SetMemberState(name, "online")
            return "" if view.raft else "there is no Raft leader", None
        case _:
            assert_never(roll.step)


def _next_step(roll: Roll, view: ClusterView) -> Roll:
    """Return the roll after its current step is complete."""
    name, *later = roll.pending
    match roll.step:
        case "check":
            return replace(roll, step="drain", known=tuple(view.nodes[name].failures))
        case "drain":
            return replace(roll, step="restart")
        case "restart":
            return replace(roll, step="ready")
        case "ready":
            return replace(roll, step="online")
        case "online":
            done = (*roll.done, name)
            return replace(roll, step="check", pending=tuple(later), done=done, known=())
        case _:
            assert_never(roll.step)


def _obstacle(roll: Roll, view: ClusterView) -> str:
    """Return why the next node must not be taken out of service now, or ""."""
    name, *later = roll.pending
    if other := _other_leader(roll, view):
        return f"{other} is leading another rolling restart"
    for participant in (*roll.pending, *roll.done):
        if participant not in view.nodes:
            return (
                f"hafwd on {participant} does not answer, "
                "or its release cannot be restarted remotely"
            )
    if view.raft is None:
        return "there is no Raft leader"
    for participant in (*later, *roll.done):
        if view.nodes[participant].not_ready:
            return f"{participant} is not ready: {view.nodes[participant].not_ready}"
    state = view.nodes[name]
    problem = state.cannot_start or state.needed or _drain_refusal(view.raft, name, state)
    return problem and f"{name} cannot be restarted: {problem}"


def _other_leader(roll: Roll, view: ClusterView) -> str:
    """Return another gateway that leads a rolling restart, or ""."""
    others = (name for name, state in view.nodes.items() if state.leads and name != roll.leader)
    return next(others, "")


def _drain_refusal(raft: State, name: str, state: NodeState) -> str:
    """Return why a node cannot be drained for its restart, or "". An operator's drain stands."""
    member = find_member(raft, name)
    if state.keeps_traffic and (_is_online_gateway(member) or is_drained_by_roll(member)):
        return f"{state.keeps_traffic}; to accept an outage: hafwctl node drain {name} --force"
    if not _is_online_gateway(member):
        return ""
    return apply(raft, SetMemberState(name, "draining"))[1]


def _is_online_gateway(member: ClusterMember | None) -> bool:
    """Return True for a member that must be drained before its restart."""
    return member is not None and (member.role, member.state) == ("gateway", "online")


def is_drained_by_roll(member: ClusterMember | None) -> bool:
    """Return True for a member that this or an earlier rolling restart has drained."""
    return member is not None and (member.state, member.why) == ("draining", DRAINED_WHY)


def _failure(roll: Roll, view: ClusterView, waiting: str) -> str:
    """Say why a rolling restart has stopped, and in which state it leaves the nodes."""
    name, *later = roll.pending
    untouched = later if roll.step in ("restart", "ready", "online") else roll.pending
    parts = [f"the rolling restart has stopped: {waiting}"]
    if untouched:
        parts.append(f"Not restarted: {', '.join(untouched)}")
    if view.raft and is_drained_by_roll(find_member(view.raft, name)):
        parts.append(
            f"{name} stays drained until the next restart, or: hafwctl node online {name}"
        )
    parts.append(f"After a repair, go on with: hafwctl cluster restart {' '.join(roll.pending)}")
    return ". ".join(parts)
