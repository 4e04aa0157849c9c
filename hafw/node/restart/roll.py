"""Decide the next step of a rolling restart. Pure core.

One gateway leads the restart, and takes each node through these steps::

    check ──► drain ──► restart ──► ready ──► online ──► the next node

An upgrade begins with ``prepare`` on all nodes. It has ``install`` after the drain, and ``reboot``
in place of the restart where that is wanted or needed. Once a gateway is upgraded, the next one
stays in ``drain`` for a trial (`hafw.node.restart.trial`). If that fails, the two change places.

`advance` compares the `Roll` with what the nodes say about themselves, and repeats its effect
until that shows. All effects are idempotent, so the leading hafwd may end at any point, as it does
when its own turn comes. A step that takes too long stops the whole restart.
Only ``check`` may wait longer, for the budget of moves (`cluster.lease.move_budget`).

Invariant: a node is asked to restart only while it holds no group, the other voters are a majority
without it, and all other nodes of the restart are ready. An upgrade also requires that no gateway
predicts an outage for the loss of that node.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Literal, assert_never

import msgspec
from msgspec.structs import replace

from cluster.raft.state import ClusterMember, SetMemberState, State
from cluster.raft.state_machine import apply, find_member
from hafw.node.restart.trial import Trial, begin_trial, observe
from hafw.node.restart.upgrade import (
    Action,
    Job,
    MachineState,
    Reboot,
    RunJob,
    Upgrade,
    command_line,
    file_name,
    job_order,
    packages_for,
    way_back,
    way_back_by_hand,
)
from hafw.runtime.clients.api import Package

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

DRAINED_WHY = "rolling restart"
"""The reason that marks a drain as a restart's. Any other drain is an operator's, and stays."""
STEP_S = 180.0
"""The default limit for one step, in which a gateway may load a policy and fetch all flows."""
ABSENT_S = 60.0
"""A leader that notices a deadline this late has not been running."""
RETURN_S = 60.0
"""How long the leader tries to move the traffic back after a failed trial."""

Step = Literal["prepare", "check", "drain", "install", "restart", "reboot", "ready", "online"]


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
    missing_interfaces: tuple[str, ...] = ()
    """The interfaces of its segments that do not exist."""
    held: tuple[str, ...] = ()
    """The groups for which it is ACTIVE."""
    segments: dict[str, dict[str, str]] = {}
    """The required segments of each group that it may hold, each with its fault there or ""."""
    keeps_traffic: str = ""
    """Why no other gateway could take over this node's traffic."""
    not_arrived: str = ""
    """Why the traffic of a group is not known to reach the other gateway that holds it."""
    losses: dict[str, str] = {}
    """Why the loss of a node would not be survived, by that node's name. Only gateways tell."""
    awaits: str = ""
    """The id of the upgrade whose leader this gateway has heard within the limit of one step."""
    machine: MachineState | None = None
    """None unless an upgrade has asked."""
    outages: dict[str, str] = {}
    """What the hosts lack by the verdict of `status`, and the recent exits of the daemons that are
    not in `processes`. The keys are equal on all nodes."""
    processes: dict[str, int] = {}
    """The process id of hafwd, and of each main daemon that runs."""
    budget_waits_s: tuple[float, float] = (0.0, 0.0)
    """How long the groups that it holds must wait for one move, and for two
    (`cluster.lease.move_budget`)."""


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
    upgrade: Upgrade | None = None

    @property
    def title(self) -> str:
        """What messages call this roll."""
        return "upgrade" if self.upgrade else "rolling restart"

    @property
    def state(self) -> Literal["running", "done", "failed"]:
        """Whether the restart goes on, is complete, or has stopped with `error`."""
        return "failed" if self.error else "running" if self.pending else "done"

    @property
    def trial(self) -> Trial | None:
        """The trial that is under way or has failed."""
        return self.upgrade.trial if self.upgrade else None

    @property
    def finished(self) -> tuple[str, ...]:
        """The nodes that are done, and those that had nothing new."""
        return (*self.upgrade.current, *self.done) if self.upgrade else self.done

    def with_upgrade(self, **changes: object) -> Roll:
        """Return the roll with other values in its `upgrade`."""
        assert self.upgrade is not None
        return replace(self, upgrade=replace(self.upgrade, **changes))


