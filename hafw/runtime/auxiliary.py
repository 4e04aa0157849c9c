"""The base class of the components that run a daemon which only some gateways need. Shell.

Like the main daemons, an auxiliary daemon outlives hafwd and is adopted by the next one. A new
cluster.yaml starts a new hafwd, so an outdated daemon is found and restarted at its adoption.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.runtime.children import Children
from hafw.runtime.component import Reconciler
from hafw.runtime.supervisor import AuxiliaryTimers, ChildReport

START_POLLS = 60
"""The polls without a first sign of life after which a starting daemon is killed."""


class AuxiliaryDaemonSpec(NamedTuple):
    """How an auxiliary daemon is started and stopped."""

    name: str
    module: str
    timers: AuxiliaryTimers
    report_file: str = ""
    """The daemon's file in the run directory, if that is void once the daemon has exited."""


class AuxiliaryDaemon(Reconciler):
    """A component that starts or adopts one daemon, and notices when it hangs.

    `arguments` follow the module on the daemon's command line. `wanted` says whether the daemon
    is to run from the start.
    """

    gateway_only = True

    def __init__(
        self,
        spec: AuxiliaryDaemonSpec,
        paths: NodePaths,
        children: Children,
        arguments: Sequence[str],
        *,
        wanted: bool,
    ) -> None:
        super().__init__()
        self._spec = spec
        self._paths = paths
        self._children = children
        self._wanted = wanted
        self._last_sign = 0.0
        self._polls_left = START_POLLS
        self._silent_polls = 0
        """The polls since the last sign of life, over any number of restarts."""
        command = [sys.executable, "-m", spec.module, *arguments]
        children.add_auxiliary(spec.name, command, spec.timers, self._on_exit)

    async def run(self) -> None:
        """Start or adopt the daemon, and reconcile until cancelled."""
        self._start_or_adopt(wanted=self._wanted)
        await super().run()

    def _is_current(self) -> bool:
        """Return True if none of the running daemon's inputs has changed since it started."""
        raise NotImplementedError

    def _sign_of_life(self) -> float:
        """Return a value that a working daemon keeps changing, for `_kill_if_hung`."""
        return 0.0

    @property
    def _child(self) -> ChildReport:
        """The state of the daemon's process."""
        return self._children.report(self._spec.name)

    def _start_or_adopt(self, *, wanted: bool) -> None:
        """Adopt a running daemon, and end it if it is outdated. Keep a wanted one running."""
        name = self._spec.name
        is_running = running_pid(self._paths, name) is not None
        if wanted or is_running:
            self._children.want(name, once=not wanted)
        if not is_running:
            self._on_exit()
        elif not self._is_current():
            self._children.restart(name)

    def _silent_s(self, reported_at: float, *, now: float) -> float:
        """Return how long the daemon has been running since its last report."""
        return min(now - reported_at, self._child.up_s or 0.0)

    def _kill_if_hung(self, polls_max: int) -> None:
        """Count a poll, and kill the daemon after `polls_max` of them without a sign of life.

        Seconds are not counted, because the whole machine may have been paused.
        """
        if (sign := self._sign_of_life()) != self._last_sign:
            self._last_sign = sign
            self._polls_left = polls_max
            self._silent_polls = 0
            return
        self._silent_polls += 1
        self._polls_left -= 1
        if self._polls_left == 0:
            self._children.kill(self._spec.name)

    def _on_exit(self) -> None:
        """Delete the report of a daemon that does not run, and give the next one time to start."""
        if self._spec.report_file:
            with suppress(OSError):
                (self._paths.run / self._spec.report_file).unlink()
        self._last_sign = self._sign_of_life()
        self._polls_left = START_POLLS
