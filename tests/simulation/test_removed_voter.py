"""A faulty holder does not give its group to a gateway that is about to lose its vote."""

from random import Random

import pytest

from hafw.config.sections import VoterSet
from tests.simulation.lease_node import LEASE_NS
from tests.simulation.pledge_schedule import PledgeWorld
from tests.simulation.test_pledges import GW1, GW2, PATIENT, SETTLE_NS, WITNESS, Site

GW3 = 3
NO_WAN = frozenset({"wan"})


def holders(world):
    return {node for _, node, _ in world.takeovers}


def remove_gw2(world):
    """Begin to remove the vote of gw2, and run until gw2 has stored the change."""
    members = tuple(node for node in world.everybody if node != GW2)
    world.ask_voters(world.nodes[GW2], VoterSet(id=2, members=members))
    world.run(world.now + LEASE_NS // 4)
    assert world.nodes[GW2].record.next is not None


def test_the_holder_keeps_the_group_if_no_other_gateway_stays():
    site = Site(PATIENT)
    remove_gw2(site)
    assert site.do(lambda node: site.carrier(node, NO_WAN), GW1) == 0
    assert holders(site) == {GW1}


@pytest.mark.parametrize("write_ns", [0, 2 * LEASE_NS], ids=["fast disk", "slow disk"])
def test_the_group_goes_to_the_gateway_that_stays(write_ns):
    world = PledgeWorld(Random(1), gateways=(GW1, GW2, GW3), witnesses=(WITNESS,))
    for node in world.nodes.values():
        world.start(node)
    world.run(SETTLE_NS)
    world.nodes[GW1].voters_least_ns = write_ns
    remove_gw2(world)
    world.carrier(world.nodes[GW1], NO_WAN)
    world.run(world.now + SETTLE_NS)
    assert holders(world) == {GW1, GW3}


@pytest.mark.parametrize("obstacle", ["witness off", "disk hangs"])
def test_a_removal_that_cannot_complete_does_not_prevent_a_failover(obstacle):
    site = Site(PATIENT)
    if obstacle == "witness off":
        site.power_cut(site.nodes[WITNESS])
    else:
        site.nodes[WITNESS].disk_hangs = True
    remove_gw2(site)
    site.do(lambda node: site.carrier(node, NO_WAN), GW1)
    assert site.served_by([GW2])
