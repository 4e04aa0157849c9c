"""Decide which child daemon to start, stop or give up waiting for, and when. Pure core.

Each child is in one of three states::

            start, adopt            exit
    DOWN ───────────────▶ UP ───────────────▶ DOWN (wait for the back-off, then start again)
                           │ no longer wanted, a restart, or the supervisor stops
                           ▼
                        STOPPING ── exit ──▶ DOWN

The first restart is immediate; then the back-off doubles from 0.1 s to 5 s. It is reset once a
child has been up for 10 s. A main child (leased, syncd, raftd) that hangs is not killed: its lease
ends in the kernel, and a process that someone stopped in a debugger must still be there
afterwards. It raises an alarm once it has not answered for 5 s.

Stopping signals the main children one after the other, in the given order, and kills those that
are left after `STOP_S`. hafw-leased is first: it hands its leases over, for which hafw-syncd must
still run. It may wait for a slow disk, so it gets up to `HANDOVER_S_MAX` while it answers.
Then the auxiliary children (acctd, classd, roled) are signalled together, each with its
own `AuxiliaryTimers`.

Invariant: at most one process of a name is believed to run, and `StartChild` is only emitted for a
child in DOWN.
"""

from __future__ import annotations

import math
from enum import Enum
from typing import assert_never

import msgspec

from hafw.base.conditions import Condition, hafwd
from hafw.runtime.exits import Exits

BACKOFF_S_MIN = 0.1
BACKOFF_S_MAX = 5.0
WELL_S = 10.0
"""A child that has been up for this long is restarted without a back-off."""
SILENT_ALARM_S = 5.0
STOP_S = 5.0
"""The time from the request to stop until SIGKILL, for all main children together."""
HANDOVER_S_MAX = 35.0
"""The longest stop of hafw-leased. It exceeds `PledgeParams.needed_ns_max`."""
NEXT_STOP_S = 2.5
"""How long a shutdown waits for one main child before it signals the others as well."""


class ChildState(Enum):
    """The state of a child daemon, as the supervisor knows it."""

    DOWN = "down"
    UP = "up"
    STOPPING = "stopping"


class ChildStarted(msgspec.Struct, frozen=True):
    """The event that a child's process runs: it was just spawned, or found running and adopted."""

    name: str
    pid: int
    adopted: bool


class StartFailed(msgspec.Struct, frozen=True):
    """The event that a child's process could not be spawned."""

    name: str
    reason: str


class ChildExited(msgspec.Struct, frozen=True):
    """The event that a child's process has ended. `how` is a text such as "exit code 1"."""

    name: str
    how: str


class ChildAnswered(msgspec.Struct, frozen=True):
    """The event that a child has answered a status request."""

    name: str


class SetWanted(msgspec.Struct, frozen=True):
    """The request that a child should run, or should not run for the given reason."""

    name: str
    wanted: bool
    reason: str = ""
    once: bool = False
    """If True, the child stops being wanted when it exits."""


class RestartChild(msgspec.Struct, frozen=True):
    """The request to stop a running child, which then starts again if it is wanted."""

    name: str


class StopAll(msgspec.Struct, frozen=True):
    """The request to stop all children in order. It cannot be taken back."""


Event = (
    ChildStarted | StartFailed | ChildExited | ChildAnswered | SetWanted | RestartChild | StopAll
)


class StartChild(msgspec.Struct, frozen=True):
    """The effect of adopting the running process of a child, or else spawning one."""

    name: str


class SignalChild(msgspec.Struct, frozen=True):
    """The effect of sending a child SIGTERM, or SIGKILL if `kill` is True."""

    name: str
    pid: int
    kill: bool


Effect = StartChild | SignalChild


class ChildReport(msgspec.Struct, frozen=True):
    """A snapshot of a child's state and history, for the status."""

    name: str
    state: ChildState
    pid: int | None
    adopted: bool
    wanted: bool
    restarts: int
    up_s: float | None
    silent_s: float | None
    last_exit: str
    crashes: int = 0
    """How often the child has exited, or failed to start, while it should have been running."""
    last_crash: str = ""


class AuxiliaryTimers(msgspec.Struct, frozen=True):
    """The restart and stop timers of a child that forwarding does not depend on."""

    backoff_s_max: float
    kill_after_s: float | None
    """The time from SIGTERM to SIGKILL; None if the child is never killed."""
    give_up_after_s: float
    """The time from SIGTERM until a hafwd that shuts down stops waiting for the child."""