class RestartNode(msgspec.Struct, frozen=True):
    """The effect of asking a node to restart, unless it has done so for this roll."""

    name: str


class SendPackage(msgspec.Struct, frozen=True):
    """The effect of sending a node more of a package, from `offset` on."""

    name: str
    package: Package
    offset: int


class GiveOrder(msgspec.Struct, frozen=True):
    """The effect of having a node start a job or reboot."""

    name: str
    order: RunJob | Reboot


Effect = SetMemberState | RestartNode | SendPackage | GiveOrder


def restart_order(names: Collection[str], view: ClusterView) -> tuple[str, ...]:
    """Sort nodes: those that the others must wait for, then BACKUPs, holders and witnesses."""

    def rank(name: str) -> tuple[bool, bool, int, str]:
        """Return a node's sort key."""
        state = view.nodes.get(name, NodeState())
        member = find_member(view.raft, name) if view.raft else None
        is_first = bool(state.not_ready) or is_drained_by_roll(member)
        return not is_first, bool(member and member.role == "witness"), state.groups, name

    return tuple(sorted(names, key=rank))


def start_problem(roll: Roll, view: ClusterView, new: ClusterConfig | None = None) -> str:
    """Return why a rolling restart could not be completed from this view on, or "".

    `new` is the configuration that the nodes will start with, if the restart is a revision's.
    This is a forecast: each node is checked again when its turn comes.
    """
    first, *later = roll.pending
    if problem := _obstacle(roll, view):
        return problem
    assert view.raft is not None
    raft = view.raft
    if is_drained_by_roll(find_member(raft, first)):
        raft = apply(raft, SetMemberState(first, "online"))[0]
    is_repair = new is not None and _loses_missing_interfaces(first, view.nodes[first], new)
    for name in later:
        state = view.nodes[name]
        if is_repair:  # The first node cannot take any traffic until it has restarted.
            state = replace(state, keeps_traffic="")
        elif not state.keeps_traffic:
            state = replace(state, keeps_traffic=_successors_faults(name, view.nodes, raft))
        # The first node may be the missing vote, which its restart is to bring back.
        needed = "" if view.nodes[first].not_ready else state.needed
        if problem := state.cannot_start or needed or _drain_refusal(raft, name, state):
            return f"{name} cannot be restarted: {problem}"
    return ""


def _successors_faults(holder: str, nodes: Mapping[str, NodeState], raft: State) -> str:
    """Return why no gateway could take one of a holder's groups by its own report, or "".

    The holder learns of such a fault only later, when it misses the heartbeats on that segment.
    """
    for group in nodes[holder].held:
        own = nodes[holder].segments.get(group, {})
        working = [segment for segment, fault in own.items() if not fault]
        reasons = []
        for name, state in nodes.items():
            member = find_member(raft, name)
            if name != holder and group in state.segments and _is_online_gateway(member):
                faults = [state.segments[group].get(segment) for segment in working]
                fault = next(filter(None, faults), "")
                reasons.append(fault and f"{name}: {fault}")
        if reasons and all(reasons):
            return f"group {group}: {'; '.join(reasons)}"
    return ""


def _loses_missing_interfaces(name: str, state: NodeState, new: ClusterConfig) -> bool:
    """Return True if a node lacks interfaces, and needs none of them with `new`."""
    if not state.missing_interfaces or name not in new.nodes:
        return False
    needed = {port.device for port in new.nodes[name].segments.values()}
    return needed.isdisjoint(state.missing_interfaces)


def advance(roll: Roll, view: ClusterView, *, now: float) -> tuple[Roll, Effect | None]:
    """Take every step that the view allows. Store the new roll before carrying out the effect."""
    while roll.state == "running":
        if failure := _upgrade_failure(roll, view):
            return stopped(roll, view, failure), None
        if roll.upgrade and roll.trial and not roll.upgrade.is_resuming:
            return _advance_trial(roll, view, now)
        waiting, effect = _waits_for(roll, view)
        if not waiting and (pause := _waits_for_budget(roll, view)):
            deadline = max(roll.deadline, now + roll.step_s / 2)
            return replace(roll, waiting=pause, deadline=deadline), None
        if waiting:
            is_first = roll.step in ("prepare", "check") and not roll.done
            if now >= roll.deadline or (is_first and _other_leader(roll, view)):
                return stopped(roll, view, waiting), None
            return replace(roll, waiting=waiting), effect
        roll = replace(_next_step(roll, view), deadline=now + roll.step_s, waiting="")
        if roll.step == "check":
            break  # The other nodes' answers may be older than this node's return.
    return roll, None


