"""Apply again what only the overruled side of a split has changed (ADR 0003). Shell.

The first reachable gateway makes an ordinary revision of it, which all gateways check. Once that
revision has lasted, the gateway records the files that are left over. Nothing else is stored, so
any gateway can continue after a crash.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import structlog
from msgspec.structs import replace

from hafw.base.errors import HafwError, RefusedError
from hafw.config.load import parse_cluster
from hafw.config.model import ClusterConfig
from hafw.features.services.bundle import ServiceBundle, ServiceFile, changed_paths, file_digest
from hafw.features.services.disk import bundled_service, declared_paths
from hafw.kernel.clock import system_ms
from hafw.ledger.decisions import (
    MERGE_AUTHOR,
    Decision,
    OverruledRevision,
    Revision,
    TryPack,
    TryRevision,
)
from hafw.ledger.overruled import Edit, merge_edits
from hafw.revisions.changes import LOADED_S, CannotDecideError, RevisionChange
from hafw.revisions.manager import RevisionManager
from hafw.revisions.operations import RevisionOperations
from hafw.revisions.service_plan import ServicePlanner
from hafw.runtime.peers import GatewayPeers

CLUSTER = "cluster.yaml"
POLICY = "the policy"
"""The names of the two parts of a revision that are not a service's file."""
RETRY_S = 5.0
REFUSALS_MAX = 3
"""After this many refusals, the changes that are still missing count as conflicts."""


class _Plan(NamedTuple):
    """What a merge would put into force, and which overruled changes the head lacks."""

    pack: str
    bundle: ServiceBundle | None
    """None if no service's file can be merged."""
    missing: dict[int, tuple[str, ...]]
    """The names of the parts, by the alias of the revision that has changed them."""


