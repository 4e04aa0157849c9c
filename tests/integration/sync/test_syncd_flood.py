"""Test that the holder postpones a flood that a slowed follower cannot store, and catches up."""

import signal
import time
from contextlib import contextmanager
from dataclasses import replace
from itertools import count

import pytest

from hafw.base.flow import IPPROTO_UDP, IPS_CONFIRMED, IPS_SEEN_REPLY, TCP_STATES
from sync.conntrack.requests import build_update
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import ESTABLISHED, flow
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("daemons")]

BURST_FLOWS = 200
BURSTS_MAX = 300
WARNINGS = {"unanswered_flows_postponed", "young_flows_postponed", "replication_lags"}


def unanswered(number):
    return replace(flow(number, v6=bool(number % 2), proto=IPPROTO_UDP), status=IPS_CONFIRMED)


def closed(number):
    state = replace(ESTABLISHED, state=TCP_STATES.index("TIME_WAIT"))
    return replace(flow(number, v6=bool(number % 2)), tcp=state)


def warnings(gateway):
    return {found.code for found in gateway.status().conditions} & WARNINGS


@contextmanager
def gateways(folder, *, sync=""):
    """Yield a holder and a synced follower."""
    with syncd_world(folder, sync=sync) as world:
        world[2].program = "tests.support.slow_syncd"
        world.start()
        world.lead(1, 1)
        world[2].wait_synced()
        yield world


def repeat_until(what, burst):
    """Call `burst` until it returns True. The pauses of `wait_for` would grow, and end a flood."""
    for _ in range(BURSTS_MAX):
        if burst():
            return
        time.sleep(0.05)
    raise AssertionError(f"not after {BURSTS_MAX} bursts: {what}")


def flood_until(world, make, numbers, warning):
    """Flood the slowed follower until the holder shows the warning."""
    world[2].signal(signal.SIGUSR1)

    def is_shown():
        world[1].put(make(next(numbers)) for _ in range(BURST_FLOWS))
        return warning in warnings(world[1])

    repeat_until(warning, is_shown)
    world[2].signal(signal.SIGUSR2)


def assert_catches_up(world):
    wait_for("the end of the warning", lambda: not warnings(world[1]), 60)
    world.wait_equal(1, 2, 30)
    world[2].wait_synced()
    assert world[2].counter("snapshots_done") == 1
    assert world[2].counter("repairs_done") == 0


@pytest.mark.ci
def test_an_unanswered_flow_waits_for_its_reply_or_the_end_of_the_flood(tmp_path):
    with gateways(tmp_path) as world:
        holder = world[1]
        numbers = count()
        flood_until(world, unanswered, numbers, "unanswered_flows_postponed")
        published = holder.counter("first")
        waiting = [unanswered(next(numbers)) for _ in range(200)]
        holder.put(waiting)
        assert holder.counter("first") == published
        holder.change(replace(waiting[0], status=IPS_SEEN_REPLY))
        holder.put([flow(next(numbers))])
        wait_for("two more flows", lambda: holder.counter("first") == published + 2)
        holder.delete([unanswered(0), waiting[1]])
        assert_catches_up(world)


def test_a_young_connection_waits_until_it_is_old_or_the_group_moves(tmp_path):
    with gateways(tmp_path) as world:
        holder, follower = world.gateways
        numbers = count()
        flood_until(world, closed, numbers, "young_flows_postponed")
        published = holder.counter("first")
        holder.put([flow(next(numbers))])
        assert holder.counter("first") == published

        def is_published_during_the_flood():
            short = [closed(next(numbers)) for _ in range(50)]
            holder.put(replace(entry, tcp=ESTABLISHED) for entry in short)
            holder.kernel.execute([build_update(entry.key, tcp=entry.tcp) for entry in short])
            return holder.counter("first") > published

        repeat_until("the connection is old", is_published_during_the_flood)
        assert holder.counter("first") == published + 1

        youngest = flow(next(numbers))
        holder.put([youngest])
        holder.ask_position()
        assert holder.counter("first") == published + 2
        wait_for("its replica", lambda: follower.kernel.get(youngest.key))
        assert_catches_up(world)


def test_without_postponing_the_lag_is_reported(tmp_path):
    with gateways(tmp_path, sync="postpone: false") as world:
        flood_until(world, unanswered, count(), "replication_lags")
        assert_catches_up(world)
        assert world[1].counter("postponements") == 0