def halted(roll: Roll, view: ClusterView, reason: str, *, now: float) -> Roll:
    """Return the roll after a reason to stop it. During a trial, the traffic first goes back."""
    trial = roll.trial
    if trial is None:
        return stopped(roll, view, reason)
    if trial.failure:
        return roll
    roll = replace(roll, deadline=now + RETURN_S, waiting="")
    return roll.with_upgrade(trial=replace(trial, failure=reason))


def stopped(roll: Roll, view: ClusterView, reason: str) -> Roll:
    """Return the roll after it has failed for a reason."""
    return replace(roll, waiting="", error=_failure(roll, view, reason))


def after_absence(roll: Roll, boot: str, *, now: float) -> Roll:
    """Return a running roll as its leader takes it up, which may have booted or been stopped."""
    if roll.upgrade is None:
        return roll
    if roll.upgrade.leader_boot == boot and now < roll.deadline + ABSENT_S:
        return roll
    # If only its own return is left, the leader can do no harm however late it is.
    is_last = roll.pending == (roll.leader,) and roll.step in ("reboot", "ready", "online")
    if (trial := roll.trial) and not trial.failure:
        failure = f"{roll.leader}, which leads it, was away during the trial"
        roll = roll.with_upgrade(trial=replace(trial, failure=failure))
    roll = roll.with_upgrade(leader_boot=boot, is_resuming=not is_last)
    return replace(roll, deadline=now + roll.step_s)


def current_node(roll: Roll) -> str:
    """Return the node that the step of a running roll is about."""
    if roll.upgrade and roll.step == "prepare":
        return next(name for name in roll.pending if name not in roll.upgrade.prepared)
    return roll.pending[0]


def _gateways_to_try(roll: Roll, view: ClusterView) -> list[str]:
    """Return the upgraded gateways that must pass a trial before the current node is changed."""
    if roll.upgrade is None or roll.upgrade.is_proven or not roll.upgrade.work.trial_s:
        return []
    assert view.raft is not None
    gateways = {member.name for member in view.raft.members if member.role == "gateway"}
    name, *later = roll.pending
    upgraded = [other for other in roll.finished if other in gateways]
    if name not in gateways:
        return []
    # Of three gateways, the second may have no traffic to give to the first.
    has_traffic = any(view.nodes[other].groups for other in (name, *upgraded))
    return upgraded if has_traffic or gateways.isdisjoint(later) else []


def _advance_trial(roll: Roll, view: ClusterView, now: float) -> tuple[Roll, Effect | None]:
    """Do the work of `advance` during a trial."""
    assert roll.upgrade is not None
    assert roll.trial is not None
    if roll.trial.failure:
        return _move_back(roll, roll.trial, view, now)
    trial_s = roll.upgrade.work.trial_s
    waiting, effect = _waits_for(roll, view)
    trial = observe(roll.trial, view.nodes, roll.pending[0], is_drained=not waiting, now=now)
    if trial.has_passed(trial_s, now=now):
        roll = replace(roll, deadline=now + roll.step_s, waiting="")
        return roll.with_upgrade(trial=None, is_proven=True), None
    if trial.begun_at is not None:
        roll = replace(roll, deadline=trial.begun_at + trial_s + roll.step_s)
    if trial.failure or now >= roll.deadline:
        reason = trial.failure or waiting or "the trial has not ended"
        return halted(roll, view, reason, now=now), None
    return replace(roll, waiting=waiting).with_upgrade(trial=trial), effect


