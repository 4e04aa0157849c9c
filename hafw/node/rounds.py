"""Once a second hafwd asks the other daemons: who hangs, and what should Raft and the other nodes
know of this one? Shell.

To judge the node for its report costs more than all the questions. So that is done when something
that the verdict rests on has changed (`said_by`), and else seldom; between, the last report is
repeated with new figures of traffic.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from msgspec.structs import replace

from hafw.messages import LeasedStatus, RaftStatus, SyncdStatus
from hafw.node.local.beat import beat
from hafw.node.local.client import Unavailable
from hafw.node.machine.endpoints import from_holder
from hafw.node.status.gather import read_traffic
from hafw.node.status.report import NodeReport
from hafw.node.status.rows import build_report
from hafw.node.supervisor import SetWanted

if TYPE_CHECKING:
    from hafw.node.node import Node

RECENT_S = 2.5
REPORT_S = 3.5
"""With the rest of a round, less than `cluster.raft.reports.SILENT_S`."""
JUDGE_S = 20.0
WEIGHTS_PAUSE_S = 0.01
"""Between two groups: a Unix socket may queue fewer datagrams than there are groups."""
RAFT_WAIT_S = 5.0
"""How long raftd leaves the CPU to what makes the node forward, at the start of hafwd."""

Said = tuple[
    LeasedStatus | Unavailable, SyncdStatus | Unavailable | None, RaftStatus | Unavailable
]


def said_by(answer: LeasedStatus | SyncdStatus | RaftStatus | Unavailable | None) -> object:
    """What the other nodes should learn at once: nothing that changes at rest. Pure."""
    match answer:
        case LeasedStatus():
            return (
                answer.pid, answer.alarms, answer.unfit, answer.may_vote, answer.voters,
                [(at.active, at.holder_id, at.epoch) for at in answer.groups],
                [(p.alive, [(at.alive, at.returns) for at in p.links]) for p in answer.peers],
            )  # fmt: skip
        case SyncdStatus():
            return (
                answer.pid, answer.alarms, answer.seals_key, answer.opens_keys,
                [(at.synced, at.reason, at.stale) for at in answer.groups],
                [(at.lag_deltas, at.seals_key, at.opens_keys) for at in answer.peers],
            )  # fmt: skip
        case RaftStatus():
            return answer.pid, answer.alarms, answer.digest
        case None:
            return None
    return object()  # Like nothing else: why it does not answer is looked at each time.


class Rounds:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._last: tuple[float, Said] | None = None
        self._reported: object = None
        self._judged = NodeReport(node.name)
        self._report_at = self._judge_at = 0.0
        self._raftd_at: float | None = time.monotonic() + RAFT_WAIT_S

    def recent(self) -> Said | None:
        """The last answers, unless a round is held up."""
        return self._last[1] if self._last and time.monotonic() < self._last[0] else None

    async def run(self) -> None:
        """Until cancelled."""
        node = self._node
        # Shares of flows and the peers of tunnels are wanted as they are now.
        eager = node.weights.groups or any(at.group for at in node.config.devices.values())
        while True:
            begun = time.monotonic()
            said = await self._ask()
            self._last = begun + RECENT_S, said
            node.classifiers.policy_changed()
            await node.reporter.look()
            signs = (*map(said_by, said), self._own_signs())
            if eager or signs != self._reported or begun >= self._judge_at:
                self._judged = build_report(node.config, node.answers.facts_of(*said))
                # The end of a problem is to be known at once, whatever it came of.
                self._reported = None if self._judged.problem_count else signs
                self._judge_at = begun + JUDGE_S
                await self._report(self._judged, said[2])
            elif begun >= self._report_at:
                traffic = read_traffic(node.config, node.name)
                await self._report(replace(self._judged, traffic=traffic), said[2])
            await beat()

    def _own_signs(self) -> object:
        node, policy = self._node, self._node.policy
        return (
            node.alarms(), node.reporter.host, [*node.drills.told], node.generations.gateway.error,
            policy.record, policy.loading, policy.in_force, policy.failures, policy.failed_file,
        )  # fmt: skip

    async def _ask(self) -> Said:
        node = self._node
        leased = await node.client.ask_leased_async()
        node.leased = None if isinstance(leased, Unavailable) else leased
        if self._raftd_at is not None and (node.leased or time.monotonic() >= self._raftd_at):
            self._raftd_at = None
            node.tell(SetWanted("raftd", wanted=True))
        raft = await node.raft.status_async()
        if node.is_gateway:
            await node.generations.look(node.leased, raft)
        if not isinstance(leased, Unavailable):
            node.answered("leased")
            node.keep_punctual(leased)
        if not isinstance(raft, Unavailable):
            node.answered("raftd")
            if not isinstance(leased, Unavailable):
                await node.relay.look(leased, raft)
        syncd = await node.client.ask_syncd_async() if node.wants_syncd else None
        if isinstance(syncd, SyncdStatus):
            node.answered("syncd")
        return leased, syncd, raft

    async def _report(self, report: NodeReport, raft: RaftStatus | Unavailable) -> None:
        node, self._report_at = self._node, time.monotonic() + REPORT_S
        if not isinstance(raft, Unavailable):
            await node.reporter.tell(replace(report, endpoints=node.tunnels.memory.told()))
            groups = node.leased.groups if node.leased else []
            holders = {group.group: group.holder_id for group in groups}
            for heard in node.reporter.heard():
                sender, endpoints = heard.report.node, heard.report.endpoints
                node.tunnels.memory.heard(from_holder(node.config, holders, sender, endpoints))
        if node.weights.groups:
            if not isinstance(raft, Unavailable):
                await asyncio.to_thread(node.weights.learn, raft)
            if node.wants_syncd:
                node.weights.compare(report, node.reporter.heard(), now=time.monotonic())
                for weights in node.weights.messages(
                    node.policy.least_packets, node.policy.flows_stay
                ):
                    node.client.tell_weights(weights)
                    await asyncio.sleep(WEIGHTS_PAUSE_S)
