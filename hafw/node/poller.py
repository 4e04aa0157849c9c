"""Poll the main daemons on every tick, and send this node's report to the other nodes. Shell.

Building the report costs more than the polls. So it is rebuilt only when something that it depends
on has changed, and otherwise every `REBUILD_S`. In between, the last report is sent again with new
traffic figures.
"""

from __future__ import annotations

import asyncio
import time

import structlog
from msgspec.structs import replace

from cluster.raft.state_machine import find_member
from hafw.base.ipc.messages import LeasedStatus, RaftStatus, SyncdStatus
from hafw.config.model import ClusterConfig
from hafw.features.drills.components import DrillScheduler
from hafw.features.membership.components import RaftRelay
from hafw.features.ruleset.manager import PolicyManager
from hafw.features.tunnels.endpoints import EndpointTable, from_holder
from hafw.node.own_status import StatusCollector
from hafw.revisions.manager import RevisionManager
from hafw.runtime.children import Children
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.daemons import DaemonAnswers, DaemonClients
from hafw.runtime.component import (
    ON_TICK,
    LeasedPolled,
    NextPass,
    NodeEvent,
    PolicyChecked,
    Publish,
    Reconciler,
    RestartAnnounced,
)
from hafw.status.departure import automatic_move_refusals
from hafw.status.facts import PeerReportFacts, raft_state
from hafw.status.gather import read_traffic
from hafw.status.log_events import ConditionLog, MoveLog
from hafw.status.model import ProblemRow
from hafw.status.report import NodeReport
from hafw.status.report_rows import fast_path_report, round_trips_report
from hafw.status.reporter import ReportExchange
from hafw.status.rows import assess_node
from hafw.status.weights import WeightTracker

REPORT_S = 3.5
"""The time between two reports. Plus one tick, it is below `cluster.raft.reports.SILENT_S`."""
REBUILD_S = 20.0
WEIGHTS_PAUSE_S = 0.01
"""The pause after each group's weights: a Unix socket may queue fewer datagrams than that."""


def status_fingerprint(
    answer: LeasedStatus | SyncdStatus | RaftStatus | Unavailable | None,
) -> object:
    """Return a comparable value of those parts of a daemon's status that peers must learn at once.

    The value stays equal while the cluster is at rest. Pure.
    """
    match answer:
        case LeasedStatus():
            return (
                answer.pid,
                answer.alarms,
                answer.unfit,
                answer.may_vote,
                answer.voters,
                [(group.active, group.holder_id, group.epoch) for group in answer.groups],
                [
                    (p.alive, [(link.alive, link.returns) for link in p.links])
                    for p in answer.peers
                ],
            )
        case SyncdStatus():
            return (
                answer.pid, answer.alarms, answer.seals_key, answer.opens_keys,
                [(group.synced, group.reason, group.stale) for group in answer.groups],
                [(peer.lag_deltas, peer.seals_key, peer.opens_keys) for peer in answer.peers],
            )  # fmt: skip
        case RaftStatus():
            return answer.pid, answer.alarms, answer.digest
        case None:
            return None
    return object()  # Equal to nothing: why a daemon does not answer is examined every time.


