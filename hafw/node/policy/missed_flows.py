"""End the flows that a gateway has let in because it had missed a revision (ADR 0026). Shell.

The outdated policy is copied to the run directory before the newer one replaces it. The copy
outlives a hafwd that replaces itself, but not the conntrack table, and is removed with the flows.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Collection
from pathlib import Path

import structlog

from hafw.durable import write_atomically
from hafw.errors import StateError
from hafw.node.policy.manager import PolicyManager
from hafw.node.policy.trial_flusher import FLUSH_RETRY_S, FLUSH_TRIES
from hafw.node.runtime.component import WHEN_WOKEN, NextPass, Reconciler
from hafw.paths import NodePaths


class MissedRevisionFlusher(Reconciler):
    """The loop that runs the flush worker after a gateway has caught up.

    `settled_policy` returns the policy in force once it is the cluster's and not on trial.
    """

    def __init__(
        self,
        paths: NodePaths,
        policy: PolicyManager,
        settled_policy: Callable[[], Path | None],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._paths = paths
        self._policy = policy
        self._settled_policy = settled_policy
        self._log = log
        self._pack = paths.outdated / "policy.pack"
        self._cluster = paths.outdated / "cluster.yaml"
        self._groups = paths.outdated / "groups"
        self._revision = paths.outdated / "revision"
        self._is_pending = self._pack.exists()
        self._number = 0
        self.failed_number: int | None = None
        """The outdated revision, if the flows that it has let in could not be ended."""

    def remember(self, number: int, groups: Collection[int]) -> None:
        """Copy the policy in force, revision `number`, unless an older one waits. This blocks.

        `groups` has the indexes of the groups whose forwarded flows are to be judged as well.
        """
        if self._is_pending:
            return
        try:
            self._paths.outdated.mkdir(mode=0o700, exist_ok=True)
            contents = {
                self._revision: str(number).encode(),
                self._groups: " ".join(map(str, groups)).encode(),
                self._cluster: self._policy.running_file.read_bytes(),
                self._pack: self._paths.loaded_pack.read_bytes(),  # The last one marks the copy.
            }
            for file, content in contents.items():
                write_atomically(file, content, mode=0o600)
        except (OSError, StateError) as error:  # The newer policy must be loaded all the same.
            self._log.warning("outdated_flows_not_ended", error=str(error))
            self.failed_number = number
        else:
            self._is_pending = True

    def wake_if_due(self) -> None:
        """Wake the loop if there are flows to judge, and a policy to judge them by."""
        if self._is_pending and self._settled_policy():
            self.wake()

    async def reconcile(self) -> NextPass:
        """End the flows that the outdated policy accepts and the current one refuses."""
        for _ in range(FLUSH_TRIES):
            current = self._settled_policy() if self._is_pending else None
            if current is None:
                return WHEN_WOKEN
            self.failed_number = None
            if await self._end_flows(current):
                break
            await asyncio.sleep(FLUSH_RETRY_S)
        else:
            self.failed_number = self._number
        self._is_pending = False
        shutil.rmtree(self._paths.outdated, ignore_errors=True)
        return WHEN_WOKEN

    async def _end_flows(self, current: Path) -> bool:
        """Run the worker once, log the result, and return True if it has succeeded."""
        try:
            self._number = int(self._revision.read_text())
            groups = [f"--group={index}" for index in self._groups.read_text().split()]
        except OSError as error:
            self._log.warning("outdated_flows_not_ended", error=str(error))
            return False
        files = map(str, (self._pack, current, self._cluster))
        result = await self._policy.run_module(
            "hafw.operations.flush_worker", "--own", *groups, *files
        )
        if result.error:
            self._log.warning("outdated_flows_not_ended", error=result.error)
        else:
            self._log.info("outdated_flows_ended", flows=result.stdout.decode().strip())
        return not result.error
