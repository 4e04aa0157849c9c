"""Handle `hafwctl config` on a gateway, and keep witnesses current. Shell.

A request ends with the decision, because taking the revision replaces this very hafwd. The ledger
names the decision that the gateway leads, so whichever hafwd runs afterwards watches the nodes. It
undoes the revision if one of them fails, and starts the rolling restart if they need one. hafwctl
only asks for the progress.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

import msgspec
import structlog
from msgspec.structs import replace

from hafw.base.errors import ConfigError, HafwError, RefusedError, StateError
from hafw.config.changes import ConfigChange, Effect, compare_configs, overall_effect
from hafw.config.link_addresses import readdressed_node
from hafw.config.load import (
    migration_warnings,
    parse_cluster,
)
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import write_access_problem
from hafw.ledger.decisions import ClusterState, Decision, PolicyAnswer, TryPack, TryRevision
from hafw.revisions.changes import (
    GATHER_S,
    LOADED_S,
    UNCHANGED,
    CannotDecideError,
    RevisionChange,
    join_errors,
)
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.drafts import Draft, DraftReader
from hafw.revisions.exchange import ROUND_S
from hafw.revisions.manager import RevisionManager
from hafw.revisions.merge import OverruledMerge
from hafw.revisions.operations import RevisionOperations
from hafw.revisions.readdress import absence_warnings, why_not_spared
from hafw.revisions.result import NodeProgress, RevisionResult
from hafw.revisions.risks import RiskFinder
from hafw.revisions.service_plan import ServicePlanner, require_undoable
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
        self._drafts = DraftReader(manager, peers, operations, cluster, self._services)
        self._risks = RiskFinder(manager, peers, operations.policy)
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
            return {"number": 0, "text": await self._drafts.text_of(head, None), "pack": ""}
        if number is None:
            await self._manager.fetch(head.pack)
            text = await self._drafts.text_of(head, None)
            return {"number": head.in_force, "text": text, "pack": head.pack}
        pack = head.numbered(number).pack
        await self._manager.fetch(pack)
        return {"number": number, "text": await self._drafts.text_of(head, number), "pack": pack}

    async def _change(self, request: ConfigRequest) -> RevisionResult:
        """Apply, confirm or roll back a revision, up to the decision."""
        change = self._operations.begin(request)
        if not self._peers.channel.has_keys:
            raise RefusedError(f"sync.key or raft.key is missing {UNCHANGED}")
        if self._operations.ends_trial(request):
            return await self._end_trial(change, request)
        return await self._revise(change, request)

    async def _end_trial(self, change: RevisionChange, request: ConfigRequest) -> RevisionResult:
        """Confirm or undo the trial, unless that has a risk which the operator does not know."""
        risks = await self._risks.of_trial_end(change, confirms=request.verb == "confirm")
        if not (request.dry_run or set(risks).issubset(request.accepted)):
            return RevisionResult(self._gateway.head, changed=True, risks=tuple(risks))
        preview = await self._risks.preview(change, request, None)
        warnings = list(preview.warnings)
        done = await self._operations.end_trial(change, request, warnings)
        names = [*done, *(name for name in self._witnesses if name not in request.without)]
        return RevisionResult(
            change.planned or self._gateway.head, changed=True, decided=not request.dry_run,
            nodes=dict.fromkeys(names, NodeProgress("taking")), warnings=warnings,
            risks=tuple(risks), would_end=preview.rows,
        )  # fmt: skip

    async def _revise(self, change: RevisionChange, request: ConfigRequest) -> RevisionResult:
        """Have the nodes check a new revision, and then decide on it if that is wanted.

        Every apply and every rollback goes this way.
        """
        head = await change.begin()
        change.lost = await self._drafts.lost_files(head)
        draft = await self._drafts.read(head, request, change.lost)
        finding = asyncio.create_task(self._risks.of_draft(change, head, draft, request))
        try:
            plan = await self._plan(change, head, draft, request)
            risks = await finding if plan.changed else []
        except RefusedError as error:
            raise RefusedError(_with_directory(str(error), request)) from None
        finally:
            finding.cancel()
        preview = await self._risks.preview(change, request, draft)
        plan = replace(
            plan,
            risks=tuple(risks),
            would_end=preview.rows,
            meaning=preview.meaning,
            warnings=plan.warnings + preview.warnings,
        )
        needs_consent = plan.restart or plan.replaced or plan.readmitted
        has_consent = request.may_restart or not needs_consent
        has_consent &= set(risks).issubset(request.accepted)
        if request.dry_run or not (plan.changed and has_consent):
            return plan
        is_new = plan.head.history != head.history  # Otherwise there is nothing to undo.
        await self._gateway.note(
            leads=change.id if is_new else "",
            led_nodes=tuple(plan.nodes),
            extends_until=self._manager.now() + LOADED_S,
        )
        return replace(plan, head=await change.decide(plan.head.history), decided=True)

    async def _plan(
        self, change: RevisionChange, head: Decision, draft: Draft, request: ConfigRequest
    ) -> RevisionResult:
        """Test a draft on all nodes that it concerns, and return the decision to be made."""
        is_rollback = request.verb == "rollback"
        store = self._manager.store
        changes = await self._cluster_changes(head, draft, request)
        cluster = store.stage(draft.text.encode()) if draft.replaces else ""
        warnings = list(draft.warnings)
        if not is_rollback:
            warnings += await self._operations.run_tests(draft.revision.pack, cluster)
        answers, states = await self._try_draft(change, draft, cluster, request)
        edited = [each.path for each in draft.services.changes]
        warnings += review_services(answers, edited, is_rollback=is_rollback)
        way_back = await self._services.way_back(head, draft.services.bundle, answers)
        new = replace(
            draft.revision,
            by=self._operations.author(request),
            comment=request.comment,
            confirm_s=request.confirm_s,
            services=draft.services.bundle,
            services_back=way_back.bundle,
        )
        if draft.replaces:
            warnings += await asyncio.to_thread(migration_warnings, draft.text)
            warnings += await self._check_new_address(draft.config, states)
            differs = draft.replaces != draft.text or head.cluster in change.lost
            if differs or any(state.differs for state in states.values()):
                back = store.stage(draft.replaces.encode())
                new = replace(new, cluster=cluster, cluster_back=back, cluster_id=change.id)
        restart = [name for name, state in states.items() if state.restart]
        if new.confirm_s:
            new = replace(new, restart_s=RESTART_S * len(restart))
        # A rollback may be the way out of a failure.
        if restart and (new.confirm_s or not is_rollback):
            await self._check_restart(restart, states, draft.config)
        tried = {name: answer.facts for name, answer in answers.items()}
        if not is_rollback:
            await self._operations.admit(tried, dry_run=request.dry_run)
        history = change.extend(head, new, draft.own, tried)
        warnings += dict.fromkeys(text for facts in tried.values() for text in facts.warnings)
        return RevisionResult(
            Decision(head.step + 1, change.id, history),
            changed=change.unchanged != set(tried),
            changes=[each._asdict() for each in (*changes, *draft.services.changes)],
            restart=restart,
            nodes=dict.fromkeys(states, NodeProgress("taking")),
            warnings=warnings + draft.services.warnings + way_back.warnings,
            members=[] if draft.replaces else self._peers.names,
            replaced=[file for answer in answers.values() for file in answer.replaced],
            readmitted=draft.services.readmitted,
        )

    async def _cluster_changes(
        self, head: Decision, draft: Draft, request: ConfigRequest
    ) -> list[ConfigChange]:
        """Return how a draft changes cluster.yaml. Raises RefusedError if it cannot do so now."""
        if not draft.replaces:
            return []
        file = draft.revision.cluster_file
        if file and (problem := write_access_problem(Path(file), draft.config)):
            raise RefusedError(f"{problem} {UNCHANGED}")
        old = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), draft.replaces)
        changes = compare_configs(old, draft.config)
        if refused := [f"{c.text}: {c.reason}" for c in changes if c.effect is Effect.REFUSED]:
            raise RefusedError("\n".join(refused) + f" {UNCHANGED}")
        if request.confirm_s and self._cluster.lacks(head.cluster_id):
            raise RefusedError(f"{self._node} has not taken the last revision yet {UNCHANGED}")
        if request.verb != "rollback":
            require_undoable(old, draft.config, draft.services)
        return list(changes)

    async def _try_draft(
        self, change: RevisionChange, draft: Draft, cluster: str, request: ConfigRequest
    ) -> tuple[dict[str, PolicyAnswer], dict[str, ClusterState]]:
        """Return the gateways' answers to a test, and what each node needs for the draft.

        `cluster` names the stored cluster.yaml. A draft without one needs no witness.
        """
        pack = draft.revision.pack
        if not cluster:
            tested = await change.ask_present(TryPack(pack))
            return tested, dict.fromkeys(tested, ClusterState())
        test = TryRevision(pack, cluster, bool(request.confirm_s), draft.services.bundle)
        answers, witnesses = await asyncio.gather(
            change.ask_present(test), self._ask_witnesses(draft, request), return_exceptions=True
        )
        if isinstance(answers, BaseException):
            raise answers
        if isinstance(witnesses, BaseException):
            raise witnesses
        states = {name: answer.cluster for name, answer in answers.items()}
        return answers, states | {name: answer.cluster for name, answer in witnesses.items()}

    async def _check_new_address(self, new: ClusterConfig, present: Collection[str]) -> list[str]:
        """Return the warnings about a node that changes its link address. Raises RefusedError."""
        name = readdressed_node(self._peers.config, new)
        if not name:
            return []
        await self._require_spared(name)
        return [] if name in present else absence_warnings(self._peers.config, new, name)

    async def _ask_witnesses(
        self, draft: Draft, request: ConfigRequest
    ) -> dict[str, WitnessAnswer]:
        """Have each witness that runs check its part. Raises RefusedError unless all succeed."""
        manager = self._manager
        answers = {}
        until = manager.now() + GATHER_S
        for name in (name for name in self._witnesses if name not in request.without):
            while True:
                on_trial = bool(request.confirm_s)
                if answer := await self._client.check(name, draft.text, on_trial=on_trial):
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
                    await self._merge.advance(await self._drafts.text_of(self._gateway.head, None))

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
        text = await self._drafts.text_of(head, None)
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


def _with_directory(error: str, request: ConfigRequest) -> str:
    """Return an error with the whole path of an applied policy, which its pack does not have."""
    if not request.is_policy:
        return error
    packed_name = rf"(?<!\S){re.escape(Path(request.file).name)}(?=:)"
    return re.sub(packed_name, lambda _: request.file, error)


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
