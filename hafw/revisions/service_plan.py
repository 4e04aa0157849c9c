"""Choose the services' files for a new revision, on the gateway that leads it. Shell."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from hafw.base.errors import RefusedError, StateError
from hafw.config.changes import ConfigChange
from hafw.config.model import ClusterConfig
from hafw.config.services import variant_path
from hafw.features.services.bundle import (
    ServiceBundle,
    changed_paths,
    contents_of,
    encode_bundle,
    file_changes,
    file_digest,
)
from hafw.features.services.disk import (
    list_directory,
    read_service_file,
    stored_bundle,
)
from hafw.features.services.outdated import is_outdated_copy, replaces_one_line
from hafw.features.services.returning_peers import returning_peers
from hafw.ledger.decisions import Decision, PolicyAnswer, Revision
from hafw.revisions.changes import UNCHANGED
from hafw.revisions.losses import deleted_secrets
from hafw.revisions.manager import RevisionManager
from hafw.revisions.site_directory import SiteDirectory
from hafw.runtime.peers import GatewayPeers


class ServicePlan(NamedTuple):
    """The name of a stored bundle, and what to tell the operator about it."""

    bundle: str
    changes: list[ConfigChange]
    warnings: list[str]
    readmitted: tuple[str, ...] = ()
    """The VPN peers that a rollback lets in again."""
    risks: tuple[str, ...] = ()


class ServicePlanner:
    """The steps of `config apply` and `config rollback` that concern the services' files."""

    def __init__(self, manager: RevisionManager, peers: GatewayPeers) -> None:
        self._manager = manager
        self._peers = peers
        self._node = peers.paths.node

    async def from_disk(
        self, head: Decision, site: SiteDirectory, author: str, *, force: bool
    ) -> ServicePlan:
        """Store a directory's files as a bundle, or else this gateway's. Raises HafwError."""
        is_own = not await asyncio.to_thread(site.has_services)
        if is_own and not (site.config.services or head.services):
            return ServicePlan("", [], [])
        files = self._manager.services
        if is_own and files and not (force or files.installer.has(head.services)):
            raise RefusedError(
                f"{self._node} has not written the services' files of revision {head.in_force} "
                f"yet, so its own would revert that revision {UNCHANGED}. See hafwctl status, or "
                "use another gateway. To apply them all the same: --force"
            )
        old = await self._read_if_stored(head.services)
        try:
            new = await asyncio.to_thread(site.read_bundle, old)
            left_out = []
            if is_own:
                left_out += await asyncio.to_thread(_left_out, old, new)
                left_out += await asyncio.to_thread(self._misplaced_edits, old, new)
            name = await self.stage(new)
        except StateError as error:
            raise RefusedError(f"{error} {UNCHANGED}") from None
        plan = _plan(name, old, new, "stays on each gateway as it is")
        for path in sorted(_listed(new, new.services) - _listed(old, old.services)):
            if new.files[path] is None:
                plan.warnings.append(f"{path} does not exist here, so no gateway will have it")
        plan.warnings.extend(left_out)
        root = self._manager.policy.config_file.parent if is_own else site.root
        reverting = await self._outdated(head, old, new, author, root, force=force)
        plan.warnings.extend(reverting.values())
        return plan if is_own else plan._replace(risks=tuple(deleted_secrets(old, new)))

    def _misplaced_edits(self, old: ServiceBundle, new: ServiceBundle) -> list[str]:
        """Warn of edits of installed `node_files`, which no apply reads. Raises StateError."""
        files = self._manager.services
        if files is None:
            return []
        wanted = new.on_node(self._node).files
        installed = old.on_node(self._node).files.keys() - old.files.keys()
        warnings = []
        for path in files.installer.edited(sorted(installed & wanted.keys())):
            if file_digest(read_service_file(path)) != file_digest(wanted[path]):
                variant = variant_path(path, self._node)
                warnings.append(f"the edit of {path} is not applied: make it in {variant}")
        return warnings

    async def from_history(self, head: Decision, name: str, number: int | None) -> ServicePlan:
        """Return the plan for going back to the bundle of a revision. Raises StateError.

        `number` is None for the revision before the last one.
        """
        old = await self._read_if_stored(head.services)
        target = await self.read(name)
        # An earlier deletion must still reach a gateway that is away.
        deleted = {path for path, file in old.files.items() if file is None}
        added = _listed(old, target.services) - target.files.keys()
        deleted |= set(filter(target.covers, added))
        for revision in head.history:
            if added and number is not None and revision.number > number:
                before = (await self._read_if_stored(revision.services_back)).files
                deleted |= {path for path in added & before.keys() if before[path] is None}
                added -= before.keys()
        new = _with_deletions(target, deleted)
        fate = "stays only on the gateways that had it before it was listed"
        plan = _plan(await self.stage(new), old, new, fate)
        readmitted = await asyncio.to_thread(returning_peers, old.files, new.files)
        plan.warnings.extend(f"this admits a VPN peer again: {peer}" for peer in readmitted)
        return plan._replace(readmitted=tuple(readmitted))

    async def way_back(
        self, head: Decision, name: str, answers: Mapping[str, PolicyAnswer]
    ) -> ServicePlan:
        """Return the plan for undoing a bundle that the gateways have tested. Raises StateError.

        The undo deletes a file that the bundle adds to a service, if the other gateways have done
        without that file. Any other file may be one that the service has always needed.
        """
        plan = ServicePlan(head.services, [], [])
        if name == head.services:
            return plan
        old = await self._read_if_stored(head.services)
        new = await self.read(name)
        others = [answer for node, answer in answers.items() if node != self._node]
        created = []
        for path in sorted(_listed(new, old.services) - old.files.keys()):
            if old.covers(path) or (others and all(path in answer.absent for answer in others)):
                created.append(path)
            elif new.files[path]:
                plan.warnings.append(
                    f"no earlier version of {path} is known, so a rollback leaves it in place"
                )
        if not created:
            return plan
        return plan._replace(bundle=await self.stage(_with_deletions(old, created)))

    async def with_bundle(
        self, head: Decision, plan: ServicePlan, bundle: ServiceBundle
    ) -> ServicePlan:
        """Return a plan with other generated files in its bundle. Raises StateError."""
        old = await self._read_if_stored(head.services)
        changes = file_changes(old.files, bundle.files)
        return plan._replace(bundle=await self.stage(bundle), changes=changes)

    async def stage(self, bundle: ServiceBundle) -> str:
        """Store a bundle and return its name, which is "" for an empty one. Raises StateError."""
        if bundle == ServiceBundle():
            return ""
        return await asyncio.to_thread(self._manager.store.stage, encode_bundle(bundle))

    async def _outdated(
        self, head: Decision, old: ServiceBundle, new: ServiceBundle, author: str, root: Path,
        *, force: bool,
    ) -> dict[str, str]:  # fmt: skip
        """Raise RefusedError if a file is an outdated copy, or else return warnings by path.

        A warning is enough if the author corrects a line of their own, or repeats a change that
        was rolled back.
        """
        in_force = contents_of(old.files)
        edits = contents_of(new.files)
        suspects = [path for path in changed_paths(old.files, new.files) if path in edits]
        rolled_back = set[str]()
        warnings = {}
        later = in_force
        for revision in reversed(_lasting_changes(head) if suspects else []):
            earlier = contents_of((await self._read_if_stored(revision.services_back)).files)
            for path in suspects:
                if path in warnings or earlier.get(path) == later.get(path):
                    continue
                if revision.is_rollback:
                    rolled_back.add(path)
                versions = earlier.get(path, b""), in_force.get(path, b""), edits[path]
                if not (old.covers(path) and await asyncio.to_thread(is_outdated_copy, *versions)):
                    continue
                is_correction = revision.by == author and replaces_one_line(*versions[1:])
                changes = f"changes of revision {revision.number} by {revision.by}"
                if not (force or is_correction or path in rolled_back):
                    raise RefusedError(
                        f"{path} is based on an older revision and would revert {changes} "
                        f"{UNCHANGED}. To compare: hafwctl config diff {root}/cluster.yaml. To "
                        "get the current files, save your edit, then: hafwctl config show --to "
                        f"{root}. To apply it all the same: --force"
                    )
                warnings[path] = f"{path} modifies or reverts {changes}"
            later = earlier
        return warnings

    async def read(self, name: str) -> ServiceBundle:
        """Return a bundle, from another gateway if need be. Raises StateError."""
        if not name:
            return ServiceBundle()
        await self._manager.fetch(name)
        return await asyncio.to_thread(stored_bundle, self._manager.store, name)

    async def _read_if_stored(self, name: str) -> ServiceBundle:
        """Return a bundle to compare with, or an empty one if no gateway has it."""
        try:
            return await self.read(name)
        except StateError:
            return ServiceBundle()