def _move_back(
    roll: Roll, trial: Trial, view: ClusterView, now: float
) -> tuple[Roll, Effect | None]:
    """Move the traffic away from the gateways whose trial has failed, and then stop."""
    waiting, effect = _waits_for_return(roll.pending[0], trial, view)
    if not waiting:
        return stopped(roll, view, f"{trial.failure}\nThe traffic has gone back"), None
    if now >= roll.deadline:
        reason = f"{trial.failure}\nThe traffic has not gone back: {waiting}"
        return stopped(roll, view, reason), None
    return replace(roll, waiting=waiting), effect


def _waits_for_return(drained: str, trial: Trial, view: ClusterView) -> tuple[str, Effect | None]:
    """Return what the way back from a trial still waits for, or "", and the effect for that."""
    if view.raft is None:
        return "there is no Raft leader", None
    if is_drained_by_roll(find_member(view.raft, drained)):
        return f"{drained} is not online", SetMemberState(drained, "online")
    for name in trial.gateways:
        if _is_online_gateway(find_member(view.raft, name)):
            if refusal := _drain_refusal(view.raft, name, view.nodes.get(name, NodeState())):
                return refusal, None
            return f"{name} is not drained", SetMemberState(name, "draining", DRAINED_WHY)
    if not any(state.groups for name, state in view.nodes.items() if name not in trial.gateways):
        return "no other gateway holds a group", None
    for name in trial.gateways:
        if name in view.nodes and view.nodes[name].groups:
            return f"{name} still holds a group", None
    return "", None


def _waits_for(roll: Roll, view: ClusterView) -> tuple[str, Effect | None]:
    """Return what the current step still waits for, or "", and the effect that brings it about."""
    if roll.upgrade and roll.upgrade.is_resuming:
        if _is_awaited(roll, view):
            return "", None
        return f"{roll.leader} was away, and no other gateway says that it may go on", None
    name = current_node(roll)
    state = view.nodes.get(name)
    member = find_member(view.raft, name) if view.raft else None
    if roll.step == "check":
        return _obstacle(roll, view), None
    if state is None and roll.step == "reboot":
        return f"{name} has not come back from its reboot", None
    if state is None:
        return f"hafwd on {name} does not answer", None
    match roll.step:
        case "prepare" | "install" | "reboot":
            return _waits_for_machine(roll, view, name)
        case "drain" | "restart":
            if state.restarted_for == roll.id:
                return "", None
            waiting, effect = _waits_for_drain(roll, view)
            if waiting or roll.step == "drain":
                return waiting, effect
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


def _waits_for_budget(roll: Roll, view: ClusterView) -> str:
    """Return why the next node's groups must not move yet, or "". No time limit runs meanwhile."""
    if roll.step != "check" or (roll.upgrade and roll.upgrade.is_resuming):
        return ""
    name = roll.pending[0]
    for_one_s, for_two_s = view.nodes[name].budget_waits_s
    # A trial that fails moves the traffic back.
    if not (for_two_s if _gateways_to_try(roll, view) else for_one_s):
        return ""
    return f"the traffic on {name} has moved often, and stays there for up to three minutes"


def _waits_for_drain(roll: Roll, view: ClusterView) -> tuple[str, Effect | None]:
    """Return why the current node, which answers, is not safely out of service, or ""."""
    name = roll.pending[0]
    state = view.nodes[name]
    member = find_member(view.raft, name) if view.raft else None
    if obstacle := _obstacle(roll, view):
        return obstacle, None
    if _is_online_gateway(member):
        return f"{name} is not drained", SetMemberState(name, "draining", DRAINED_WHY)
    if state.not_drained:
        return f"{name} is not drained: {state.not_drained}", None
    if state.not_arrived and is_drained_by_roll(member):
        return state.not_arrived, None
    return "", None


