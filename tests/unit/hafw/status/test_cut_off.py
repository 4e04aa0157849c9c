"""Test what a node says when its own ports have cut it off, and what the history records."""

import itertools

import pytest
from msgspec.structs import replace

from cluster.leased.heartbeat_paths import plan_paths
from hafw.base.conditions import fitness, leased, paths, raftd
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import TakeoverStatus, VoterSetStatus
from hafw.features.membership.components import unrecorded_takeovers
from hafw.features.network.cut_off import dead_ports
from hafw.status.document import merge
from hafw.status.overview import root_causes, worst_first
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, SHUT, raft
from tests.support.status_faults import Cluster

SEGMENTS = {port.device for port in CONFIG.nodes["gw1"].segments.values()}
PORTS = sorted({plan.device for plan in plan_paths(CONFIG, "gw1")})
VOTERS = VoterSetStatus(1, [1, 2, 9], [1, 2, 9])


def cut_off(node, dead, underlay=None):
    return dead_ports(CONFIG, node, underlay or {}, lambda port: port not in dead)


def test_a_gateway_blames_its_ports_only_if_it_has_lost_all_segments_or_paths():
    for count in range(len(PORTS) + 1):
        for dead in itertools.combinations(PORTS, count):
            assert cut_off("gw1", dead) == (list(dead) if set(dead) >= SEGMENTS else [])


def test_a_witness_and_a_trunk_are_cut_off_too():
    links = sorted(link.device for link in CONFIG.nodes["wit"].links.values())
    assert cut_off("wit", links) == links
    assert not cut_off("wit", links[1:])
    assert cut_off("gw1", ["trunk"], dict.fromkeys(PORTS, "trunk")) == ["trunk"]


def alone(node, *conditions):
    """Return the status of a node that hears nobody."""
    cluster = Cluster().isolate(node).group(node, active=False, holder_id=0)
    voters = replace(cluster.nodes[node].leased, voters=VOTERS)
    cluster.set(node, leased=voters, gates=None if node == "wit" else {1: SHUT})
    cluster.alarm(node, "raft", raftd.NO_LEADER(age_s=9.0))
    cluster.alarm(node, "hafwd", *conditions)
    return merge("lab", [build_tables(CONFIG, cluster.nodes[node])])


@pytest.mark.parametrize("node", ["gw1", "wit"])
@pytest.mark.parametrize(
    "others",
    [
        (),
        (fitness.NO_CARRIER(segment="lan", interface="lan0"),),
        (leased.NO_NEIGHBOUR_ANSWERS(group="main"),),
        (leased.VOTE_PLEDGED(observer="gw1", peer="gw2"),),
    ],
)
def test_a_cut_off_node_says_that_first_and_leaves_the_others_alone(node, others):
    status = alone(node, *others, paths.CUT_OFF(interfaces=PORTS, count=0))
    roots = root_causes(worst_first(status), failures=True)
    assert roots[0].text == paths.CUT_OFF(interfaces=PORTS, count=0).text
    assert status["verdict"]["state"] != "outage"
    for root in roots:
        assert "gw2" not in root.do
        assert "run-alone" not in root.do


def test_a_node_that_may_be_cut_off_asks_first_whether_another_forwards():
    [advice] = [row["do"] for row in alone("gw1")["problems"] if row["code"] == "no_majority"]
    assert advice.index("leave that running") < advice.index("switched off")


@pytest.mark.parametrize("is_alive", [False, True])
def test_the_history_names_the_port_for_which_a_gateway_has_released_its_group(is_alive):
    epoch = make_epoch(3, 18, 2)
    fault = fitness.NO_CARRIER(segment="wan", interface="wan0").text
    cluster = Cluster().group("gw2", active=True, holder_id=2, epoch=epoch)
    cluster.answer("gw2", "leased", takeovers=[TakeoverStatus(1, epoch, 1, True, fault=fault)])
    if not is_alive:
        cluster.isolate("gw1")
    [record] = unrecorded_takeovers(CONFIG, cluster.nodes["gw2"].leased, raft("gw2"))
    assert record.move.why.endswith(fault)
