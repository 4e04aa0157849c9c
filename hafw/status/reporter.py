"""Exchange node reports with the other nodes, and read the facts about this host. Shell.

hafwd gives its report (`hafw.node.poller`) to hafw-raftd, which decides when to send it
(`cluster.raft.reports`). The answer carries the other nodes' reports. Without hafw-raftd, the
known reports only grow old.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from msgspec.structs import replace

from hafw.base.ipc.messages import ReportsReply, ReportsRequest
from hafw.config.model import ClusterConfig
from hafw.kernel.counters import conntrack_size
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.raft import RaftClient
from hafw.runtime.component import (
    Component,
)
from hafw.status.facts import HostFacts, PeerReportFacts
from hafw.status.host import HostReader
from hafw.status.model import Serving
from hafw.status.peer_report import accept_report
from hafw.status.report import NodeReport, change_checksum, encode_report

HOST_S = 5.0
"""The shortest time between two reads of the host's routes and sysctls."""
HOST_SHARE = 200
"""The pause is also at least this multiple of the last read's CPU time, as there may be a million
routes. Elapsed time would be far longer on a busy machine, and a fixed problem would linger.
"""


class ReportExchange(Component):
    """The component that sends this node's report, stores the peers' reports and reads host
    facts.
    """

    def __init__(
        self, config: ClusterConfig, config_file: Path, node: str, raft: RaftClient
    ) -> None:
        self._config = config
        self._node = node
        self._raft = raft
        self._reader = HostReader(config, config_file, node)
        self._host_due = 0.0
        self.host = HostFacts()
        self.serving: Serving = {}
        """The latest result of `hafw.node.serving`."""
        self.conntrack_peak = 0
        self.receipts: list[int] = []
        """The receipts of notifications, which go out with the next report."""
        self.refused = 0
        """The number of reports that were malformed, or that named another node than their
        sender.
        """
        self._numbers: dict[int, int] = {}
        self._peer_reports: dict[int, tuple[NodeReport, float]] = {}
        """The last report of each node, and when it was made."""

    def counters(self) -> dict[str, int]:
        """Return the peak of conntrack entries, and the number of invalid reports."""
        return {"conntrack_peak": self.conntrack_peak, "reports_refused": self.refused}

    async def read_host_if_due(self) -> None:
        """Update `host` with the machine's routes and sysctls, if the last read is old enough."""
        if time.monotonic() >= self._host_due:
            self.host, cpu_s = await asyncio.to_thread(self._read_host)
            self._host_due = time.monotonic() + max(HOST_S, HOST_SHARE * cpu_s)

    def _read_host(self) -> tuple[HostFacts, float]:
        """Read the host facts and update the conntrack peak; also return the CPU time this
        took.
        """
        begun = time.thread_time()
        self.conntrack_peak = max(self.conntrack_peak, conntrack_size("count") or 0)
        return self._reader.read(), time.thread_time() - begun

    async def send(self, report: NodeReport) -> None:
        """Give this node's report to hafw-raftd, and store the new reports of the other nodes."""
        report = replace(report, receipts=self.receipts)
        await self._exchange(
            ReportsRequest(encode_report(report), change_checksum(report), self._numbers)
        )

    async def receive(self) -> None:
        """Fetch the other nodes' new reports from hafw-raftd, and store them."""
        await self._exchange(ReportsRequest(have=self._numbers))

    async def _exchange(self, request: ReportsRequest) -> None:
        """Send a request for reports to hafw-raftd, and store the reports in its answer."""
        answer = await self._raft.reports_async(request)
        if not isinstance(answer, Unavailable):
            self._store_reports(answer, time.monotonic())

    def peer_reports(self) -> list[PeerReportFacts]:
        """Return the latest report of each other node, with its age."""
        now = time.monotonic()
        return [
            PeerReportFacts(report, (now - received_at) * 1e3)
            for report, received_at in self._peer_reports.values()
        ]

    def relay_peers(self) -> list[str]:
        """Return the peers that have reported that they answer the relay's probes."""
        reports = (report for report, _ in self._peer_reports.values())
        return [report.node for report in reports if report.answers_relay_probes]

    def _store_reports(self, answer: ReportsReply, now: float) -> None:
        """Validate and store the peers' reports that are new in hafw-raftd's answer."""
        peers = {node.id for name, node in self._config.nodes.items() if name != self._node}
        for received in answer.reports:
            if received.node_id not in peers or received.number == self._numbers.get(
                received.node_id
            ):
                continue
            self._numbers[received.node_id] = received.number
            report = accept_report(self._config, received.node_id, received.report)
            if report is None:  # The peer has restarted, so its old report is void.
                self._peer_reports.pop(received.node_id, None)
                self.refused += bool(received.report)
            else:
                self._peer_reports[received.node_id] = (
                    report,
                    now - max(received.age_ms, 0.0) / 1e3,
                )
