"""Under the two-node rules, a gap in the peer's heartbeats does not end the holder's lease."""

from random import Random

import pytest

from tests.simulation.lease_node import MS, RESTART_WAIT_NS
from tests.simulation.pair_world import HEARTBEAT_NS, PAIR, PairWorld

DEFAULT_LEASE_NS = 5 * HEARTBEAT_NS


def settled(phase_ms, lease_ns=DEFAULT_LEASE_NS):
    """Return a cluster whose nodes started `phase_ms` apart, its holder, and the other node."""
    world = PairWorld(Random(phase_ms))
    for node in world.nodes.values():
        node.lease_ns = lease_ns
        world.start(node)
        world.run(world.now + phase_ms * MS)
    world.run(RESTART_WAIT_NS + 3 * lease_ns)
    [holder] = [node for node in world.nodes.values() if world.announces(node)]
    backup = world.nodes[3 - holder.id]
    backup.core.view.pace.next_ns = backup.local(world.now + phase_ms * MS)
    world.pump(backup)
    world.run(world.now + 2 * lease_ns)
    return world, holder, backup


def run_to_heartbeat(world, node):
    """Run until the instant before the node's timer sends its next heartbeat."""
    world.run(node.true(node.core.view.pace.next_ns) - 1)


def return_for_one_heartbeat(world, backup):
    """Connect the nodes for only the instant at which the BACKUP sends its next heartbeat."""
    run_to_heartbeat(world, backup)
    world.heal(set(PAIR))
    world.run(world.now + 10)
    world.cut(set(PAIR))


def leases_lost(node):
    return node.core.view.counters["leases_lost"]


@pytest.mark.parametrize("lease_beats", [4, 5])
@pytest.mark.parametrize("seed", range(3))
def test_a_backup_that_runs_only_for_moments_ends_no_lease(seed, lease_beats):
    world, holder, backup = settled(seed, lease_beats * HEARTBEAT_NS)
    stalls = Random(seed)
    for _ in range(100):
        stall_ns = stalls.randrange(HEARTBEAT_NS // 2, 3 * HEARTBEAT_NS)
        world.pause(backup, stall_ns)
        world.run(world.now + stall_ns + MS // 10)
    assert leases_lost(holder) == 0


@pytest.mark.parametrize("lease_beats", [4, 5, 6])
@pytest.mark.parametrize("lost_beats", [0, 1, 2])
def test_a_network_that_returns_for_one_heartbeat_ends_no_lease(lease_beats, lost_beats):
    for phase_ms in (3, 10, 17):
        world, holder, backup = settled(phase_ms, lease_beats * HEARTBEAT_NS)
        sent = backup.core.view.counters["heartbeats_sent"]
        while backup.core.view.counters["heartbeats_sent"] == sent:
            world.run(world.now + MS // 2)
        world.cut(set(PAIR))
        for _ in range(lost_beats):
            run_to_heartbeat(world, backup)
            world.run(world.now + 10)
        return_for_one_heartbeat(world, backup)
        world.run(world.now + holder.lease_ns)
        assert leases_lost(holder) == 0, phase_ms


def test_a_network_that_returns_only_for_each_heartbeat_is_a_cut_in_one_direction():
    """The BACKUP hears nothing and takes over, so the holder must have stopped."""
    world, holder, backup = settled(7)
    world.cut(set(PAIR))
    for _ in range(10):
        return_for_one_heartbeat(world, backup)
        assert not (world.announces(holder) and world.announces(backup))
    assert world.announces(backup)
