"""Test how weights of balanced groups are agreed, passed to hafw-syncd, shown and drained."""

from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from cluster.raft.state import Configure, GroupSettings, SetMemberState, SetWeights, digest, encode
from cluster.raft.state_machine import apply
from hafw.base.ipc.messages import BalanceStatus, OwnerStatus, ProposeReply, Weights
from hafw.cli.main import cli
from hafw.config.load import load_cluster
from hafw.runtime.clients.raft import RaftClient
from hafw.status.document import COLUMNS, merge
from hafw.status.facts import PeerReportFacts
from hafw.status.overview import render_overview
from hafw.status.report import (
    BalanceReport,
    NodeReport,
    OwnerReport,
    PolicyReport,
    RouteReport,
    change_checksum,
    decode_report,
    encode_report,
)
from hafw.status.rows import build_tables
from hafw.status.shares import flows_left
from hafw.status.weights import DIFFERS_S, WeightTracker
from tests.support.node_facts import ASSIGNMENT, CONFIG, ROOT, agreed, build_report, facts, raft

LAB = (ROOT / "hafw/lab/cluster.yaml").read_text()
SET = SetWeights("main", {"gw1": 1, "gw2": 3})
OWN = NodeReport(
    "gw1",
    "gateway",
    policy=PolicyReport("in force", "a"),
    cluster_hash="a",
    routes=RouteReport("a", 1, ["default"]),
)


