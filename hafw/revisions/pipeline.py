"""The one way from a request to a decision, for every apply and rollback (ADR 0003). Shell.

    draft ──► tests on the nodes ──► risks and preview ──► consent ──► decision

A local revision takes the same steps on one node, and its decision is offered to nobody.
`hafw.revisions.leader` sees a decision through.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from pathlib import Path
from typing import Protocol

from msgspec.structs import replace

from hafw.base.errors import RefusedError
from hafw.config.changes import ConfigChange, Effect, compare_configs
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
from hafw.revisions.local import LocalDecision
from hafw.revisions.manager import RevisionManager
from hafw.revisions.operations import RevisionOperations
from hafw.revisions.readdress import absence_warnings, why_not_spared
from hafw.revisions.result import NodeProgress, RevisionResult
from hafw.revisions.risks import RiskFinder
from hafw.revisions.service_plan import ServicePlanner, require_undoable
from hafw.revisions.service_review import review_services
from hafw.revisions.witness import WitnessAnswer, WitnessClient
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.peers import GatewayPeers

POLL_S = 0.2
RESTART_S = 180.0
"""The time that a trial gets for the restart of each node."""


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

    @property
    def pending(self) -> tuple[str, ...]:
        """The nodes that are still to restart, in their order."""


class Restarts(Protocol):
    """The means to restart nodes one at a time: `hafw.node.restart.manager.RestartManager`."""

    @property
    def roll(self) -> RollState | None:
        """The newest rolling restart that this gateway has led since its boot."""

    async def start(
        self, nodes: Collection[str], *, why: str, key: str = "", dry_run: bool = False,
        new: ClusterConfig | None = None,
    ) -> RollState:  # fmt: skip
        """Check and begin a rolling restart, once for each `key`. Raises HafwError."""


class RevisionPipeline:
    """The steps up to a decision. Without `restarts` there is no hafwd, and requests are local."""

    def __init__(
        self,
        manager: RevisionManager,
        peers: GatewayPeers,
        operations: RevisionOperations,
        cluster: ClusterFollower,
        restarts: Restarts | None,
    ) -> None:
        self._manager = manager
        self._peers = peers
        self._operations = operations
        self._cluster = cluster
        self._restarts = restarts
        self._gateway = manager.gateway
        self._node = peers.paths.node
        self._witnesses = [name for name in peers.config.nodes if name not in peers.names]
        self._client = WitnessClient(cluster, peers.channel)
        self.services = ServicePlanner(manager, peers)
        self.drafts = DraftReader(manager, peers, operations, cluster, self.services)
        self.local = LocalDecision(manager, peers, cluster)
        self._risks = RiskFinder(manager, peers, operations.policy)

    async def change(self, request: ConfigRequest) -> RevisionResult:
        """Apply, confirm or roll back a revision, up to the decision."""
        change = self._operations.begin(request)
        if request.local and (request.confirm_s or request.without or request.verb == "confirm"):
            raise RefusedError(f"a local revision has no trial, and no other node {UNCHANGED}")
        if not (request.local or self._peers.channel.has_keys):
            raise RefusedError(f"sync.key or raft.key is missing {UNCHANGED}")
        # The end of a trial spreads. So it is local only if no hafwd could tell the others.
        if self._operations.ends_trial(request) and not (request.local and self._cluster.in_hafwd):
            return await self._end_trial(change, request)
        return await self._revise(change, request)

    async def preview(self, request: ConfigRequest) -> RevisionResult:
        """Count the connections that files or an earlier revision would end. Raises HafwError."""
        head = self._gateway.head
        verb = "apply" if request.number is None else "rollback"
        draft = await self.drafts.read(head, replace(request, verb=verb, force=True), set())
        request = replace(request, dry_run=False)  # hafwctl says the meaning itself.
        preview = await self._risks.preview(self._operations.begin(request), request, draft)
        return RevisionResult(head, would_end=preview.rows, warnings=preview.warnings)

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
        change.lost = await self.drafts.lost_files(head)
        draft = await self.drafts.read(head, request, change.lost)
        finding = asyncio.create_task(self._risks.of_draft(change, head, draft, request))
        try:
            if request.local:
                plan = await self._plan_locally(head, draft, request)
            else:
                plan = await self._plan(change, head, draft, request)
            risks = await finding if plan.changed and draft.revision.pack else []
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
        has_consent = request.may_restart or request.local or not needs_consent
        has_consent &= set(risks).issubset(request.accepted)
        if request.dry_run or not has_consent:
            return plan
        if request.local:  # Even the same files are taken, in case that their load has failed.
            return await self.local.decide(plan, draft, change.flows)
        if not plan.changed:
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
        warnings = await self._run_tests(draft, cluster, request)
        answers, states = await self._try_draft(change, draft, cluster, request)
        edited = [each.path for each in draft.services.changes]
        warnings += review_services(answers, edited, is_rollback=is_rollback)
        way_back = await self.services.way_back(head, draft.services.bundle, answers)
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
            restart = await self._check_restart(restart, states, draft.config)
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

    async def _plan_locally(
        self, head: Decision, draft: Draft, request: ConfigRequest
    ) -> RevisionResult:
        """Test a draft on this node, and return what taking it there would change."""
        if self._node not in draft.config.nodes:
            raise RefusedError(f"the revision has no node {self._node} {UNCHANGED}")
        changes = await self._cluster_changes(head, draft, request)
        cluster = self._manager.store.stage(draft.text.encode())
        if problems := await self._cluster.obstacles(draft.config, is_local=True):
            raise RefusedError("\n".join(problems) + f" {UNCHANGED}")
        warnings = list(draft.warnings)
        if pack := draft.revision.pack:
            warnings = await self._run_tests(draft, cluster, request)
            try:
                facts = await self._manager.try_together(
                    pack, cluster, draft.config, is_local=True
                )
            except RefusedError as error:
                raise RefusedError(f"{error} {UNCHANGED}") from None
            if request.verb != "rollback":
                await self._operations.admit({self._node: facts}, dry_run=request.dry_run)
            warnings += facts.warnings
        return self.local.plan(head, draft, changes, warnings)

    async def _run_tests(self, draft: Draft, cluster: str, request: ConfigRequest) -> list[str]:
        """Run the tests of a new policy, and return the draft's warnings with theirs."""
        if request.verb == "rollback":
            return list(draft.warnings)
        return [*draft.warnings, *await self._operations.run_tests(draft.revision.pack, cluster)]

    async def _cluster_changes(
        self, head: Decision, draft: Draft, request: ConfigRequest
    ) -> list[ConfigChange]:
        """Return how a draft changes cluster.yaml. Raises RefusedError if it cannot do so now."""
        if not draft.replaces:
            return []
        file = draft.revision.cluster_file
        if (
            file
            and draft.revision.pack
            and (problem := write_access_problem(Path(file), draft.config))
        ):
            raise RefusedError(f"{problem} {UNCHANGED}")
        old = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), draft.replaces)
        changes = compare_configs(old, draft.config)
        if request.local and self.local.is_node_stopped:
            return list(changes)
        if refused := [f"{c.text}: {c.reason}" for c in changes if c.effect is Effect.REFUSED]:
            raise RefusedError("\n".join(refused) + f" {UNCHANGED}")
        if request.confirm_s and self._cluster.lacks(head.cluster_id):
            raise RefusedError(f"{self._node} has not taken the last revision yet {UNCHANGED}")
        if request.verb != "rollback" and not request.local:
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
    ) -> list[str]:
        """Return the order of these nodes' restarts. Raise RefusedError if they cannot begin."""
        staying = [name for name in self._peers.config.nodes if name in new.nodes]
        if away := [name for name in staying if name not in present]:
            raise RefusedError(
                f"the revision needs a restart of every node, and {' and '.join(away)} does not "
                f"take part {UNCHANGED}"
            )
        assert self._restarts is not None
        roll = await self._restarts.start(restart, why="a revision", dry_run=True, new=new)
        return [name for name in roll.pending if name in restart]

    async def _require_spared(self, name: str) -> None:
        """Raise RefusedError unless traffic continues while a node changes its link address."""
        until = self._manager.now() + GATHER_S  # The status may be older than a drain.
        while reason := why_not_spared(self._peers.config, name, self._peers.leased):
            if self._manager.now() >= until:
                raise RefusedError(
                    f"the new address cuts {name} off for a moment, and {reason} {UNCHANGED}"
                )
            await self._manager.sleep(POLL_S)


def _with_directory(error: str, request: ConfigRequest) -> str:
    """Return an error with the whole path of an applied policy, which its pack does not have."""
    if not request.is_policy:
        return error
    packed_name = rf"(?<!\S){re.escape(Path(request.file).name)}(?=:)"
    return re.sub(packed_name, lambda _: request.file, error)
