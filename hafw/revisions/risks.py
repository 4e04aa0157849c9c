"""Find the risks of a change, and the connections that it would end. Shell.

The operator must agree to each risk before the change is decided. hafwd looks for them itself, so
that no client can leave that out.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection
from contextlib import suppress

import msgspec

from hafw.base.errors import StateError
from hafw.features.operations.preview import Preview, PreviewTask
from hafw.features.operations.sessions import ssh_logins
from hafw.features.ruleset.manager import PolicyManager
from hafw.features.services.bundle import contents_of
from hafw.features.services.disk import stored_bundle
from hafw.ledger.decisions import Decision
from hafw.ledger.revisions import running_policy, running_revision
from hafw.revisions.changes import RevisionChange
from hafw.revisions.drafts import Draft
from hafw.revisions.losses import emptied_files, emptied_lists, lost_lines, skipped_revisions
from hafw.revisions.manager import RevisionManager
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.peers import GatewayPeers
from hafw.runtime.worker import WorkerResult

_LOCKOUT_WORKER = "hafw.features.operations.lockout_worker"
_PREVIEW_WORKER = "hafw.features.operations.preview_worker"


class RiskFinder:
    """The tests for a lockout, emptied lists and a colleague's lost lines, and the preview."""

    def __init__(
        self, manager: RevisionManager, peers: GatewayPeers, policy: PolicyManager
    ) -> None:
        self._manager = manager
        self._store = manager.store
        self._paths = peers.paths
        self._policy = policy

    async def of_draft(
        self, change: RevisionChange, head: Decision, draft: Draft, request: ConfigRequest
    ) -> list[str]:
        """Return the risks of replacing the head with a draft. Raises StateError."""
        pack = draft.revision.pack
        cluster = self._store.stage(draft.text.encode())
        services = draft.services.bundle
        risks = await asyncio.to_thread(self._emptied, head, pack, services)
        risks += draft.services.risks
        if request.verb == "rollback":
            risks += skipped_revisions(head.history, request.number, request.user)
        elif not (request.force or request.texts):  # Texts are an edit of the head itself.
            risks += await asyncio.to_thread(
                lost_lines, self._store.pack, head, f"{request.user}@{self._paths.node}",
                cluster=cluster if draft.replaces else "", pack=pack, services=services,
                is_copy=draft.is_copy,
            )  # fmt: skip
        keeps_rules = (pack, cluster) == await asyncio.to_thread(self._running_files)
        if not (keeps_rules or request.confirm_s):  # The end of a trial lets everybody in again.
            risks += await self._lockout(pack, cluster, change.flows.sessions)
        return risks

    async def of_trial_end(self, change: RevisionChange, *, confirms: bool) -> list[str]:
        """Return the risks of confirming the trial, or of undoing it."""
        head = self._manager.gateway.head
        if not head.on_trial:
            return []
        wanted = head if confirms else head.undo("rolled back")
        risks = await asyncio.to_thread(self._emptied, head, wanted.pack, wanted.services)
        return risks + await self._lockout(wanted.pack, wanted.cluster, change.flows.sessions)

    async def preview(
        self, change: RevisionChange, request: ConfigRequest, draft: Draft | None
    ) -> Preview:
        """Count the connections that a draft would end for good, or else the end of the trial.

        Only a dry run, a trial and a request for it get the count. Raises StateError.
        """
        if not (request.dry_run or request.confirm_s or request.verb == "preview"):
            return Preview(None)
        head = self._manager.gateway.head
        store = self._store
        running = await asyncio.to_thread(self._running_files)
        earlier = [running]
        new = running
        if head.on_trial:
            earlier.append((head.last.back, head.last.cluster_back or running[1]))
        if draft:
            new = draft.revision.pack, store.stage(draft.text.encode())
        elif head.on_trial:
            new = earlier[-1] if request.verb == "rollback" else running
        earlier = [old for old in earlier if old[0] and old != new]
        is_kept = change.flows.keep or (request.verb == "confirm" and head.flows.keep)
        if not earlier:
            return Preview([])
        *old, wanted = (
            (str(store.path(pack)), str(store.path(cluster))) for pack, cluster in (*earlier, new)
        )
        explains = request.dry_run and draft is not None and old[0][0] != wanted[0]
        if is_kept and not explains:
            return Preview([])
        asked = PreviewTask(old, wanted, change.flows.sessions, explains, is_kept)
        task = msgspec.json.encode(asked)
        result = await self._run(_PREVIEW_WORKER, task=task)
        if result.error:
            return Preview.unknown(result.error)
        return msgspec.json.decode(result.stdout, type=Preview)

    def _running_files(self) -> tuple[str, str]:
        """Store the policy and the cluster.yaml that run here, and return their names."""
        running = running_revision(self._paths)
        pack = self._store.stage(running.policy) if running.policy else ""
        return pack, self._store.stage(running.text.encode())

    async def _run(self, module: str, *arguments: str, task: bytes) -> WorkerResult:
        """Run a module in the warm worker."""
        self._policy.warm_worker.expect_work()
        return await self._policy.run_module(module, *arguments, task=task, heavy=True)

    def _emptied(self, head: Decision, pack: str, services: str) -> list[str]:
        """Return the risks for the lists and the services' files that become empty."""
        store = self._store
        new = store.pack(pack) or b""
        # A local policy may differ from the one that the other gateways run.
        in_force = {running_policy(self._paths), (head.pack and store.pack(head.pack)) or b""}
        risks = sorted({risk for old in in_force for risk in emptied_lists(old, new)})
        if services != head.services:
            with suppress(StateError):  # No gateway has the files to compare with.
                before = contents_of(stored_bundle(store, head.services).files)
                risks += emptied_files(before, contents_of(stored_bundle(store, services).files))
        return risks

    async def _lockout(self, pack: str, cluster: str, sessions: Collection[str]) -> list[str]:
        """Return a risk if stored files lock out somebody who is logged in to this gateway."""
        logins = await asyncio.to_thread(ssh_logins, sessions)
        if not logins:
            return []
        cluster_file = self._store.path(cluster) if cluster else self._policy.running_file
        files = str(self._store.path(pack)), str(cluster_file)
        task = json.dumps(logins, default=str).encode()
        result = await self._run(_LOCKOUT_WORKER, *files, task=task)
        if result.error:
            return [f"it is not known whether ssh still gets in: {result.error}"]
        return msgspec.json.decode(result.stdout, type=list[str])
