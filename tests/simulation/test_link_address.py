"""Test revisions that give the only link of a node another address."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from hafw.base.errors import RefusedError
from tests.support.node_facts import acting
from tests.support.revision_world import NEW_POLICY, World
from tests.support.small_office import TWO_PORTS

MOVED = {
    "gw1": TWO_PORTS.replace("192.0.2.1/", "192.0.2.11/"),
    "gw2": TWO_PORTS.replace("192.0.2.2/", "192.0.2.12/"),
    "wit": TWO_PORTS.replace("192.0.2.9/", "192.0.2.19/"),
}


@pytest.fixture
def world(tmp_path, monkeypatch):
    """Yield a site with two ports, in which gw1 is ACTIVE."""
    with closing(World(tmp_path, monkeypatch, TWO_PORTS)) as world:
        world.gw1.process.peers.leased = acting(1, 2, 9)
        yield world


def running_texts(world):
    """Return the gateways' texts, after checking that the witness runs the same values."""
    assert world.wit.process.config == world.gw1.process.config
    return {world.gw1.process.text, world.gw2.process.text}


@pytest.mark.parametrize("name", ["gw2", "wit"])
def test_every_node_learns_the_revision_before_it_is_cut_off(world, name):
    world.gw1.edit(MOVED[name])
    assert world.config(world.gw1, "apply").restart == []
    world.run(20)
    assert running_texts(world) == {MOVED[name]}


@pytest.mark.parametrize("name", ["gw2", "wit"])
def test_every_node_learns_that_the_revision_was_undone(world, name):
    policy = NEW_POLICY.replace("needs", "without")
    world.gw1.cannot_load = policy
    world.gw1.edit(MOVED[name], policy)
    world.config(world.gw1, "apply")
    world.run(40)
    assert world.gw1.process.manager.gateway.head.last.undone
    assert running_texts(world) == {TWO_PORTS}


def test_the_active_gateway_must_be_drained_first(world):
    world.gw1.edit(MOVED["gw1"])
    with pytest.raises(RefusedError, match="hafwctl node drain gw1"):
        world.config(world.gw1, "apply")
    peers = world.gw1.process.peers
    groups = [replace(group, holder_id=2) for group in peers.leased.groups]
    peers.leased = replace(peers.leased, groups=groups)
    world.config(world.gw1, "apply")
    world.run(20)
    assert running_texts(world) == {MOVED["gw1"]}


@pytest.mark.parametrize(("name", "silent"), [("gw2", 9), ("wit", 2)])
def test_the_other_nodes_must_be_a_majority(world, name, silent):
    world.gw1.process.peers.leased = acting(1, 2, 9, silent=[silent])
    world.gw1.edit(MOVED[name])
    with pytest.raises(RefusedError, match="only 1 of the 3 voters"):
        world.config(world.gw1, "apply")


def test_an_absent_witness_is_named_with_the_command_that_it_needs(world):
    world.wit.is_cut = True
    world.gw1.process.peers.leased = acting(1, 2, 9, silent=[9])
    world.gw1.edit(MOVED["wit"])
    [warning] = world.config(world.gw1, "apply").warnings
    assert warning.startswith("wit is away")
    assert "config apply --local" in warning


def test_a_trial_is_refused(world):
    world.gw1.edit(MOVED["wit"])
    with pytest.raises(RefusedError, match="without --confirm"):
        world.config(world.gw1, "apply", confirm_s=60)
