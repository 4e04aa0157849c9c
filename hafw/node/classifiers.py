"""Keep hafw-classd running while the loaded policy asks a classifier, and speak for it. Shell.

It is adopted and outlives hafwd like the other children. Unlike them it is killed if it hangs:
it holds packets, and only when it is gone does the kernel follow the fail mode for all.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from hafw.classifier.terms import DAEMON, ORDERS_FILE, REPORT_FILE, Order, Report
from hafw.config.cpus import CpuPlan
from hafw.config.model import ClusterConfig
from hafw.errors import StateError
from hafw.instance import running_pid, write_atomically
from hafw.node.processes import Processes
from hafw.node.supervisor import StartFailed
from hafw.paths import NodePaths

if TYPE_CHECKING:
    import structlog

LOOK_S = 0.5
HUNG_LOOKS, START_LOOKS = 6, 60
"""Without a sign of life, until it is killed. Not seconds: the whole machine may have stood."""
STOP_S = 1.0
ALARM_S = 60.0
"""So long after it has ended."""


class ClassifierKeeper:
    """`orders` gives the classifiers of the loaded policy; None while that is not known."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        cpus: CpuPlan,
        orders: Callable[[], Sequence[Order] | None],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._paths, self._orders, self._log = paths, orders, log
        command = [sys.executable, "-m", "hafw.classifier.daemon", "--node", paths.node]
        self._processes = Processes(paths, {DAEMON: command}, cpus, self._exited, config)
        self._clock = asyncio.get_running_loop().time
        self._gone, self._asked = asyncio.Event(), asyncio.Event()
        self._gone.set()
        self._told: Sequence[Order] = ()
        self._untold = self._last_exit = ""
        self._exited_at = float("-inf")
        self._exits = self._looks_left = self._sign_of_life = 0

    async def run(self) -> None:
        """Until cancelled."""
        if running_pid(self._paths, DAEMON) is not None:
            self._start()
        while True:
            if orders := self._orders():
                self._tell(orders)
                if self._gone.is_set():
                    self._start()
                self._kill_if_hung()
            elif orders is not None:
                await self.stop()
            if orders or orders is None:
                await asyncio.sleep(LOOK_S)
            elif not self._orders():
                self._asked.clear()
                await self._asked.wait()

    def policy_changed(self) -> None:
        """It may have."""
        if self._orders():
            self._asked.set()

    async def stop(self) -> None:
        self._told = ()
        for kill in (False, True):
            if not self._gone.is_set():
                self._processes.signal(DAEMON, kill=kill)
                with suppress(TimeoutError):
                    async with asyncio.timeout(STOP_S):
                        await self._gone.wait()

    def close(self) -> None:
        """hafw-classd goes on."""
        self._processes.close()

    def alarms(self) -> list[str]:
        if not self._orders():
            return []
        alarms = self._report().alarms
        if self._untold:
            alarms.append(f"hafw-classd does not know the policy's classifiers: {self._untold}")
        if self._clock() - self._exited_at < ALARM_S:
            alarms.append(f"hafw-classd was down, and fail modes applied: {self._last_exit}")
        return alarms

    def counters(self) -> dict[str, int]:
        return self._report().counters | {"classd_ended": self._exits} if self._orders() else {}

    def _report(self) -> Report:
        with suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode((self._paths.run / REPORT_FILE).read_bytes(), type=Report)
        return Report(0.0, {}, [])

    def _tell(self, orders: Sequence[Order]) -> None:
        file = self._paths.run / ORDERS_FILE
        try:
            if orders != self._told or not file.exists():
                write_atomically(file, msgspec.json.encode(orders), mode=0o600)
            self._told, self._untold = orders, ""
        except StateError as error:
            self._untold = str(error)

    def _start(self) -> None:
        self._sign_of_life = self._touched()
        started = self._processes.start(DAEMON)
        if isinstance(started, StartFailed):
            self._exited(DAEMON, started.reason)
            return
        self._log.info("child_started", child=DAEMON, pid=started.pid, adopted=started.adopted)
        self._gone.clear()
        self._looks_left = HUNG_LOOKS if started.adopted else START_LOOKS

    def _touched(self) -> int:
        with suppress(OSError):
            return self._paths.lock(DAEMON).stat().st_mtime_ns
        return 0

    def _kill_if_hung(self) -> None:
        self._looks_left -= 1
        if (touched := self._touched()) != self._sign_of_life:
            self._sign_of_life, self._looks_left = touched, HUNG_LOOKS
        elif self._looks_left == 0:
            self._log.error("child_hung", child=DAEMON)
            self._processes.signal(DAEMON, kill=True)

    def _exited(self, child: str, how: str) -> None:
        self._log.warning("child_exited", child=child, how=how)
        self._gone.set()
        with suppress(OSError):
            (self._paths.run / REPORT_FILE).unlink()
        if self._told:
            self._exits += 1
            self._exited_at, self._last_exit = self._clock(), how
