"""Decide on a tested revision for one node, and offer it to nobody (ADR 0003). Shell.

Writing one file is the decision. A running hafwd takes the revision at once if no daemon must
restart for it. Otherwise the next hafwd finds the file.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from hafw.base.errors import RefusedError, StateError
from hafw.base.process.instance import running_pid
from hafw.config.changes import ConfigChange, Effect
from hafw.config.running import recorded_config
from hafw.ledger.cluster_text import read_record, waiting_revision
from hafw.ledger.decisions import Decision, FlowOptions
from hafw.ledger.revisions import running_policy, store_local_revision
from hafw.revisions.changes import UNCHANGED
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.drafts import Draft
from hafw.revisions.manager import RevisionManager
from hafw.revisions.result import NodeProgress, RevisionResult
from hafw.revisions.switch import switch_obstacle
from hafw.runtime.peers import GatewayPeers


class LocalDecision:
    """The last steps of the pipeline for a local revision."""

    def __init__(
        self, manager: RevisionManager, peers: GatewayPeers, cluster: ClusterFollower
    ) -> None:
        self._manager = manager
        self._cluster = cluster
        self._config = peers.config
        self._paths = peers.paths

    @property
    def is_node_stopped(self) -> bool:
        """True if no daemon runs, so that the node can take what nodes must not differ in."""
        return not any(running_pid(self._paths, daemon) for daemon in ("hafwd", "leased"))

    def plan(
        self, head: Decision, draft: Draft, changes: Sequence[ConfigChange], warnings: list[str]
    ) -> RevisionResult:
        """Return what a tested draft would change on this node."""
        paths = self._paths
        for change in changes:
            if change.effect is Effect.REFUSED:
                advice = "do not start hafwd while any node runs without this change"
                warnings = [*warnings, f"{change.text}: {advice}"]
        if any(service.files or service.node_files for service in draft.config.services.values()):
            warnings = [*warnings, "a local change leaves the services' files as they are"]
        record = read_record(paths)
        is_same = (
            record is not None
            and (record.text, running_policy(paths)) == (draft.text, self._pack(draft))
            and not (record.next_id or waiting_revision(paths))
        )
        is_taken_now = self._cluster.in_hafwd and self._is_live(draft)
        return RevisionResult(
            head,
            changed=not is_same,
            changes=[change._asdict() for change in changes],
            restart=[] if is_taken_now else [paths.node],
            nodes={paths.node: NodeProgress("taking" if is_taken_now else "restart")},
            warnings=warnings,
        )

    async def decide(
        self, plan: RevisionResult, draft: Draft, flows: FlowOptions
    ) -> RevisionResult:
        """Store a planned revision, and begin to take it if that is possible. Raises HafwError."""
        if self._manager.gateway.head.rank != plan.head.rank:
            raise RefusedError(f"another revision has come in between {UNCHANGED}; try again")
        policy = self._pack(draft)
        try:
            store_local_revision(
                self._paths, draft.text, policy, is_live=self._is_live(draft), flows=flows
            )
        except StateError as error:
            waiting = waiting_revision(self._paths)
            if not waiting or (waiting.text, waiting.policy) != (draft.text, policy):
                raise
            warning = f"{error}, so the change does not survive a reboot"
            plan = replace(plan, warnings=[*plan.warnings, warning])
        if not plan.restart:
            await self._manager.take_local()
        return replace(plan, decided=True)

    def progress(self) -> RevisionResult:
        """Return how far this node is with its local revision."""
        gateway = self._manager.gateway
        waiting = self._cluster.state().waiting
        progress = NodeProgress("taken")
        if waiting_revision(self._paths):
            progress = NodeProgress("taking", "its hafwd has not switched yet")
        elif gateway.error:
            progress = NodeProgress("failed", gateway.error)
        elif gateway.behind:
            progress = NodeProgress("taking", "it is loading the revision")
        elif waiting and recorded_config(self._paths, "hafwd") != self._config:
            progress = NodeProgress("taking", f"it waits for {waiting}")
        return RevisionResult(gateway.head, nodes={self._paths.node: progress})

    def _pack(self, draft: Draft) -> bytes:
        """Return a draft's policy, or nothing for a witness. Raises StateError."""
        name = draft.revision.pack
        pack = self._manager.store.pack(name) if name else b""
        if pack is None:
            raise StateError(f"the tested policy is no longer stored {UNCHANGED}")
        return pack

    def _is_live(self, draft: Draft) -> bool:
        """Return True if the running daemons can take a draft's cluster.yaml."""
        running = recorded_config(self._paths, "hafwd") or self._config
        return not switch_obstacle(running, draft.config, self._paths)