def require_undoable(old: ClusterConfig, new: ClusterConfig, plan: ServicePlan) -> None:
    """Raise RefusedError if a revision adds a node, and changes a service on the other gateways.

    A new node may become a voter, so hafw could not undo that revision if the service failed.
    """
    added = sorted(new.nodes.keys() - old.nodes.keys())
    if not added:
        return
    changed = []
    new_variants = set[str]()
    for name, service in new.services.items():
        if service != old.services.get(name):
            changed.append(f"service {name}")
        for path in service.node_files:
            new_variants.update(variant_path(path, node) for node in added)
    changed += [change.path for change in plan.changes if change.path not in new_variants]
    if changed:
        raise RefusedError(
            f"the revision adds {added[0]} and also changes {changed[0]}, which could not be "
            f"undone if the service failed {UNCHANGED}. Apply the services' changes first, and "
            "then add the node"
        )


def _lasting_changes(head: Decision) -> list[Revision]:
    """Return the revisions that changed the services and were not undone, oldest first."""
    lasting = [revision for revision in head.history if not revision.undone]
    return [revision for revision in lasting if revision.services != revision.services_back]


def _left_out(old: ServiceBundle, new: ServiceBundle) -> list[str]:
    """Warn of subdirectories and empty directories of changed services. Raises StateError."""
    listed = {path for service in new.services.values() for path in service.directories}
    warnings = []
    for name, service in new.services.items():
        if service == old.services.get(name):
            continue
        for directory in service.directories:
            listing = list_directory(directory)
            if not listing.files:
                warnings.append(f"{directory} has no files here, so no gateway will have any")
            warnings += [
                f"the subdirectory {path} is not copied unless you list it"
                for path in listing.subdirectories
                if path not in listed
            ]
    return warnings


def _listed(bundle: ServiceBundle, services: Collection[str]) -> set[str]:
    """Return the paths that a bundle lists for these services."""
    paths = set[str]()
    for name, service in bundle.services.items():
        if name in services:
            paths.update(service.paths)
    return paths


def _with_deletions(bundle: ServiceBundle, paths: Collection[str]) -> ServiceBundle:
    """Return a bundle that also deletes these paths, unless it has a file there."""
    return replace(bundle, files={**dict.fromkeys(paths), **bundle.files})


def _plan(name: str, old: ServiceBundle, new: ServiceBundle, fate: str) -> ServicePlan:
    """Return the plan for replacing a bundle. `fate` says what becomes of a file that it drops."""
    node_files = {path for service in new.services.values() for path in service.node_files}
    warnings = [
        f"{path} is no longer part of the revision, and {fate}"
        for path, file in old.files.items()
        if file and path not in new.files and path not in node_files
    ]
    return ServicePlan(name, file_changes(old.files, new.files), warnings)
