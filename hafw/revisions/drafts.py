"""Turn a request into the files of a new revision, on the gateway that leads it. Shell.

This is the only step in which the kinds of apply differ. `RevisionLeader` does the same with every
`Draft`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from msgspec.structs import replace

from hafw.base.errors import ConfigError, HafwError, RefusedError, StateError
from hafw.base.human import first_few
from hafw.config.changes import Effect, compare_configs, overall_effect
from hafw.config.load import parse_cluster, parse_new_cluster, read_cluster_text
from hafw.config.model import ClusterConfig
from hafw.features.hosts.generated import with_generated_files
from hafw.features.services.bundle import ServiceBundle, changed_paths
from hafw.features.services.disk import collect_bundle
from hafw.ledger.cluster_text import waiting_revision
from hafw.ledger.decisions import ALIASES, Decision, Revision, content_hash
from hafw.ledger.revisions import read_revision, running_policy
from hafw.policy.hosts.document import parse_hosts
from hafw.policy.sources import HOSTS_FILE, hosts_text, unpack, with_hosts_text
from hafw.revisions.changes import UNCHANGED
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.edits import check_base, is_applied_again
from hafw.revisions.manager import RevisionManager
from hafw.revisions.operations import RevisionOperations
from hafw.revisions.service_plan import ServicePlan, ServicePlanner
from hafw.revisions.site_directory import SiteDirectory, write_edited_site
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.peers import GatewayPeers


class Draft(NamedTuple):
    """The policy, cluster.yaml and service files that an operator wants as the next revision."""

    revision: Revision
    """The policy's pack, and where the files come from."""
    text: str
    config: ClusterConfig
    services: ServicePlan
    replaces: str
    """The cluster.yaml in force, or "" if each node keeps the one that it has."""
    own: Revision | None
    """The policy to which the revision goes back, if the history lacks it."""
    warnings: list[str]
    is_copy: bool = False
    """True if the policy was read from elsewhere than the gateway's own files."""


