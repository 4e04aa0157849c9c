"""Test when a self-test that does not run is reported."""

import pytest

from hafw.base.conditions import self_test
from hafw.features.selftest.contract import ProbedReport
from hafw.features.selftest.stall import REPORT_S_MAX, STALL_S, StallWatch
from tests.support.status_faults import Cluster

PASSES = self_test.PASSES(count=4, limit=4)
REPORTS = {
    "running": lambda now: ProbedReport(at=now, conditions=[PASSES]),
    "idle": lambda now: ProbedReport(at=now, conditions=[self_test.IDLE()]),
    "dead": lambda _: ProbedReport(),
    "frozen": lambda _: ProbedReport(at=0.0, conditions=[PASSES]),
}
LONG_S = int(STALL_S + REPORT_S_MAX) + 1


def stalled_after(*phases):
    watch = StallWatch({"gw2"})
    now = 0.0
    for seconds, daemon, alive in phases:
        for _ in range(seconds):
            now += 1.0
            watch.update(REPORTS[daemon](now), alive, now=now)
    return watch.peers


@pytest.mark.parametrize("daemon", ["idle", "dead", "frozen"])
def test_a_self_test_without_rounds_is_reported_only_beside_a_partner(daemon):
    assert stalled_after((LONG_S, daemon, {"gw2", "wit"})) == ["gw2"]
    assert not stalled_after((LONG_S, daemon, {"wit"}))
    assert not stalled_after((LONG_S, daemon, {"gw2"}), (1, "running", {"gw2"}))


def test_a_peer_that_returns_gets_time_to_start():
    assert not stalled_after((LONG_S, "idle", set()), (int(STALL_S), "idle", {"gw2"}))


def test_a_stalled_self_test_withdraws_the_promise():
    stalled = self_test.STALLED(peers=["gw2"], port=7415)
    status = Cluster().alarm("gw1", "hafwd", stalled).status_on("wit")
    assert (status["healthy"], status["survives_any_loss"]) == (False, False)
