"""Start scheduled drills when they are due, and report the last one. Shell; part of hafwd.

While no drill is planned, the component sleeps until hafwctl says that the drill log has changed.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgspec

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.runtime.component import (
    NextPass,
    Reconciler,
)
from hafw.runtime.context import NodeContext
from hafw.runtime.worker import run_worker
from hafw.status.drill_store import DrillEntry, DrillStore

if TYPE_CHECKING:
    import structlog

    from hafw.config.model import ClusterConfig

POLL_S = 30.0
"""How often the date is checked while a drill is planned, because somebody may set the clock."""
WORKER_S = 3600.0


class DrillScheduler(Reconciler):
    """The component that runs scheduled drills in a worker process.

    `arguments` are ``--node`` and ``--config`` with their values.
    """

    gateway_only = True

    def __init__(
        self, config: ClusterConfig, paths: NodePaths, cpus: frozenset[int],
        arguments: Sequence[str], log: structlog.stdlib.BoundLogger,
    ) -> None:  # fmt: skip
        super().__init__()
        self._config = config
        self._cpus = cpus
        self._log = log
        self._diary = DrillStore(paths)
        self._command = [sys.executable, "-m", "hafw.features.drills.scheduled.worker", *arguments]
        self.summary: list[dict[str, str]] = []

    async def reload(self, ended: bytes) -> dict[str, Any]:
        """Read the drill log again, after adding the JSON entry `ended` if given. Raises
        HafwError.
        """
        if ended:
            try:
                entry = msgspec.json.decode(ended, type=DrillEntry)
            except (ValueError, msgspec.MsgspecError) as error:
                raise RefusedError(f"invalid drill record: {error}") from None
            await asyncio.to_thread(self._diary.end, entry)
        self.summary = self._diary.told()
        self.wake()
        return {}

    async def reconcile(self) -> NextPass:
        """Run the drill that is due, or wait until the next one is."""
        self.summary = self._diary.told()
        wait_s = self._due_in_s()
        if wait_s is None or wait_s > 0:
            return NextPass(poll_s=wait_s)
        done = await run_worker(
            self._command, timeout_s=WORKER_S, cpus=self._cpus, cluster=self._config
        )
        if done.error:
            self._log.error("drill_broke_off", error=done.error)
        else:
            self._log.info("drill_ended", verdict=done.stdout.decode().strip())
        return NextPass(rest_s=POLL_S if done.error else 0.0, poll_s=0.0)

    def _due_in_s(self) -> float | None:
        """Return the seconds until the next drill, at most `POLL_S`; None if none is planned."""
        if self._diary.entries("running"):
            return 0.0  # It was interrupted, and has no verdict yet.
        for entry in self._diary.entries("planned"):
            return min((entry.at - datetime.now(UTC)).total_seconds(), POLL_S)
        return None


def add_to(node: NodeContext) -> DrillScheduler:
    """Start the scheduled drills."""
    return node.add(
        DrillScheduler(node.config, node.paths, node.cpus.hafwd, node.arguments, node.log)
    )
