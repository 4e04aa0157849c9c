"""A running lease outlasts failed and stalled disks on any nodes, whichever other node reboots."""

from itertools import combinations
from random import Random

import pytest

from cluster.lease.core import ERA_STALL_MS
from tests.simulation.lease_node import LEASE_NS, MS, RESTART_WAIT_NS
from tests.simulation.lease_world import World
from tests.simulation.pair_world import PairWorld

FAULTS = pytest.mark.parametrize("fault", ["disk_fails", "disk_hangs"])


def subsets(*nodes):
    return [subset for size in range(len(nodes)) for subset in combinations(nodes, size + 1)]


def started(world, broken, fault):
    """Let node 1 become the holder, then break the disks of the nodes in `broken`."""
    for node in world.nodes.values():
        world.start(node)
    world.run(2 * RESTART_WAIT_NS + 6 * LEASE_NS)
    if not world.announces(world.nodes[1]):
        world.move(world.nodes[2], 1, 0)
        world.run(world.now + 4 * LEASE_NS)
    for node in broken:
        setattr(world.nodes[node], fault, True)
    return world


def trio(broken, fault):
    return started(World(Random(1), gateways=(1, 2), witnesses=(9,)), broken, fault)


def stays_active(world, duration_ns):
    for _ in range(duration_ns // MS):
        world.run(world.now + MS)
        assert world.announces(world.nodes[1])


def reboot(world, node):
    world.power_cut(world.nodes[node])
    stays_active(world, 3 * LEASE_NS)
    world.start(world.nodes[node])
    stays_active(world, RESTART_WAIT_NS + 3 * LEASE_NS)


@FAULTS
@pytest.mark.parametrize("broken", subsets(1, 2, 9), ids=str)
def test_lease_outlasts_reboots_of_both_other_nodes(broken, fault):
    world = trio(broken, fault)
    for node in (2, 9, 2, 9):
        reboot(world, node)
        world.ask_epoch(world.nodes[1])
        stays_active(world, 2 * LEASE_NS)


@FAULTS
@pytest.mark.parametrize("broken", subsets(1, 2), ids=str)
def test_lease_of_two_nodes_outlasts_reboots_of_the_peer(broken, fault):
    world = started(PairWorld(Random(1)), broken, fault)
    reboot(world, 2)
    stays_active(world, ERA_STALL_MS * MS)
    reboot(world, 2)


@FAULTS
@pytest.mark.parametrize("two_node", [False, True])
def test_group_can_be_moved_away_from_a_broken_disk(two_node, fault):
    world = started(PairWorld(Random(1)), [1], fault) if two_node else trio([1], fault)
    reboot(world, 2)
    stays_active(world, ERA_STALL_MS * MS)
    world.move(world.nodes[1], 2, 0)
    world.run(world.now + 2 * LEASE_NS)
    assert world.announces(world.nodes[2])


@FAULTS
def test_holder_keeps_a_group_for_which_no_successor_can_be_elected(fault):
    world = trio([1, 9], fault)
    reboot(world, 2)
    stays_active(world, ERA_STALL_MS * MS)
    world.move(world.nodes[1], 2, 0)
    assert not world.replies[-1].released
    world.carrier(world.nodes[1], frozenset({"wan"}))
    stays_active(world, 5 * LEASE_NS)
