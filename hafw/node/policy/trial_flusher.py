"""End the flows that only an undone trial has let in. Shell."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import structlog

from hafw.errors import StateError
from hafw.node.policy.gateway import GenerationFollower
from hafw.node.policy.manager import PolicyManager
from hafw.node.runtime.component import (
    WHEN_WOKEN,
    NextPass,
    Reconciler,
)
from hafw.policy.store.files import PolicyStore
from hafw.policy.store.generations import (
    Decision,
)

FLUSH_TRIES = 6
"""Ending the flows fails while a group has no ACTIVE gateway."""
FLUSH_RETRY_S = 5.0


class TrialFlusher(Reconciler):
    """The loop that runs the flush worker. `may_flush` says that a revision's policy is loaded."""

    def __init__(
        self,
        gateway: GenerationFollower,
        store: PolicyStore,
        policy: PolicyManager,
        may_flush: Callable[[], bool],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._gateway = gateway
        self._store = store
        self._policy = policy
        self._may_flush = may_flush
        self._log = log
        self.failed_rank = ""
        """The rank of the last decision whose flows could not be ended."""

    def is_due(self, head: Decision) -> bool:
        """Return True if a trial was undone by its timer or an error, and its flows remain."""
        last = head.last
        ledger = self._gateway.ledger
        expired = last.confirm_s and last.undone and not last.keeps_flows
        restored = head.rank == ledger.followed == ledger.head.rank and self._may_flush()
        done = head.rank in (ledger.flushed, self.failed_rank)
        return bool(expired and restored and last.pack != last.back and not done)

    async def reconcile(self) -> NextPass:
        """End the flows that only a trial let in, unless an operator rolled the trial back.

        Every gateway does this for the whole cluster, because any of them may fail meanwhile.
        """
        head = self._gateway.head
        for _ in range(FLUSH_TRIES):
            if not self.is_due(head):
                break
            with suppress(StateError):
                await self._gateway.machine.fetch(head.last.pack)
            names = filter(None, (head.last.pack, head.pack, head.replaced_cluster))
            packs = (str(self._store.path(name)) for name in names)
            result = await self._policy.run_module("hafw.operations.flush_worker", *packs)
            if not result.error:
                flows = result.stdout.decode().strip()
                self._log.info("trial_flows_ended", number=head.last.number, flows=flows)
                await self._gateway.note(flushed=head.rank)
                break
            self._log.warning("trial_flows_not_ended", error=result.error)
            await asyncio.sleep(FLUSH_RETRY_S)
        else:
            self.failed_rank = head.rank
        return WHEN_WOKEN
