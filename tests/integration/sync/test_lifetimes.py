"""Test that a replica lives at least as long as its owner's flow, and not much longer.

The kernel sends no event when packets refresh a flow. In CI all timers are a few seconds.
The long test uses the kernel's default UDP timeouts and ten minutes of traffic.
"""

import time
from contextlib import ExitStack
from dataclasses import replace

import pytest

from hafw.base.flow import IPPROTO_UDP
from sync.conntrack.requests import build_update
from tests.support.helper_fixture import Timers, helper_world
from tests.support.plain_flows import OneWayUdp, TwoWayUdp, broken, opened
from tests.support.syncd_flows import mixed
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

SHORT = Timers(udp_s=8, hold_s=4, refresh_s=1)


def udp(world, number):
    """Return the gateway's UDP entries from a dump, which evicts expired entries."""
    table = world.cluster[number].table()
    return [entry for key, entry in table.items() if key.orig.proto == IPPROTO_UDP]


def steady(world, flows, seconds, every_s):
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        assert broken(flows) == {}
        time.sleep(every_s)
        assert len(udp(world, 1)) == len(flows)


def survives(timers, seconds, every_s):
    """Run one-way and two-way UDP steadily, then cut the power. Return how many replicas
    expired.
    """
    with helper_world(timers=timers) as world, ExitStack() as stack:
        flows = opened(world, stack, [OneWayUdp, TwoWayUdp])
        world.replicated()
        steady(world, flows, seconds, every_s)
        missing = len(flows) - len(udp(world, 2))
        expired = missing + world.cluster[2].counter("replicas_expired")
        world.power_cut()
        if not expired:
            assert broken(flows) == {}
        return expired


def test_steady_udp_outlives_its_hold_and_then_its_owner():
    assert survives(SHORT, 2 * SHORT.hold_s, 0.3) == 0


@pytest.mark.long
def test_a_holder_whose_role_comes_and_goes_refreshes_all_the_same():
    """hafw-leased repeatedly goes silent for a moment, each time just before a refresh is due."""
    timers = Timers(udp_s=7, hold_s=7, refresh_s=7)
    with helper_world(timers=timers) as world, ExitStack() as stack:
        flows = opened(world, stack, [OneWayUdp, TwoWayUdp])
        world.replicated()
        first, until = world.cluster[1], time.monotonic() + 2 * timers.hold_s
        while time.monotonic() < until:
            silences = first.counter("role_leased_silent")
            first.say(None)
            wait_for("silence", lambda: first.counter("role_leased_silent") > silences)  # noqa: B023
            first.hold(1, contiguous=True)
            first.wait_synced()
            assert broken(flows) == {}
            assert len(udp(world, 2)) == len(flows)
        assert world.cluster[2].counter("replicas_expired") == 0


@pytest.mark.long
def test_without_refresh_its_replicas_expire():
    never = Timers(udp_s=8, hold_s=4, refresh_s=1000)
    assert survives(never, 2 * SHORT.hold_s, 0.3) > 0


@pytest.mark.long
@pytest.mark.timeout(900)
def test_steady_udp_for_ten_minutes_survives_its_owner():
    """The test uses the kernel's default timeouts (30 and 120 s) and the shortest allowed hold."""
    assert survives(Timers(udp_s=30, hold_s=60, refresh_s=30), 600, 5.0) == 0


def test_silent_flows_of_a_dead_owner_end_as_the_kernel_ends_them():
    """Once the next holder has adopted the flows, they have the kernel's timeout instead of the
    hold.
    """
    timers = Timers(udp_s=3, hold_s=900, refresh_s=300)
    with helper_world(timers=timers) as world, ExitStack() as stack:
        flows = opened(world, stack, [OneWayUdp, TwoWayUdp])
        world.replicated()
        before = udp(world, 2)
        assert len(before) == len(flows)
        assert min(entry.timeout_s or 0 for entry in before) > 800
        world.power_cut()
        wait_for("adopted", lambda: all(left(e) <= 3 for e in udp(world, 2)), 5)
        wait_for(lambda: f"they end: {udp(world, 2)}", lambda: not udp(world, 2), 10)


def test_replicas_of_a_dead_owner_that_nobody_follows_end_with_their_hold():
    with helper_world(timers=SHORT) as world, ExitStack() as stack:
        flows = opened(world, stack, [OneWayUdp, TwoWayUdp])
        world.replicated()
        first, second = world.cluster.gateways
        first.stop(9)
        second.follow(1, 1, lives=False)
        assert len(udp(world, 2)) == len(flows)
        wait_for(lambda: f"they end: {udp(world, 2)}", lambda: not udp(world, 2), 15)


def left(entry):
    return entry.timeout_s or 0


def test_no_replica_has_less_time_than_its_owners_flow():
    """This holds for every timeout, even after packets have raised it without an event."""
    timers = Timers(udp_s=30, hold_s=200, refresh_s=2)
    with helper_world(timers=timers) as world:
        first, second = world.cluster.gateways
        times = (10, 150, 1_000, 432_000)
        flows = [replace(flow, timeout_s=times[n % 4]) for n, flow in enumerate(mixed(64))]
        first.put(flows)

        def none_shorter():
            replicas, owned = second.table(), first.table()
            return len(owned) == len(flows) and all(
                # The two tables are read one after the other, the owner's last.
                key in replicas and left(replicas[key]) >= left(entry)
                for key, entry in owned.items()
            )

        wait_for("no replica is shorter", none_shorter)
        # Act just after a refresh, so that the next one cannot precede the negative assertion.
        refreshes = first.counter("passes_refresh")
        wait_for("a refresh", lambda: first.counter("passes_refresh") > refreshes)
        world.passed(1)
        raised = [build_update(flow.key, timeout_s=5_000) for flow in flows if left(flow) < 1_000]
        assert not any(first.kernel.execute(raised))
        assert not none_shorter(), "the kernel was silent"
        wait_for("no replica is shorter after a refresh", none_shorter)
