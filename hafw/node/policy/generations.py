"""Run the cluster's policy generations and live lists in hafwd, and report on them. Shell.

A gateway that starts asks the others, and loads their policy before hafw-leased runs. A running
gateway that finds that it has missed a generation takes no group until it has loaded it. Neither
waits for Raft, and neither holds back the only gateway that could forward.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import structlog

from cluster.raft.state import SetPolicy, decode_state
from hafw.clients.client import Unavailable
from hafw.clients.raft import RaftClient
from hafw.conditions import Condition, fitness, hafwd
from hafw.config.load import parse_cluster
from hafw.config.model import ClusterConfig
from hafw.errors import HafwError, RefusedError, StateError
from hafw.ipc.messages import LeasedStatus, PolicyFacts, RaftStatus
from hafw.ipc.untrusted import one_line
from hafw.node.policy.channel import PolicyChannel
from hafw.node.policy.cluster_follower import ClusterFollower
from hafw.node.policy.gateway import GenerationFollower
from hafw.node.policy.list_refresh import REFRESH_S_MAX, ListRefresher
from hafw.node.policy.live_lists import LiveLists
from hafw.node.policy.manager import PolicyManager, hash_of_files
from hafw.node.policy.policy_files import PolicyFiles
from hafw.node.runtime.component import (
    ON_TICK,
    TICK_S,
    WHEN_WOKEN,
    Component,
    DevicesChecked,
    NextPass,
    NodeEvent,
    ReconcileLoop,
)
from hafw.paths import NodePaths
from hafw.policy.loader.client import LOAD_S_MAX
from hafw.policy.store.files import LEDGER, PolicyStore, encode_with_checksum
from hafw.policy.store.generations import (
    AnnounceDecision,
    CompileSummary,
    Decision,
    GetPack,
    OfferDecision,
    PolicyAnswer,
    RefreshList,
    Request,
    ShareLists,
    TryPack,
    TryRevision,
    content_hash,
)

ROUND_S = 10.0
"""How often a gateway is asked that had the same policy and lists as this one."""
START_S = 3.0
"""How long a start waits for any other gateway, because links come up late."""
START_POLL_S = 0.02
"""How often a starting gateway checks whether it may go on: hafw-leased waits for that."""
TELL_S = 5.0
SEND_S = 30.0
FAILING_S = 15.0
"""A gateway that cannot load what another has loaded gives its groups away after this long."""
FLUSH_TRIES, FLUSH_RETRY_S = 6, 5.0
"""Ending the flows of an undone trial fails while a group has no ACTIVE gateway."""


def describe_decision(before: Decision, head: Decision) -> str:
    """Say what has happened to the cluster's policy between two decisions, for the log."""
    last = head.last
    name = f"{'revision' if last.cluster_back else 'policy generation'} {last.number}"
    if last.undone:
        return f"{name} was undone: {last.undone}"
    if before.step and (before.last.number, before.last.pack) == (last.number, last.pack):
        return f"{name} was {'confirmed' if before.on_trial else 'applied again'}"
    source = f"from {last.cluster_file if last.cluster_back else last.file}"
    if last.is_rollback:
        earlier = [one.number for one in head.history[:-1] if one.pack == last.pack]
        earlier = [] if last.cluster_back else earlier
        source = "as a rollback" + (f" to generation {earlier[-1]}" if earlier else "")
    trial = f"; it is undone unless confirmed within {last.confirm_s:g} s" if head.on_trial else ""
    return f"{name} was applied by {last.by} {source}{trial}"