def _waits_for_machine(roll: Roll, view: ClusterView, name: str) -> tuple[str, Effect | None]:
    """Do the work of `_waits_for` in the steps that only an upgrade has."""
    assert roll.upgrade is not None
    work = roll.upgrade.work
    machine = view.nodes[name].machine
    if machine is None:
        return f"the version of hafw on {name} does not know upgrades", None
    if roll.step == "reboot" and machine.boot != roll.upgrade.node_boot:
        return "", None
    if job := _own_job(roll, machine):
        return "" if job.is_done else f"apt or the check still runs on {name}", None
    if machine.is_busy:
        return f"a job of an earlier upgrade still runs on {name}", None
    if roll.step == "prepare":
        for package in packages_for(work, machine):
            offset = machine.received.get(file_name(roll.id, package.sha256), 0)
            if not 0 <= offset < package.size:
                continue
            return f"{name} has not received {package.name}", SendPackage(name, package, offset)
    else:
        waiting, effect = _waits_for_drain(roll, view)
        if waiting:
            return waiting, effect
    if roll.step == "reboot":
        return f"{name} has not rebooted", GiveOrder(name, Reboot(machine.boot))
    action: Action = "prepare" if roll.step == "prepare" else "install"
    order = job_order(roll.id, action, work, machine)
    return f"{name} has not begun to {action} the upgrade", GiveOrder(name, order)


def _own_job(roll: Roll, machine: MachineState | None) -> Job | None:
    """Return a machine's job if it belongs to the roll's current step."""
    job = machine.job if machine else None
    return job if job and (job.roll, job.action) == (roll.id, roll.step) else None


def _upgrade_failure(roll: Roll, view: ClusterView) -> str:
    """Return a failure of an upgrade that no waiting can repair, or ""."""
    if roll.upgrade and roll.upgrade.is_resuming and view.raft and not _is_awaited(roll, view):
        gateways = {member.name for member in view.raft.members if member.role == "gateway"}
        if gateways <= view.nodes.keys():
            return f"{roll.leader}, which leads it, was away for too long"
    name = current_node(roll)
    machine = view.nodes.get(name, NodeState()).machine
    job = _own_job(roll, machine)
    if job and job.error:
        what = "check" if job.action == "prepare" else "installation"
        return f"the {what} on {name} has failed: {job.error}"
    if roll.step == "ready" and machine and machine.job and machine.job.roll == roll.id:
        # An operator has revived the node with the old package. The next node would fail too.
        installed = machine.job.version
        if installed not in ("", machine.version):
            return f"{name} runs hafw {machine.version}, but the upgrade has installed {installed}"
    return ""


def _is_awaited(roll: Roll, view: ClusterView) -> bool:
    """Return True if another gateway has heard the leader recently. Clocks may jump at a boot."""
    others = (state for name, state in view.nodes.items() if name != roll.leader)
    return any(state.awaits == roll.id for state in others)


def _next_upgrade_step(roll: Roll, upgrade: Upgrade, view: ClusterView) -> Roll:
    """Do the work of `_next_step` for an upgrade."""
    if upgrade.is_resuming:
        return replace(roll, upgrade=replace(upgrade, is_resuming=False))
    name = current_node(roll)
    machine = view.nodes[name].machine or MachineState()
    if job := _own_job(roll, machine):
        upgrade = _with_findings(upgrade, name, job)
        roll = replace(roll, upgrade=upgrade)
    if roll.step == "prepare":
        assert job is not None
        roll = roll.with_upgrade(prepared=upgrade.prepared | {name: job.summary})
        return _after_prepare(roll, view)
    if roll.step == "check" and (gateways := _gateways_to_try(roll, view)):
        roll = roll.with_upgrade(trial=begin_trial(gateways, view.nodes))
    if roll.step == "drain" and upgrade.work.installs:
        return replace(roll, step="install")
    if roll.step in ("drain", "install") and (upgrade.work.reboot or machine.needs_reboot):
        return replace(roll, step="reboot", upgrade=replace(upgrade, node_boot=machine.boot))
    if roll.step == "reboot":
        outdated = {other: found for other, found in upgrade.outdated.items() if other != name}
        roll = roll.with_upgrade(rebooted=(*upgrade.rebooted, name), outdated=outdated)
        return replace(roll, step="ready")
    return _next_restart_step(roll, view)


def _with_findings(upgrade: Upgrade, name: str, job: Job) -> Upgrade:
    """Record what a node's job has left undone."""
    if job.kept_back:
        upgrade = replace(upgrade, kept_back=upgrade.kept_back | {name: job.kept_back})
    outdated = upgrade.outdated | {name: job.outdated}
    return replace(upgrade, outdated={node: found for node, found in outdated.items() if found})