class OverruledMerge:
    """The steps that merge overruled revisions into the head, on the gateway that leads them."""

    def __init__(
        self,
        manager: RevisionManager,
        peers: GatewayPeers,
        operations: RevisionOperations,
        services: ServicePlanner,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._manager = manager
        self._gateway = manager.gateway
        self._peers = peers
        self._operations = operations
        self._services = services
        self._log = log
        self._refusals = 0
        self._retry_at = 0.0

    def _pending(self) -> list[OverruledRevision]:
        """Return the overruled revisions that nobody has dealt with, oldest first."""
        return [revision for revision in self._gateway.ledger.overruled if revision.awaits_merge]

    async def is_due(self) -> bool:
        """Return True if there is something to merge, and this gateway should do that now."""
        gateway = self._gateway
        peers = self._peers
        if not self._pending() or self._manager.now() < self._retry_at:
            return False
        if gateway.behind or gateway.head.on_trial:
            return False
        present = {peers.paths.node, *peers.heard()}.intersection(peers.names)
        if min(present, default="") != peers.paths.node:
            return False
        return peers.may_decide_alone or await self._manager.agreed() is not None

    async def advance(self, text: str) -> None:
        """Apply a merge, or record its result. `text` is the cluster.yaml in force."""
        head = self._gateway.head
        pending = self._pending()
        config = await asyncio.to_thread(parse_cluster, Path(CLUSTER), text)
        try:
            plan = await self._plan(head, pending, config)
            has_changes = plan.pack != head.pack or plan.bundle is not None
            was_undone = head.last.by == MERGE_AUTHOR and head.last.undone
            if has_changes and not was_undone and self._refusals < REFUSALS_MAX:
                await self._apply_what_passes(head, plan, text)
            else:
                await self._record(head, pending, plan)
        except HafwError as error:
            if isinstance(error, RefusedError) and not isinstance(error, CannotDecideError):
                self._refusals += 1
            self._retry_at = self._manager.now() + RETRY_S
            self._log.warning("overruled_revision_not_merged", error=str(error))

    async def _plan(
        self, head: Decision, pending: list[OverruledRevision], config: ClusterConfig
    ) -> _Plan:
        """Compare the overruled revisions' changes with the head. Raises StateError."""
        bundle = await self._services.read(head.services)
        current = {path: file_digest(file) for path, file in bundle.files.items()}
        current |= {CLUSTER: head.cluster, POLICY: head.pack}
        versions: dict[tuple[str, str], ServiceFile | None] = {}
        edits = {}
        for revision in pending:
            original = revision.original
            before = await self._services.read(original.services_back)
            after = await self._services.read(original.services)
            edits[original.alias] = _edits_of(original, before, after)
            for path, file in after.files.items():
                versions[path, file_digest(file)] = file
        taken, conflicts = merge_edits(current, [edit for own in edits.values() for edit in own])
        missing = {}
        for alias, own in edits.items():
            parts = {edit.part for edit in own}
            missing[alias] = tuple(sorted(parts & {*taken, *conflicts}))
        files = {path: versions[path, taken[path]] for path in taken.keys() - {CLUSTER, POLICY}}
        merged = _with_files(bundle, files, config)
        return _Plan(taken.get(POLICY, head.pack), None if merged == bundle else merged, missing)

    async def _apply_what_passes(self, head: Decision, plan: _Plan, text: str) -> None:
        """Apply a plan. A policy that is refused must not hold the services' files back."""
        try:
            await self._apply(head, plan, text)
        except RefusedError as error:
            has_both = plan.pack != head.pack and plan.bundle is not None
            if isinstance(error, CannotDecideError) or not has_both:
                raise
            try:
                await self._apply(head, plan._replace(pack=head.pack), text)
            except RefusedError:
                await self._apply(head, plan._replace(bundle=None), text)

    async def _apply(self, head: Decision, plan: _Plan, text: str) -> None:
        """Have the gateways check a plan, and decide on it. Raises HafwError."""
        manager = self._manager
        peers = self._peers
        now_s = manager.lists.clock.now_ms() / 1e3
        change = RevisionChange(
            self._gateway, peers.names, uuid4().hex, now_s, lambda: peers.may_decide_alone,
            dated_s=system_ms() / 1e3,
        )  # fmt: skip
        if (await change.begin()).rank != head.rank:
            return
        if plan.pack != head.pack:
            await manager.fetch(plan.pack)
            await self._operations.run_tests(plan.pack)
        if plan.bundle is None:
            services = head.services
            answers = await change.ask_present(TryPack(plan.pack))
        else:
            services = await self._services.stage(plan.bundle)
            cluster = manager.store.stage(text.encode())
            answers = await change.ask_present(TryRevision(plan.pack, cluster, services=services))
        way_back = await self._services.way_back(head, services, answers)
        wanted = Revision(
            0, plan.pack, file=self._file_of(plan.pack), by=MERGE_AUTHOR,
            services=services, services_back=way_back.bundle,
        )  # fmt: skip
        tried = {name: answer.facts for name, answer in answers.items()}
        history = change.extend(head, wanted, None, tried)
        await self._gateway.note(
            leads=change.id, led_nodes=tuple(answers), extends_until=manager.now() + LOADED_S
        )
        await change.decide(history)

    def _file_of(self, pack: str) -> str:
        """Return the file from which a policy was applied, for the history and the status."""
        ledger = self._gateway.ledger
        known = [*(revision.original for revision in ledger.overruled), *ledger.head.history]
        return {original.pack: original.file for original in known}.get(pack, "")

    async def _record(self, head: Decision, pending: list[OverruledRevision], plan: _Plan) -> None:
        """Note the conflicts, and end the warning about each revision that has none."""
        gateway = self._gateway
        answers = await gateway.exchange(self._peers.names)
        is_loaded = all(answer.followed and not answer.error for answer in answers.values())
        if gateway.head.rank != head.rank:
            return
        examined = []
        for revision in pending:
            conflicts = plan.missing[revision.original.alias]
            if conflicts:
                examined.append(replace(revision, conflicts=conflicts))
            elif is_loaded:  # Until then, the merge may still be undone.
                examined.append(replace(revision, acknowledged_by=MERGE_AUTHOR))
        self._refusals = 0
        await gateway.learn(head, examined)
        await gateway.exchange(self._peers.others)


def _edits_of(revision: Revision, before: ServiceBundle, after: ServiceBundle) -> list[Edit]:
    """Return what a revision has changed. `before` and `after` are its two bundles."""
    edits = []
    if revision.cluster_back:
        edits.append(Edit(CLUSTER, revision.cluster_back, revision.cluster))
    if revision.back != revision.pack:
        edits.append(Edit(POLICY, revision.back, revision.pack))
    for path in changed_paths(before.files, after.files):
        old = file_digest(before.files.get(path))
        edits.append(Edit(path, old, file_digest(after.files[path])))
    return edits


def _with_files(
    bundle: ServiceBundle, files: dict[str, ServiceFile | None], config: ClusterConfig
) -> ServiceBundle:
    """Return a bundle with those of `files` that belong to a service which `config` has too."""
    merged = ServiceBundle(dict(bundle.services), dict(bundle.files))
    owners = declared_paths(config, files)
    for name in config.services:
        if bundled_service(config, name, bundle.files) != bundle.services.get(name):
            continue
        for path, file in files.items():
            if owners.get(path) == name:
                merged.files[path] = file
        merged.services[name] = bundled_service(config, name, merged.files)
    return merged
