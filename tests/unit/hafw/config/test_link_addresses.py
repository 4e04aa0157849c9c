"""Test which changes of a node's only link are live, and the advice for the others."""

import pytest

from cluster.leased.plan import LeasedPlan
from hafw.config.changes import Effect, compare_configs, overall_effect, restarts_syncd
from hafw.config.load import read_cluster
from hafw.revisions.readdress import absence_warnings
from tests.support.config_edits import edited
from tests.support.small_office import TWO_PORTS, WITH_CABLE

NEW_WITNESS = TWO_PORTS.replace("192.0.2.9/", "192.0.2.19/")
NEW_GATEWAY = TWO_PORTS.replace("192.0.2.2/", "192.0.2.12/")
TAKE_OVER = f"{WITH_CABLE}quorum: take-over\n"


def refusals(old, new):
    changes = compare_configs(read_cluster(old), read_cluster(new))
    return [change.reason for change in changes if change.effect is Effect.REFUSED]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (TWO_PORTS, NEW_WITNESS),
        (TWO_PORTS, NEW_GATEWAY),
        (TAKE_OVER, TAKE_OVER.replace("1::9/", "1::19/")),
        (TAKE_OVER, TAKE_OVER.replace("1::2/", "1::12/")),
    ],
    ids=["witness", "gateway", "witness-with-cable", "gateway-with-cable"],
)
def test_one_node_gets_another_address_live(old, new):
    before = read_cluster(old)
    after = read_cluster(new)
    assert before != after
    assert overall_effect(compare_configs(before, after)) is Effect.LIVE
    for node in before.nodes:
        plan = LeasedPlan.from_config(before, node)
        assert plan.refusal(LeasedPlan.from_config(after, node)) == ""


def test_an_absent_gateway_needs_a_command_only_without_a_cable():
    assert absence_warnings(read_cluster(TWO_PORTS), read_cluster(NEW_GATEWAY), "gw2")
    moved = read_cluster(WITH_CABLE.replace("1::2/", "1::12/"))
    assert absence_warnings(read_cluster(WITH_CABLE), moved, "gw2") == []


def test_replication_restarts_only_for_a_gateway():
    before = read_cluster(TWO_PORTS)
    assert not restarts_syncd(before, read_cluster(NEW_WITNESS), "gw1")
    assert restarts_syncd(before, read_cluster(NEW_GATEWAY), "gw1")


@pytest.mark.parametrize(
    ("new", "advice"),
    [
        (NEW_WITNESS.replace("192.0.2.2/", "192.0.2.12/"), "only one node's address"),
        (NEW_WITNESS.replace("lan0, address: 192.0.2.19", "eth7, address: 192.0.2.19"), "only"),
        (NEW_WITNESS + "lease: {lease_ms: 200}\n", "a revision that needs no restart"),
    ],
    ids=["two-nodes", "interface", "restart"],
)
def test_more_than_one_address_is_refused(new, advice):
    reasons = refusals(TWO_PORTS, new)
    assert reasons
    assert all(advice in reason for reason in reasons)


def test_gateways_that_may_act_alone_never_lose_their_cable_and_their_lan_together():
    both = TAKE_OVER.replace("1::2/", "1::12/").replace("/30", "/29")
    assert refusals(TAKE_OVER.replace("/30", "/29"), both.replace("10.99.0.2/", "10.99.0.3/"))


def test_two_nodes_are_not_advised_to_change_one_address():
    pair = {"nodes.wit": None, "quorum": "two-node"}
    moved = {
        "nodes.gw1.links.sync0.address": "203.0.113.77/25",
        "nodes.gw1.links.sync1.address": "203.0.113.177/25",
    }
    refusal = compare_configs(edited(pair), edited(pair, moved))[-1]
    assert refusal.effect is Effect.REFUSED
    assert "change only" not in refusal.reason
