"""The guarantees without a majority hold while the gateways' files differ."""

from dataclasses import replace
from random import Random

from msgspec import structs

from cluster.leased.status import _group_conditions
from hafw.config.sections import VoterSet
from tests.simulation.configurations import TAKE_OVER, TWO_NODE, ClusterFile, configure
from tests.simulation.lease_node import LEASE_NS, File

FILE = ClusterFile(TAKE_OVER, (1, 2), (9,), alone_after_s=86_400)
AROUND_GW1 = {(1, 2), (2, 1), (1, 9), (9, 1)}


def cluster():
    world = TAKE_OVER.world(Random(1), gateways=(1, 2), witnesses=(9,), first_set=1)
    configure(world, FILE)
    return world


def test_a_gateway_with_a_longer_lease_looks_once_its_partner_may_have_taken_over():
    world = cluster()
    configure(world, replace(FILE, lease_ns=5 * LEASE_NS), [2])
    world.start(world.nodes[1])
    world.start(world.nodes[9])
    world.run(5 * LEASE_NS)
    world.start(world.nodes[2])
    world.run(20 * LEASE_NS)
    assert world.holders() == [1]
    assert not world.may_overlap
    world.nodes[2].synced = False  # It claims later than gw1 takes over alone.
    world.run(22 * LEASE_NS)
    world.network.cut = set(AROUND_GW1)
    world.run(40 * LEASE_NS)
    assert world.may_overlap
    assert world.holders() == [1]


def test_a_gateway_looks_although_its_partner_is_no_candidate_in_its_own_file():
    world = cluster()
    world.network.cut = set(AROUND_GW1)
    world.start(world.nodes[1])
    world.run(8 * LEASE_NS)
    assert world.holders() == [1]
    for node in (world.nodes[2], world.nodes[9]):
        [group] = world.first_file(node).groups
        node.file = File((structs.replace(group, order=(2,)),), digest=2)
        world.start(node)
    world.run(20 * LEASE_NS)
    assert world.holders() == [1]


def test_a_gateway_that_took_over_yields_although_it_cannot_store_the_new_voters():
    world = cluster()
    for node in world.nodes.values():
        world.start(node)
    world.run(4 * LEASE_NS)
    world.split_ethernet((1, 2))
    world.network.cut = {(2, 1), (1, 2), (2, 9), (9, 2)}
    world.ask_voters(world.nodes[1], VoterSet(id=2, members=(1, 9)))
    world.run(12 * LEASE_NS)
    assert world.holders() == [1, 2]
    world.nodes[2].disk_fails = True
    world.join_ethernet()
    world.network.cut = set()
    world.run(18 * LEASE_NS)
    assert world.holders() == [1]


def test_an_unplugged_gateway_does_not_take_a_new_group_whose_segments_are_on_probation():
    world = TWO_NODE.world(Random(1), gateways=(1, 2), witnesses=())
    configure(world, ClusterFile(TWO_NODE, (1, 2), ()))
    for node in world.nodes.values():
        node.file = File((), digest=2)
        world.start(node)
    world.run(6 * LEASE_NS)
    for node in world.nodes.values():
        world.reconfigure(node, world.first_file(node))
    world.carrier(world.nodes[2], frozenset({"lan", "wan"}))
    world.network.cut = {(1, 2), (2, 1)}
    world.run(18 * LEASE_NS)
    assert {node for _, node, _ in world.takeovers} == {1}


def test_a_group_that_is_removed_during_a_look_gets_a_holder_when_it_returns():
    world = cluster()
    node = world.nodes[1]
    world.start(node)
    assert world.run_until(lambda: node.core.groups[1].look.rounds is not None, 10)
    world.reconfigure(node, File((), digest=2))
    world.run(world.now + LEASE_NS)
    world.reconfigure(node, world.first_file(node))
    world.run(world.now + 10 * LEASE_NS)
    assert world.holders() == [1]


def test_status_names_a_gateway_that_has_no_router_to_ask():
    def codes():
        return [found.code for found in _group_conditions(node.core, 1, node.local(world.now))]

    world = cluster()
    for node in world.nodes.values():
        world.start(node)
    world.run(4 * LEASE_NS)
    node = world.nodes[2]
    [group] = world.first_file(node).groups
    unchecked = structs.replace(group, upstream_segments=frozenset())
    world.reconfigure(node, File((unchecked,), digest=2))
    assert "no_router_to_ask" not in codes()
    world.lack(node, routeless=frozenset({4, 6}))
    assert "no_router_to_ask" in codes()
