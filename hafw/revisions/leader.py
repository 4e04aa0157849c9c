"""Handle `hafwctl config` on a gateway, and keep witnesses current. Shell.

A request ends with the decision, because taking the revision replaces this very hafwd. The ledger
names the decision that the gateway leads, so whichever hafwd runs afterwards watches the nodes. It
undoes the revision if one of them fails, and starts the rolling restart if they need one. hafwctl
only asks for the progress.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import msgspec
import structlog
from msgspec.structs import replace

from hafw.base.errors import ConfigError, HafwError, RefusedError, StateError
from hafw.config.changes import Effect, compare_configs, overall_effect
from hafw.config.link_addresses import readdressed_node
from hafw.config.load import (
    migration_warnings,
    parse_cluster,
    parse_new_cluster,
    read_cluster_text,
)
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import write_access_problem
from hafw.policy.store.decisions import ALIASES, Decision, PolicyAnswer, Revision, TryRevision
from hafw.revisions.changes import (
    GATHER_S,
    LOADED_S,
    UNCHANGED,
    CannotDecideError,
    RevisionChange,
    join_errors,
)
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.edits import check_base, is_applied_again
from hafw.revisions.exchange import ROUND_S
from hafw.revisions.manager import RevisionManager
from hafw.revisions.merge import OverruledMerge
from hafw.revisions.operations import RevisionOperations, check_policy_base
from hafw.revisions.readdress import absence_warnings, why_not_spared
from hafw.revisions.result import NodeProgress, RevisionResult
from hafw.revisions.service_plan import ServicePlan, ServicePlanner, require_undoable
from hafw.revisions.service_review import review_services
from hafw.revisions.witness import WitnessAnswer, WitnessClient
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.component import ON_TICK, NextPass, Reconciler
from hafw.runtime.peers import GatewayPeers

POLL_S = 0.2
PROGRESS_S = 0.5
"""How long a request for the progress waits for the end of a revision that this gateway leads."""
RESTART_S = 180.0
"""The time that a trial gets for the restart of each node."""
AWAY_S = 5.0
"""A node is not waited for once neither answers nor heartbeats have come for this long."""


class RollState(Protocol):
    """What a revision must know of a rolling restart."""

    @property
    def key(self) -> str:
        """The rank of the decision for which it was started, or ""."""

    @property
    def state(self) -> str:
        """Whether it is running, done or failed."""

    @property
    def error(self) -> str:
        """Why it has failed, or ""."""


class Restarts(Protocol):
    """The means to restart nodes one at a time: `hafw.node.restart.manager.RestartManager`."""

    @property
    def roll(self) -> RollState | None:
        """The newest rolling restart that this gateway has led since its boot."""

    async def start(
        self, nodes: Collection[str], *, why: str, key: str = "", dry_run: bool = False,
        new: ClusterConfig | None = None,
    ) -> object:  # fmt: skip
        """Check and begin a rolling restart, once for each `key`. Raises HafwError."""


class _Candidate(NamedTuple):
    """The policy, cluster.yaml and service files that an operator wants as the next revision."""

    revision: Revision
    text: str
    config: ClusterConfig
    services: ServicePlan


class RevisionLeader(Reconciler):
    """The component that leads the revisions that are typed on this gateway."""

    gateway_only = True

    def __init__(
        self,
        manager: RevisionManager,
        peers: GatewayPeers,
        operations: RevisionOperations,
        cluster: ClusterFollower,
        restarts: Restarts,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._manager = manager
        self._peers = peers
        self._operations = operations
        self._cluster = cluster
        self._restarts = restarts
        self._log = log
        self._gateway = manager.gateway
        self._node = peers.paths.node
        self._witnesses = [name for name in peers.config.nodes if name not in peers.names]
        self._client = WitnessClient(cluster, peers.channel)
        self._services = ServicePlanner(manager, peers)
        self._merge = OverruledMerge(manager, peers, operations, self._services, log)
        self._last_sign = dict.fromkeys(peers.config.nodes, manager.now())
        self._watched = ""
        self._deadline = 0.0
        """The rank of the decision that is being watched, and when that ends."""
        self._restart_error = "", ""
        """The rank of a decision whose rolling restart could not begin, and the reason."""
        self._services_due = "", 0.0
        """The rank of a decision whose restart has ended, and when its services must be loaded."""
        self._told = ""
        self._tell_at = 0.0
        self._busy = asyncio.Lock()
        self._has_watched = asyncio.Condition()
        cluster.before_separation = self._pass_on

    # ---- requests ------------------------------------------------------------------------------

    async def handle(self, request: ConfigRequest) -> dict[str, Any]:
        """Carry out a request of hafwctl, and return its result. Raises HafwError."""
        result: msgspec.Struct
        if request.verb == "show":
            return await self._show(request.number)
        if request.verb == "progress":
            result = await self._progress(request.nodes)
        elif request.verb == "discard":
            if self._manager.services:
                await self._manager.services.discard_edits()
            result = RevisionResult(self._gateway.head)
        elif request.verb == "acknowledge":
            change = self._operations.begin(request)
            changed = await change.acknowledge(request.number, self._operations.author(request))
            result = RevisionResult(self._gateway.head, changed=changed)
        else:
            if self._busy.locked():
                raise RefusedError(f"another revision is being checked right now {UNCHANGED}")
            async with self._busy, self._cluster.answering():
                result = await self._change(request)
        if self._leads:
            self.wake()
        document: dict[str, Any] = msgspec.to_builtins(result)
        return document

    async def _show(self, number: int | None) -> dict[str, Any]:
        """Return the cluster.yaml and the policy pack of a revision, or of the one in force."""
        self._cluster.update_file()
        head = self._gateway.ledger.decision_with(number)
        if not (head.step or number):
            return {"number": 0, "text": await self._text_of(head, None), "pack": ""}
        if number is None:
            await self._manager.fetch(head.pack)
            text = await self._text_of(head, None)
            return {"number": head.in_force, "text": text, "pack": head.pack}
        pack = head.numbered(number).pack
        await self._manager.fetch(pack)
        return {"number": number, "text": await self._text_of(head, number), "pack": pack}

    async def _change(self, request: ConfigRequest) -> RevisionResult:
        """Apply, confirm or roll back a revision, up to the decision."""
        change = self._operations.begin(request)
        if not self._peers.channel.has_keys:
            raise RefusedError(f"sync.key or raft.key is missing {UNCHANGED}")
        if request.is_policy:
            return await self._operations.apply_policy(change, request)
        if not self._operations.ends_trial(request):
            return await self._revise(change, request)
        warnings: list[str] = []
        done = await self._operations.end_trial(change, request, warnings)
        names = [*done, *(name for name in self._witnesses if name not in request.without)]
        return RevisionResult(
            change.planned or self._gateway.head, changed=True, decided=not request.dry_run,
            nodes=dict.fromkeys(names, NodeProgress("taking")), warnings=warnings,
        )  # fmt: skip

    async def _revise(self, change: RevisionChange, request: ConfigRequest) -> RevisionResult:
        """Have all nodes check a new revision, and then decide on it if that is wanted."""
        manager = self._manager
        warnings = list[str]()
        head = await change.begin()
        agreed = await self._text_of(head, None)
        in_force = await self._shared_edit(head, agreed) or agreed
        if request.verb == "rollback":
            wanted = await self._earlier(head, request.number, agreed)
        else:
            wanted = await self._edited(head, request, in_force, warnings)
        if wanted.text == in_force != agreed and _is_live(in_force, agreed):
            in_force = agreed  # The shared edit is itself the change.
        old = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), in_force)
        changes = compare_configs(old, wanted.config)
        if refused := [f"{c.text}: {c.reason}" for c in changes if c.effect is Effect.REFUSED]:
            raise RefusedError("\n".join(refused) + f" {UNCHANGED}")
        if request.confirm_s and self._cluster.lacks(head.cluster_id):
            raise RefusedError(f"{self._node} has not taken the last revision yet {UNCHANGED}")
        if request.verb != "rollback":
            require_undoable(old, wanted.config, wanted.services)
        warnings += await asyncio.to_thread(migration_warnings, wanted.text)
        readdressed = readdressed_node(self._peers.config, wanted.config)
        pack, back = (manager.store.stage(text.encode()) for text in (wanted.text, in_force))
        if request.verb != "rollback":
            await self._operations.run_tests(wanted.revision.pack, pack)
        new = replace(
            wanted.revision,
            by=self._operations.author(request),
            comment=request.comment,
            confirm_s=request.confirm_s,
            services=wanted.services.bundle,
        )
        answers, witnesses = await asyncio.gather(
            change.ask_present(TryRevision(new.pack, pack, bool(new.confirm_s), new.services)),
            self._ask_witnesses(wanted, request),
            return_exceptions=True,
        )
        if isinstance(answers, BaseException):
            raise answers
        if isinstance(witnesses, BaseException):
            raise witnesses
        edited = [each.path for each in wanted.services.changes]
        warnings += review_services(answers, edited, is_rollback=request.verb == "rollback")
        way_back = await self._services.way_back(head, new.services, answers)
        new = replace(new, services_back=way_back.bundle)
        states = {name: answer.cluster for name, answer in answers.items()}
        states |= {name: answer.cluster for name, answer in witnesses.items()}
        if readdressed:
            await self._require_spared(readdressed)
            if readdressed not in states:
                warnings += absence_warnings(self._peers.config, wanted.config, readdressed)
        if in_force != wanted.text or any(state.differs for state in states.values()):
            new = replace(new, cluster=pack, cluster_back=back, cluster_id=change.id)
        restart = [name for name, state in states.items() if state.restart]
        if new.confirm_s:
            new = replace(new, restart_s=RESTART_S * len(restart))
        # A rollback may be the way out of a failure.
        if restart and (request.verb == "apply" or new.confirm_s):
            await self._check_restart(restart, states, wanted.config)
        tried = {name: answer.facts for name, answer in answers.items()}
        if request.verb != "rollback":
            await self._operations.admit(tried, dry_run=request.dry_run)
        own = await self._policy_before(head, is_shared_edit=in_force != agreed)
        history = change.extend(head, new, own, tried)
        warnings += dict.fromkeys(text for facts in tried.values() for text in facts.warnings)
        result = RevisionResult(
            Decision(head.step + 1, change.id, history),
            changed=change.unchanged != set(tried),
            changes=[change._asdict() for change in (*changes, *wanted.services.changes)],
            restart=restart,
            nodes=dict.fromkeys(states, NodeProgress("taking")),
            warnings=warnings + wanted.services.warnings + way_back.warnings,
            replaced=[file for answer in answers.values() for file in answer.replaced],
            readmitted=wanted.services.readmitted,
        )
        needs_consent = (
            restart or result.replaced or result.readmitted
        ) and not request.may_restart
        if request.dry_run or not result.changed or needs_consent:
            return result
        is_new = history != head.history  # Otherwise there is nothing to undo.
        await self._gateway.note(
            leads=change.id if is_new else "",
            led_nodes=tuple(states),
            extends_until=manager.now() + LOADED_S,
        )
        decided = await change.decide(history)
        return replace(result, head=decided, decided=True)

    async def _edited(
        self, head: Decision, request: ConfigRequest, in_force: str, warnings: list[str]
    ) -> _Candidate:
        """Read the operator's files, and refuse them if they are based on an older revision."""
        manager = self._manager
        file = Path(request.file)
        try:
            text = await asyncio.to_thread(read_cluster_text, file)
            config = await asyncio.to_thread(parse_new_cluster, file, text)
            if problem := write_access_problem(file, config):
                raise RefusedError(problem)
            policy = (file.parent / config.policy).resolve()
            pack = await self._operations.pack(policy)
        except (ConfigError, RefusedError, OSError, ValueError, RuntimeError) as error:
            raise RefusedError(f"{error} {UNCHANGED}") from None
        file = file.resolve()
        force = request.force
        if not force and file != self._cluster.file.resolve():
            force = await asyncio.to_thread(
                is_applied_again, self._peers.paths, head, file,
                edit=text, pack=pack, in_force=in_force,
            )  # fmt: skip
        warnings += await asyncio.to_thread(
            check_base, self._cluster, self._peers.paths, head, file,
            edit=text, in_force=in_force, force=force,
        )  # fmt: skip
        # Without the pack, a policy that is unchanged since its base is not excused.
        warnings += await check_policy_base(
            manager, head, str(policy), "", refuse=not force, cluster_file=file
        )
        author = self._operations.author(request)
        services = await self._services.from_disk(head, config, author, force=request.force)
        return _Candidate(
            Revision(0, pack, file=str(policy), cluster_file=str(file)), text, config, services
        )

    async def _earlier(self, head: Decision, number: int | None, unchanged: str) -> _Candidate:
        """Return the revision with this number, or else what was in force before the last one.

        `unchanged` is its cluster.yaml if no revision has changed that file since.
        """
        if number is not None:
            head = self._gateway.ledger.decision_with(number)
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
        services = await self._services.from_history(self._gateway.head, bundle, number)
        revision = Revision(0, pack, file=former.file, is_rollback=True)
        return _Candidate(revision, text, config, services)

    async def _text_of(self, head: Decision, number: int | None) -> str:
        """Return the cluster.yaml of a revision, or of the agreed one."""
        name = "" if number is None else head.cluster_during(number)
        if name := name or head.cluster:
            return await self._manager.cluster_text(name)
        return self._cluster.record.agreed or self._cluster.record.text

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

    async def _policy_before(self, head: Decision, *, is_shared_edit: bool) -> Revision | None:
        """Return the policy to which a new revision goes back, if the history lacks it."""
        own = await self._manager.local_revision()
        if own is None or is_shared_edit:
            return own
        if head.step:
            return None
        if first := self._cluster.record.agreed_policy:
            return replace(own, pack=self._manager.store.stage(first), hash="", rules=0)
        return own

    async def _ask_witnesses(
        self, wanted: _Candidate, request: ConfigRequest
    ) -> dict[str, WitnessAnswer]:
        """Have each witness that runs check its part. Raises RefusedError unless all succeed."""
        manager = self._manager
        answers = {}
        until = manager.now() + GATHER_S
        for name in (name for name in self._witnesses if name not in request.without):
            while True:
                on_trial = bool(request.confirm_s)
                if answer := await self._client.check(name, wanted.text, on_trial=on_trial):
                    answers[name] = answer
                if answer or name not in manager.heard():
                    break
                if manager.now() >= until:
                    raise CannotDecideError([name])
                await manager.sleep(POLL_S)
        if errors := join_errors({name: answer.error for name, answer in answers.items()}):
            raise RefusedError(f"{errors} {UNCHANGED}")
        return answers

    async def _check_restart(
        self, restart: list[str], present: Collection[str], new: ClusterConfig
    ) -> None:
        """Raise RefusedError unless these nodes could be restarted one at a time now."""
        staying = [name for name in self._peers.config.nodes if name in new.nodes]
        if away := [name for name in staying if name not in present]:
            raise RefusedError(
                f"the revision needs a restart of every node, and {' and '.join(away)} does not "
                f"take part {UNCHANGED}"
            )
        await self._restarts.start(restart, why="a revision", dry_run=True, new=new)

    async def _require_spared(self, name: str) -> None:
        """Raise RefusedError unless traffic continues while a node changes its link address."""
        until = self._manager.now() + GATHER_S  # The status may be older than a drain.
        while reason := why_not_spared(self._peers.config, name, self._peers.leased):
            if self._manager.now() >= until:
                raise RefusedError(
                    f"the new address cuts {name} off for a moment, and {reason} {UNCHANGED}"
                )
            await self._manager.sleep(POLL_S)

    # ---- after the decision --------------------------------------------------------------------

    async def _pass_on(self, cluster_id: str, text: str) -> None:
        """Tell all nodes the head while this gateway still has their old link addresses."""
        head = self._gateway.head
        witnesses = self._witnesses if head.cluster_id == cluster_id else []
        await asyncio.gather(
            self._gateway.exchange(self._peers.others),
            *(self._client.send(name, head, text) for name in witnesses),
        )

    async def _progress(self, names: Sequence[str]) -> RevisionResult:
        """Return the newest decision, and how far these nodes are with it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(PROGRESS_S), self._has_watched:
                await self._has_watched.wait_for(lambda: not self._watches)
        leading = self._is_deciding
        head, nodes = await self._ask_nodes(names)
        rank, error = self._restart_error
        return RevisionResult(
            head, nodes=nodes, leading=leading or self._is_deciding or head != self._gateway.head,
            confirm_left_s=self._gateway.trial_left_s, error=error if rank == head.rank else "",
            members=list(self._peers.config.nodes),
        )  # fmt: skip

    @property
    def _leads(self) -> bool:
        """True if this gateway has made the newest decision, and has not seen it through yet."""
        return self._gateway.ledger.leads == self._gateway.head.id != ""

    @property
    def _roll(self) -> RollState | None:
        """The rolling restart for the newest decision, if this gateway has begun one."""
        roll = self._restarts.roll
        return roll if roll and roll.key == self._gateway.head.rank else None

    @property
    def _watches(self) -> bool:
        """True while this gateway may still undo the newest decision or begin its restart."""
        return self._leads and self._roll is None

    @property
    def _is_deciding(self) -> bool:
        """True if this gateway leads the newest decision, and no restart is running for it."""
        return self._leads and not (self._roll and self._roll.state == "running")

    @property
    def _must_lead_undo(self) -> bool:
        """True if this gateway's trial has ended by itself, and nodes may have to restart."""
        head = self._gateway.head
        last = head.last
        if not last.undone or last.keeps_flows or last.by.rpartition("@")[2] != self._node:
            return False
        is_handled = self._leads or self._roll or self._watched == head.rank
        return not is_handled and bool(last.restart_s or self._cluster.needs_restart_to_undo)

    async def _finish(self, head: Decision, error: str = "") -> None:
        """Stop leading a decision. After its restart, a trial begins, or ends with the `error`."""
        gateway = self._gateway
        if head.on_trial and head.last.restart_s:
            if error:
                await gateway.learn(head.undo(error[:500]))
                return
            await gateway.exchange(self._peers.names, restart_trial=True)
        if gateway.ledger.leads == head.id and gateway.head.rank == head.rank:
            await gateway.note(leads="", led_nodes=())

    async def _after_restart(self, head: Decision, error: str) -> None:
        """Finish a decision whose rolling restart has ended, or undo it for a failed service.

        A gateway loads the services' files only when it restarts. A service that runs on the
        ACTIVE gateway reads them even later, when the restart moves its group.
        """
        gateway = self._gateway
        if await self._may_undo_for_services(head):
            if self._services_due[0] != head.rank:
                self._services_due = head.rank, self._manager.now() + LOADED_S
            names = [name for name in gateway.ledger.led_nodes if name in self._peers.names]
            answers = await gateway.exchange(names)
            if head != gateway.head:
                return
            failures = {name: _service_failure(answer, head) for name, answer in answers.items()}
            if errors := join_errors({name: text for name, text in failures.items() if text}):
                await gateway.learn(head.undo(errors[:300]))
                return
            states = [_progress_of(answer, head).state for answer in answers.values()]
            if "taking" in states and not error and self._manager.now() < self._services_due[1]:
                return
        await self._finish(head, error)

    async def _may_undo_for_services(self, head: Decision) -> bool:
        """Return True if a decision changes services, and could be undone like a trial."""
        last = head.last
        if last.undone or not last.back or last.services == last.services_back:
            return False
        if not last.cluster_back:
            return True
        try:
            old = await self._manager.cluster_text(last.cluster_back)
            new = await self._manager.cluster_text(last.cluster)
            return await asyncio.to_thread(_is_reversible, old, new)
        except (StateError, ConfigError):
            return False

    async def reconcile(self) -> NextPass:
        """Watch the revision that this gateway leads, merge others, and update the witnesses."""
        if self._must_lead_undo:
            everyone = tuple(self._peers.config.nodes)
            await self._gateway.note(leads=self._gateway.head.id, led_nodes=everyone)
        if self._watches:
            await self._watch()
            async with self._has_watched:
                self._has_watched.notify_all()
            return NextPass(poll_s=POLL_S)
        # A reboot loses the rolling restart, so the ledger keeps the revision until its end.
        if self._leads and self._roll and self._roll.state != "running":
            await self._after_restart(self._gateway.head, self._roll.error)
        if not self._leads:
            await self._merge_overruled()
        head = self._gateway.head
        now = self._manager.now()
        if head.cluster_id and (self._told != head.rank or now >= self._tell_at):
            _, nodes = await self._ask_nodes(self._witnesses)
            settled = all(node.state != "taking" for node in nodes.values())
            self._told = head.rank if settled else ""
            self._tell_at = now + ROUND_S
        return ON_TICK

    async def _merge_overruled(self) -> None:
        """Take the next step of a merge, if one is due. A missing file only postpones it."""
        with suppress(StateError, ConfigError):
            if await self._merge.is_due() and not (self._leads or self._busy.locked()):
                async with self._busy, self._cluster.answering():
                    await self._merge.advance(await self._text_of(self._gateway.head, None))

    async def _watch(self) -> None:
        """Ask the nodes once, and undo the revision, restart them or finish, if it is time."""
        gateway = self._gateway
        if self._watched != gateway.head.rank:
            self._watched = gateway.head.rank
            self._deadline = self._manager.now() + LOADED_S
        extends = self._manager.now() < gateway.ledger.extends_until  # Even if hafwd keeps dying.
        extends &= not gateway.head.last.restart_s
        head, nodes = await self._ask_nodes(
            gateway.ledger.led_nodes, restart_trial=extends, awaits_load=True
        )
        if head != gateway.head or head.rank != self._watched:
            return
        is_late = self._manager.now() >= self._deadline
        late = {
            n: f"not done in time ({progress.detail})"
            for n, progress in nodes.items()
            if progress.state == "taking"
        }
        errors = join_errors(
            {n: progress.detail for n, progress in nodes.items() if progress.state == "failed"}
        )
        errors = errors or (join_errors(late) if is_late else "")
        if errors and head.last.back and not head.last.undone:
            await gateway.learn(head.undo(errors[:300]))
            return
        if late and not is_late:
            return
        if restart := [name for name, node in nodes.items() if node.state == "restart"]:
            try:
                await self._begin_restart(restart, head)
            except HafwError as error:
                if not is_late and head.last.cluster_file:  # Its checks have passed a moment ago.
                    return
                self._restart_error = head.rank, str(error)
                self._log.error("revision_restart_not_begun", message=str(error))
                await self._finish(head, str(error))
        else:
            await self._finish(head)

    async def _begin_restart(self, names: list[str], head: Decision) -> None:
        """Begin the rolling restart for a decision, unless it has begun. Raises HafwError."""
        roll = self._restarts.roll
        if roll and roll.key == head.rank:
            return
        text = await self._text_of(head, None)
        new = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), text)
        await self._restarts.start(names, why=f"revision {head.in_force}", key=head.rank, new=new)

    async def _ask_nodes(
        self, names: Sequence[str], *, restart_trial: bool = False, awaits_load: bool = False
    ) -> tuple[Decision, dict[str, NodeProgress]]:
        """Tell these nodes the newest decision; return it, and how far each node is with it."""
        manager = self._manager
        head = self._gateway.head
        names = [name for name in names if name in self._peers.config.nodes]
        witnesses = [name for name in names if name in self._witnesses]
        gateways = [name for name in names if name not in witnesses]
        answers, *witness_answers = await asyncio.gather(
            self._gateway.exchange(gateways, restart_trial=restart_trial, awaits_load=awaits_load),
            *(self._update_witness(name, head) for name in witnesses),
        )
        for witness_answer in witness_answers:
            answers |= witness_answer
        nodes = {}
        for name in names:
            if name in answers or name in manager.heard():
                self._last_sign[name] = manager.now()
            if name in answers:
                nodes[name] = _progress_of(answers[name], head)
            elif manager.now() - self._last_sign[name] < AWAY_S:
                nodes[name] = NodeProgress("taking", "its hafwd has not answered yet")
            else:
                nodes[name] = NodeProgress("away")
        return head, nodes

    async def _update_witness(self, name: str, head: Decision) -> dict[str, PolicyAnswer]:
        """Bring a witness up to date, and return its answer as if it came from a gateway."""
        with suppress(StateError, ConfigError):
            if (answer := await self._client.update(name, head)) is not None:
                done = not head.cluster_id or answer.rank >= head.rank
                error = answer.error if done else ""
                state = answer.cluster if done else replace(answer.cluster, restart=False)
                return {name: PolicyAnswer(error, head, followed=done, cluster=state)}
        return {}