class DraftReader:
    """The reader of operators' files and of earlier revisions. All methods raise HafwError."""

    def __init__(
        self,
        manager: RevisionManager,
        peers: GatewayPeers,
        operations: RevisionOperations,
        cluster: ClusterFollower,
        services: ServicePlanner,
    ) -> None:
        self._manager = manager
        self._peers = peers
        self._operations = operations
        self._cluster = cluster
        self._services = services

    async def read(self, head: Decision, request: ConfigRequest, lost: set[str]) -> Draft:
        """Return what a request wants in place of the head, whose `lost` files nobody has."""
        if request.base not in (None, head.in_force):
            raise RefusedError(
                f"the change is based on revision {request.base}, but revision {head.in_force} is "
                f"in force {UNCHANGED}. To compare: hafwctl config diff {request.base} "
                f"{head.in_force}"
            )
        if request.local:
            return await self._for_this_node(head, request, lost)
        if request.is_policy:
            return await self._with_hosts(head, await self._policy_alone(head, request, lost))
        if request.texts.keys() == {HOSTS_FILE} and request.base is not None and not lost:
            return await self._with_hosts(head, await self._hosts_alone(head, request))
        agreed = self._own_text if head.cluster in lost else await self.text_of(head, None)
        in_force = await self._shared_edit(head, agreed) or agreed
        if request.verb == "rollback":
            draft = await self._earlier(head, request, agreed)
        elif request.texts:
            draft = await self._from_texts(head, request, agreed)
        else:
            draft = await self._edited(head, request, in_force)
        if request.verb != "rollback":
            draft = await self._with_hosts(head, draft)
        if draft.text == in_force != agreed and _is_live(in_force, agreed):
            in_force = agreed  # The shared edit is itself the change.
        own = await self._policy_before(head, keeps_own=in_force != agreed or head.pack in lost)
        return draft._replace(replaces=in_force, own=own)

    async def _for_this_node(
        self, head: Decision, request: ConfigRequest, lost: set[str]
    ) -> Draft:
        """Return a local revision. It replaces what runs here, and leaves the services alone."""
        paths = self._peers.paths
        if paths.node not in self._peers.names and (request.is_policy or not request.file):
            raise RefusedError(f"{paths.node} is a witness: it has no policy")
        # Outdated files may be all that is at hand in an emergency. Lost lines still need consent.
        request = replace(request, force=True)
        agreed = self._own_text if head.cluster in lost else await self.text_of(head, None)
        if request.is_policy:
            draft = await self._policy_alone(head, request, set())
            if waiting := waiting_revision(paths):
                config = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), waiting.text)
                draft = draft._replace(text=waiting.text, config=config)
        elif request.verb == "rollback":
            draft = await self._earlier(head, request, agreed)
        elif request.texts:
            draft = await self._from_texts(head, request, agreed)
        else:
            draft = await self._edited(head, request, agreed)
        return draft._replace(replaces=self._cluster.record.text)

    async def text_of(self, head: Decision, number: int | None) -> str:
        """Return the cluster.yaml of a revision, or of the agreed one."""
        name = "" if number is None else head.cluster_during(number)
        if name := name or head.cluster:
            return await self._manager.cluster_text(name)
        return self._own_text

    @property
    def _own_text(self) -> str:
        """The agreed cluster.yaml, as far as this node has taken it."""
        return self._cluster.record.revision_text

    async def lost_files(self, head: Decision) -> set[str]:
        """Return the head's files that no gateway has, and that what runs here cannot replace."""
        lost = set()
        for name in filter(None, (head.pack, head.cluster, head.services)):
            try:
                await self._manager.fetch(name)
            except StateError:
                lost.add(name)
        if not lost:
            return lost
        policy = await asyncio.to_thread(running_policy, self._peers.paths)
        for content in (policy, self._own_text.encode()):
            if content_hash(content) in lost:
                lost.discard(await asyncio.to_thread(self._manager.store.stage, content))
        if head.services in lost:
            with suppress(StateError):
                found = await asyncio.to_thread(
                    collect_bundle, self._peers.config, ServiceBundle()
                )
                lost.discard(await self._services.stage(found))
        return lost

    async def _policy_alone(self, head: Decision, request: ConfigRequest, lost: set[str]) -> Draft:
        """Read a policy file, and leave the rest of the revision as it is."""
        if lost - {head.pack}:
            raise RefusedError(
                f"no gateway has the other files of revision {head.in_force} {UNCHANGED}. To "
                "apply all files: hafwctl config apply"
            )
        try:
            pack = await self._operations.pack(Path(request.file))
        except RefusedError as error:
            raise RefusedError(f"{error} {UNCHANGED}") from None
        warnings = await self._check_policy_base(head, Path(request.file), pack, request.force)
        return Draft(
            Revision(0, pack, file=request.file),
            self._cluster.record.text,
            self._peers.config,
            ServicePlan(head.services, [], []),
            replaces="",
            own=await self._manager.local_revision(),
            warnings=warnings,
            is_copy=not self._is_own(Path(request.file)),
        )

    def _is_own(self, file: Path) -> bool:
        """Return True for the gateway's own cluster.yaml and policy, which hafw keeps current."""
        own = self._cluster.file.resolve()
        return file.resolve() in (own, (own.parent / self._peers.config.policy).resolve())

    async def _hosts_alone(self, head: Decision, request: ConfigRequest) -> Draft:
        """Replace the hosts.yaml of the agreed revision, without reading any other file."""
        agreed = await asyncio.to_thread(read_revision, self._peers.paths)
        packed = await asyncio.to_thread(with_hosts_text, agreed.policy, request.texts[HOSTS_FILE])
        return Draft(
            Revision(0, await asyncio.to_thread(self._manager.store.stage, packed)),
            self._cluster.record.text,
            self._peers.config,
            ServicePlan(head.services, [], []),
            replaces="",
            own=await self._manager.local_revision(),
            warnings=[],
        )

    async def _with_hosts(self, head: Decision, draft: Draft) -> Draft:
        """Return a draft whose generated service files fit its hosts.yaml."""
        if not draft.services.bundle:
            return draft
        packed = await asyncio.to_thread(self._manager.store.pack, draft.revision.pack)
        try:
            hosts = await asyncio.to_thread(parse_hosts, hosts_text(packed or b""))
            bundle = await self._services.read(draft.services.bundle)
            wanted = await asyncio.to_thread(with_generated_files, bundle, draft.config, hosts)
        except (ConfigError, StateError) as error:
            raise RefusedError(f"{error} {UNCHANGED}") from None
        if wanted == bundle:
            return draft
        if not draft.replaces and draft.text != self._own_text:
            raise RefusedError(
                f"this also changes a service's files, but {self._peers.paths.node} runs a local "
                f"cluster.yaml {UNCHANGED}. First apply or undo that: see hafwctl status"
            )
        services = await self._services.with_bundle(head, draft.services, wanted)
        return draft._replace(services=services, replaces=draft.replaces or draft.text)

    async def _edited(self, head: Decision, request: ConfigRequest, in_force: str) -> Draft:
        """Read the operator's files, and refuse them if they are based on an older revision."""
        draft = await self._read_files(head, request, Path(request.file))
        file = Path(draft.revision.cluster_file)
        force = request.force
        if not force and not self._is_own(file):
            force = await asyncio.to_thread(
                is_applied_again, self._peers.paths, head, file,
                edit=draft.text, pack=draft.revision.pack, in_force=in_force,
            )  # fmt: skip
        warnings = await asyncio.to_thread(
            check_base, self._cluster, self._peers.paths, head, file,
            edit=draft.text, in_force=in_force, force=force,
        )  # fmt: skip
        draft = draft._replace(is_copy=not self._is_own(file))
        if not draft.revision.pack:
            return draft._replace(warnings=warnings)
        # Without the pack, a policy that is unchanged since its base is not excused.
        policy = Path(draft.revision.file)
        warnings += await self._check_policy_base(head, policy, "", force, cluster_file=file)
        return draft._replace(warnings=warnings)

    async def _from_texts(self, head: Decision, request: ConfigRequest, agreed: str) -> Draft:
        """Read the agreed revision's site directory, with the request's texts in it."""
        if request.base is None:
            raise RefusedError(f"a request with texts must name its base revision {UNCHANGED}")
        bundle = await self._services.read(head.services)
        with TemporaryDirectory(prefix="texts-", dir=self._peers.paths.run) as name:
            cluster_file = Path(name, self._cluster.file.name)
            policy = (await asyncio.to_thread(read_revision, self._peers.paths)).policy
            await asyncio.to_thread(
                write_edited_site, cluster_file, agreed, policy, bundle, request.texts
            )
            draft = await self._read_files(head, request, cluster_file)
        return draft._replace(revision=replace(draft.revision, file=""))  # No checkout has it.

    async def _read_files(self, head: Decision, request: ConfigRequest, given: Path) -> Draft:
        """Read a cluster.yaml or its directory, with the files of its policy and its services."""
        file = given / self._cluster.file.name if given.is_dir() else given
        try:
            text = await asyncio.to_thread(read_cluster_text, file)
            config = await asyncio.to_thread(parse_new_cluster, file, text)
            node = config.nodes.get(self._peers.paths.node)
            if request.local and not (node and node.role == "gateway"):
                revision = Revision(0, "", cluster_file=str(file.resolve()))
                return Draft(revision, text, config, ServicePlan("", [], []), text, None, [])
            policy = (file.parent / config.policy).resolve()
            pack = await self._operations.pack(policy)
            site = await asyncio.to_thread(self._site, file, config, pack, is_whole=given != file)
        except (HafwError, OSError, ValueError, RuntimeError) as error:
            raise RefusedError(f"{error} {UNCHANGED}") from None
        author = self._operations.author(request)
        if request.local:
            services = await self._same_services(head, site)
        else:
            services = await self._services.from_disk(head, site, author, force=request.force)
        revision = Revision(0, pack, file=str(policy), cluster_file=str(file.resolve()))
        return Draft(revision, text, config, services, text, None, [])

    async def _same_services(self, head: Decision, site: SiteDirectory) -> ServicePlan:
        """Refuse a directory that changes a service's file, which a local revision cannot do."""
        if await asyncio.to_thread(site.has_services):
            in_force = await self._services.read(head.services)
            wanted = await asyncio.to_thread(site.read_bundle, in_force)
            if changed := changed_paths(in_force.files, wanted.files):
                raise RefusedError(
                    f"--local changes no service's file, but {site.root} changes "
                    f"{first_few(list(changed))} {UNCHANGED}"
                )
        return ServicePlan(head.services, [], [])

    def _site(
        self, file: Path, config: ClusterConfig, pack: str, *, is_whole: bool
    ) -> SiteDirectory:
        """Return the directory of a cluster.yaml, unless it has files that would be ignored."""
        site = SiteDirectory(file, config, unpack(self._manager.store.pack(pack) or b"").keys())
        site.require_usable(self._cluster.file, is_whole=is_whole)
        return site

    async def _check_policy_base(
        self, head: Decision, file: Path, pack: str, force: bool, cluster_file: Path | None = None
    ) -> list[str]:
        """Refuse a policy file that is known to be based on an older revision, or warn of it.

        `cluster_file` is given if the policy is part of a revision, which may be outdated as a
        whole.
        """
        found = await asyncio.to_thread(self._manager.files.reverted, file, head, pack)
        if found is None:
            return []
        changes = f"changes of revision {found.revision.number} by {found.revision.by}"
        if found.refuse and not force:
            given = cluster_file or file
            raise RefusedError(
                f"{file} is based on an older revision and would revert {changes} {UNCHANGED}. "
                f"To compare: hafwctl config diff {given}. To get the current files, save your "
                f"edit, then: hafwctl config show --to {given.parent}. To apply it all the "
                "same: --force"
            )
        return [f"{file} reverts {changes}"]

    async def _earlier(self, head: Decision, request: ConfigRequest, unchanged: str) -> Draft:
        """Return the revision that a request names, or else what was in force before the last one.

        `unchanged` is its cluster.yaml if no revision has changed that file since.
        """
        gateway = self._manager.gateway
        number = request.number
        if number == 0 and not head.step:
            first = await asyncio.to_thread(read_revision, self._peers.paths)
            pack = self._manager.store.stage(first.policy)
            bundle = cluster = ""
        elif number is not None:
            head = gateway.ledger.decision_with(number)
            pack = head.numbered(number).pack
            bundle = head.numbered(number).services
            cluster = head.cluster if number in ALIASES else head.cluster_during(number)
        else:
            last = [revision for revision in head.history if not revision.undone][-1:]
            if not (last and last[0].back):
                raise RefusedError("there is no earlier revision: hafwctl config history")
            pack = last[0].back
            bundle = last[0].services_back
            cluster = last[0].cluster_back
        text = await self._manager.cluster_text(cluster) if cluster else unchanged
        await self._manager.fetch(pack)
        former = head.revision_of(pack) or head.last
        config = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), text)
        services = ServicePlan(gateway.head.services, [], [])
        if not request.local:
            services = await self._services.from_history(gateway.head, bundle, number)
        revision = Revision(0, pack, file=former.file, is_rollback=True)
        return Draft(revision, text, config, services, unchanged, None, [])

    async def _shared_edit(self, head: Decision, agreed: str) -> str:
        """Return a text that all gateways run and that a rollback must keep, or "" (ADR 0003)."""
        cluster = self._cluster
        running = cluster.record.text
        own = self._manager.own
        if running == agreed or cluster.lacks(head.cluster_id) or own is None:
            return ""
        if _is_live(running, agreed):
            return ""
        return running if await own.all_gateways_run_alike() else ""

    async def _policy_before(self, head: Decision, *, keeps_own: bool) -> Revision | None:
        """Return the policy to which a new revision goes back, if the history lacks it."""
        own = await self._manager.local_revision()
        if own is None or keeps_own:
            return own
        if head.step:
            return None
        if self._manager.gateway.ledger.local and (first := self._manager.store.first_policy()):
            return replace(own, pack=self._manager.store.stage(first), hash="", rules=0)
        return own


def _is_live(old_text: str, new_text: str) -> bool:
    """Return True if running nodes can change from one cluster.yaml to the other."""
    old = parse_cluster(Path("cluster.yaml"), old_text)
    new = parse_cluster(Path("cluster.yaml"), new_text)
    return overall_effect(compare_configs(old, new)) is Effect.LIVE