def _after_prepare(roll: Roll, view: ClusterView) -> Roll:
    """Once all nodes have checked the upgrade, leave out those that have nothing new."""
    assert roll.upgrade is not None
    if not roll.upgrade.prepared.keys() >= set(roll.pending):
        return roll
    current = tuple(name for name in roll.pending if _has_nothing_new(roll, view, name))
    pending = tuple(name for name in roll.pending if name not in current)
    return replace(roll, step="check", pending=pending).with_upgrade(current=current)


def _has_nothing_new(roll: Roll, view: ClusterView, name: str) -> bool:
    """Return True if a node needs no restart. One that an upgrade has left drained needs one."""
    assert roll.upgrade is not None
    state = view.nodes.get(name, NodeState())
    job = _own_job(roll, state.machine)
    if job is None or state.machine is None or view.raft is None:
        return False
    if roll.upgrade.work.reboot or state.machine.needs_reboot or state.not_ready:
        return False
    return job.is_current and not is_drained_by_roll(find_member(view.raft, name))


def _next_step(roll: Roll, view: ClusterView) -> Roll:
    """Return the roll after its current step is complete."""
    if roll.upgrade:
        return _next_upgrade_step(roll, roll.upgrade, view)
    return _next_restart_step(roll, view)


def _next_restart_step(roll: Roll, view: ClusterView) -> Roll:
    """Do the work of `_next_step` where an upgrade does not differ from a restart."""
    name, *later = roll.pending
    match roll.step:
        case "prepare" | "reboot":
            raise AssertionError(f"only an upgrade has the step {roll.step}")
        case "check":
            return replace(roll, step="drain", known=tuple(view.nodes[name].failures))
        case "drain" | "install":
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
        return f"{other} is leading another rolling restart or upgrade"
    for participant in (*roll.pending, *roll.finished):
        if participant not in view.nodes:
            return f"hafwd on {participant} does not answer"
    if view.raft is None:
        return "there is no Raft leader"
    for participant in (*later, *roll.finished):
        if view.nodes[participant].not_ready:
            return f"{participant} is not ready: {view.nodes[participant].not_ready}"
    state = view.nodes[name]
    problem = state.cannot_start or state.needed or _drain_refusal(view.raft, name, state)
    if roll.upgrade and not problem:
        problem = _upgrade_obstacle(name, view)
    return problem and f"{name} cannot be restarted: {problem}"


def _upgrade_obstacle(name: str, view: ClusterView) -> str:
    """Return why a node must not be away for as long as an upgrade takes, or ""."""
    for state in view.nodes.values():
        if name in state.losses:
            return state.losses[name]
    machine = view.nodes[name].machine
    if machine and machine.is_on_trial:
        return "a reboot would undo the revision that is on trial: hafwctl config confirm"
    return ""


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
    if not roll.pending:
        return f"the {roll.title} has stopped: {waiting}"
    name, *later = roll.pending
    is_touched = roll.step not in ("prepare", "check", "drain")
    untouched = later if is_touched else roll.pending
    parts = [f"the {roll.title} has stopped: {waiting}"]
    if untouched:
        parts.append(f"Not {'changed' if roll.upgrade else 'restarted'}: {', '.join(untouched)}")
    tried = roll.trial.gateways if roll.trial else ()
    for node in (*tried, name):
        if view.raft and is_drained_by_roll(find_member(view.raft, node)):
            online = f"hafwctl node online {node}"
            parts.append(f"{node} stays drained until you go on, or run: {online}")
    if roll.upgrade is None:
        command = f"hafwctl cluster restart {' '.join(roll.pending)}"
        return ". ".join([*parts, f"After a repair, go on with: {command}"])
    work = roll.upgrade.work
    # Without the nodes that have the upgrade, the command would skip their trial.
    is_trial_due = work.trial_s and not (roll.upgrade.is_proven or is_touched)
    nodes = (*roll.finished, *roll.pending) if is_trial_due else roll.pending
    parts.append(f"After a repair, go on with: {command_line(work, nodes, roll.step_s)}")
    changed = dict.fromkeys((*roll.done, name) if is_touched else (*roll.done, *tried))
    parts.append(way_back(work, changed))
    parts += [way_back_by_hand(work, node) for node in changed if node not in view.nodes]
    return "\n".join(filter(None, parts))
