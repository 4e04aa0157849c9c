"""Test when hafwd refreshes its report, and that it forgets the report of a restarted node."""

import asyncio
import time

from hafw.base.ipc.messages import ReceivedReport, ReportsReply
from hafw.lab.lab import Lab
from hafw.status.facts import HostFacts
from hafw.status.report import NodeReport, encode_report
from hafw.status.reporter import HOST_S, ReportExchange


class Raft:
    """A fake Raft client that returns the reports in `answer`."""

    def __init__(self):
        self.answer = []

    async def reports_async(self, _request):
        return ReportsReply(self.answer)


def test_what_a_restarted_node_said_before_is_forgotten():
    raft, lab = Raft(), Lab()
    reporter = ReportExchange(lab.config, lab.source, "gw1", raft)
    own, other = NodeReport("gw1", "gateway"), encode_report(NodeReport("gw2", "gateway"))

    def heard(*answer):
        raft.answer = [ReceivedReport(2, *each) for each in answer]
        asyncio.run(reporter.send(own))
        return [fact.report.node for fact in reporter.peer_reports()]

    assert heard((7, 0.0, other)) == ["gw2"]
    assert heard((7, 1000.0)) == ["gw2"], "the same: it is not sent twice"
    assert heard((8, 0.0)) == [], "another process that has not reported"
    assert heard((9, 0.0, other)) == ["gw2"]
    assert heard((10, 0.0, b"of a later release")) == []


def test_a_look_that_only_waited_for_a_cpu_does_not_put_off_the_next(monkeypatch):
    lab = Lab()
    reporter = ReportExchange(lab.config, lab.source, "gw1", Raft())

    def slow():
        time.sleep(0.1)
        return HostFacts(release="seen")

    monkeypatch.setattr(reporter._reader, "read", slow)
    asyncio.run(reporter.read_host_if_due())
    assert reporter.host.release == "seen"
    assert reporter._host_due - time.monotonic() < 2 * HOST_S
