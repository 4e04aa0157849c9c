"""Keep hafw-acctd running where cluster.yaml has `accounting`, and speak for it. Shell.

It is adopted and outlives hafwd like the other children. Nothing waits for it, so one that hangs
is only told of: its queue in the kernel would end with it.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from hafw.accounting.terms import DAEMON, REPORT_FILE, STOP_S, SYSCTLS, config_id, read_report
from hafw.config.cpus import CpuPlan
from hafw.config.model import ClusterConfig
from hafw.errors import KernelError
from hafw.instance import running_pid
from hafw.kernel import sysctl
from hafw.node.processes import Processes
from hafw.node.supervisor import StartFailed
from hafw.paths import NodePaths

if TYPE_CHECKING:
    from structlog.stdlib import BoundLogger  # noqa: TID251 - a shell

START_EACH_S = 2.0
SILENT_S = 30.0
ALARM_S = 60.0


class AccountingKeeper:
    """`arguments` are ``--node`` and ``--config`` with their values. To be made before hafw-syncd
    starts: an entry gets its counters when it is made, or never."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        cpus: CpuPlan,
        arguments: Sequence[str],
        log: BoundLogger,
    ) -> None:
        self._config, self._paths, self._log = config, paths, log
        self._wanted = config.accounting if config.nodes[paths.node].role == "gateway" else None
        command = [sys.executable, "-m", "hafw.accounting.daemon", *arguments]
        self._processes = Processes(paths, {DAEMON: command}, cpus, self._exited, config)
        self._clock = asyncio.get_running_loop().time
        self._gone = asyncio.Event()
        self._gone.set()
        self._begun_at, self._exited_at = self._clock(), float("-inf")
        self._last_exit, self._stopping = "", False
        if self._wanted and self._wanted.flows:
            with suppress(KernelError):  # The daemon tries too, and says why not.
                sysctl.apply(SYSCTLS)

    async def run(self) -> None:
        """Until cancelled. One that runs by an earlier cluster.yaml is ended."""
        while self._wanted or running_pid(self._paths, DAEMON) is not None:
            self._begun_at, self._stopping = self._clock(), False
            started = self._processes.start(DAEMON)
            if isinstance(started, StartFailed):
                self._exited(DAEMON, started.reason)
            else:
                self._log.info(
                    "child_started", child=DAEMON, pid=started.pid, adopted=started.adopted
                )
                self._gone.clear()
                if started.adopted and read_report(self._paths).config != config_id(self._config):
                    await self.stop()
                await self._gone.wait()
            if not self._stopping:
                await asyncio.sleep(self._begun_at + START_EACH_S - self._clock())
        with suppress(OSError):
            (self._paths.run / REPORT_FILE).unlink()

    async def stop(self) -> None:
        self._stopping = True
        self._processes.signal(DAEMON, kill=False)
        with suppress(TimeoutError):
            async with asyncio.timeout(STOP_S + 1):
                await self._gone.wait()
        self._processes.signal(DAEMON, kill=True)

    def close(self) -> None:
        """hafw-acctd goes on."""
        self._processes.close()

    def alarms(self) -> list[str]:
        if not self._wanted:
            return []
        report, now = read_report(self._paths), self._clock()
        if now - self._exited_at < ALARM_S:
            report.alarms.append(f"hafw-acctd was down, records are missing: {self._last_exit}")
        elif now - max(report.at, self._begun_at) > SILENT_S:
            report.alarms = [
                f"hafw-acctd hangs; if not for its disk: kill -9 {report.pid or 'it'}"
            ]
        return [f"accounting: {text}" for text in report.alarms]

    def notes(self) -> list[str]:
        notes = read_report(self._paths).notes if self._wanted else []
        return [f"accounting: {text}" for text in notes]

    def counters(self) -> dict[str, int]:
        counters = read_report(self._paths).counters if self._wanted else {}
        return {f"accounting_{name}": count for name, count in counters.items()}

    def _exited(self, child: str, how: str) -> None:
        self._log.warning("child_exited", child=child, how=how)
        self._gone.set()
        if not self._stopping:
            self._exited_at, self._last_exit = self._clock(), how
