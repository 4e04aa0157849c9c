"""Collect the facts about this node for the API, the metrics and the node's report. Shell."""

from __future__ import annotations

import asyncio
import os
import time

from msgspec.structs import replace

from hafw.base.conditions import Condition, Severity
from hafw.base.ipc.messages import LeasedStatus, LeaseLengthStatus, RaftStatus, SyncdStatus
from hafw.base.needs import NeedEvidence
from hafw.base.paths import NodePaths
from hafw.base.process.instance import process_state
from hafw.config.model import ClusterConfig
from hafw.features.drills.components import DrillScheduler
from hafw.features.network.attraction import AttractionMonitor
from hafw.revisions.manager import RevisionManager
from hafw.runtime.children import Children
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.daemons import DaemonClients
from hafw.runtime.component import Components
from hafw.runtime.supervisor import ChildState
from hafw.status.facts import DaemonFacts, NodeFacts
from hafw.status.gather import (
    SYNC_DISABLED,
    daemon_facts,
    now_ns,
    read_devices,
    read_gates,
    read_traffic,
)
from hafw.status.reporter import ReportExchange
from hafw.status.weights import WeightTracker

LENGTH_S = 30.0
"""For how long frequent callers get the same reason for a lease that has not changed."""


class StatusCollector:
    """The builder of this node's `NodeFacts`, from the daemons' answers and hafwd's own state."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        components: Components,
        children: Children,
        daemons: DaemonClients,
        revisions: RevisionManager,
        reporter: ReportExchange,
        drills: DrillScheduler,
        weights: WeightTracker,
        attraction: AttractionMonitor,
    ) -> None:
        self.attraction = attraction
        self._config = config
        self._paths = paths
        self._components = components
        self._node = paths.node
        self._is_gateway = config.nodes[paths.node].role == "gateway"
        self._children = children
        self._daemons = daemons
        self._revisions = revisions
        self._reporter = reporter
        self._drills = drills
        self._weights = weights
        self._length: LeaseLengthStatus | None = None
        self._length_until = 0.0
        self._asked_lease_ms: float | None = None

    def alarms(self) -> list[Condition]:
        """Return the failures and warnings of all components, without the notes."""
        return [
            condition
            for condition in self._components.conditions()
            if condition.severity is not Severity.NOTE
        ]

    def evidence(self) -> list[NeedEvidence]:
        """Return what the components have seen of the things that hosts need."""
        return self._components.evidence()

    def summary(self) -> str:
        """Return the node's role and its number of alarms, in one line for `systemctl status`."""
        leased = self._daemons.leased
        if not self._is_gateway:
            role = "witness"
        elif leased is None:
            started = self._children.report("leased").pid is not None
            role = "starts" if started else "does not forward yet"
        else:
            names = {group.index: name for name, group in self._config.groups.items()}
            active = [
                names.get(group.group, str(group.group)) for group in leased.groups if group.active
            ]
            role = f"ACTIVE for {', '.join(active)}" if active else "BACKUP"
        alarms = len(self.alarms())
        return f"{role}; see hafwctl status ({alarms} alarms)" if alarms else role

    async def full_facts(self) -> NodeFacts:
        """Return fresh facts, including the costly ones: the devices and the policy files."""
        facts = await self._fresh_facts()
        return replace(
            facts,
            conditions=facts.conditions + await self._revisions.full_notes(),
            devices=read_devices(self._config, self._node, self._paths),
        )

    async def recent_facts(self) -> NodeFacts:
        """Return facts from the latest poll, so that frequent callers do not load the daemons.

        The daemons are asked again if the poll is old, a gate has opened or closed since, or the
        length of the lease has changed.
        """
        if (answers := self._daemons.recent()) is not None:
            facts = self.facts_of(*answers)
            gates = facts.gates or {}
            groups = facts.leased.groups if facts.leased else []
            opened = {index for index, gate in gates.items() if gate.announce_ns > facts.now_ns}
            active = {group.group for group in groups if group.active}
            if opened == active and self._knows_length(facts.leased):
                return replace(facts, lease_length=self._length)
        return await self._fresh_facts()

    def _knows_length(self, leased: LeasedStatus | None) -> bool:
        """Return True if the last answer about the length of leases still fits this status."""
        if leased is None:
            return True
        return leased.lease_ms == self._asked_lease_ms and time.monotonic() < self._length_until

    async def _fresh_facts(self) -> NodeFacts:
        """Ask all main daemons at once, and return facts built from their answers."""
        with self._daemons.client.lease_length_asked() as take_length:
            leased, syncd, raft, _ = await asyncio.gather(
                self._daemons.client.ask_leased_async(),
                self._daemons.ask_syncd(),
                self._daemons.raft.status_async(),
                self._reporter.receive(),
            )
            self._length = take_length()
        self._length_until = time.monotonic() + LENGTH_S
        self._asked_lease_ms = None if isinstance(leased, Unavailable) else leased.lease_ms
        return replace(self.facts_of(leased, syncd, raft), lease_length=self._length)

    def facts_of(
        self,
        leased: LeasedStatus | Unavailable,
        syncd: SyncdStatus | Unavailable | None,
        raft: RaftStatus | Unavailable,
    ) -> NodeFacts:
        """Build the node's facts from the given answers of its daemons.

        The devices are left out: reading them is costly, and hafw-leased reports their faults.
        """
        own = process_state(os.getpid())
        up_s = None if own is None else own[1]
        exits = self._children.own_exits.count
        daemons = [DaemonFacts("hafwd", "up", os.getpid(), up_s, exits=exits)]
        daemons.append(self._child_facts("leased", leased))
        if self._is_gateway:
            has_syncd = self._daemons.has_syncd
            daemons.append(self._child_facts("syncd", syncd) if has_syncd else SYNC_DISABLED)
        daemons.append(self._child_facts("raftd", raft))
        policy = self._revisions.facts() if self._is_gateway else None
        alarms: list[Condition] = []
        return NodeFacts(
            node=self._node,
            now_ns=now_ns(),
            assembled_by="hafwd",
            daemons=daemons,
            leased=None if isinstance(leased, Unavailable) else leased,
            syncd=None if isinstance(syncd, Unavailable) else syncd,
            raft=None if isinstance(raft, Unavailable) else raft,
            gates=read_gates(self._config, self._node, self._paths, alarms),
            policy=policy,
            conditions=[*self._components.conditions(), *alarms],
            evidence=self.evidence(),
            counters=self._components.counters(),
            drills=self._drills.summary,
            host=replace(self._reporter.host, serving=self._reporter.serving),
            heard=self._reporter.peer_reports(),
            traffic=read_traffic(self._config, self._node),
            agreed=self._weights.state,
            unlike=self._weights.unlike,
            attraction=self.attraction.states(),
        )

    def _child_facts(self, name: str, answer: object) -> DaemonFacts:
        """Describe a child daemon from its process, its answer and the supervisor's state."""
        report = self._children.report(name)
        facts = daemon_facts(
            self._paths, name, answer, restarts=report.restarts, reason_down=report.last_exit
        )
        facts = replace(facts, exits=report.crashes)
        if report.state is ChildState.STOPPING and facts.state != "down":
            return replace(facts, state="stopping")
        return facts
