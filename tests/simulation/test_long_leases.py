"""Test leases that outlast the usual restart wait, while the nodes' files disagree about them."""

from random import Random

import pytest

from cluster.lease.events import VoterRecord
from cluster.lease.view import NodeView
from hafw.config.sections import VoterSet
from tests.simulation.lease_node import (
    CALM_NS,
    HEARTBEAT_NS,
    LEASE_NS,
    LEASE_NS_MAX,
    MS,
    ViolationError,
)
from tests.simulation.lease_world import World
from tests.simulation.runs import patched

LONG_NS = 20 * LEASE_NS_MAX


def started(seed, *, lease_ns=LONG_NS, witnesses=(9,), spares=()):
    world = World(Random(seed), gateways=(1, 2), witnesses=witnesses, spares=spares)
    world.pulses = bool(seed % 2)
    world.founders = VoterSet(id=1, members=world.founders.members)
    for node in world.nodes.values():
        if node.id not in spares:
            node.record = VoterRecord(world.founders)
        node.lease_ns = LEASE_NS if node.id in spares else lease_ns
        world.start(node)
    world.network.cut = {pair for spare in spares for pair in ((1, spare), (spare, 1))}
    wait(world, lease_ns + CALM_NS)
    return world


def wait(world, duration_ns):
    world.run(world.now + duration_ns)


def holder(world):
    (node,) = filter(world.announces, world.nodes.values())
    return node


def restart(world, node, lease_ns):
    world.kill(node)
    node.lease_ns = lease_ns
    world.start(node)


def restarts_with_other_files(seed):
    """Freeze the holder, and restart the others a few times, each with any lease."""
    world = started(seed)
    old, rng = holder(world), world.rng
    world.pause(old, 10 * LONG_NS)
    others = [node for node in world.nodes.values() if node is not old]
    for _ in range(rng.randrange(2, 7)):
        restart(world, rng.choice(others), rng.choice((LEASE_NS, LONG_NS // 4, LONG_NS)))
        wait(world, rng.randrange(LONG_NS // 8))
    wait(world, LONG_NS + CALM_NS)
    assert holder(world) is not old


def voters_with_shorter_files_are_added(seed):
    """Freeze the holder, and add voters until those with a short lease are a majority."""
    spares = (2, 11, 12, 13)
    world = started(seed, witnesses=(9, 10, 11, 12, 13), spares=spares)
    world.pause(world.nodes[1], 20 * LONG_NS)
    members = world.founders.members
    for number, spare in enumerate(spares, 2):
        members = tuple(sorted((*members, spare)))
        for _ in range(2 * LONG_NS // HEARTBEAT_NS):
            if world.nodes[9].core.view.voters.id < number:
                world.ask_voters(world.nodes[9], VoterSet(id=number, members=members))
                wait(world, HEARTBEAT_NS)
    wait(world, CALM_NS)
    assert holder(world).id == 2
    assert holder(world).core.view.voters.members == members


def voters_lose_their_disks(seed):
    """Reinstall two nodes with a short lease, and freeze the holder once they know the voters."""
    world = started(seed)
    old, world.eras_lost = holder(world), True
    for node in world.nodes.values():
        if node is not old:
            node.record, node.disk_longest_ns = VoterRecord.newcomer(world.founders), 0
            restart(world, node, LEASE_NS)
    wait(world, 3 * HEARTBEAT_NS)
    world.pause(old, 10 * LONG_NS)
    wait(world, LONG_NS + CALM_NS)
    assert holder(world) is not old


def _lowered_at_start(_world, node, _process):
    node.disk_longest_ns = node.lease_ns


@pytest.mark.system
@pytest.mark.parametrize(
    ("course", "seeds", "mistake"),
    [
        (restarts_with_other_files, 12, (World, "_store_longest_lease", _lowered_at_start)),
        (
            voters_with_shorter_files_are_added,
            2,
            (NodeView, "cluster_wait_ns", NodeView.own_wait_ns),
        ),
        (voters_lose_their_disks, 4, (NodeView, "wait_like_peers", lambda *_: None)),
    ],
)
def test_a_long_lease_stays_exclusive_and_the_planted_mistake_is_caught(course, seeds, mistake):
    def run_all():
        for seed in range(seeds):
            course(seed)

    run_all()
    with patched(*mistake), pytest.raises(ViolationError, match="both announce"):
        run_all()


@pytest.mark.parametrize(("old_ns", "new_ns"), [(LEASE_NS, LONG_NS), (LONG_NS, LEASE_NS)])
def test_a_node_with_another_lease_than_its_voters_holds_the_group(old_ns, new_ns):
    world = started(0, lease_ns=old_ns)
    old = holder(world)
    new = world.nodes[3 - old.id]
    restart(world, new, new_ns)
    wait(world, LONG_NS + CALM_NS)
    world.move(old, new.id, 1)
    for node in (old, world.nodes[9]):
        wait(world, LONG_NS + CALM_NS)
        assert holder(world) is new
        restart(world, node, new_ns)
    wait(world, 2 * LONG_NS + CALM_NS)
    assert new_ns // 2 < new.gate.announces_until - world.now <= new_ns


@pytest.mark.parametrize("seed", range(4))
def test_a_pause_moves_nothing_and_a_power_cut_takes_one_lease(seed):
    world = started(seed)
    old, takeovers = holder(world), world.takeovers
    world.pause(old, LONG_NS * 9 // 10)
    wait(world, 2 * LONG_NS)
    assert world.takeovers == takeovers
    world.power_cut(old)
    wait(world, LONG_NS * 103 // 100 + 5 * MS)
    assert holder(world) is not old
