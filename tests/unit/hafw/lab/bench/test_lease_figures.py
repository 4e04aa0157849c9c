"""Test how bench-leases presents the lost leases and the tuned lease."""

from hafw.base.ipc.messages import LeaseLengthStatus, LeaseLimit
from tests.bench.leases import FIXED, TUNED, LabHistory, LeasesPlan, LeasesReport, render_leases
from tests.bench.leases_lab import LabSample


def report(load, tuned, fixed):
    plan = LeasesPlan(load, minutes=2, warm_up_s=10, flood_rate=100)
    return LeasesReport("", "6.1", 2, plan, {TUNED: tuned, FIXED: fixed}, seconds=120.5)


def test_losses_of_the_warm_up_are_apart_and_a_lease_lasts_until_it_changes():
    history = LabHistory()
    samples = [(-9, 1, 100), (-4, 1, 20), (10, 3, 100), (11, 3, 500), (70, 3, 500), (80, 4, 300)]
    for time_s, lost, lease_ms in samples:
        length = LeaseLengthStatus(lease_ms, 5.0, LeaseLimit.DELAY, 1, 0.0)
        history.add(time_s, LabSample(lost, length, flows=0))
    lines = render_leases(report("none", history, LabHistory())).splitlines()
    assert f"{TUNED}: leases lost in the warm-up: 1, at -9 s" in lines
    assert f"{TUNED}: leases lost under the load: 3, at 10, 10, 80 s" in lines
    assert f"{FIXED}: leases lost under the load: 0" in lines
    assert [" ".join(line.split()) for line in lines[-2:]] == ["1 20 to 500", "2 300 to 500"]


def test_a_slow_flood_is_a_problem():
    found = report("flood", LabHistory(flows=12_000), LabHistory(flows=6025))
    assert found.problems == [f"{FIXED}: the flood reached only 50 flows a second"]