@pytest.fixture
def file(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(f"{LAB}    balance: syn-owner\n    weights: {{gw2: 50}}\n")
    return file


@pytest.fixture
def config(file):
    return load_cluster(file)


@pytest.fixture
def keeper(config, tmp_path):
    return WeightTracker(config, tmp_path / "weights")


def test_without_weights_the_state_is_that_of_a_release_that_knows_none():
    assert digest(ASSIGNMENT) == "9824f02205e986c1"
    assert encode(agreed(ASSIGNMENT, SET, SetWeights("main", {}))) == encode(ASSIGNMENT)


def test_weights_of_candidates_that_stay_outlive_another_cluster_yaml():
    fewer = Configure(ASSIGNMENT.members, (GroupSettings("main", 1, ("gw2",)),), ASSIGNMENT.voters)
    assert agreed(ASSIGNMENT, SET, fewer).groups[0].weights == {"gw2": 3}


@pytest.mark.parametrize("line", ["", "balance: off", "balance: 'off'", "balance: &a off"])
def test_nothing_is_told_of_a_group_without_balance(file, line):
    file.write_text(f"{LAB}    {line}\n")
    assert WeightTracker(load_cluster(file), file.with_name("weights")).messages(None) == []


def test_what_was_agreed_last_holds_without_a_leader_and_for_the_next_hafwd(
    keeper, config, tmp_path
):
    assert keeper.messages(5) == [Weights(1, {1: 100, 2: 50}, 5)]
    state = agreed(ASSIGNMENT, SET, SetMemberState("gw2", "draining"))
    keeper.learn(replace(raft("gw1"), state=encode(state)))
    keeper = WeightTracker(config, tmp_path / "weights")
    keeper.learn(replace(raft("gw1"), read_only=True))
    assert keeper.messages(None) == [Weights(1, {1: 1})]


def takes_flows(keeper, now, **other):
    keeper.compare(OWN, [PeerReportFacts(replace(OWN, node="gw2", **other), 0.0)], now=now)
    return 2 in keeper.messages(None)[0].weights


@pytest.mark.parametrize(
    "other",
    [
        {"policy": PolicyReport("in force", "b")},
        {"cluster_hash": "b"},
        {"routes": RouteReport("b", 2, ["default", "10.0.0.0/8"])},
    ],
)
def test_a_peer_that_differs_keeps_its_flows_for_a_while_if_it_was_alike(keeper, other):
    assert not takes_flows(keeper, 0, **other)
    assert takes_flows(keeper, 1)
    assert takes_flows(keeper, DIFFERS_S, **other)
    assert not takes_flows(keeper, DIFFERS_S + 1, **other)


def test_a_restart_of_hafwd_neither_ends_nor_prolongs_that_while(config, tmp_path):
    files, old = (tmp_path / "weights", tmp_path / "alike"), PolicyReport("in force", "b")
    assert takes_flows(WeightTracker(config, *files), 100)
    assert takes_flows(WeightTracker(config, *files), 102, policy=old)
    assert not takes_flows(WeightTracker(config, *files), 100 + DIFFERS_S, policy=old)
    files[1].write_text("[")
    assert not takes_flows(WeightTracker(config, *files), 102, policy=old)


def test_a_peer_that_lacks_a_route_is_left_out_at_once(keeper):
    assert takes_flows(keeper, 0)
    assert not takes_flows(keeper, 1, routes=RouteReport("b"))


def report(config, node, *, share=0.25, flows=10, carried=0, **more):
    owners = [
        OwnerStatus(1, 1 - share, 30, 10**13, 0.5, []),
        OwnerStatus(2, share, flows, 99, 0.1, ["sync0", "sync1"]),
    ]
    said = facts(node, active=node == "gw1")
    balance = [BalanceStatus(1, owners if node == "gw1" else [], carried)]
    said = replace(said, syncd=replace(said.syncd, balance=balance), **more)
    return decode_report(encode_report(build_report(config, said)))


def on_the_witness(config, *reports, age_ms=5.0):
    heard = [PeerReportFacts(said, age_ms) for said in reports]
    return merge("lab", [build_tables(config, replace(facts("wit"), heard=heard))])


def test_any_node_shows_the_shares_and_who_takes_none(config):
    document = on_the_witness(config, report(config, "gw1", unlike={"gw2": "differs in policy"}))
    assert tuple(document["balance"][0]) == COLUMNS["balance"]
    assert (
        "group  owner  weight  share  long flows  packets  load  dispatched over\n"
        "main   gw1    100     75%    30 (75%)    10.0T    50%   (director)\n"
        "main   gw2    50      25%    10 (25%)    99       10%   sync0, sync1\n"
        "gw2 takes no flows of main: differs in policy\n"
    ) in render_overview(document, width=80, now=datetime.now(UTC))
    document["balance"] = [r | {"group": f"g{n}"} for n in range(15) for r in document["balance"]]
    shown = render_overview(document, width=80, now=datetime.now(UTC))
    assert "150 (25%)" in shown
    assert shown.count("\n") <= 24


def test_a_drain_waits_for_director_and_owner(config):
    def left(*reports, **more):
        return flows_left(on_the_witness(config, *reports, **more), "gw2")

    done = report(config, "gw1", share=0, flows=0)
    assert left(report(config, "gw1", share=0)) == "it still carries 10 flows of main"
    assert left(report(config, "gw1", flows=0)) == "gw1 may still hand it flows of main"
    assert left(done, report(config, "gw2", carried=1)) == "it still carries 1 flow of main"
    assert left(done, age_ms=60e3) == "gw1 has not reported who owns the flows of main"
    assert left(done) == left(build_report(CONFIG, facts("gw1", active=True))) == ""


def test_the_last_flow_is_reported_at_once_and_counts_are_not(config):
    none, one, two = (change_checksum(report(config, "gw1", flows=n)) for n in range(3))
    assert none != one == two


def test_a_report_with_too_many_owners_keeps_the_rest():
    group = BalanceReport(0, {f"gw{n}": OwnerReport(why_not="x" * 99) for n in range(9)})
    heard = decode_report(encode_report(replace(OWN, balance={str(n): group for n in range(15)})))
    assert (heard.policy, len(heard.balance), heard.balance["14"]) == (OWN.policy, 15, group)


class Commands:
    """A harness that runs hafwctl on the witness, with a fake Raft that commits at once."""

    def __init__(self, config, file):
        self.file, self.state = file, ASSIGNMENT
        self.heard = [report(config, "gw1"), report(config, "gw2")]

    def status(self):
        return replace(raft("wit"), state=encode(self.state))

    def propose(self, command):
        self.state, refusal = apply(self.state, command)
        return ProposeReply(not refusal, refusal)

    def __call__(self, line):
        done = CliRunner().invoke(
            cli, [*line.split(), "--node", "wit", "--config", str(self.file)]
        )
        return f"{done.output}{done.exception or ''}"


@pytest.fixture
def typed(config, file, monkeypatch):
    typed = Commands(config, file)
    monkeypatch.setattr(RaftClient, "status", typed.status)
    monkeypatch.setattr(RaftClient, "propose", typed.propose)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("hafw.cli.status.collect", lambda _: on_the_witness(config, *typed.heard))
    monkeypatch.setattr("hafw.cli.node._holders", lambda _: {"main": "gw1"})
    return typed


def test_who_is_not_named_keeps_its_weight(typed):
    typed("group weights main gw1=30")
    assert "gw1\t30\t75\t100\tonline" in typed("group weights main gw2=10 --format tsv")
    typed("group weights main --reset")
    assert typed.state == ASSIGNMENT


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("other", "no group is named other"),
        ("main wit=1", "wit is not a candidate"),
        ("main gw1=0,gw2=0", "some gateway must forward"),
        ("main gw1=1001", "0 to 1000"),
        ("main gw1 50", "NODE=WEIGHT"),
        ("main gw1=1 gw1=2", "named twice"),
        ("main gw1=1 --reset", "not both"),
    ],
)
def test_wrong_weights_change_nothing(typed, line, said):
    assert said in typed(f"group weights {line}")
    assert typed.state == ASSIGNMENT


def test_no_weights_go_into_the_log_beside_a_node_that_may_not_know_them(typed, monkeypatch):
    monkeypatch.setattr("hafw.cli.group.REPORT_S", 0)
    typed.heard = [OWN]
    assert "not known to be balanced on gw1, gw2" in typed("group weights main gw1=1")
    assert typed.state == ASSIGNMENT


def test_no_maintenance_while_flows_are_left(typed):
    assert "still carries 10 flows" in typed("node maintenance gw2 --wait 0")
    assert typed.state.members[1].state == "draining"
