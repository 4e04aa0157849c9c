"""Load the agreed revision on this gateway, and report on it. Shell.

A gateway that starts asks the others, and loads their policy before hafw-leased runs. It does not
wait for Raft. After a boot, its own ports stay closed until then.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import msgspec
import structlog

from cluster.raft.state import SetPolicy, decode_state
from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.base.ipc.messages import LeasedStatus, PolicyFacts, RaftStatus
from hafw.base.process.instance import running_pid
from hafw.config.changes import compare_configs
from hafw.config.load import parse_cluster
from hafw.config.model import ClusterConfig
from hafw.features.lists.live_lists import LiveLists
from hafw.features.ruleset.manager import PolicyManager, hash_of_files
from hafw.kernel.nft.start_guard import open_ports
from hafw.ledger.cluster_text import LocalRevision, stored_head, waiting_revision
from hafw.ledger.decisions import (
    AnnounceDecision,
    CompileSummary,
    Decision,
    GetPack,
    LocalPolicy,
    OfferDecision,
    PolicyAnswer,
    Request,
    Revision,
    TryPack,
    TryRevision,
    content_hash,
    rank_number,
)
from hafw.ledger.files import LEDGER, LOCAL, PolicyStore, encode_with_checksum
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.exchange import ROUND_S, PeerExchange
from hafw.revisions.follower import RevisionFollower
from hafw.revisions.hold_back import HoldBack
from hafw.revisions.own_revision import OwnRevision
from hafw.revisions.policy_files import PolicyFiles
from hafw.revisions.refused_flows import RefusedFlows
from hafw.revisions.service_files import ServiceFiles
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.clients.raft import RaftClient
from hafw.runtime.component import (
    TICK_S,
    Component,
    ConfigTaken,
    NextPass,
    NodeEvent,
    ReconcileLoop,
)
from hafw.runtime.peers import GatewayPeers

START_POLL_S = 0.02
"""How often a starting gateway checks whether it may go on: hafw-leased waits for that."""
AWAIT_LOAD_S = 0.5
"""How long an answer may wait for a load. The next request must come in time to extend a trial."""
UNDO_SERVICES_S = 5.0
"""How long the undo of a cluster.yaml waits for the services to load their former files."""


def describe_decision(before: Decision, head: Decision) -> str:
    """Say what has happened to the cluster's policy between two decisions, for the log."""
    last = head.last
    name = f"revision {last.number}"
    if last.undone:
        return f"{name} was undone: {last.undone}"
    if before.step and (before.last.number, before.last.pack) == (last.number, last.pack):
        return f"{name} was {'confirmed' if before.on_trial else 'applied again'}"
    file = last.cluster_file if last.cluster_back else last.file
    source = f"from {file}" if file else "with a command"
    changes_services = last.services != last.services_back
    if changes_services:
        source = "with changes of services"
    if last.is_rollback:
        earlier = [revision.number for revision in head.history[:-1] if revision.pack == last.pack]
        earlier = [] if last.cluster_back or changes_services else earlier
        source = "as a rollback" + (f" to revision {earlier[-1]}" if earlier else "")
    trial = f"; it is undone unless confirmed within {last.confirm_s:g} s" if head.on_trial else ""
    return f"{name} was applied by {last.by} {source}{trial}"


