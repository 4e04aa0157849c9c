"""Test that a failover takes about as long as the lease of a new cluster, which is 100 ms.

The quorum is `strict`, because a stand-in would hide the lease.
"""

import sys
from statistics import median

import pytest

from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.report import render_drill
from tests.support.own_lab import own_lab
from tests.support.time_bounds import TimeBoundError, assert_drill_passed, assert_in_time

pytestmark = [pytest.mark.integration, pytest.mark.alone, pytest.mark.usefixtures("lab_alone")]
OUTAGE_MS_MAX = 200
"""Halfway between the advertised outage and one that is three times as long."""
POWER_CUTS = 3
KINDS = frozenset({"snat udp", "snat tcp-echo"})


def measure_outages_ms(directory, timers):
    """Cut off the ACTIVE node a few times under translated traffic, and return the outages."""
    with (
        own_lab(directory, f"quorum: strict\n{timers}") as lab,
        Conductor(lab, print, octets_s=0, frames=False, kinds=KINDS) as conductor,
    ):
        conductor.wait_ready_and_voting(30)
        conductor.establish()
        for _ in range(POWER_CUTS):
            active = conductor.observer.holder().node
            conductor.fault(f"power cut of {active}", conductor.faults.silence, takeover="must")
            conductor.faults.heal(active)
            conductor.await_recovery()
        result = conductor.finish("power-cut", "heal")
    sys.stdout.write(render_drill(result))
    assert_drill_passed(result)
    return [step.outage_ms for step in result.steps]


def assert_as_advertised(outages_ms):
    assert_in_time(median(outages_ms) < OUTAGE_MS_MAX, f"outages in ms: {outages_ms}")


def test_a_failover_with_default_timers_is_as_fast_as_advertised(tmp_path):
    outages_ms = measure_outages_ms(tmp_path, "")
    assert_as_advertised(outages_ms)


@pytest.mark.gate("lossless")
def test_a_failover_that_is_three_times_slower_misses_the_bound(tmp_path):
    outages_ms = measure_outages_ms(tmp_path, "lease: {heartbeat_ms: 60, lease_ms: 300}")
    with pytest.raises(TimeBoundError):
        assert_as_advertised(outages_ms)