class GenerationManager(Component):
    """The component that keeps this gateway on the cluster's policy generation and live lists.

    It is the `Machine` of a `GenerationFollower`. `decide` is called when a policy may have come
    into force. `hold` is called with the groups that this gateway must not carry, and the reasons.
    `cluster` takes the cluster.yaml that a generation names. On a witness, the component only
    keeps the channel open.
    """

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        policy: PolicyManager,
        decide: Callable[[], None],
        hold: Callable[[dict[int, Condition]], None],
        log: structlog.stdlib.BoundLogger,
        cluster: ClusterFollower | None = None,
    ) -> None:
        self.config = config
        self.paths = paths
        self.policy = policy
        self._cluster = cluster
        self._decide = decide
        self._withhold = hold
        self._log = log
        self.names = [name for name, node in config.nodes.items() if node.role == "gateway"]
        self._peers = [name for name in self.names if name != paths.node]
        self._raft = RaftClient(paths)
        self.store = PolicyStore(paths)
        self.channel = PolicyChannel(config, paths, self._serve)
        self.lists = LiveLists(config, self.store, policy)
        self.refresher = ListRefresher(
            paths.node, self.store, self.lists, lambda: policy.list_sources, self._active_first,
            self.ask, log,
        )  # fmt: skip
        self._reach: tuple[object, ...] = ()
        """The loads and roles that decide which servers this gateway reaches."""
        self._is_boot = not policy.in_force
        self.files = PolicyFiles(paths, policy.config_file, policy.configured)
        ledger = self.store.ledger()
        self._logged = ledger.head
        """The newest decision that the log has, from this hafwd or an earlier one."""
        self.gateway = GenerationFollower(self, ledger, booted=policy.record is None)
        self._choose_first_policy()
        self._leased: LeasedStatus | None = None
        self._raft_step = 0
        self._answers: dict[str, PolicyAnswer] = {}
        """The latest answer of each gateway that answers."""
        head = self.gateway.head
        is_switching = policy.in_force and head.last.cluster_back and not self._lacks_cluster
        self._offered = head.id if is_switching else ""
        """The id of the last decision that this gateway has taken part in."""
        self._no_error_at = self._known_at = self.now()
        self._ledger_lock = asyncio.Lock()
        self._files_lock = asyncio.Lock()
        self._files_error = self._fallback_tried = self._flush_failed = ""
        self._refused_reload = ""
        """The head's rank when a reload last refused to load a stale edit."""
        self._following = ReconcileLoop(self._follow_head)
        self._asking = ReconcileLoop(self._ask_peers)
        self._flushing = ReconcileLoop(self._flush_undone_trial)
        self._error_logged = ""
        self._round_at = 0.0
        self._devices_checked = self._asked = False
        self.started = False
        """True once the other gateways were asked, and their generation is loaded or failed."""

    def _choose_first_policy(self) -> None:
        """Tell the policy manager what to load first, unless that is the configured file."""
        gateway = self.gateway
        policy = self.policy
        cluster = self._cluster
        if self._lacks_cluster and policy.in_force:
            return  # The head's policy is loaded after the switch.
        own = self.has_local_policy or gateway.ledger.own_file
        if gateway.behind or (gateway.head.step and not own):
            policy.begin_with(self.store.path(gateway.head.pack))
        elif not gateway.head.step and cluster and cluster.needs_former_policy(policy.configured):
            policy.begin_with(cluster.former_policy)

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
        peers = self._leased.peers if self._leased else []
        return [self.config.node_name(peer.node_id) for peer in peers if peer.alive]

    @property
    def may_decide_alone(self) -> bool:
        """True if this gateway needs no majority to forward, and so none to change its policy."""
        leased = self._leased
        if leased and (leased.sole_voter == self.paths.node or leased.has_fallen_back):
            return True
        return self.config.quorum == "two-node"

    def _active_first(self) -> list[str]:
        """Return the gateways, beginning with those that hold a group and so have its routes."""
        holders = {group.holder_id for group in self._leased.groups} if self._leased else ()
        return sorted(self.names, key=lambda name: self.config.nodes[name].id not in holders)

    async def sleep(self, seconds: float) -> None:
        """Wait for some seconds on the real clock."""
        await asyncio.sleep(seconds)

    async def ask(self, names: Collection[str], request: Request) -> dict[str, PolicyAnswer]:
        """Send a request to these gateways at once, possibly this one too; return the answers."""
        answers = await asyncio.gather(*(self._ask(name, request) for name in names))
        return {name: answer for name, answer in zip(names, answers, strict=True) if answer}

    async def agreed(self) -> tuple[int, str] | None:
        """Return the step and id of the policy that Raft has agreed on; None without a quorum."""
        raft = await self._raft.status_async()
        if isinstance(raft, Unavailable) or raft.read_only or not raft.quorum:
            return None
        state = decode_state(raft.state)
        if state.policy_generation >> 62:
            raise StateError(
                "the generation number in Raft has reached its limit: a member has sent an "
                "invalid one"
            )
        return state.policy_generation, state.policy_hash

    async def propose(self, step: int, id_: str) -> None:
        """Propose to Raft that the offer with this step and id becomes the cluster's policy."""
        await self._raft.propose_async(SetPolicy(step, id_))

    async def keep(self) -> None:
        """Write the gateway's ledger to disk, and wake the loops. Raises StateError."""
        head = self.gateway.head
        if head.rank != self._logged.rank:
            message = describe_decision(self._logged, head)
            last = head.last
            self._logged = head
            write = self._log.warning if last.undone and not last.keeps_flows else self._log.info
            write(
                "generation_learnt", message=message, subject=head.rank,
                number=last.number, by=last.by, on_trial=head.on_trial, undone=last.undone,
            )  # fmt: skip
        try:
            async with self._ledger_lock:
                await asyncio.to_thread(
                    self.store.write, LEDGER, encode_with_checksum(self.gateway.ledger)
                )
        finally:
            self._following.wake()
            self._asking.wake()

    async def fetch(self, pack: str, *, durably: bool = False) -> None:
        """Get a policy pack from another gateway unless it is here. Raises StateError.

        With `durably`, it is also an error if the pack cannot be written to the disk.
        """
        content = await asyncio.to_thread(self.store.pack, pack)
        if content and (not durably or self.store.on_disk(pack)):
            return
        for name in sorted(self._peers, key=lambda name: name not in self.heard()):
            if content is None and (answer := await self._ask(name, GetPack(pack))):
                content = answer.content if content_hash(answer.content) == pack else None
        if content is None:
            raise StateError("no gateway that answers has the files of this generation")
        try:
            to_disk = durably or pack in self._packs()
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

    async def _try(self, pack: str, cluster: Path | None) -> CompileSummary:
        """Compile and test a stored policy pack, for the running cluster.yaml or another one."""
        tried = await self.policy.prepare(self.store.path(pack), cluster)
        return CompileSummary(tried.hash, 0, tried.rules, tried.seconds, tried.warnings)

    async def cluster_text(self, name: str) -> str:
        """Return a revision's cluster.yaml, from another gateway if need be. Raises StateError."""
        await self.fetch(name)
        content = await asyncio.to_thread(self.store.pack, name)
        with suppress(UnicodeDecodeError):
            if content:
                return content.decode()
        raise StateError("the cluster.yaml of this revision is damaged")

    async def _try_revision(self, request: TryRevision) -> PolicyAnswer:
        """Test whether this gateway could take a cluster.yaml and a policy. Raises HafwError."""
        if self._cluster is None:
            raise RefusedError("it takes no revisions")
        text = await self.cluster_text(request.cluster)
        state = await self._cluster.check(text, on_trial=request.on_trial)
        await self.fetch(request.pack)
        facts = await self._try(request.pack, self.store.path(request.cluster))
        return PolicyAnswer(facts=facts, cluster=state)

    async def _take_cluster(self, cluster: ClusterFollower) -> None:
        """Take the head's cluster.yaml, which may replace this hafwd. Raises HafwError."""
        head = self.gateway.head
        text = cluster.record.text
        if cluster.lacks(head.cluster_id):
            await self.gateway.note()  # The next hafwd must find the head.
            was_away = head.id != self._offered and cluster.record.next_id != head.cluster_id
            if not (was_away and await self._is_overruled(cluster, head)):
                text = await self.cluster_text(head.cluster)
                if was_away and not head.last.undone:
                    await self._check_late(cluster, head, text)
        await cluster.take(head.cluster_id, text, on_trial=head.cluster_on_trial)

    async def _is_overruled(self, cluster: ClusterFollower, head: Decision) -> bool:
        """Return True if a gateway that has taken the head runs this one's configuration.

        The files were then edited by hand after the revision, for example to add this gateway.
        """
        answers = await self.ask(self._peers, AnnounceDecision(head))
        states = [answer.cluster for answer in answers.values()]
        return any(one.id == head.cluster_id and cluster.runs_like(one) for one in states)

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
        if loaded:
            self._log.info("generation_loaded", number=self.facts().cluster_generation)
        if pack == self.gateway.head.pack:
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

    async def _ask(self, name: str, request: Request) -> PolicyAnswer | None:
        """Send a request to one gateway, which may be this one; return None without a valid
        answer.
        """
        if name == self.paths.node:
            return await self._answer(request)
        within_s = TELL_S if isinstance(request, AnnounceDecision) else SEND_S
        within_s += LOAD_S_MAX if isinstance(request, TryPack | TryRevision) else 0.0
        if isinstance(request, RefreshList) and request.fetch != "no":
            within_s = REFRESH_S_MAX
        encoded = await self.channel.ask(name, msgspec.msgpack.encode(request), within_s)
        with suppress(ValueError):
            answer = msgspec.msgpack.decode(encoded or b"", type=PolicyAnswer)
            error = "\n".join(map(one_line, answer.error.split("\n")))
            return msgspec.structs.replace(answer, error=error)
        return None

    async def _serve(self, encoded: bytes) -> bytes:
        """Decode another gateway's request, handle it, and return the encoded answer."""
        try:
            answer = await self._answer(msgspec.msgpack.decode(encoded, type=Request))
        except msgspec.DecodeError as error:
            answer = PolicyAnswer(f"its release does not understand this: {error}")
        return msgspec.msgpack.encode(answer)

    async def _answer(self, request: Request) -> PolicyAnswer:
        """Handle a request for a pack, for the live lists or about the policy's generations."""
        match request:
            case GetPack(pack):
                content = await asyncio.to_thread(self.store.pack, pack)
                return PolicyAnswer(content=content or b"")
            case ShareLists(lists, fetch):
                await self.lists.merge(lists)
                return PolicyAnswer(
                    self.lists.error, content=self.lists.encoded() if fetch else b""
                )
            case RefreshList():
                return await self.refresher.answer(request)
            case OfferDecision(decision):
                self._offered = decision.id
        try:
            if isinstance(request, TryRevision):
                return await self._try_revision(request)
            answer = await self.gateway.answer(request)
        except HafwError as error:
            return PolicyAnswer(str(error))
        if isinstance(request, AnnounceDecision) and (record := self.policy.record):
            facts = CompileSummary(record.hash, record.generation, record.rules, record.seconds)
            answer = msgspec.structs.replace(answer, facts=facts)
        if isinstance(request, AnnounceDecision) and self._cluster:
            answer = msgspec.structs.replace(answer, cluster=self._cluster.state())
        return msgspec.structs.replace(answer, lists=self.lists.hash)

    # ---- from hafwd --------------------------------------------------------------------------

    def on_event(self, event: NodeEvent) -> None:
        """Begin to ask the other gateways once the node's devices have been checked."""
        if isinstance(event, DevicesChecked) and not self._devices_checked:
            self._devices_checked = True
            self._asking.wake()

    async def on_daemons_polled(
        self, leased: LeasedStatus | None, raft: RaftStatus | Unavailable
    ) -> None:
        """Store hafw-leased's latest status, and adopt the generation that Raft has agreed on."""
        self._leased = leased
        if leased and (reach := (self.policy.loads, *self._active_first())) != self._reach:
            self._reach = reach
            self.refresher.retry_now()
        if not isinstance(raft, Unavailable):
            state = decode_state(raft.state)
            self._raft_step = state.policy_generation
            await self.gateway.learn_agreed(state.policy_generation, state.policy_hash)

    async def reload(self, load: Callable[[Path], Awaitable[bool]]) -> None:
        """Choose the policy for SIGHUP and `load` it: an edited file, or else the generation.

        An edited file is loaded on this gateway alone. A file that is merely old, or an edit of an
        old one, must not replace the cluster's generation.
        """
        ledger = self.gateway.ledger
        file = self.policy.configured
        self._refused_reload = ""
        if ledger.head.step and not ledger.own_file:
            await self._update_files()
            edited = self._edited()
            if edited and await self._is_stale():
                self._refused_reload = ledger.head.rank
                self._log.error("stale_policy_file_not_loaded", file=str(file))
            if self._refused_reload or not edited:
                waits = self._lacks_cluster and self.policy.in_force
                file = self.policy.wanted_file if waits else self.store.path(ledger.head.pack)
        if await load(file):
            await self.record_local_load()

    def _edited(self) -> bool:
        """Return True if the configured policy files have changed since a generation was
        loaded.
        """
        return self.gateway.ledger.file_hash not in ("", hash_of_files(self.policy.configured))

    async def _is_stale(self) -> bool:
        """Return whether the configured files would revert changes of the generation in force."""
        found = await asyncio.to_thread(
            self.files.reverted, self.policy.configured, self.gateway.head
        )
        return found is not None and found.refuse

    @property
    def has_local_policy(self) -> bool:
        """True if the policy in force was loaded from a local file and is no generation."""
        record = self.policy.record
        return record is not None and not self.store.holds(Path(record.file))

    async def record_local_load(self) -> None:
        """Record that an operator has loaded a local policy, which stays until the next
        generation.
        """
        if self._cluster:
            self._cluster.forget_former_policy()
        if self.has_local_policy:
            message = f"policy {self.policy.wanted_file} was loaded on this gateway only"
            self._log.info("policy_loaded_locally", message=message)
        if self.gateway.head.step and self.has_local_policy:
            self.gateway.error = self._refused_reload = ""
            own_file = self.policy.wanted_file.resolve() == self.policy.configured.resolve()
            await self.gateway.note(followed=self.gateway.head.rank, own_file=own_file)

    # ---- the tasks ---------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve the other gateways, and run the loops that ask, follow and flush, until
        cancelled.
        """
        try:
            while self.paths.node not in self.names:
                await self.channel.listen()
                await asyncio.sleep(ROUND_S)
            if self._cluster:
                self._cluster.update_file()
            if self.gateway.head.step:
                await self.gateway.note()
            await self.channel.listen()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._asking.run())
                group.create_task(self._flushing.run())
                group.create_task(ReconcileLoop(self._keep_lists).run())
                group.create_task(self.refresher.run(lambda: self.started))
                await self._following.run()
        finally:
            self.channel.close()

    async def _follow_head(self) -> NextPass:
        """Load the generation that should be in force."""
        gateway = self.gateway
        if self.policy.decided:
            await gateway.follow()
            error = gateway.error
            if error not in ("", self._error_logged):
                self._log.error("generation_not_loaded", error=error)
            self._error_logged = error
            if error and not self.policy.in_force:
                await self._fall_back()
            if self._flush_due(gateway.head):
                self._flushing.wake()
            if self._is_boot and not self.started:  # Do not forward with outdated lists.
                await self.lists.refresh()
            is_settled = error or gateway.awaits_restart or not gateway.behind
            if not self.started and self._asked and is_settled:
                self.started = True
                self._decide()
                if gateway.head.step and not (gateway.behind or self.has_local_policy):
                    await self._update_files()
        poll_s = TICK_S if self.started else START_POLL_S
        return NextPass(poll_s=min(gateway.trial_left_s or poll_s, poll_s), on_tick=True)

    async def _keep_lists(self) -> NextPass:
        """Update the live lists in the kernel. Long ones take long, so no load waits for this."""
        if self.started:
            await self.lists.refresh()
        return ON_TICK

    async def _fall_back(self) -> None:
        """Load the configured file at a boot that cannot load the generation, but only if the file
        equals the generation or was edited on top of it. An older policy may be more open, so
        the gateway rather does not forward."""
        head = self.gateway.head
        file = self.policy.configured
        attempt = f"{head.rank} {await asyncio.to_thread(hash_of_files, file)}"
        if attempt == self._fallback_tried:
            return
        self._fallback_tried = attempt
        is_generation = await asyncio.to_thread(self.files.is_generation, head)
        if is_generation or (self._edited() and not await self._is_stale()):
            with suppress(RefusedError):
                await self.policy.ensure(file)
                self._log.warning("policy_file_loaded_instead", file=str(file))
                self._decide()

    def _flush_due(self, head: Decision) -> bool:
        """Return True if a trial was undone by its timer or an error, and its flows still
        exist.
        """
        last = head.last
        gateway = self.gateway
        expired = last.confirm_s and last.undone and not last.keeps_flows
        restored = (
            head.rank == gateway.ledger.followed == gateway.head.rank and not self.has_local_policy
        )
        done = head.rank in (gateway.ledger.flushed, self._flush_failed)
        return bool(expired and restored and last.pack != last.back and self.started and not done)

    async def _flush_undone_trial(self) -> NextPass:
        """End the flows that only a trial let in, unless an operator rolled the trial back.

        Every gateway does this for the whole cluster, because any of them may fail meanwhile.
        """
        head = self.gateway.head
        for _ in range(FLUSH_TRIES):
            if not self._flush_due(head):
                break
            with suppress(StateError):
                await self.fetch(head.last.pack)
            names = filter(None, (head.last.pack, head.pack, head.replaced_cluster))
            packs = (str(self.store.path(name)) for name in names)
            result = await self.policy.run_module("hafw.cli.policy.flush_worker", *packs)
            if not result.error:
                flows = result.stdout.decode().strip()
                self._log.info("trial_flows_ended", number=head.last.number, flows=flows)
                await self.gateway.note(flushed=head.rank)
                break
            self._log.warning("trial_flows_not_ended", error=result.error)
            await asyncio.sleep(FLUSH_RETRY_S)
        else:
            self._flush_failed = head.rank
        return WHEN_WOKEN

    async def _ask_peers(self) -> NextPass:
        """Exchange heads and live lists with gateways that may differ, and periodically all."""
        if not self._devices_checked:
            return WHEN_WOKEN
        if self._asked:
            ask_all = self.now() >= self._round_at
            if self._in_use:
                await self._exchange(
                    [n for n in self._peers if ask_all or not self._is_in_step(n)]
                )
            if ask_all:
                self._round_at = self.now() + ROUND_S
                await self.channel.listen()
                await self._maintain_store()
        else:
            await self._ask_at_start()
        self._withhold_groups()
        return ON_TICK

    async def _ask_at_start(self) -> None:
        """Ask the other gateways until one answers, for at most `START_S`."""
        until = self.now() + (START_S if self._in_use and self._peers else 0.0)
        await self._exchange(self._peers)
        while not self._answers and self.now() < until:
            await asyncio.sleep(0.1)
            await self._exchange(self._peers)
        self._asked = True

    @property
    def _in_use(self) -> bool:
        """True if the cluster has ever had a policy generation, or has entries in live lists."""
        return bool(self._packs() or self._raft_step or self.lists.hash)

    def _is_in_step(self, name: str) -> bool:
        """Return True if a gateway is reachable and last had the same head and lists as this
        one.
        """
        answer = self._answers.get(name)
        head = self.gateway.head
        settled = not self.gateway.behind and self._raft_step <= head.step and name in self.heard()
        same = answer and (answer.head.rank, answer.lists) == (head.rank, self.lists.hash)
        return bool(settled and same)

    async def _exchange(self, names: list[str]) -> None:
        """Exchange heads with these gateways, and merge the live lists of those that differ."""
        before = self._answers
        answers = await self.gateway.exchange(names)
        self._answers = {name: old for name, old in before.items() if name not in names} | answers
        self._withhold_groups()
        for name, answer in answers.items():
            # A change that is being made reaches the others without sending all lists.
            if answer.lists != self.lists.hash and not (self._asked and self.lists.is_changing):
                theirs = await self._ask(name, ShareLists(self.lists.encoded(), fetch=True))
                if theirs and theirs.content:
                    await self.lists.merge(theirs.content)

    def _withhold_groups(self) -> None:
        """Keep this gateway from carrying groups while it lacks a generation that a peer has
        loaded.
        """
        gateway = self.gateway
        leased = self._leased
        now = self.now()
        if not gateway.error:
            self._no_error_at = now
        if self._raft_step <= gateway.head.step:
            self._known_at = now
        unable = {p.node_id for p in leased.peers if not (p.alive and p.able)} if leased else ()
        better = {
            name
            for name, answer in self._answers.items()
            if answer.followed and answer.head.rank == gateway.head.rank
            if gateway.behind and self.config.nodes[name].id not in unable
        }
        held = {group.group for group in leased.groups if group.active} if leased else ()
        was_away = gateway.head.id != self._offered
        failing = now - self._no_error_at > FAILING_S
        if gateway.head.step:
            self._withhold(
                {
                    group.index: fitness.POLICY_OUTDATED()
                    for group in self.config.groups.values()
                    if self.paths.node in group.order and better.intersection(group.order)
                    if failing or (was_away and group.index not in held)
                }
            )

    def _packs(self) -> set[str]:
        """Return the names of all packs that the ledger's history and offers refer to."""
        ledger = self.gateway.ledger
        known = (*ledger.head.history, *(offer.last for offer in ledger.offers))
        return {pack for one in known for pack in one.packs}

    async def _maintain_store(self) -> None:
        """Delete unused packs from the store, and restore a missing ledger and missing packs."""
        base = await asyncio.to_thread(self.files.base, self.policy.configured, self.gateway.head)
        await asyncio.to_thread(self.store.tidy, self._packs() | ({base.pack} if base else set()))
        if not self.gateway.head.step:
            return
        if self._cluster:
            self._cluster.update_file()
        if not self.store.path(LEDGER).exists():
            await self.gateway.note()
        for pack in sorted(self._packs()):  # Any gateway may be the last one with the history.
            if self._answers and not self.store.path(pack).exists():
                with suppress(StateError):
                    await self.fetch(pack)

    # ---- for status --------------------------------------------------------------------------

    def facts(self) -> PolicyFacts:
        """Return the policy's state for the status, with its generation, trial and live
        entries.
        """
        facts = self.policy.facts()
        left_s = self.gateway.trial_left_s
        if facts.file and (loaded := self.gateway.head.generation_of(Path(facts.file).name)):
            number = None if facts.hash is None else loaded.number
            facts = replace(facts, file=loaded.file, cluster_generation=number)
        if self.gateway.error and facts.state in ("in force", "failed"):
            wanted = self.gateway.head.generation_of(self.gateway.head.pack)
            name = f"generation {wanted.number}" if wanted else "the generation"
            error = f"{name} cannot be loaded: {self.gateway.error}"
            if facts.state == "failed":
                facts = replace(facts, file=str(self.policy.configured), error=error)
            else:
                facts = replace(facts, state="kept", error=error)
        return replace(facts, confirm_left_s=left_s, live_entries=self.lists.entries)

    def conditions(self) -> list[Condition]:
        """Return what is wrong with the channel, the live lists, the generation or its store."""
        head = self.gateway.head
        found = []
        if self.channel.error:
            found.append(hafwd.POLICY_CHANNEL_FAILED(error=self.channel.error))
        if self.lists.error:
            found.append(hafwd.LIVE_LISTS_REFUSED(error=self.lists.error))
        found += self.refresher.conditions()
        if (left_s := self.gateway.trial_left_s) is not None:
            kind = hafwd.REVISION_ON_TRIAL if head.cluster_on_trial else hafwd.POLICY_ON_TRIAL
            found.append(kind(generation=head.last.number, left_s=left_s))
        if self.gateway.awaits_restart:
            found.append(hafwd.REVISION_NEEDS_RESTART())
        if self._raft_step > head.step and self.now() - self._known_at > ROUND_S:
            found.append(hafwd.POLICY_GENERATION_LOST())
        if self._refused_reload == head.rank:
            found.append(hafwd.POLICY_RELOAD_REFUSED(file=str(self.policy.configured)))
        if self.store.error:
            found.append(hafwd.POLICY_NOT_STORED(error=self.store.error))
        return found + [
            hafwd.POLICY_STORE_DAMAGED(file=str(self.store.path(name)))
            for name in sorted(self.store.damaged)
        ]

    def counters(self) -> dict[str, int]:
        """Return how many connections to the policy channel failed or were refused."""
        return {"policy_connections_refused": self.channel.refused}

    async def full_notes(self) -> list[Condition]:
        """Return the notes for a full status. Unlike `conditions`, this reads the policy files."""
        head = self.gateway.head
        file = str(self.policy.configured)
        notes = []
        if head.last.undone:
            notes.append(hafwd.POLICY_UNDONE(generation=head.last.number, reason=head.last.undone))
        if head.step and self.has_local_policy:
            notes.append(hafwd.POLICY_LOCAL())
        elif head.step and not await asyncio.to_thread(self.files.is_generation, head):
            notes.append(hafwd.POLICY_FILE_DIFFERS(file=file, error=self._files_error))
        if self._flush_failed == head.rank:
            notes.append(hafwd.TRIAL_FLOWS_REMAIN(generation=head.last.number))
        if count := self.lists.blocked:
            notes.append(hafwd.ADDRESSES_BLOCKED(count=count))
        return notes
