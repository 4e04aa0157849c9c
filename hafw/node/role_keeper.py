"""Keep hafw-roled running where cluster.yaml has work for it, and speak for it. Shell.

It is adopted and outlives hafwd like the other children. If it hangs, the kernel kills it.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from hafw.config.cpus import CpuPlan
from hafw.config.model import ClusterConfig
from hafw.node.processes import Processes
from hafw.node.roles.record import DAEMON, read_record, record_file
from hafw.node.supervisor import StartFailed
from hafw.paths import NodePaths

if TYPE_CHECKING:
    import structlog

START_EACH_S = 1.0
STOP_S = 4.0
"""So long hafwd waits for the commands of BACKUP; then they go on without it."""
ALARM_S = 600.0
"""A failed command is not run again, so nothing would end its alarm. Then it is a note."""
SHOWN_MAX = 4
"""Of each kind: a node's report is small."""


class RoleKeeper:
    """`arguments` are ``--node`` and ``--config`` with their values."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        cpus: CpuPlan,
        arguments: Sequence[str],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._paths, self._log = paths, log
        self._wanted = bool(config.followed_groups(paths.node))
        command = [sys.executable, "-m", "hafw.node.roles.daemon", *arguments]
        self._processes = Processes(paths, {DAEMON: command}, cpus, self._exited, config)
        self._clock = asyncio.get_running_loop().time
        self._gone = asyncio.Event()
        self._gone.set()
        self._down = ""

    async def run(self) -> None:
        """Until cancelled. What an earlier cluster.yaml has left is undone."""
        while self._wanted or record_file(self._paths).exists():
            begun = self._clock()
            started = self._processes.start(DAEMON)
            if isinstance(started, StartFailed):
                self._exited(DAEMON, started.reason)
            else:
                self._log.info(
                    "child_started", child=DAEMON, pid=started.pid, adopted=started.adopted
                )
                self._gone.clear()
                if started.adopted and not self._wanted:
                    self._processes.signal(DAEMON, kill=False)
                if not await self._ends_within(START_EACH_S):
                    self._down = ""
                await self._gone.wait()
            await asyncio.sleep(begun + START_EACH_S - self._clock())

    async def stop(self) -> None:
        self._processes.signal(DAEMON, kill=False)
        await self._ends_within(STOP_S)

    def close(self) -> None:
        """hafw-roled goes on."""
        self._processes.close()

    def alarms(self) -> list[str]:
        if not self._wanted:
            return []
        down = [f"hafw-roled is down: {self._down}"] if self._down else []
        refused = read_record(self._paths).refused
        return down + _few(refused) + _few(list(self._failures(old=False)))

    def notes(self) -> list[str]:
        return _few(list(self._failures(old=True))) if self._wanted else []

    def _failures(self, *, old: bool) -> Iterator[str]:
        for key, failure in read_record(self._paths).failures.items():
            if old == (failure.at is not None and self._clock() - failure.at >= ALARM_S):
                yield f"{key}: {failure.text}"

    async def _ends_within(self, seconds: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._gone.wait()
        return self._gone.is_set()

    def _exited(self, child: str, how: str) -> None:
        self._log.warning("child_exited", child=child, how=how)
        self._down = how
        self._gone.set()


def _few(lines: list[str]) -> list[str]:
    more = len(lines) - SHOWN_MAX
    return [*lines[:SHOWN_MAX], f"and {more} more in roled.log"] if more > 0 else lines
