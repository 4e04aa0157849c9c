"""Handle `hafwctl config` on a gateway, and keep witnesses current. Shell.

`hafw.revisions.pipeline` takes a request up to the decision. The request ends there, because
taking the revision may replace this very hafwd. The ledger names the decision that the gateway
leads, so whichever hafwd runs afterwards watches the nodes. It undoes the revision if one of
them fails, and starts the rolling restart if they need one. hafwctl only asks for the progress.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from hafw.base.errors import ConfigError, HafwError, RefusedError, StateError
from hafw.config.changes import Effect, compare_configs, overall_effect
from hafw.config.load import (
    parse_cluster,
)
from hafw.ledger.decisions import Decision, PolicyAnswer
from hafw.revisions.changes import (
    LOADED_S,
    UNCHANGED,
    join_errors,
)
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.exchange import ROUND_S
from hafw.revisions.manager import RevisionManager
from hafw.revisions.merge import OverruledMerge
from hafw.revisions.operations import RevisionOperations
from hafw.revisions.pipeline import Restarts, RevisionPipeline, RollState
from hafw.revisions.result import NodeProgress, RevisionResult
from hafw.revisions.witness import WitnessClient
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.component import ON_TICK, NextPass, Reconciler
from hafw.runtime.peers import GatewayPeers

POLL_S = 0.2
PROGRESS_S = 0.5
"""How long a request for the progress waits for the end of a revision that this gateway leads."""
AWAY_S = 5.0
"""A node is not waited for once neither answers nor heartbeats have come for this long."""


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
        self._pipeline = RevisionPipeline(manager, peers, operations, cluster, restarts)
        self._drafts = self._pipeline.drafts
        self._merge = OverruledMerge(manager, peers, operations, self._pipeline.services, log)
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
        if request.verb == "preview":
            result = await self._pipeline.preview(request)
        elif request.verb == "progress" and request.local:
            result = self._pipeline.local.progress()
        elif request.verb == "progress":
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
                result = await self._pipeline.change(request)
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
            if not gateway.head.last.undone:  # These nodes have answered a moment ago.
                self._last_sign |= dict.fromkeys(gateway.ledger.led_nodes, self._manager.now())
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
