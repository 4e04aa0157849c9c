"""Test when simulated clusters come to rest, and how quickly news ends the rest."""

from random import Random

import pytest

from cluster.lease.events import PulsesAllowed
from hafw.base.ipc.messages import Placement
from tests.simulation.lease_node import BEACON_NS, CALM_NS, GROUP, HEARTBEAT_NS, MS, SECOND_GROUP
from tests.simulation.lease_world import World


def started(seed=0, *, pulses=True, groups=1):
    world = World(Random(seed), gateways=(1, 2), witnesses=(9,), groups=groups, on_the_wire=True)
    world.pulses = pulses
    for node in world.nodes.values():
        world.start(node)
    world.run(CALM_NS)
    return world


def resting(world):
    return {node.id for node in world.nodes.values() if node.core and node.core.steady.rests}


def assert_stays_at_rest(world):
    world.run(world.now + 2 * CALM_NS)
    for _ in range(300):
        world.run(world.now + HEARTBEAT_NS // 3)
        assert resting(world) == {1, 2, 9}
        assert world.served_by([1, 2])


def test_heartbeats_are_rare_at_rest_and_renewals_are_not():
    assert_stays_at_rest(world := started())
    group, seen = world.nodes[1].core.groups[GROUP], world.nodes[2].core.view.peers[1]
    renewals, heartbeats = group.renewals, seen.beat_seq
    world.run(world.now + 400 * HEARTBEAT_NS)
    assert seen.beat_seq - heartbeats < 55
    assert group.renewals - renewals > 390


def test_two_holders_rest():
    world = started(groups=2)
    world.move(world.nodes[1], 2, 1, SECOND_GROUP)
    assert_stays_at_rest(world)
    assert world.announces(world.nodes[1])
    assert world.announces(world.nodes[2], SECOND_GROUP)


def test_the_rest_returns_after_every_restart():
    world = started()
    for node in [world.nodes[n] for n in (9, 2, 1)] * 3:
        world.kill(node)
        world.start(node)
        assert_stays_at_rest(world)


def test_nobody_sends_pulses_while_one_node_cannot():
    world = started()
    world.nodes[9].inbox.append(PulsesAllowed(None))
    world.run(world.now + 2 * HEARTBEAT_NS)
    for _ in range(100):
        assert not any(node.core.steady.renewer for node in world.nodes.values())
        world.run(world.now + HEARTBEAT_NS)
        assert world.announces(world.nodes[1])


@pytest.mark.parametrize(
    ("change", "within_ns"),
    [
        (lambda world, node: world.carrier(node, frozenset(["wan"])), 0),
        (lambda world, node: world.stand(node, Placement({}, last=[], out=[2])), 0),
        (lambda _, node: setattr(node, "synced", False), BEACON_NS),
        (lambda _, node: setattr(node, "syncd_up", False), 3 * BEACON_NS),
    ],
)
def test_the_holder_learns_at_once_that_a_resting_peer_is_not_ready(change, within_ns):
    for phase in range(8):
        world = started()
        world.run(world.now + phase * HEARTBEAT_NS)
        assert resting(world) == {1, 2, 9}
        change(world, world.nodes[2])
        world.run(world.now + within_ns + 3 * MS)
        assert not world.nodes[1].core.view.peers[2].groups[GROUP].synced


@pytest.mark.parametrize("seed", range(8))
def test_a_takeover_follows_the_end_of_the_lease_as_closely_as_without_a_rest(seed):
    gaps = []
    for pulses in (False, True):
        world = started(seed, pulses=pulses)
        world.run(world.now + seed * 28 * MS)
        assert bool(resting(world)) == pulses
        world.kill(world.nodes[1])
        world.run(world.now + CALM_NS)
        gaps.append(world.takeovers[-1][0] - world.nodes[1].gate.announces_until)
    assert 0 < gaps[1] < gaps[0] + 2 * MS
