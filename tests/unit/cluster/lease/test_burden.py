"""Test how faults are weighed, and how their cost travels in heartbeats."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.lease.burden import WHOLE_GROUP, Burden, Cost, WeighedFault, burden_of, cost_of
from cluster.lease.core import LeaseCore
from cluster.lease.events import GroupParams, LeaseParams, OwnFaults, SendEnvelope
from cluster.lease.fitness import FitnessTracker
from cluster.lease.view import PeerView
from cluster.lease.wire import (
    Beat,
    Codec,
    NodeReport,
)
from hafw.base.conditions import fitness
from hafw.base.errors import ConfigError
from hafw.config.load import load_cluster
from tests.support.lease_fixture import LAB, PAIR, START, VOTED, Alone, T, done, params
from tests.support.node_facts import CONFIG

WHY = fitness.NO_POLICY()
WEIGHTS = {"lan": 100, "wan": 10_000, "spare": 1}
FAULTS = [
    *(
        WeighedFault(name, WHY, weight, segment, soft=name == "upstream")
        for segment, weight in WEIGHTS.items()
        for name in ("upstream", "address", "vip")
    ),
    *(WeighedFault("dead", WHY, 7, segment, dead=True) for segment in ("guest", "dmz")),
    WeighedFault("check", WHY, 5),
    WeighedFault("chain", WHY, WHOLE_GROUP),
]
SETS = st.sets(st.sampled_from(FAULTS))
U63 = st.integers(0, (1 << 63) - 1)


COSTS = st.builds(Cost, st.integers(0, 2))


@given(SETS, SETS)
def test_a_strict_subset_is_lighter(fewer, more):
    if more - fewer:
        assert cost_of(fewer).amount < cost_of(fewer | more).amount
        assert cost_of(fewer).is_lighter(cost_of(fewer | more))
        assert burden_of(fewer).may_replace(burden_of(fewer | more))


@given(SETS, SETS)
def test_a_shared_fault_changes_no_comparison(one, other):
    shared = WeighedFault("dead", WHY, 100, "modem", dead=True)
    without, beside = [
        (burden_of(one | extra), burden_of(other | extra)) for extra in (set(), {shared})
    ]
    assert without[0].outdoes(without[1]) == beside[0].outdoes(beside[1])


def test_lighter_hard_faults_outdo_only_if_the_checks_do_not_outweigh_them():
    def checking(weight):
        return burden_of([WeighedFault("check", WHY, weight, soft=True)])

    broken = burden_of([WeighedFault("dead", WHY, 100, "spare", dead=True)])
    assert checking(100).outdoes(broken)
    assert not checking(101).outdoes(broken)


def test_a_dead_segment_includes_its_other_faults_and_costs_more():
    dead = WeighedFault("dead", WHY, 100, "lan", dead=True)
    partial = [fault for fault in FAULTS if fault.segment == "lan"]
    assert cost_of(partial).amount < cost_of([dead]).amount
    assert cost_of([dead, *partial]) == cost_of([dead])


@given(st.builds(Burden, COSTS, COSTS))
def test_only_consistent_burdens_of_a_peer_are_kept(burden):
    peer = PeerView(2)
    report = NodeReport(burdens={1: (burden, True)})
    peer.take(Beat(1, True, True, [], [], VOTED, None, report), 1, START)
    assert bool(peer.burdens) == (burden.hard.amount <= burden.total.amount > 0)


def heartbeat_bytes(dead):
    segments = tuple((f"vlan{n}", f"eth0.{n}") for n in range(500))
    many = replace(params(), groups=(GroupParams(1, (1, 2), segments),))
    core = LeaseCore(many, era=3, era_durable=True, rng=Random(1), now_ns=START)
    core.handle(OwnFaults(frozenset(name for name, _ in segments[:dead])), now_ns=START)
    [sent] = done(core.tick(now_ns=START + T), SendEnvelope)
    return len(Codec(b"k", cluster_id=1, node_id=1).seal(sent.envelope))


def test_heartbeats_do_not_grow_with_the_number_of_faults():
    assert heartbeat_bytes(500) == heartbeat_bytes(5) < heartbeat_bytes(0) + 110


def tracker(faults, config=CONFIG, node="gw1"):
    made = FitnessTracker(LeaseParams.from_config(config, node))
    made.take(faults)
    return made


def unfit(*reasons):
    return OwnFaults(unfit=tuple((1, why) for why in reasons))


def with_keys(tmp_path, keys):
    file = tmp_path / "cluster.yaml"
    file.write_text(f"{LAB.read_text().rstrip()}\n    {keys}\n")
    return load_cluster(file)


def test_the_same_fault_is_equal_whatever_the_nodes_own_address():
    def lacking(address):
        why = fitness.ADDRESS_MISSING(interface="wan0", address=address, segment="wan", family=6)
        return tracker(unfit(why)).burdens[1]

    assert lacking("2001:db8:2::1/64") == lacking("2001:db8:2::2/64")


def test_a_missing_interface_is_the_same_fault_as_a_missing_carrier():
    wan = frozenset({"wan"})
    assert tracker(OwnFaults(wan)).burdens == tracker(OwnFaults(wan, absent=wan)).burdens


def test_a_lesser_fault_wins_only_in_the_same_segment():
    why = fitness.ADDRESS_MISSING(
        interface="lan0", address="192.0.2.2/24", segment="lan", family=4
    )
    lesser = tracker(unfit(why)).burdens[1]
    lan, wan = (tracker(OwnFaults(frozenset({at}))).burdens[1] for at in ("lan", "wan"))
    for is_better in (Burden.outdoes, Burden.may_replace, Burden.is_as_good_as):
        assert is_better(lesser, lan)
        assert not is_better(lesser, wan)
        assert not is_better(wan, lesser)


@pytest.mark.parametrize(("weight", "moves"), [(100, False), (200, True)])
def test_one_family_that_is_not_forwarded_is_better_only_than_a_heavier_lan(
    tmp_path, weight, moves
):
    config = with_keys(tmp_path, f"segment_weights: {{lan: {weight}}}")
    no_ipv6 = tracker(unfit(fitness.FORWARDING_OFF(ipv6=True)), config).burdens[1]
    no_lan = tracker(OwnFaults(frozenset({"lan"})), config).burdens[1]
    assert no_ipv6.outdoes(no_lan) == no_ipv6.may_replace(no_lan) == moves


def test_a_node_without_a_policy_is_worse_than_any_other():
    drops = fitness.CHAIN_DROPS_FLOWS(chain="inet mine forward")
    broken = tracker(replace(unfit(drops), dead=frozenset({"lan", "wan"})))
    bare = tracker(OwnFaults(unfiltered=True))
    assert broken.burdens[1].outdoes(bare.burdens[1])
    assert (broken.lacks_policy(1), bare.lacks_policy(1)) == (False, True)


def test_no_fault_of_an_optional_segment_counts_except_a_missing_gate(tmp_path):
    config = with_keys(tmp_path, "optional_segments: [wan]")
    faults = replace(
        unfit(fitness.VMAC_DOWN(interface="hv1-wan")),
        dead=frozenset({"wan"}),
        unanswered=frozenset({(1, "wan")}),
    )
    optional = tracker(faults, config)
    assert (optional.burdens, optional.conditions(), len(optional.optional)) == ({}, [], 3)
    assert tracker(unfit(fitness.GATE_MISSING(interface="hv1-wan")), config).burdens


def test_weights_decide_between_different_faults(tmp_path):
    config = with_keys(tmp_path, "segment_weights: {wan: 10}")
    lan, wan = (tracker(OwnFaults(frozenset({at})), config).burdens[1] for at in ("lan", "wan"))
    assert wan.outdoes(lan)


@pytest.mark.parametrize(
    ("keys", "path"),
    [
        ("optional_segments: [dmz]", "optional_segments.0"),
        ("optional_segments: [wan, wan]", "optional_segments.1"),
        ("optional_segments: [lan, wan]", "optional_segments:"),
        ("segment_weights: {dmz: 5}", "segment_weights.dmz"),
        ("segment_weights: {wan: 0}", "segment_weights.wan"),
        ("segment_weights: {wan: 10001}", "segment_weights.wan"),
        ("optional_segments: [wan]\n    segment_weights: {wan: 5}", "segment_weights.wan"),
    ],
)
def test_wrong_keys_are_refused(tmp_path, keys, path):
    with pytest.raises(ConfigError, match=f"groups.main.{path}"):
        with_keys(tmp_path, keys)


@pytest.mark.parametrize(("weight", "stays"), [(0, True), (1, False)])
def test_a_node_alone_needs_carrier_only_on_required_segments(monkeypatch, weight, stays):
    segments = (("lan", "lan0"), ("spare", "spare0"))
    group = GroupParams(1, (1, 2), segments, weights=(("spare", weight),))
    monkeypatch.setattr("tests.support.lease_fixture.PAIR", replace(PAIR, groups=(group,)))
    alone = Alone()
    alone.core.handle(OwnFaults(frozenset({"spare"})), now_ns=alone.now)
    alone.run(5 * T)
    assert alone.active == stays
