"""Judge the upgraded gateways while they carry the traffic on trial. Pure core.

A trial begins with the drain of the next gateway, which is not changed until the trial has passed.
It fails if a daemon of an upgraded gateway exits, if the drained gateway has to take a group back,
or if the verdict of `status` names for too long an outage that it did not name before the drain.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

import msgspec
from msgspec.structs import replace

TOLERATED_S = 20.0
"""How long new problems may last in all. After any move, a line or a tunnel needs some seconds."""


class Observed(Protocol):
    """The part of a `hafw.node.restart.roll.NodeState` that a trial judges."""

    @property
    def groups(self) -> int: ...

    @property
    def outages(self) -> dict[str, str]: ...

    @property
    def processes(self) -> dict[str, int]: ...


class Trial(msgspec.Struct, frozen=True):
    """A trial that has not passed yet. Its times are seconds since the leader's boot."""

    processes: dict[str, dict[str, int]]
    """The processes of each upgraded gateway, before the drain."""
    known: tuple[str, ...]
    """The keys of the outages that any node saw before the drain."""
    begun_at: float | None = None
    """When the drain was complete."""
    troubled_at: float | None = None
    """Since when there is a new problem."""
    troubled_s: float = 0.0
    """How long the new problems before that one have lasted."""
    failure: str = ""
    """Why the traffic is going back, after which the upgrade stops."""

    @property
    def gateways(self) -> tuple[str, ...]:
        """The gateways that are on trial."""
        return tuple(self.processes)

    def has_passed(self, trial_s: float, *, now: float) -> bool:
        """Return True if the gateways have carried the traffic for long enough."""
        if self.failure or self.begun_at is None or self.troubled_at is not None:
            return False
        return now - self.begun_at >= trial_s


def begin_trial(gateways: Collection[str], nodes: Mapping[str, Observed]) -> Trial:
    """Return the trial of some gateways, from the states before the traffic moves to them."""
    known = {key for state in nodes.values() for key in state.outages}
    return Trial({name: nodes[name].processes for name in gateways}, tuple(sorted(known)))


def observe(
    trial: Trial, nodes: Mapping[str, Observed], drained: str, *, is_drained: bool, now: float
) -> Trial:
    """Return the trial after the nodes' answers. `drained` is the gateway that is next."""
    if failure := _exit(trial, nodes):
        return replace(trial, failure=failure)
    if trial.begun_at is None and is_drained:
        trial = replace(trial, begun_at=now)
    if trial.begun_at is not None and drained in nodes and nodes[drained].groups:
        return replace(trial, failure=f"{drained} had to take the traffic back during the trial")
    problem = _new_problem(trial, nodes)
    if trial.troubled_at is None:
        return replace(trial, troubled_at=now) if problem else trial
    troubled_s = trial.troubled_s + now - trial.troubled_at
    if not problem:
        return replace(trial, troubled_at=None, troubled_s=troubled_s)
    return replace(trial, failure=problem) if troubled_s >= TOLERATED_S else trial


def _exit(trial: Trial, nodes: Mapping[str, Observed]) -> str:
    """Name a daemon that has exited since the trial began, or return ""."""
    for name, processes in trial.processes.items():
        for daemon, pid in processes.items():
            if name in nodes and nodes[name].processes.get(daemon) != pid:
                return f"{name} has failed its trial: its {daemon} has exited"
    return ""


def _new_problem(trial: Trial, nodes: Mapping[str, Observed]) -> str:
    """Describe a new outage or a gateway that does not answer, or return ""."""
    for name in trial.gateways:
        if name not in nodes:
            return f"{name} has failed its trial: its hafwd does not answer"
        for key, text in nodes[name].outages.items():
            if key not in trial.known:
                return f"{name} has failed its trial: {text}"
    return ""
