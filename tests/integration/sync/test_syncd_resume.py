"""Test that a snapshot whose connection breaks resumes over the next link."""

import os
import signal
from contextlib import contextmanager

import pytest

from sync.snapshots.messages import CHUNKS_IN_FLIGHT
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import mixed
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("daemons"), pytest.mark.early]

FLOWS = 18_000
"""Enough flows for about fifty chunks."""


@contextmanager
def fetching(tmp_path, *, misses="", stop_after=""):
    """Yield a cluster in which gw1 holds many flows, and gw2 is fetching them."""
    with syncd_world(tmp_path) as world:
        gw1, gw2 = world.gateways
        gw2.program = "tests.support.deaf_syncd"
        gw2.environment["HAFW_TEST_STOP_AFTER"] = stop_after
        gw2.environment["HAFW_TEST_MISSES"] = misses
        flows = mixed(FLOWS)
        for start in range(0, FLOWS, 500):
            gw1.put(flows[start : start + 500])
        gw1.start()
        gw1.on_new_epoch = lambda _: gw1.hold(2, contiguous=True)
        gw1.hold(1)
        gw1.wait_synced(60)
        assert gw1.role is not None
        gw2.start()
        gw2.follow(2, 1)
        yield world


@pytest.fixture
def world(tmp_path):
    with fetching(tmp_path, stop_after="12") as world:
        yield world


def cut_in_the_middle(world):
    """Cut the first link while gw2 has stopped itself in the middle of its snapshot."""
    gw2 = world[2]
    flags = os.WSTOPPED | os.WNOHANG | os.WNOWAIT
    wait_for("the middle of the snapshot", lambda: os.waitid(os.P_PID, gw2.process.pid, flags), 30)
    world.cut(0)
    gw2.signal(signal.SIGCONT)


def test_a_cut_link_costs_no_more_than_what_was_in_flight(world):
    gw1, gw2 = world.gateways
    cut_in_the_middle(world)
    asked = gw2.counter("snapshots_asked")  # More than once while gw1 was not ready.
    gw2.wait_synced(40)
    world.wait_equal(1, 2)
    assert len(gw2.table()) == FLOWS
    assert (gw2.counter("snapshots_asked"), gw2.counter("snapshots_done")) == (asked, 1)
    assert (gw2.counter("snapshots_resumed"), gw1.counter("snapshots_resumed")) == (1, 1)
    again, sent = gw1.counter("snapshot_chunks_again"), gw1.counter("snapshot_chunks_sent")
    # This is zero if the chunks in flight arrived before the cut. The next test loses them.
    assert again <= CHUNKS_IN_FLIGHT < sent // 2
    assert gw2.counter("snapshot_entries") == FLOWS, "none was applied twice"


def test_what_was_in_flight_and_lost_is_sent_again(tmp_path):
    with fetching(tmp_path, misses="flight") as world:
        gw1, gw2 = world.gateways
        gw2.wait_synced(40)
        world.wait_equal(1, 2)
        assert len(gw2.table()) == FLOWS
        assert (gw2.counter("snapshots_resumed"), gw1.counter("snapshots_resumed")) == (1, 1)
        assert gw1.counter("snapshot_chunks_again") == CHUNKS_IN_FLIGHT
        assert gw2.counter("snapshot_entries") == FLOWS, "none was applied twice"


def test_a_server_that_knows_the_request_no_more_is_asked_anew(world):
    gw1, gw2 = world.gateways
    cut_in_the_middle(world)
    asked = gw2.counter("snapshots_asked")
    gw1.stop(signal.SIGKILL)
    gw1.start()
    gw2.wait_synced(60)
    world.wait_equal(1, 2)
    assert gw2.counter("snapshots_done") == 1
    assert gw2.counter("snapshots_asked") > asked