class _Child(msgspec.Struct):
    """The supervisor's mutable state for one child daemon."""

    name: str
    auxiliary: AuxiliaryTimers | None = None
    """None for a main child."""
    state: ChildState = ChildState.DOWN
    pid: int | None = None
    adopted: bool = False
    wanted: bool = False
    once: bool = False
    unwanted_reason: str = "not started yet"
    starting: bool = False
    """True from a `StartChild` until its `ChildStarted` or `StartFailed` arrives."""
    failures: int = 0
    starts: int = 0
    up_since: float = 0.0
    start_at: float = 0.0
    answered_at: float = 0.0
    terminated_at: float = 0.0
    kill_at: float | None = None
    give_up_at: float | None = None
    """When a shutdown stops waiting for the child; None once that time has passed."""
    last_exit: str = ""
    exits: Exits = msgspec.field(default_factory=Exits)


class Supervisor:
    """The state machine for all children. `names` are the main ones, in the order they stop."""

    def __init__(self, names: tuple[str, ...], stable_s_max: float = math.inf) -> None:
        self._stable_s_max = stable_s_max
        self._main = [_Child(name) for name in names]
        self._children = {child.name: child for child in self._main}
        self._stopping_since: float | None = None

    def add_auxiliary(self, name: str, timers: AuxiliaryTimers) -> None:
        """Add a child that is stopped after the main ones. Only its exits are reported here."""
        assert name not in self._children, name
        self._children[name] = _Child(name, timers)

    @property
    def finished(self) -> bool:
        """True once `StopAll` was handled and no child is left to wait for."""
        return self._stopping_since is not None and not any(
            map(_is_awaited, self._children.values())
        )

    def handle(self, event: Event, *, now: float) -> list[Effect]:
        """Apply one event and return the effects, in the order they must be carried out."""
        match event:
            case ChildStarted(name, pid, adopted):
                child = self._children[name]
                assert child.state is ChildState.DOWN, (name, child.state)
                child.starting = False
                child.state = ChildState.UP
                child.pid = pid
                child.adopted = adopted
                child.up_since = child.answered_at = now
                child.starts += 1
            case StartFailed(name, reason):
                self._record_exit(self._children[name], reason, now)
            case ChildExited(name, how):
                child = self._children[name]
                if child.state is ChildState.DOWN:
                    return []
                if now - child.up_since >= WELL_S:
                    child.failures = 0
                self._record_exit(child, how, now)
            case ChildAnswered(name):
                self.answered(name, now=now)
            case SetWanted(name, wanted, reason, once):
                child = self._children[name]
                if wanted and not child.wanted:
                    child.failures = 0
                    child.start_at = now
                child.wanted = wanted
                child.unwanted_reason = reason
                child.once = once
            case RestartChild(name):
                child = self._children[name]
                if child.state is ChildState.UP and self._stopping_since is None:
                    child.failures = 0
                    return [self._terminate(child, now), *self.tick(now=now)]
            case StopAll():
                if self._stopping_since is None:
                    self._stopping_since = now
            case _:
                assert_never(event)
        return self.tick(now=now)

    def answered(self, name: str, *, now: float) -> None:
        """Note that a child has answered a status request. This never leads to an effect."""
        child = self._children[name]
        child.answered_at = now
        if name == "leased" and child.kill_at is not None:
            child.kill_at = min(now + STOP_S, child.terminated_at + HANDOVER_S_MAX)

    def tick(self, *, now: float) -> list[Effect]:
        """Return the starts and signals that are due by `now`."""
        effects: list[Effect] = []
        for child in self._children.values():
            if child.give_up_at is not None and now >= child.give_up_at:
                child.give_up_at = None
            if child.state is ChildState.UP and self._should_stop(child, now):
                effects.append(self._terminate(child, now))
            elif child.kill_at is not None and now >= child.kill_at:
                assert child.pid is not None
                child.kill_at = None  # Once is enough: SIGKILL cannot be ignored.
                effects.append(SignalChild(child.name, child.pid, kill=True))
            elif self._should_start(child) and now >= child.start_at:
                child.starting = True
                effects.append(StartChild(child.name))
        return effects

    def deadline(self) -> float | None:
        """Return when `tick` must be called next, or None if only an event can change anything."""
        children = self._children.values()
        times = [child.start_at for child in children if self._should_start(child)]
        times += [
            deadline
            for c in children
            for deadline in (c.kill_at, c.give_up_at)
            if deadline is not None
        ]
        if self._stopping_since is not None and any(c.state is ChildState.UP for c in self._main):
            times.append(self._stopping_since + NEXT_STOP_S)
        return min(times, default=None)

    def conditions(self, *, now: float) -> list[Condition]:
        """Return each main child that is down, held back or not answering, and all exits."""
        found = []
        for child in self._main:
            daemon = child.name
            silent_s = now - child.answered_at
            if child.state is ChildState.UP and silent_s >= SILENT_ALARM_S:
                pid = child.pid or 0
                found.append(hafwd.CHILD_NOT_ANSWERING(daemon=daemon, pid=pid, age_s=silent_s))
            if child.state is ChildState.DOWN and self._stopping_since is None:
                if not child.wanted:
                    reason = child.unwanted_reason
                    found.append(hafwd.CHILD_NOT_STARTED(daemon=daemon, reason=reason))
                elif child.last_exit:
                    found.append(hafwd.CHILD_EXITED(daemon=daemon, reason=child.last_exit))
        for child in self._children.values():
            if child.wanted:
                found += child.exits.conditions(child.name, self._stable_s_max, now=now)
        return found

    def reports(self, *, now: float) -> list[ChildReport]:
        """Return the state of every child, the main ones first."""
        return [self.report(name, now=now) for name in self._children]

    def report(self, name: str, *, now: float) -> ChildReport:
        """Return the state of one child."""
        child = self._children[name]
        return ChildReport(
            name=child.name,
            state=child.state,
            pid=child.pid,
            adopted=child.adopted,
            wanted=child.wanted,
            restarts=max(0, child.starts - 1),
            up_s=None if child.pid is None else now - child.up_since,
            silent_s=None if child.pid is None else now - child.answered_at,
            last_exit=child.last_exit or ("" if child.wanted else child.unwanted_reason),
            crashes=child.exits.count,
            last_crash=child.exits.reason,
        )

    def _terminate(self, child: _Child, now: float) -> SignalChild:
        """Move a running child to STOPPING, set its timers, and return its SIGTERM."""
        assert child.pid is not None
        child.state = ChildState.STOPPING
        child.terminated_at = now
        if timers := child.auxiliary:
            child.kill_at = None if timers.kill_after_s is None else now + timers.kill_after_s
            child.give_up_at = now + timers.give_up_after_s
        else:
            since = now if self._stopping_since is None else self._stopping_since
            child.kill_at = since + STOP_S
        return SignalChild(child.name, child.pid, kill=False)

    def _record_exit(self, child: _Child, how: str, now: float) -> None:
        """Move a child that has exited or failed to start to DOWN, and set its back-off."""
        if child.once:
            child.wanted = False
        elif child.state is not ChildState.STOPPING:
            child.exits.record(how, now=now)
        child.state = ChildState.DOWN
        child.starting = False
        child.last_exit = how
        child.pid = child.kill_at = child.give_up_at = None
        longest_s = child.auxiliary.backoff_s_max if child.auxiliary else BACKOFF_S_MAX
        child.start_at = now + min(_backoff_s(child.failures), longest_s)
        child.failures += 1

    def _should_start(self, child: _Child) -> bool:
        """Return True if a child is to be started once its back-off is over."""
        return (
            child.state is ChildState.DOWN
            and child.wanted
            and not child.starting
            and self._stopping_since is None
        )

    def _should_stop(self, child: _Child, now: float) -> bool:
        """Return True if a running child is unwanted, or its turn in a shutdown has come."""
        if self._stopping_since is None:
            return not child.wanted
        if child.auxiliary:
            return not any(map(_is_awaited, self._main))
        earlier = self._main[: self._main.index(child)]
        overdue = now >= self._stopping_since + NEXT_STOP_S
        return overdue or all(other.state is ChildState.DOWN for other in earlier)


def _is_awaited(child: _Child) -> bool:
    """Return True if a shutdown must still wait for the child."""
    if child.auxiliary and child.state is ChildState.STOPPING:
        return child.give_up_at is not None
    return child.starting or child.state is not ChildState.DOWN


def _backoff_s(failures: int) -> float:
    """Return the delay before a restart: 0 after the first failure, then 0.1 s, doubling."""
    if failures == 0:
        return 0.0
    # 2**6 * 0.1 s is above every maximum, so the shift can stay small.
    return BACKOFF_S_MIN * (1 << min(failures - 1, 6))