class DaemonPoller(Reconciler):
    """The component that polls the main daemons, passes their answers on and sends the report."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        status: StatusCollector,
        daemons: DaemonClients,
        children: Children,
        policy: PolicyManager,
        revisions: RevisionManager,
        relay: RaftRelay,
        reporter: ReportExchange,
        drills: DrillScheduler,
        weights: WeightTracker,
        endpoints: EndpointTable,
        publish: Publish,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._config = config
        self._node = node
        self._status = status
        self._daemons = daemons
        self._children = children
        self._policy = policy
        self._revisions = revisions
        self._relay = relay
        self._reporter = reporter
        self._drills = drills
        self._weights = weights
        self._endpoints = endpoints
        self._publish = publish
        self._is_gateway = config.nodes[node].role == "gateway"
        # Shares of flows and the peers of tunnels must be current in every report.
        self._always_rebuild = bool(weights.groups) or any(
            device.group for device in config.devices.values()
        )
        self._log = log
        self._moves = MoveLog(config, node)
        self._conditions = ConditionLog(now=time.monotonic())
        self._problems: list[ProblemRow] = []
        self._report = NodeReport(node)
        self._built_from: object = None
        self._polled_policy = policy.record
        self._send_at = self._rebuild_at = 0.0

    def on_event(self, event: NodeEvent) -> None:
        """Report a new policy at once, and note the absence of a node that restarts."""
        if isinstance(event, PolicyChecked) and self._policy.record is not self._polled_policy:
            self.wake()
        if isinstance(event, RestartAnnounced):
            self._conditions.expect_absence(event.node, now=time.monotonic())

    async def reconcile(self) -> NextPass:
        """Poll the daemons, and send the node's report if it has changed or is due."""
        begun = time.monotonic()
        self._polled_policy = self._policy.record
        answers = await self._poll()
        self._daemons.remember(answers, asked_at=begun)
        await self._reporter.read_host_if_due()
        inputs = (*map(status_fingerprint, answers), self._own_fingerprint())
        if self._always_rebuild or inputs != self._built_from or begun >= self._rebuild_at:
            facts = self._status.facts_of(*answers)
            self._report, self._problems = assess_node(self._config, facts)
            # Rebuild on every tick while there is a problem, so that its end is known at once.
            self._built_from = None if self._report.problem_count else inputs
            self._rebuild_at = begun + REBUILD_S
            await self._send(self._report, answers.raft)
        elif begun >= self._send_at:
            traffic = read_traffic(self._config, self._node)
            fast_path = fast_path_report(answers.syncd)
            trips_ms = round_trips_report(self._config, answers.leased)
            report = replace(
                self._report, traffic=traffic, fast_path=fast_path, round_trips_ms=trips_ms
            )
            await self._send(report, answers.raft)
        self._log_changes(answers)
        return ON_TICK

    def _log_changes(self, answers: DaemonAnswers) -> None:
        """Log the conditions that have begun or ended, and the groups that have moved."""
        now = time.monotonic()
        events = self._conditions.update(self._problems, now=now)
        if isinstance(answers.leased, LeasedStatus):
            raft = answers.raft if isinstance(answers.raft, RaftStatus) else None
            events += self._moves.update(answers.leased, raft, now=now)
        for level, event, facts in events:
            getattr(self._log, level)(event, **facts)

    def _own_fingerprint(self) -> object:
        """Return a comparable value of those parts of hafwd's state that the report shows."""
        policy = self._policy
        return (
            self._status.alarms(), self._reporter.host, [*self._drills.summary],
            self._revisions.gateway.error, self._status.attraction.states(),
            self._status.evidence(),
            policy.record, policy.loading, policy.in_force, policy.failures, policy.failed_file,
        )  # fmt: skip

    async def _poll(self) -> DaemonAnswers:
        """Ask each main daemon for its status, and pass the answers to the components."""
        daemons = self._daemons
        children = self._children
        leased = await daemons.client.ask_leased_async()
        daemons.leased = None if isinstance(leased, Unavailable) else leased
        self._publish(LeasedPolled(daemons.leased))
        raft = await daemons.raft.status_async()
        if self._is_gateway:
            await self._revisions.on_daemons_polled(daemons.leased, raft)
        if not isinstance(leased, Unavailable):
            children.record_answer("leased")
        if not isinstance(raft, Unavailable):
            children.record_answer("raftd")
            if not isinstance(leased, Unavailable):
                if not self._send_at:  # A new hafwd has not read its peers' reports yet.
                    await self._reporter.receive()
                self._relay.unattractive = self._status.attraction.obstacles()
                self._relay.mover.obstacles = self._move_refusals(leased, raft)
                await self._relay.on_daemons_polled(leased, raft)
        elif not isinstance(leased, Unavailable):
            await self._relay.on_leased_polled(leased)
        syncd = await daemons.ask_syncd()
        if isinstance(syncd, SyncdStatus):
            children.record_answer("syncd")
        return DaemonAnswers(leased, syncd, raft)

    def _move_refusals(self, leased: LeasedStatus, raft: RaftStatus) -> dict[tuple[str, str], str]:
        """Return why hafwd must not move a group that may be due to leave, by group and target."""
        state = raft_state(raft)
        own = find_member(state, self._node)
        is_leaving = own is not None and (own.state != "online" or own.votes == "no")
        held = {group.group for group in leased.groups if group.active}
        groups = [
            group.name
            for group in state.groups
            if group.index in held
            if is_leaving or (group.preempt and group.ranked[0] != self._node)
        ]
        if not groups:
            return {}
        heard = [PeerReportFacts(self._report, 0.0), *self._reporter.peer_reports()]
        return automatic_move_refusals(self._config, heard, groups, is_failback=not is_leaving)

    async def _send(self, report: NodeReport, raft: RaftStatus | Unavailable) -> None:
        """Send this node's status to its peers, and take endpoints and weights from theirs."""
        self._send_at = time.monotonic() + REPORT_S
        if not isinstance(raft, Unavailable):
            await self._reporter.send(replace(report, endpoints=self._endpoints.told()))
            groups = self._daemons.leased.groups if self._daemons.leased else []
            holders = {group.group: group.holder_id for group in groups}
            for peer in self._reporter.peer_reports():
                sender = peer.report.node
                endpoints = peer.report.endpoints
                self._endpoints.heard(from_holder(self._config, holders, sender, endpoints))
        if self._weights.groups:
            await self._update_weights(report, raft)

    async def _update_weights(self, report: NodeReport, raft: RaftStatus | Unavailable) -> None:
        """Compute each gateway's share of the balanced groups, and tell hafw-syncd."""
        weights = self._weights
        policy = self._policy
        if not isinstance(raft, Unavailable):
            await asyncio.to_thread(weights.learn, raft)
        if self._daemons.has_syncd:
            weights.compare(report, self._reporter.peer_reports(), now=time.monotonic())
            for message in weights.messages(policy.least_packets, policy.flows_stay):
                self._daemons.client.tell_weights(message)
                await asyncio.sleep(WEIGHTS_PAUSE_S)
