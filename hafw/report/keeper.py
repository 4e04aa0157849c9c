"""Start scheduled drills when they are due, and know the last one. Shell; hafwd's.

While none is planned it sleeps until `hafwctl` says that the diary has changed.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgspec

from hafw.errors import RefusedError
from hafw.node.local.worker import run_worker
from hafw.paths import NodePaths
from hafw.report.diary import Diary, Entry

if TYPE_CHECKING:
    import structlog

    from hafw.config.model import ClusterConfig

LOOK_S = 30.0
"""At the date, while a drill is planned: somebody may set the clock."""
WORKER_S = 3600.0


class DrillKeeper:
    """`arguments` are ``--node`` and ``--config`` with their values."""

    def __init__(
        self, config: ClusterConfig, paths: NodePaths, cpus: frozenset[int],
        arguments: Sequence[str], log: structlog.stdlib.BoundLogger,
    ) -> None:  # fmt: skip
        self._config, self._cpus, self._log = config, cpus, log
        self._diary = Diary(paths)
        self._command = [sys.executable, "-m", "hafw.report.scheduled.worker", *arguments]
        self._changed = asyncio.Event()
        self.told: list[dict[str, str]] = []

    async def changed(self, ended: bytes) -> dict[str, Any]:
        """Read the diary anew. `ended`: an entry for it, as JSON. Raises HafwError."""
        if ended:
            try:
                entry = msgspec.json.decode(ended, type=Entry)
            except (ValueError, msgspec.MsgspecError) as error:
                raise RefusedError(f"this is no drill: {error}") from None
            await asyncio.to_thread(self._diary.end, entry)
        self.told = self._diary.told()
        self._changed.set()
        return {}

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            self._changed.clear()
            self.told = self._diary.told()
            wait_s = self._due_in_s()
            if wait_s is None or wait_s > 0:
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await self._changed.wait()
                continue
            done = await run_worker(
                self._command, timeout_s=WORKER_S, cpus=self._cpus, cluster=self._config
            )
            if done.error:
                self._log.error("drill_broke_off", error=done.error)
                await asyncio.sleep(LOOK_S)
            else:
                self._log.info("drill_ended", verdict=done.stdout.decode().strip())

    def _due_in_s(self) -> float | None:
        if self._diary.entries("running"):
            return 0.0  # It was interrupted, and has no verdict yet.
        for entry in self._diary.entries("planned"):
            return min((entry.at - datetime.now(UTC)).total_seconds(), LOOK_S)
        return None
