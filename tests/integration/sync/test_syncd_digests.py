"""Test that digests find and repair replication losses without a restart or a full snapshot."""

import signal
import time
from contextlib import contextmanager
from dataclasses import replace

import pytest

from tests.support.syncd_flows import flow, mixed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration

DEAF = "tests.support.deaf_syncd"
SMALL_BUFFER = {"HAFW_TEST_RCVBUF": "4096"}
"""The kernel doubles it; a few dozen events fill it."""


def lead(world, count=60):
    """Make gw1 hold the group with `count` flows, and wait until gw2 has a matching digest."""
    world.start()
    world.lead(1, 1)
    world[2].wait_synced()
    world[1].put(mixed(count))
    world.wait_equal(1, 2)
    wait_clean(world[2])


def watch(gateway):
    status = gateway.status()
    return None if status is None else status.groups[0].digest


def wait_clean(gateway):
    """Wait until the gateway has matched a digest after the start of this call."""
    since = time.monotonic()

    def clean():
        waited_s = time.monotonic() - since  # Read first: the age grows while the reply waits.
        digest = watch(gateway)
        age_s = None if digest is None else digest.clean_age_s
        return age_s is not None and age_s < waited_s

    wait_for(lambda: f"{gateway.name} clean: {watch(gateway)}", clean)


@contextmanager
def paused(gateway):
    """Stop hafw-syncd during the block, so that it sees all changes at once and repairs none
    early.
    """
    gateway.signal(signal.SIGSTOP)
    yield
    gateway.signal(signal.SIGCONT)


def snapshots(gateway):
    return gateway.counter("snapshots_asked") - gateway.counter("repairs_asked")


def test_a_replica_deleted_by_hand_comes_back(world):
    lead(world)
    gw2 = world[2]
    before = snapshots(gw2)
    with paused(gw2):
        gw2.delete(mixed(3))
    world.wait_equal(1, 2, 5)
    gw2.wait_synced(5)
    wait_clean(gw2)
    digest = watch(gw2)
    assert digest is not None
    assert (digest.repairs, digest.repaired, digest.differing, digest.in_vain) == (1, 3, 0, 0)
    assert gw2.counter("replicas_deleted_by_others") == 3
    assert world[1].counter("repairs_served") == 1
    assert snapshots(gw2) == before


def test_without_digests_it_does_not(world):
    world[1].program = DEAF
    world[1].environment["HAFW_TEST_MISSES"] = "digests"
    world.start()
    world.lead(1, 1)
    world[2].wait_synced()
    world[1].put(mixed(20))
    world.wait_equal(1, 2)
    world[2].delete(mixed(3))
    world[2].wait_reason("3 replicas disappeared from this kernel")
    time.sleep(2.5)
    assert len(world[2].table()) == 17


def test_an_entry_put_into_a_replicas_kernel_goes(world):
    lead(world)
    gw2 = world[2]
    before = snapshots(gw2)
    with paused(gw2):
        gw2.put(mixed(4, first=500))
        assert len(gw2.table()) == 64
    world.wait_equal(1, 2, 5)
    assert gw2.counter("left_overs_deleted") == 4
    assert snapshots(gw2) == before


def test_a_replica_that_somebody_replaced_by_another_flow_comes_back(world):
    lead(world)
    gw2 = world[2]
    before = snapshots(gw2)
    ours = flow(0)
    with paused(gw2):
        gw2.delete([ours])
        gw2.put([replace(ours, reply=replace(ours.reply, dport=ours.reply.dport + 9000))])
    world.wait_equal(1, 2, 5)
    wait_clean(gw2)
    assert gw2.counter("replicas_replaced_by_others") == 1
    assert snapshots(gw2) == before


def test_a_destroy_that_a_replica_missed_is_made_up_for(world):
    world[2].program = DEAF
    world[2].environment.update(HAFW_TEST_MISSES="destroy")
    lead(world)
    gw1, gw2 = world.gateways
    before = snapshots(gw2)
    gw1.delete(mixed(5))
    world.wait_equal(1, 2, 5)
    wait_clean(gw2)
    digest = watch(gw2)
    assert digest is not None
    assert (digest.repairs, digest.repaired) == (1, 1)
    assert snapshots(gw2) == before


def test_destroys_that_the_holder_never_heard_are_told_by_its_digest(world):
    world[1].program = DEAF
    world[1].environment.update(SMALL_BUFFER)
    lead(world)
    gw1, gw2 = world.gateways
    before = snapshots(gw2)
    with paused(gw1):
        gw1.delete(mixed(40))
    world.wait_equal(1, 2, 8)
    assert len(gw2.table()) == 20
    assert gw1.counter("event_overruns") > 0
    assert gw1.counter("vanished") > 0
    gw1.wait_synced(5)
    wait_clean(gw2)
    assert snapshots(gw2) == before


def test_a_follower_that_missed_events_compares_its_own_kernel(world):
    world[2].program = DEAF
    world[2].environment.update(SMALL_BUFFER)
    lead(world)
    gw2 = world[2]
    before = snapshots(gw2)
    with paused(gw2):
        gw2.delete(mixed(40))
        gw2.put(mixed(8, first=500))
    world.wait_equal(1, 2, 8)
    assert gw2.counter("sweeps_begun") > 0
    assert gw2.counter("sweep_forgotten") > 0
    assert gw2.counter("left_overs_deleted") == 8
    wait_clean(gw2)
    assert snapshots(gw2) == before
