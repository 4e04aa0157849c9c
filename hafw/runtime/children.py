"""The component that supervises all child daemons of hafwd. Shell.

`hafw.runtime.supervisor` decides, and `hafw.runtime.processes` spawns, adopts and signals.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import assert_never

import msgspec
import structlog

from hafw.base.conditions import Condition
from hafw.base.conditions.leased import LOCKOUT_ENDING
from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.cpus import CpuPlan
from hafw.config.model import ClusterConfig
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.component import LeasedPolled, NextPass, NodeEvent, Reconciler, StopRequested
from hafw.runtime.exits import Exits
from hafw.runtime.processes import Processes
from hafw.runtime.supervisor import (
    AuxiliaryTimers,
    ChildAnswered,
    ChildExited,
    ChildReport,
    ChildStarted,
    Effect,
    Event,
    RestartChild,
    SetWanted,
    SignalChild,
    StartChild,
    StartFailed,
    StopAll,
    Supervisor,
)

EXITS_FILE = "hafwd-exits.json"
STOP_POLL_S = 1.0
"""How often a hafw-leased that is slow to stop is asked whether it still works."""


class Children(Reconciler):
    """The component that starts, adopts, restarts and stops hafwd's child daemons.

    `commands` has the main daemons, in the order in which they stop. Those that are already
    running are adopted as they are; the others start when another component calls `want`.
    """

    runs_while_stopping = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        cpus: CpuPlan,
        commands: Mapping[str, Sequence[str]],
        log: structlog.stdlib.BoundLogger,
        *,
        reaps_adopted: bool = False,
    ) -> None:
        super().__init__()
        self._log = log
        self._paths = paths
        self._stable_s_max = config.damping.quiet_s_max
        self._main = tuple(commands)
        self._commands = dict(commands)
        self._supervisor = Supervisor(self._main, self._stable_s_max)
        self._processes = Processes(
            paths, self._commands, cpus, self._on_exit, config, reaps_adopted=reaps_adopted
        )
        self._exit_callbacks: dict[str, Callable[[], None]] = {}
        self._events: deque[Event] = deque()
        self._signalled: set[str] = set()
        """The daemons that were asked to stop, so that their exit is no warning."""
        self._all_stopped = asyncio.Event()
        running = [name for name in commands if running_pid(paths, name) is not None]
        for name in running:
            self.want(name)
        self.own_exits = self._count_own_exits(has_orphans=bool(running))

    @property
    def names(self) -> list[str]:
        """The names of all supervised daemons, whether they run or not."""
        return list(self._commands)

    def add_auxiliary(
        self,
        name: str,
        command: Sequence[str],
        timers: AuxiliaryTimers,
        on_exit: Callable[[], None] = lambda: None,
    ) -> None:
        """Register a further daemon. `on_exit` is called when it has exited or failed to start."""
        self._commands[name] = command
        self._exit_callbacks[name] = on_exit
        self._supervisor.add_auxiliary(name, timers)

    def want(self, name: str, *, once: bool = False) -> None:
        """Adopt or start a daemon, and restart it whenever it exits, unless `once` is True."""
        self._submit(SetWanted(name, wanted=True, once=once))

    def stop(self, name: str, reason: str) -> None:
        """Stop a daemon and keep it stopped. The status shows the reason."""
        self._submit(SetWanted(name, wanted=False, reason=reason))

    def restart(self, name: str) -> None:
        """Stop a running daemon in an orderly way, and start it again if it is still wanted."""
        self._submit(RestartChild(name))

    def kill(self, name: str) -> None:
        """Send SIGKILL to a daemon that hangs. Its exit counts as a crash."""
        self._log.error("child_hung", child=name)
        self._processes.signal(name, kill=True)

    async def stop_all(self) -> None:
        """Stop all daemons in order, and wait until that is done."""
        self._submit(StopAll())
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._all_stopped.wait(), STOP_POLL_S)
                return
            if "leased" in self._signalled:
                status = await LocalClient(self._paths).ask_leased_async()
                if not isinstance(status, Unavailable):
                    self.record_answer("leased")

    def on_event(self, event: NodeEvent) -> None:
        """Note an orderly stop. Restart daemons that peers refuse (`cluster.lease.lockout`)."""
        if isinstance(event, StopRequested):
            self._save_own_exits(self.own_exits, is_running=False)
        if not isinstance(event, LeasedPolled) or event.status is None:
            return
        codes = {condition.code for condition in event.status.conditions}
        if LOCKOUT_ENDING.code in codes and "leased" not in self._signalled:
            self._log.warning("restarted_after_lockout")
            for name in self._main:
                self.restart(name)

    def record_answer(self, name: str) -> None:
        """Note that a daemon has answered a status request, so it does not hang."""
        self._supervisor.answered(name, now=time.monotonic())

    def report(self, name: str) -> ChildReport:
        """Return the current state of one daemon."""
        return self._supervisor.report(name, now=time.monotonic())

    def main_reports(self) -> list[ChildReport]:
        """Return the current state of hafw-leased, hafw-syncd and hafw-raftd."""
        return [self.report(name) for name in self._main]

    async def reconcile(self) -> NextPass:
        """Pass the queued events to the supervisor, and start or signal what it asks for."""
        if not self._events:
            self._carry_out(self._supervisor.tick(now=time.monotonic()))
        while self._events:
            event = self._events.popleft()
            self._log_event(event)
            self._carry_out(self._supervisor.handle(event, now=time.monotonic()))
        if self._supervisor.finished:
            self._all_stopped.set()
        deadline = self._supervisor.deadline()
        return NextPass(poll_s=None if deadline is None else deadline - time.monotonic())

    def conditions(self) -> list[Condition]:
        """Return the daemons that are down, held back or not answering, or that have exited."""
        now = time.monotonic()
        own = self.own_exits.conditions("hafwd", self._stable_s_max, now=now)
        return self._supervisor.conditions(now=now) + own

    def close(self) -> None:
        """Stop watching the daemons, and leave them running."""
        self._processes.close()

    def _count_own_exits(self, *, has_orphans: bool) -> Exits:
        """Return the exits of hafwd, including that of a predecessor which was not told to stop.

        If no daemon has outlived that hafwd, the whole node went down, and the count starts again.
        """
        exits = Exits()
        if has_orphans:
            with suppress(OSError, msgspec.DecodeError):
                saved = (self._paths.run / EXITS_FILE).read_bytes()
                exits, was_running = msgspec.json.decode(saved, type=tuple[Exits, bool])
                if was_running:
                    exits.record("", now=time.monotonic())
        self._save_own_exits(exits, is_running=True)
        return exits

    def _save_own_exits(self, exits: Exits, *, is_running: bool) -> None:
        """Leave the exits for the next hafwd. A full /run must not stop this one."""
        with suppress(StateError):
            saved = msgspec.json.encode((exits, is_running))
            write_atomically(self._paths.run / EXITS_FILE, saved, mode=0o600)

    def _submit(self, event: Event) -> None:
        """Queue an event for the supervisor."""
        self._events.append(event)
        self.wake()

    def _on_exit(self, name: str, how: str) -> None:
        """Tell the supervisor and the daemon's own component that a process has exited."""
        self._submit(ChildExited(name, how))
        if callback := self._exit_callbacks.get(name):
            callback()

    def _carry_out(self, effects: list[Effect]) -> None:
        """Start and signal processes as the supervisor has decided."""
        for effect in effects:
            match effect:
                case StartChild(name):
                    result = self._processes.start(name)
                    # The result goes first, so that a queued restart finds the adopted process.
                    self._events.appendleft(result)
                    if isinstance(result, StartFailed) and name in self._exit_callbacks:
                        self._exit_callbacks[name]()
                case SignalChild(name, pid, kill):
                    self._log.info("child_signalled", child=name, pid=pid, kill=kill)
                    (self._signalled.discard if kill else self._signalled.add)(name)
                    self._processes.signal(name, kill=kill)
                case _:
                    assert_never(effect)

    def _log_event(self, event: Event) -> None:
        """Log that a daemon has started, failed to start or exited, or that all are stopping."""
        match event:
            case ChildStarted(name, pid, adopted):
                self._log.info("child_started", child=name, pid=pid, adopted=adopted)
            case StartFailed(name, reason):
                self._log.error("child_start_failed", child=name, reason=reason)
            case ChildExited(name, how):
                write = self._log.info if name in self._signalled else self._log.warning
                self._signalled.discard(name)
                exit_code = self._processes.exit_codes.get(name)
                write("child_exited", child=name, how=how, exit_code=exit_code)
            case StopAll():
                self._log.info("stopping")
            case ChildAnswered() | SetWanted() | RestartChild():
                pass
            case _:
                assert_never(event)
