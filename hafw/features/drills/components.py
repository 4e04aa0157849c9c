"""Start scheduled drills when they are due, and report the last one. Shell; part of hafwd.

A failed drill is a problem until a drill on any gateway passes the same test, or the operator
dismisses it. While no drill is planned or has failed, the component sleeps until hafwctl says that
the drill log has changed.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgspec

from hafw.base.conditions import Condition
from hafw.base.conditions.takeover import DRILL_FAILED
from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.runtime.component import (
    LeasedPolled,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.runtime.context import NodeContext
from hafw.runtime.worker import run_worker
from hafw.status.drill_store import DrillEntry, DrillStore
from hafw.status.facts import PeerReportFacts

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
        arguments: Sequence[str], peer_reports: Callable[[], list[PeerReportFacts]],
        log: structlog.stdlib.BoundLogger,
    ) -> None:  # fmt: skip
        super().__init__()
        self._config = config
        self._cpus = cpus
        self._log = log
        self._diary = DrillStore(paths)
        self._command = [sys.executable, "-m", "hafw.features.drills.scheduled.worker", *arguments]
        self._peer_reports = peer_reports
        self._failures: list[DrillEntry] = []
        self.summary: list[dict[str, str]] = []

    def conditions(self) -> list[Condition]:
        """Return the latest failure of each group and gateway that cluster.yaml still has."""
        latest = {(entry.group, entry.away): entry for entry in self._failures}
        return [
            DRILL_FAILED(group=group, peer=away, drill=entry.id)
            for (group, away), entry in latest.items()
            if group in ("", *self._config.groups) and away in ("", *self._config.nodes)
        ]

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if another gateway has passed a drill that has failed here."""
        if (
            isinstance(event, LeasedPolled)
            and self._failures
            and self._refuted(self._peers_drills())
        ):
            self.wake()

    def _peers_drills(self) -> list[dict[str, str]]:
        """Return the drills that the other gateways report."""
        reports = (peer.report for peer in self._peer_reports())
        return [drill for report in reports if report.role == "gateway" for drill in report.drills]

    def _refuted(self, drills: list[dict[str, str]]) -> list[DrillEntry]:
        """Return the failures whose test one of these drills has passed."""
        return [entry for entry in self._failures if any(map(entry.is_refuted_by, drills))]

    def _read_log(self) -> None:
        """Read the drill log, and settle the failures whose test has passed since."""
        self.summary = self._diary.told()
        self._failures = self._diary.failures()
        if self._failures:
            own = [entry.summary() for entry in self._diary.entries("ended")]
            refuted = self._refuted(own + self._peers_drills())
            self._failures = [entry for entry in self._failures if entry not in refuted]
            with suppress(StateError):  # A full disk is a problem of its own.
                self._diary.settle(refuted)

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
        self._read_log()
        self.wake()
        return {}

    async def reconcile(self) -> NextPass:
        """Run the drill that is due, or wait until the next one is."""
        self._read_log()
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


def add_to(node: NodeContext, peer_reports: Callable[[], list[PeerReportFacts]]) -> DrillScheduler:
    """Start the scheduled drills."""
    return node.add(
        DrillScheduler(
            node.config, node.paths, node.cpus.hafwd, node.arguments, peer_reports, node.log
        )
    )