class RevisionManager(Component):
    """The component that keeps this gateway on the cluster's revision.

    It is the `GatewayHost` of a `RevisionFollower`. `decide` is called when a policy may have
    come into force, and `withhold` is for the `PeerExchange`. `cluster` takes the cluster.yaml
    that a revision names, and `services` the services' files. On a witness, the component only
    keeps the channel open.
    """

    def __init__(
        self,
        peers: GatewayPeers,
        store: PolicyStore,
        policy: PolicyManager,
        lists: LiveLists,
        decide: Callable[[], None],
        withhold: Callable[[dict[int, Condition]], None],
        log: structlog.stdlib.BoundLogger,
        cluster: ClusterFollower | None = None,
        services: ServiceFiles | None = None,
    ) -> None:
        self._peers = peers
        self.store = store
        self.policy = policy
        self.lists = lists
        self._cluster = cluster
        self.services = services
        self._decide = decide
        self._log = log
        self._raft = RaftClient(peers.paths)
        self._leased_pid = 0
        self._told = 0, 0
        """The pid of the hafw-leased that was last told the loaded revision, and its sort key."""
        self._is_boot = not policy.in_force
        self.files = PolicyFiles(peers.paths, policy.config_file, policy.configured)
        ledger = store.ledger()
        self._logged = ledger.head
        """The newest decision that the log has, from this hafwd or an earlier one."""
        self.gateway = RevisionFollower(self, ledger, booted=policy.record is None)
        self.own: OwnRevision | None = None
        if cluster is not None:
            self.own = OwnRevision(cluster, self.gateway, peers, store, policy)
        self._started_with = self._local_at_start()
        if self._started_with:
            self._learn_local(self._started_with)
        self._choose_first_policy()
        self._ledger_lock = asyncio.Lock()
        self._files_lock = asyncio.Lock()
        self._files_error = ""
        self._fallback_tried = ""
        self._led_tests = Counter[str]()
        """The policies whose tests this gateway leads now, and whose gaps it must find."""
        self._error_logged = ""
        self.started = False
        """True once the other gateways were asked, and their revision is loaded or failed."""
        self.hold_back = HoldBack(is_starting=running_pid(peers.paths, "leased") is None)
        self._has_opened_ports = False
        self._following = ReconcileLoop(self._follow_head)
        self._followed = asyncio.Condition()
        """Notified after each attempt to load the head."""
        self._exchange = PeerExchange(peers, self.gateway, lists, withhold, self._maintain_store)
        self._is_config_taken = False
        self.flows = RefusedFlows(
            peers, self.gateway, policy, lists, lambda: self.started and self._is_config_taken,
            log,
        )  # fmt: skip
        head = self.gateway.head
        if policy.in_force and head.last.cluster_back and not self._lacks_cluster:
            self._exchange.offered = head.id  # This hafwd has replaced the one that took part.
        peers.register(self._send_pack, GetPack)
        peers.register(self._answer, AnnounceDecision, TryPack, TryRevision, OfferDecision)

    def _choose_first_policy(self) -> None:
        """Tell the policy manager what to load first."""
        if not (self._lacks_cluster and self.policy.in_force):  # Otherwise after the switch.
            self.policy.begin_with(self._wanted_file())

    def _wanted_file(self) -> Path:
        """Return the stored policy that this gateway should run, or else the configured one."""
        if pack := self.gateway.ledger.pack:
            return self.store.path(pack)
        return self.own.policy_to_load() if self.own else self.policy.configured

    def _local_at_start(self) -> LocalRevision | None:
        """Return the local revision whose text this gateway's hafwd has started with, if any."""
        cluster = self._cluster
        if not (cluster and cluster.in_hafwd):
            return None
        local = waiting_revision(self._peers.paths)
        return local if local and local.text == cluster.record.text else None

    def _learn_local(self, local: LocalRevision) -> None:
        """Store a local revision's policy, and have it loaded. This can be repeated."""
        gateway = self.gateway
        if gateway.head.on_trial:  # It has ended while no hafwd ran.
            head = stored_head(self._peers.paths)
            gateway.ledger = msgspec.structs.replace(gateway.ledger, head=head)
        if not local.policy:
            gateway.learn_local(None)
            return
        name = content_hash(local.policy)
        with suppress(StateError):  # It is in RAM until the disk has room.
            self.store.write(name, local.policy)
        gateway.learn_local(LocalPolicy(name, local.flows))

    async def _finish_local(self, local: LocalRevision) -> None:
        """Save that a local revision has been learnt, so that it no longer waits."""
        await self.gateway.note()
        if waiting_revision(self._peers.paths) == local:
            self.store.remove(LOCAL)
        if self.own:
            self.own.comparing.wake()

    async def take_local(self) -> None:
        """Take the local revision that waits. Only a change of cluster.yaml replaces hafwd."""
        local = waiting_revision(self._peers.paths)
        is_taken = local and self._cluster and await self._cluster.take_local(local)
        if local and is_taken and self._peers.paths.node in self._peers.names:
            self._learn_local(local)
            await self._finish_local(local)

    @property
    def _lacks_cluster(self) -> bool:
        """True if the head names a cluster.yaml that this gateway has not taken."""
        return self._cluster is not None and self._cluster.lacks(self.gateway.head.cluster_id)

    # ---- the machine -------------------------------------------------------------------------

    def now(self) -> float:
        """Return the seconds since the boot."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    def heard(self) -> list[str]:
        """Return the names of the other nodes whose heartbeats arrive."""
        return self._peers.heard()

    async def sleep(self, seconds: float) -> None:
        """Wait for some seconds on the real clock."""
        await asyncio.sleep(seconds)

    async def ask(self, names: Collection[str], request: Request) -> dict[str, PolicyAnswer]:
        """Send a request to these gateways at once, possibly this one too; return the answers."""
        if isinstance(request, TryPack | TryRevision):
            self._led_tests[request.pack] += 1
            try:
                return await self._peers.ask(names, request)
            finally:
                self._led_tests -= Counter([request.pack])
        return await self._peers.ask(names, request)

    async def agreed(self) -> tuple[int, str] | None:
        """Return the step and id of the policy that Raft has agreed on; None without a quorum."""
        raft = await self._raft.status_async()
        if isinstance(raft, Unavailable) or raft.read_only or not raft.quorum:
            return None
        state = decode_state(raft.state)
        if state.policy_generation >> 62:
            raise StateError(
                "the revision number in Raft has reached its limit: a member has sent an "
                "invalid one"
            )
        return state.policy_generation, state.policy_hash

    async def propose(self, step: int, id_: str) -> None:
        """Propose to Raft that the offer with this step and id becomes the cluster's policy."""
        await self._raft.propose_async(SetPolicy(step, id_))

    async def keep(self) -> None:
        """Write the gateway's ledger to disk, and wake the loops. Raises StateError."""
        self._tell_revision()
        head = self.gateway.head
        if head.rank != self._logged.rank:
            message = describe_decision(self._logged, head)
            last = head.last
            self._logged = head
            write = self._log.warning if last.undone and not last.keeps_flows else self._log.info
            write(
                "revision_learnt", message=message, subject=head.rank,
                number=last.number, by=last.by, on_trial=head.on_trial, undone=last.undone,
            )  # fmt: skip
        try:
            async with self._ledger_lock:
                await asyncio.to_thread(
                    self.store.write, LEDGER, encode_with_checksum(self.gateway.ledger)
                )
        finally:
            self._following.wake()
            self.flows.wake()
            self._exchange.wake()

    async def fetch(self, pack: str, *, durably: bool = False) -> None:
        """Get a policy pack from another gateway unless it is here. Raises StateError.

        With `durably`, it is also an error if the pack cannot be written to the disk.
        """
        content = await asyncio.to_thread(self.store.pack, pack)
        if content and (not durably or self.store.on_disk(pack)):
            return
        for name in sorted(self._peers.others, key=lambda name: name not in self.heard()):
            if content is None and (answer := await self._peers.ask_gateway(name, GetPack(pack))):
                content = answer.content if content_hash(answer.content) == pack else None
        if content is None:
            raise StateError("no gateway that answers has the files of this revision")
        try:
            to_disk = durably or pack in self.gateway.packs
            await asyncio.to_thread(self.store.write, pack, content, durably=to_disk)
        except StateError:
            if durably:
                raise

    async def try_pack(self, pack: str) -> CompileSummary:
        """Compile and test a stored policy pack without loading it. Raises RefusedError."""
        if self._lacks_cluster:
            raise RefusedError(
                f"it has not taken the cluster.yaml of revision {self.gateway.head.in_force} yet: "
                "see hafwctl status"
            )
        return await self._try(pack, None)

    async def _try(
        self, pack: str, cluster: Path | None, *, is_local: bool = False
    ) -> CompileSummary:
        """Compile and test a stored policy pack, for the running cluster.yaml or another one."""
        finds_gaps = is_local or pack in self._led_tests
        tried = await self.policy.prepare(self.store.path(pack), cluster, finds_gaps=finds_gaps)
        return CompileSummary(
            tried.hash,
            rules=tried.rules,
            seconds=tried.seconds,
            warnings=tried.warnings,
            new_gaps=tried.new_gaps,
            new_lists=tuple(tried.new_lists),
        )

    async def cluster_text(self, name: str) -> str:
        """Return a revision's cluster.yaml, from another gateway if need be. Raises StateError."""
        await self.fetch(name)
        content = await asyncio.to_thread(self.store.pack, name)
        with suppress(UnicodeDecodeError):
            if content:
                return content.decode()
        raise StateError("the cluster.yaml of this revision is damaged")

    async def try_together(
        self, pack: str, cluster: str, config: ClusterConfig, *, is_local: bool = False
    ) -> CompileSummary:
        """Test a stored policy with a stored cluster.yaml, which means `config`.

        Raises HafwError.
        """
        await self.fetch(pack)
        # hafwd keeps its own text if another means the same, and the load reuses only such a test.
        is_other = compare_configs(self._peers.config, config)
        file = self.store.path(cluster) if is_other else self.policy.running_file
        return await self._try(pack, file, is_local=is_local)

    async def _try_revision(self, request: TryRevision) -> PolicyAnswer:
        """Test whether this gateway could take a cluster.yaml and a policy. Raises HafwError."""
        if self._cluster is None:
            raise RefusedError("it takes no revisions")
        text = await self.cluster_text(request.cluster)
        state = await self._cluster.check(text, on_trial=request.on_trial)
        config = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), text)
        facts = await self.try_together(request.pack, request.cluster, config)
        if not (request.services and self.services):
            return PolicyAnswer(facts=facts, cluster=state)
        await self.fetch(request.services)
        answer = await self.services.check(config, request.services)
        return msgspec.structs.replace(answer, facts=facts, cluster=state)

    async def _take_services(self) -> None:
        """Write the head's service files, if this hafwd has the cluster.yaml that lists them."""
        head = self.gateway.head
        if self.services and not self._lacks_cluster:
            await self.services.take(head, self.fetch, is_late=head.id != self._exchange.offered)

    async def _undo_services(self, head: Decision) -> None:
        """Restore the files before an undone revision, while this hafwd knows its services."""
        last = head.last
        if not (self.services and last.undone and last.services != last.services_back):
            return
        if self.services.installer.record.bundle == last.services:
            await self.services.take(head, self.fetch)
            with suppress(TimeoutError):
                async with asyncio.timeout(UNDO_SERVICES_S):
                    await self.services.loaded.wait()

    async def _take_cluster(self, cluster: ClusterFollower) -> None:
        """Take the head's cluster.yaml, which may replace this hafwd. Raises HafwError."""
        head = self.gateway.head
        text = cluster.record.text
        if cluster.lacks(head.cluster_id):
            await self.gateway.note()  # The next hafwd must find the head.
            await self._undo_services(head)
            was_away = (
                head.id != self._exchange.offered and cluster.record.next_id != head.cluster_id
            )
            if not (was_away and await self._is_overruled(cluster, head)):
                text = await self.cluster_text(head.cluster)
                if was_away and not head.last.undone:
                    await self._check_late(cluster, head, text)
        await cluster.take(head.cluster_id, text, on_trial=head.cluster_on_trial)

    async def _is_overruled(self, cluster: ClusterFollower, head: Decision) -> bool:
        """Return True if a gateway that has taken the head runs this one's configuration.

        The files were then edited by hand after the revision, for example to add this gateway.
        """
        answers = await self.ask(self._peers.others, AnnounceDecision(head))
        states = [answer.cluster for answer in answers.values()]
        return any(state.id == head.cluster_id and cluster.runs_like(state) for state in states)

    async def _check_late(self, cluster: ClusterFollower, head: Decision, text: str) -> None:
        """Test a revision that was decided without this gateway. Raises HafwError."""
        config = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), text)
        if obstacles := await cluster.obstacles(config):
            raise RefusedError("; ".join(obstacles))
        await self.fetch(head.pack)
        await self._try(head.pack, self.store.path(head.cluster))

    async def load(self, pack: str) -> None:
        """Take the head's cluster.yaml, load a stored policy pack, and update the configured files
        if it is the head's.
        """
        if self._cluster and self.gateway.head.cluster_id:
            await self._take_cluster(self._cluster)
        loaded = await self.policy.ensure(self.store.path(pack))
        if self.gateway.ledger.local:
            return
        if loaded:
            self._log.info("revision_loaded", number=self.facts().cluster_generation)
        if pack == self.gateway.head.pack:
            await self._take_services()
            await self._update_files()
        # At a boot, files that were edited before it must still count as edited.
        if loaded or self.started or not self.gateway.ledger.file_hash:
            await self.gateway.note(file_hash=hash_of_files(self.policy.configured))

    async def _update_files(self) -> None:
        """Bring the configured policy files up to date, unless an operator has edited them."""
        async with self._files_lock:
            try:
                current = await asyncio.to_thread(self.files.update, self.gateway.head)
            except (StateError, OSError, RuntimeError) as error:  # RuntimeError: a symlink loop.
                self._files_error = str(error)
                self._log.warning("policy_files_not_updated", error=self._files_error)
                return
            self._files_error = ""
            if current and self._edited():
                await self.gateway.note(file_hash=hash_of_files(self.policy.configured))

    async def _send_pack(self, request: GetPack) -> PolicyAnswer:
        """Answer a gateway's request for a stored file."""
        content = await asyncio.to_thread(self.store.pack, request.pack)
        return PolicyAnswer(content=content or b"")

    async def _answer(
        self, request: AnnounceDecision | TryPack | TryRevision | OfferDecision
    ) -> PolicyAnswer:
        """Answer a gateway's request to test, store or learn a revision."""
        if isinstance(request, OfferDecision):
            self._exchange.offered = request.decision.id
        try:
            if isinstance(request, TryRevision):
                return await self._try_revision(request)
            if isinstance(request, AnnounceDecision) and request.awaits_load:
                await self.gateway.learn(request.head, request.overruled)
                await self._await_load()
            answer = await self.gateway.answer(request)
        except HafwError as error:
            return PolicyAnswer(str(error))
        if isinstance(request, AnnounceDecision) and (record := self.policy.record):
            facts = CompileSummary(record.hash, record.generation, record.rules, record.seconds)
            has_drifted = bool(self.policy.drift)
            answer = msgspec.structs.replace(answer, facts=facts, has_drifted=has_drifted)
        if isinstance(request, AnnounceDecision) and self._cluster:
            answer = msgspec.structs.replace(answer, cluster=self._cluster.state())
        if answer.followed and self.services:
            outcome = self.services.outcome(answer.head)
            answer = msgspec.structs.replace(
                answer,
                followed=outcome is not None,
                error=answer.error or outcome or "",
                failing=self.services.failing(),
            )
        return msgspec.structs.replace(answer, flows=self.flows.progress(), lists=self.lists.hash)

    async def _await_load(self) -> None:
        """Wait until the head is loaded or cannot be loaded now, for at most `AWAIT_LOAD_S`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(AWAIT_LOAD_S), self._followed:
                await self._followed.wait_for(lambda: self.gateway.is_settled)

    # ---- from hafwd --------------------------------------------------------------------------

    def on_event(self, event: NodeEvent) -> None:
        """Begin to ask the other gateways once the node's devices have been checked."""
        self._exchange.on_event(event)
        self._is_config_taken |= isinstance(event, ConfigTaken)

    async def on_daemons_polled(
        self, leased: LeasedStatus | None, raft: RaftStatus | Unavailable
    ) -> None:
        """Store hafw-leased's latest status, and adopt the revision that Raft has agreed on."""
        self._peers.leased = leased
        if leased is not None:
            self._leased_pid = leased.pid
            self._tell_revision()
        if not isinstance(raft, Unavailable):
            state = decode_state(raft.state)
            self._exchange.raft_step = state.policy_generation
            await self.gateway.learn_agreed(state.policy_generation, state.policy_hash)
            self._update_hold_back(leased, raft)

    def _update_hold_back(self, leased: LeasedStatus | None, raft: RaftStatus) -> None:
        """Hold this gateway back while it is alone and Raft names a later revision."""
        was_held = self.hold_back.is_held
        is_ahead = self._exchange.raft_step > self.gateway.head.step
        self.hold_back.observe(
            raft_is_ahead=is_ahead and (raft.quorum or was_held),
            has_peer=self._exchange.has_answers,
            is_active=leased is not None and any(group.active for group in leased.groups),
            now=self.now(),
        )
        if self.hold_back.is_held != was_held and self._peers.paths.node in self._peers.names:
            self._decide()

    def _tell_revision(self) -> None:
        """Tell hafw-leased the loaded revision, unless that process knows it already."""
        sort_key = rank_number(self.gateway.ledger.followed)
        if not (sort_key and self._leased_pid) or self._told == (self._leased_pid, sort_key):
            return
        if LocalClient(self._peers.paths).tell_revision(sort_key):
            self._told = self._leased_pid, sort_key

    async def reload(self, load: Callable[[Path], Awaitable[bool]]) -> None:
        """Choose the stored policy for SIGHUP, and `load` it."""
        if self.gateway.shares_policy:
            await self._update_files()
        waits = self._lacks_cluster and self.policy.in_force
        file = self.policy.wanted_file if waits else self._wanted_file()
        if await load(file) and self.own:
            await self.own.store_copy()

    def _edited(self) -> bool:
        """Return True if the configured policy files have changed since a revision was
        loaded.
        """
        return self.gateway.ledger.file_hash not in ("", hash_of_files(self.policy.configured))

    async def local_revision(self) -> Revision | None:
        """Store the policy that is in force on this gateway alone; return None if none is."""
        paths = self._peers.paths
        if not self.gateway.shares_policy and (record := self.policy.record):
            with suppress(OSError):
                pack = await asyncio.to_thread(self.store.stage, paths.loaded_pack.read_bytes())
                at_s = datetime.fromisoformat(record.loaded_at).timestamp()
                author = f"a local load on {paths.node}"
                file = self.facts().file or record.file
                return Revision(0, pack, "", record.hash, record.rules, file, author, at_s)
        return None

    # ---- the tasks ---------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve the other gateways, and run the loops that ask, follow and flush, until
        cancelled.
        """
        try:
            while self._peers.paths.node not in self._peers.names:
                await self._peers.channel.listen()
                if self.store.error:  # A witness stores no packs, but its disk may have been full.
                    await asyncio.to_thread(self.store.tidy, ())
                await asyncio.sleep(ROUND_S)
            if self._cluster:
                self._cluster.update_file()
            if self._started_with:
                await self._finish_local(self._started_with)
            elif self.gateway.head.step:
                await self.gateway.note()
            await self._peers.channel.listen()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._exchange.run())
                group.create_task(self.flows.run())
                if self.own:
                    group.create_task(self.own.comparing.run())
                await self._following.run()
        finally:
            self._peers.channel.close()

    async def _follow_head(self) -> NextPass:
        """Load the revision that should be in force."""
        gateway = self.gateway
        if self.policy.decided:
            was_behind = gateway.behind
            await gateway.follow()
            if was_behind and not gateway.behind and self.started:
                self._decide()
            error = gateway.error
            if error not in ("", self._error_logged):
                self._log.error("revision_not_loaded", error=error)
            self._error_logged = error
            if error and not self.policy.in_force and gateway.shares_policy:
                await self._fall_back()
            if self.own:
                await self.own.store_copy()
            if self._is_boot and not self.started:  # Do not forward with outdated lists.
                await self.lists.refresh()
            if not gateway.behind:  # A write has failed, or a local policy has skipped the load.
                await self._take_services()
            async with self._followed:
                self._followed.notify_all()
            if not self.started and self._exchange.has_asked and gateway.is_settled:
                self.started = True
                if self.services:
                    self.services.begin()
                self._decide()
                if gateway.shares_policy and not gateway.behind:
                    await self._update_files()
        may_open = self.started and not self.hold_back.is_held
        if may_open and not self._has_opened_ports:  # An earlier hafwd may have closed them.
            await asyncio.to_thread(open_ports)
            self._has_opened_ports = True
        poll_s = TICK_S if self.started else START_POLL_S
        return NextPass(poll_s=min(gateway.trial_left_s or poll_s, poll_s), on_tick=True)

    async def _fall_back(self) -> None:
        """Load the configured file at a boot that cannot load the revision, but only if the file
        equals the revision. An older policy may be more open, so the gateway
        rather does not forward."""
        head = self.gateway.head
        file = self.policy.configured
        attempt = f"{head.rank} {await asyncio.to_thread(hash_of_files, file)}"
        if attempt == self._fallback_tried:
            return
        self._fallback_tried = attempt
        if await asyncio.to_thread(self.files.is_revision, head):
            with suppress(RefusedError):
                await self.policy.ensure(file)
                self._log.warning("policy_file_loaded_instead", file=str(file))
                self._decide()

    async def _maintain_store(self) -> None:
        """Delete unused packs from the store, and restore a missing ledger and missing packs."""
        base = await asyncio.to_thread(self.files.base, self.policy.configured, self.gateway.head)
        await asyncio.to_thread(
            self.store.tidy, self.gateway.packs | ({base.pack} if base else set())
        )
        if not self.gateway.head.step:
            return
        if self._cluster:
            self._cluster.update_file()
        if not self.store.path(LEDGER).exists():
            await self.gateway.note()
        for pack in sorted(
            self.gateway.packs
        ):  # Any gateway may be the last one with the history.
            if self._exchange.has_answers and not self.store.path(pack).exists():
                with suppress(StateError):
                    await self.fetch(pack)

    # ---- for status --------------------------------------------------------------------------

    def facts(self) -> PolicyFacts:
        """Return the policy's state for the status, with its revision, trial and live
        entries.
        """
        facts = self.policy.facts()
        left_s = self.gateway.trial_left_s
        local = self.gateway.ledger.local
        stored = Path(facts.file or "")
        is_local = local is not None and stored.name == local.pack
        if facts.file and not is_local and (loaded := self.gateway.head.revision_of(stored.name)):
            number = None if facts.hash is None else loaded.number
            facts = replace(facts, file=loaded.file, cluster_generation=number)
        elif stored.parent in (self._peers.paths.revisions, self._peers.paths.staged):
            facts = replace(facts, file=str(self.policy.configured))
        if self.gateway.error and facts.state in ("in force", "failed"):
            wanted = self.gateway.head.revision_of(self.gateway.head.pack)
            name = f"revision {wanted.number}" if wanted else "the revision"
            if local:
                name = "the local revision"
            error = f"{name} cannot be loaded: {self.gateway.error}"
            if facts.state == "failed":
                facts = replace(facts, file=str(self.policy.configured), error=error)
            else:
                facts = replace(facts, state="kept", error=error)
        return replace(facts, confirm_left_s=left_s, live_entries=self.lists.entries)

    def conditions(self) -> list[Condition]:
        """Return what is wrong with the channel, the revision or its store."""
        head = self.gateway.head
        found = []
        if self._peers.channel.error:
            found.append(hafwd.POLICY_CHANNEL_FAILED(error=self._peers.channel.error))
        if (left_s := self.gateway.trial_left_s) is not None:
            kind = hafwd.REVISION_ON_TRIAL if head.cluster_on_trial else hafwd.POLICY_ON_TRIAL
            found.append(kind(generation=head.last.number, left_s=left_s))
        if self.gateway.awaits_restart:
            found.append(hafwd.REVISION_NEEDS_RESTART())
        elif self.own and self._peers.paths.node in self._peers.names:
            found += self.own.conditions()
        found += self._exchange.conditions()
        found += self._overruled_warning()
        found += self._overruled_cluster_warning()
        if self.flows.error:
            found.append(
                hafwd.TRIAL_FLOWS_REMAIN(generation=head.in_force, error=self.flows.error)
            )
        if self.store.error:
            found.append(hafwd.POLICY_NOT_STORED(error=self.store.error))
        return found + [
            hafwd.POLICY_STORE_DAMAGED(file=str(self.store.path(name)))
            for name in sorted(self.store.damaged)
        ]

    def _overruled_warning(self) -> list[Condition]:
        """Warn of the newest unacknowledged overruled revision, and of each with conflicts."""
        overruled = self.gateway.ledger.overruled
        pending = [revision for revision in overruled if not revision.acknowledged_by]
        if not pending:
            return []
        newest = pending[-1].original
        more = len(pending) - 1
        found = [hafwd.REVISION_OVERRULED(generation=newest.alias, text=newest.by, count=more)]
        for revision in pending:
            if files := ", ".join(revision.conflicts):
                alias = revision.original.alias
                found.append(hafwd.REVISION_CONFLICT(generation=alias, file=files))
        return found

    def _overruled_cluster_warning(self) -> list[Condition]:
        """Return a warning if the head has no cluster.yaml to replace an overruled one."""
        cluster = self._cluster
        head = self.gateway.head
        if not (cluster and cluster.record.id and head.step) or head.cluster_id:
            return []
        for name, state in self._exchange.cluster_states().items():
            if state.meaning and not (state.id or cluster.runs_like(state)):
                return [hafwd.CLUSTER_FILE_OVERRULED(peer=name)]
        return []

    def counters(self) -> dict[str, int]:
        """Return how many connections to the policy channel failed or were refused."""
        return {"policy_connections_refused": self._peers.channel.refused}

    async def full_notes(self) -> list[Condition]:
        """Return the notes for a full status. Unlike `conditions`, this reads the policy files."""
        head = self.gateway.head
        file = str(self.policy.configured)
        notes = []
        if head.last.undone:
            notes.append(hafwd.POLICY_UNDONE(generation=head.last.number, reason=head.last.undone))
        if head.step and self.gateway.ledger.local:
            notes.append(hafwd.POLICY_LOCAL())
        elif head.step and not await asyncio.to_thread(self.files.is_revision, head):
            notes.append(hafwd.POLICY_FILE_DIFFERS(file=file, error=self._files_error))
        elif not head.step and self.own and await asyncio.to_thread(self.own.has_policy_draft):
            notes.append(hafwd.POLICY_FILE_DIFFERS(file=file, error=""))
        if count := self.lists.blocked:
            notes.append(hafwd.ADDRESSES_BLOCKED(count=count))
        return notes