def _is_live(old_text: str, new_text: str) -> bool:
    """Return True if running nodes can change from one cluster.yaml to the other."""
    old = parse_cluster(Path("cluster.yaml"), old_text)
    new = parse_cluster(Path("cluster.yaml"), new_text)
    return overall_effect(compare_configs(old, new)) is Effect.LIVE


def _is_reversible(old_text: str, new_text: str) -> bool:
    """Return True if nodes may return to the old cluster.yaml. A new node may be a voter."""
    old = parse_cluster(Path("cluster.yaml"), old_text)
    new = parse_cluster(Path("cluster.yaml"), new_text)
    if new.nodes.keys() - old.nodes.keys():
        return False
    return overall_effect(compare_configs(new, old)) is not Effect.REFUSED


def _service_failure(answer: PolicyAnswer, head: Decision) -> str:
    """Return why a gateway that has restarted for a decision does not run its services, or ""."""
    progress = _progress_of(answer, head)
    if progress.state == "failed" and answer.followed:
        return progress.detail
    if progress.state == "taken" and answer.failing:
        return f"service {answer.failing[0]} does not work"
    return ""


def _progress_of(answer: PolicyAnswer, head: Decision) -> NodeProgress:
    """Return how far a node that has given this answer is with a decision."""
    if answer.head.rank != head.rank:
        return NodeProgress("taking", "it has another decision")
    if answer.error:
        return NodeProgress("failed", answer.error)
    if answer.cluster.restart and answer.cluster.id == head.cluster_id:
        return NodeProgress("restart")
    if head.last.cluster_back and answer.cluster.waiting:
        return NodeProgress("taking", f"it waits for {answer.cluster.waiting}")
    if not answer.followed:
        return NodeProgress("taking", "it is loading the revision")
    return NodeProgress("taken")
