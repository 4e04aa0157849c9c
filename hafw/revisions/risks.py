"""Find the risks of a change, to which the operator must agree before it is decided. Shell.

hafwd does this itself, so that no client can leave it out.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection
from contextlib import suppress

import msgspec

from hafw.base.errors import StateError
from hafw.features.operations.sessions import ssh_logins
from hafw.features.services.bundle import contents_of
from hafw.features.services.disk import stored_bundle
from hafw.policy.store.decisions import Decision
from hafw.policy.store.revisions import running_policy
from hafw.revisions.changes import RevisionChange
from hafw.revisions.drafts import Draft
from hafw.revisions.losses import emptied_files, emptied_lists, lost_lines, skipped_revisions
from hafw.revisions.manager import RevisionManager
from hafw.revisions.policy.manager import PolicyManager
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.peers import GatewayPeers

_LOCKOUT_WORKER = "hafw.features.operations.lockout_worker"


class RiskFinder:
    """The tests for a lockout, for emptied lists and for the loss of a colleague's lines."""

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
        elif not request.force:
            risks += await asyncio.to_thread(
                lost_lines, self._store.pack, head, f"{request.user}@{self._paths.node}",
                cluster=cluster if draft.replaces else "", pack=pack, services=services,
            )  # fmt: skip
        if not request.confirm_s:  # The end of a trial lets everybody in again.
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
        result = await self._policy.run_module(
            _LOCKOUT_WORKER, str(self._store.path(pack)), str(cluster_file),
            task=json.dumps(logins, default=str).encode(), heavy=True,
        )  # fmt: skip
        if result.error:
            return [f"it is not known whether ssh still gets in: {result.error}"]
        return msgspec.json.decode(result.stdout, type=list[str])
