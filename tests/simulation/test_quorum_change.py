"""Changing from two-node mode to a majority and back, as members.md describes.

Each step uses real voters files. One test covers a voter that is missing from cluster.yaml.
"""

import socket
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from cluster.lease.events import VoterRecord
from cluster.leased.disk_writer import DiskWriter
from cluster.leased.meters import DelayMeter, LinkMeter
from cluster.leased.status import leased_status
from cluster.leased.voters_file import write_voters
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.config.sections import VoterSet
from hafw.status.survival import survival_rows
from tests.simulation.lease_node import LEASE_NS, RESTART_WAIT_NS
from tests.simulation.lease_world import World
from tests.simulation.pair_world import PairWorld
from tests.support.node_facts import CONFIG

NAMES = {1: "gw1", 2: "gw2", 9: "wit"}
SETTLED_NS = 6 * RESTART_WAIT_NS


@pytest.fixture
def wake(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path))
    heard, wake = socket.socketpair()
    with heard, wake:
        yield wake


def read(node, wake, quorum, *members):
    """Return the voter record that leased starts with for this cluster.yaml, updating its
    files.
    """
    file = SimpleNamespace(quorum=quorum, voters=VoterSet(id=1, members=members))
    writer = DiskWriter(NodePaths(NAMES[node]), wake, cast(ClusterConfig, file))
    assert writer.begin() == ""
    return writer.record


def keep(world):
    """Write each node's voter record to its voters file."""
    for node in world.nodes.values():
        assert node.record is not None
        write_voters(NodePaths(NAMES[node.id]).voters, node.record)


def change(world, *members):
    """Change the voter set as hafwd does, and assert that all nodes follow."""
    node = active(world)
    assert node.core is not None
    number = node.core.view.voters.id + 1
    world.ask_voters(node, VoterSet(id=number, members=members))
    world.run(world.now + SETTLED_NS)
    for each in world.nodes.values():
        assert each.core is not None
        assert each.core.view.voters == VoterSet(id=number, members=members)


def active(world):
    [node] = [node for node in world.nodes.values() if world.announces(node)]
    return node


def told(world):
    """Return the status of leased on the ACTIVE node."""
    node = active(world)
    assert node.core is not None
    now_ns = node.local(world.now)
    peers = [peer for peer in world.nodes if peer != node.id]
    return leased_status(
        node.core,
        now_ns=now_ns,
        pid=1,
        realtime=True,
        delay=DelayMeter().read(now_ns),
        links=LinkMeter([(path, peers) for path in ("sync0", "sync1")]),
        gate=None,
    )


def survives(world, lost):
    """Return True if status says that the cluster survives the loss of node `lost`."""
    rows = survival_rows(CONFIG, NAMES[active(world).id], told(world))
    return next(bool(row["survives"]) for row in rows if row["losing"] == NAMES[lost])


def lose(world, node):
    """Cut a node's power, and return the nodes that are ACTIVE afterwards."""
    world.power_cut(world.nodes[node])
    world.run(world.now + 30 * LEASE_NS)
    return [node.id for node in world.nodes.values() if world.announces(node)]


def majority(wake):
    world = World(Random(1), gateways=(1, 2), witnesses=(9,))
    for node in world.nodes.values():
        node.record = read(node.id, wake, "majority", 1, 2, 9)
        world.start(node)
    world.run(SETTLED_NS)
    return world


def pair(wake):
    for node in (1, 2):
        assert read(node, wake, "two-node", 1, 2).current.members == (1, 2)
    world = PairWorld(Random(1))
    for each in world.nodes.values():
        world.start(each)
    world.run(SETTLED_NS)
    return world


def test_two_nodes_get_a_witness_and_give_it_back(wake):
    pair(wake)

    world = majority(wake)
    holder = active(world).id
    other = 3 - holder
    assert not survives(world, other), "until the witness has joined there are two voters"
    change(world, 1, 2, 9)
    assert survives(world, other)
    assert lose(world, other) == [holder]

    keep(world)
    for node in (1, 2):
        with pytest.raises(StateError, match=r"voter set \d is nodes 1, 2, 9"):
            read(node, wake, "two-node", 1, 2)
    world.start(world.nodes[other])
    world.run(world.now + SETTLED_NS)
    change(world, 1, 2)
    assert not survives(world, other)
    keep(world)

    two = pair(wake)
    holder = active(two).id
    assert survives(two, 3 - holder)
    assert lose(two, 3 - holder) == [holder]


def test_a_gateway_lost_before_the_witness_has_joined_is_no_surprise(wake):
    pair(wake)
    world = majority(wake)
    holder = active(world).id
    assert not survives(world, 3 - holder)
    assert lose(world, 3 - holder) == []


def test_a_voter_that_is_not_in_the_file_is_an_alarm_and_a_loss():
    """gw3 left cluster.yaml before it left the voters."""
    world = World(Random(1), gateways=(1, 2), witnesses=(9,))
    for node in world.nodes.values():
        node.record = VoterRecord(VoterSet(id=3, members=(1, 2, 3, 9)))
        world.start(node)
    world.run(SETTLED_NS)
    [alarm] = [alarm for alarm in told(world).alarms if "cluster.yaml" in alarm]
    assert alarm.startswith("node 3 is in voter set 3 and not in cluster.yaml")
    assert "hafwctl node remove node3" in alarm
    assert not survives(world, 9)
    change(world, 1, 2, 9)
    assert told(world).alarms == []
    assert survives(world, 9)
    holder = active(world).id
    assert lose(world, 9) == [holder]
