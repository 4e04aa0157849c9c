"""Run the self-test with the default timers, beside two busy loops for each CPU."""

import os
import time

import pytest

from hafw.features.selftest.contract import read_reach
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.drills.machine_faults import MachineFaults
from tests.support.own_lab import own_lab
from tests.support.probed_lab import ProbedLab

HOUR_S = 3600
POLL_S = 0.5
"""Half the interval of hafw-probed's reports, so that each one is read."""
pytestmark = [pytest.mark.long, pytest.mark.alone, pytest.mark.timeout(HOUR_S + 600)]


@pytest.mark.usefixtures("lab_alone")
@pytest.mark.parametrize(
    "overload_s", [pytest.param(300, marks=pytest.mark.gate("overload")), HOUR_S]
)
def test_overload_raises_no_alarm(tmp_path, overload_s):
    with own_lab(tmp_path, "self_test: {enabled: true, spare_mac: true}") as lab:
        cluster, observer, machine = ProbedLab(lab), ClusterObserver(lab), MachineFaults(lab)
        cluster.settle()
        first = {node: cluster.report(node) for node in lab.gateways}
        holder, ends_at = observer.holder(), time.monotonic() + overload_s
        machine.overload_cpus()
        try:
            while time.monotonic() < ends_at:
                assert not [alarm for node in first for alarm in cluster.failures(node)]
                for node in first:
                    reach = read_reach(lab.paths(node))
                    assert not reach.alarms
                    assert not reach.refused
                time.sleep(POLL_S)
            assert machine.is_overloaded()
        finally:
            machine.stop_overload()
        print(f"load {os.getloadavg()[2]:.1f}")
        for node, before in first.items():
            after = cluster.report(node)
            print(
                node, {key: n - before.counters.get(key, 0) for key, n in after.counters.items()}
            )
            assert (after.pid, after.counters["resignations"]) == (before.pid, 0)
            assert after.counters["passed"] - before.counters["passed"] > overload_s / 2
        logs = [(lab.paths(node).run / "leased.log").read_text() for node in lab.gateways]
        assert observer.holder().has_held_since(holder), "".join(logs)
