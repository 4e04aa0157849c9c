"""Test the tuned lease in simulated clusters with the product's timers."""

from random import Random

import pytest
from msgspec.structs import replace

from cluster.lease import tuning
from cluster.leased.status import length_status
from hafw.base.ipc.messages import LeaseLimit
from tests.simulation.lease_node import MS
from tests.simulation.lease_world import World

S = 1000 * MS


class TunedWorld(World):
    pulses = True
    fixed = ()
    """The nodes that do not tune the lease, like those with a `lease_ms`."""

    def _params_by_hand(self, node):
        return replace(
            super()._params_by_hand(node),
            lease_ns=100 * MS,
            lease_ns_max=1000 * MS,
            restart_wait_ns=1000 * MS,
            is_tuned=node.id not in self.fixed,
        )

    def wait(self, duration_ns):
        self.run(self.now + duration_ns)

    def length(self, node=1):
        status = length_status(self.nodes[node].core, self.nodes[node].local(self.now))
        return status.lease_ms, status.limit

    def losses(self):
        return sum(node.core.view.counters["leases_lost"] for node in self.nodes.values())


@pytest.fixture(autouse=True)
def quick_steps(monkeypatch):
    monkeypatch.setattr(tuning, "SHORTEN_NS", 100 * MS)


def settled(seed=0, *, fixed=()):
    world = TunedWorld(Random(seed), gateways=(1, 2), witnesses=(9,), on_the_wire=True)
    world.heartbeat_ns = 20 * MS
    world.fixed = fixed
    for node in world.nodes.values():
        world.start(node)
    world.run(4 * S + seed * 37 * MS)
    return world


@pytest.mark.parametrize("seed", range(6))
def test_a_takeover_takes_about_one_lease(seed):
    world = settled(seed)
    assert world.length() == (100, LeaseLimit.FLOOR)
    cut_at = world.now
    world.power_cut(world.nodes[1])
    world.wait(200 * MS)
    opened_at, node, _ = world.takeovers[-1]
    assert node == 2
    assert opened_at - cut_at < 106 * MS


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("lost", [2, 9, "links"])
def test_the_lease_survives_the_loss_of_a_voter_or_of_the_links(seed, lost):
    world = settled(seed)
    if lost == "links":
        world.network.links_cut_until = world.now + S
    else:
        world.power_cut(world.nodes[lost])
    world.wait(300 * MS)
    assert len(world.takeovers) == 1
    assert world.announces(world.nodes[1])


@pytest.mark.parametrize("paused", [(1,), (2, 9), (1, 2, 9)])
def test_only_the_first_pause_costs_a_lease(paused):
    world = settled()
    for pause_ms in (150, 250, 200, 250):
        for node in paused:
            world.pause(world.nodes[node], pause_ms * MS)
        world.wait(S)
        assert world.losses() == 1


def test_a_network_that_drops_out_briefly_costs_no_lease():
    world = settled()
    for _ in range(3):
        world.network.loss = 1.0
        world.wait(50 * MS)
        world.network.loss = 0.0
        world.wait(S)
    assert world.losses() == 0


def test_a_cable_that_flaps_does_not_lengthen_the_lease():
    world = settled()
    world.network.cut = {(1, 2), (2, 1), (1, 9), (9, 1)}
    world.wait(500 * MS)
    world.network.cut = set()
    world.wait(2 * S)
    assert world.announces(world.nodes[2])
    assert world.length() == (100, LeaseLimit.FLOOR)


def test_a_near_miss_lengthens_the_lease():
    world = settled()
    world.pause(world.nodes[1], 65 * MS)
    world.wait(S)
    lease_ms, limit = world.length(2)
    assert 100 < lease_ms <= 200
    assert limit == LeaseLimit.DELAY
    assert world.losses() == 0


def test_a_stalling_witness_counts_only_when_its_vote_is_needed():
    world = settled()
    world.pause(world.nodes[9], 200 * MS)
    world.wait(S)
    assert world.length() == (100, LeaseLimit.FLOOR)
    world.power_cut(world.nodes[2])
    world.wait(200 * MS)
    assert world.length() == (500, LeaseLimit.DELAY)


@pytest.mark.parametrize("old", [1, 2, 9])
def test_a_node_without_tuning_keeps_the_timers_fixed_until_it_is_upgraded(old):
    world = settled(fixed=(old,))
    assert {world.length(node)[0] for node in world.nodes} == {100}
    assert all(node.core.steady.rests for node in world.nodes.values())
    assert world.losses() == 0
    world.fixed = ()
    world.kill(world.nodes[old])
    world.start(world.nodes[old])
    world.wait(4 * S)
    assert world.length() == (100, LeaseLimit.FLOOR)
