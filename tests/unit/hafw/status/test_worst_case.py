"""Test the worst-case times of `hafwctl timers`, and which terms are measured or assumed."""

from __future__ import annotations

import json
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hafw.base.ipc.messages import LeaseLengthStatus, LeaseLimit
from hafw.cli.main import cli
from hafw.cli.timers import timers_document
from hafw.config.load import load_cluster
from hafw.config.sections import LeaseConfig
from hafw.status.rows import build_tables
from hafw.status.worst_case import (
    MeasuredDelays,
    needed_ms,
    relations,
    round_trip_needed,
    votes_of,
    worst_cases,
    worst_round_trips,
)
from tests.support.node_facts import healthy
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab/cluster.yaml"
CONFIG = load_cluster(LAB)
ALL = votes_of(CONFIG)
FAST = LeaseConfig(heartbeat_ms=10, lease_ms=40)
NOTHING: dict[str, Any] = {"peers": [], "links": [], "lease": []}


def peer(node, name, p99_ms, *, alive=True):
    return {
        "node": node, "peer": name, "alive": alive, "rtt_min_ms": 0.1, "rtt_p50_ms": 0.2,
        "rtt_p99_ms": p99_ms,
    }  # fmt: skip


def test_every_sum_is_the_sum_of_its_terms_and_not_below_its_best_case():
    for lease in (LeaseConfig(), FAST, LeaseConfig(heartbeat_ms=5, lease_ms=20)):
        config = CONFIG.model_copy(update={"lease": lease})
        for trip_ms in (0.0, 0.3, 40.0):
            for fault in worst_cases(config, MeasuredDelays(trip_ms, 0.5), ALL):
                assert fault.worst_ms == sum(term.ms for term in fault.terms)
                assert fault.least_ms <= fault.worst_ms, (lease, fault.fault)


def test_a_power_cut_lasts_as_long_as_the_voters_hold_the_lease_and_the_claim_takes():
    power_cut, leased_dies, *_ = worst_cases(CONFIG, MeasuredDelays(2.0, 0.5), ALL)
    assert power_cut.worst_ms == pytest.approx(100 * 1.01 + 3 * 2.0 + 0.5)
    assert power_cut.least_ms == pytest.approx(100 * 1.01 - 20 + 2 * 2.0)
    # The gate closes at 99 % of the lease by the holder's clock, and the voters wait for 101 % by
    # theirs.
    assert leased_dies.worst_ms == pytest.approx(2.0 + 3 * 2.0 + 0.5)


def test_a_slow_witness_breaks_the_relation_of_a_short_fixed_lease():
    fast = CONFIG.model_copy(update={"lease": FAST})
    assert relations(fast, MeasuredDelays(14.0, 1.0))[0].holds
    broken = relations(fast, MeasuredDelays(15.0, 1.0))[0]
    assert broken.relation == "heartbeat_ms + 2 round trips + loop delay <= lease_ms"
    assert not broken.holds
    assert broken.left_ms == needed_ms(FAST, MeasuredDelays(15.0, 1.0)) == 41.0


def test_planned_moves_lose_nothing_by_default_and_where_they_might_a_relation_says_so():
    def loses(config, trip_ms):
        return [r.relation for r in relations(config, MeasuredDelays(trip_ms)) if not r.holds]

    assert loses(CONFIG, 1.0) == []
    [move] = loses(CONFIG, 30.0)
    assert move.startswith("worst planned move <= ")
    fast = CONFIG.model_copy(update={"lease": FAST})
    assert loses(fast, 1.0) == [move]
    sync = fast.sync.model_copy(update={"beacon_ms": 5})
    assert loses(fast.model_copy(update={"sync": sync}), 1.0) == []
    cases = worst_cases(CONFIG, MeasuredDelays(1.0), ALL)
    told = next(fault for fault in cases if fault.fault.startswith("planned"))
    assert (told.worst_ms, "below 78 ms" in told.note) == (62.5, True)


@pytest.mark.parametrize(("lease_ms", "renewal_ms"), [(100, 20.0), (500, 20.0)])
def test_the_outages_follow_the_lease_in_force(lease_ms, renewal_ms):
    length = LeaseLengthStatus(lease_ms, renewal_ms, LeaseLimit.DELAY, node_id=1, delay_ms=1.0)
    told = timers_document(
        CONFIG, build_tables(CONFIG, replace(healthy()["gw1"], lease_length=length)), 0.0
    )
    power_cut, _, receives_nothing, *_ = told["worst_cases"]
    assert told["lease_ms"] == lease_ms
    assert power_cut["worst_ms"] == pytest.approx(1.01 * lease_ms + told["loop_ms"])
    assert power_cut["least_ms"] == pytest.approx(1.01 * lease_ms - renewal_ms)
    assert receives_nothing["worst_ms"] > lease_ms


def test_a_stand_in_adds_the_outage_of_established_connections():
    length = LeaseLengthStatus(
        100, 20.0, LeaseLimit.FLOOR, 1, 0.0, stand_in_ms=8, no_stand_in=None
    )
    tables = build_tables(CONFIG, replace(healthy()["gw1"], lease_length=length))
    told = timers_document(CONFIG, tables, 0.0)
    established, power_cut, *_ = told["worst_cases"]
    assert established["worst_ms"] == pytest.approx(10 + told["loop_ms"])
    assert power_cut["worst_ms"] > 100
    assert not told["no_stand_in"]


@pytest.mark.parametrize(
    ("trip_ms", "lease_ms", "advice"),
    [(80.0, 200, ""), (900.0, 1000, "set lease.lease_ms to 3000")],
)
def test_an_assumed_round_trip_lengthens_a_tuned_lease(trip_ms, lease_ms, advice):
    told = timers_document(CONFIG, NOTHING, trip_ms)
    assert (told["lease_ms"], told["advice"]) == (lease_ms, advice)


def test_the_round_trip_needed_is_to_the_voter_that_is_left():
    measured = {"gw1": {"gw2": 0.3, "wit": 12.0}, "gw2": {"gw1": 0.4, "wit": 9.0}}
    # From gw1 to the witness, if gw2 is lost.
    assert round_trip_needed(CONFIG, ALL, measured) == 12.0
    assert round_trip_needed(CONFIG, ALL, {"wit": {"gw1": 30.0, "gw2": 30.0}}) is None
    assert round_trip_needed(CONFIG, ALL, {"gw1": {"gw2": 0.3}}) is None


def test_only_peers_that_are_heard_and_measured_count():
    rows = [
        peer("gw1", "gw2", 0.5),
        peer("gw1", "wit", None),
        peer("gw2", "wit", 9.0, alive=False),
    ]
    assert worst_round_trips(rows) == {"gw1": {"gw2": 0.5}}


def test_measured_round_trips_and_loops_are_used_unless_one_is_given():
    rows = [peer("gw1", "gw2", 0.5), peer("gw1", "wit", 2.0)]
    lease = [{"loop_p99_ms": 0.25}, {"loop_p99_ms": 0.75}]
    links = [{"node": "gw1", "peer": "gw2", "link": "sync0", "rtt_min_ms": 0.1,
              "rtt_p50_ms": 0.2, "rtt_p99_ms": 0.6}]  # fmt: skip
    status = {"peers": rows, "links": links, "lease": lease}
    told = timers_document(CONFIG, status)
    assert (told["round_trip_ms"], told["round_trip_source"]) == (2.0, "measured")
    assert told["loop_ms"] == 0.75
    assert [row["path"] for row in told["round_trips"]] == ["fastest", "fastest", "sync0"]
    given = timers_document(CONFIG, status, 40.0)
    assert (given["round_trip_ms"], given["round_trip_source"]) == (40.0, "assumed")
    assert (timers_document(CONFIG, NOTHING)["round_trip_source"]) == "assumed"


def test_of_a_file_it_needs_no_daemon_and_no_root(tmp_path):
    shown = CliRunner().invoke(cli, ["timers", str(LAB)], catch_exceptions=False)
    assert shown.exit_code == 0
    assert "self-tuning lease 100 ms; round trip 1.0 ms (assumed)" in shown.stdout
    assert "= 101 ms  lease of 100 ms + 1 % drift" in shown.stdout
    told = json.loads(CliRunner().invoke(cli, ["timers", str(LAB), "--json"]).stdout)
    assert set(told) == {
        "cluster", "is_tuned", "heartbeat_ms", "lease_ms", "round_trip_ms", "round_trip_source",
        "loop_ms", "relations", "advice", "round_trips", "voters_from", "voters", "worst_cases",
        "farthest_voter", "fitting_lease_ms", "stalls", "no_stand_in",
    }  # fmt: skip
    own = tmp_path / "cluster.yaml"
    own.write_text(LAB.read_text() + "lease: {heartbeat_ms: 10, lease_ms: 50}\n")
    refused = CliRunner().invoke(cli, ["timers", str(own), "--rtt-ms", "21"])
    assert refused.exit_code == 1, "10 + 2 * 21 is more than 50"
    assert "remove lease.lease_ms" in refused.stdout


def test_two_nodes_are_told_what_they_do_not_get():
    config = CONFIG.model_copy(update={"quorum": "two-node"})
    said = {fault.fault: fault.note for fault in worst_cases(config, MeasuredDelays(1.0), ALL)}
    assert said["all links and segments between two nodes without a witness cut"].startswith(
        "split brain: both"
    )
    assert not any(
        "without a witness" in f.fault for f in worst_cases(CONFIG, MeasuredDelays(1.0), ALL)
    )


def lease_row(*voters, number=4):
    return {
        "node": "gw1", "voters_id": number, "voters": list(voters), "may_vote": True,
        "loop_p99_ms": 0.5,
    }  # fmt: skip


def test_who_votes_is_what_leased_tells_and_without_it_the_file():
    assert (votes_of(CONFIG).members, votes_of(CONFIG).source) == (
        ("gw1", "gw2", "wit"), "cluster.yaml",
    )  # fmt: skip
    votes = votes_of(
        CONFIG,
        [lease_row("gw1", "wit", number=3), lease_row("gw1", "gw2", "node3", "wit")],
        [peer("gw1", "gw2", 0.5) | {"votes": True}, peer("gw1", "wit", 9.0) | {"votes": False}],
    )
    assert (votes.members, votes.source) == (("gw1", "gw2", "node3", "wit"), "set 4 in force")
    assert (votes.voting, votes.majority, votes.spare) == (frozenset({"gw1", "gw2"}), 3, -1)


def test_the_round_trip_is_that_of_the_voters_in_force():
    """With gw3 as a fourth voter, gw1 needs the votes of two other nodes."""
    four = votes_of(CONFIG, [lease_row("gw1", "gw2", "node3", "wit")])
    measured = {"gw1": {"gw2": 0.3, "wit": 12.0}}
    assert round_trip_needed(CONFIG, four, measured) is None
    with_gw3 = {"gw1": {"gw2": 0.3, "node3": 30.0, "wit": 12.0}}
    assert round_trip_needed(CONFIG, four, with_gw3) == 30.0
    assert round_trip_needed(CONFIG, ALL, with_gw3) == 12.0
    two = votes_of(CONFIG, [lease_row("gw1", "wit")])
    assert round_trip_needed(CONFIG, two, {"gw2": {"gw1": 0.3, "wit": 12.0}}) is None


def test_without_a_vote_to_spare_nothing_ends_a_loss():
    heard = [peer("gw1", name, 0.5) | {"votes": True} for name in ("gw2", "wit")]
    status = {"peers": heard, "links": [], "lease": [lease_row("gw1", "gw2", "node3", "wit")]}
    told = timers_document(CONFIG, status)
    lost = {row["fault"]: row for row in told["worst_cases"] if row["until"]}
    assert list(lost) == [
        "power cut or freeze of the ACTIVE node", "hafw-leased of the ACTIVE node dies or hangs",
        "the ACTIVE node sends heartbeats but receives none",
        "power cut or freeze while the ACTIVE node loads a policy, or within a second after",
        "a BACKUP or the witness lost",
    ]  # fmt: skip
    assert {row["worst_ms"] for row in lost.values()} == {None}
    assert {row["until"] for row in lost.values()} == {
        "a lost voter is back: of 4 (set 4 in force) 3 vote, and 3 are needed"
    }
    status["lease"] = [lease_row("gw1", "gw2", "wit")]
    assert not any(row["until"] for row in timers_document(CONFIG, status)["worst_cases"])


@pytest.mark.parametrize(
    ("file", "link_ms", "backup_ms"),
    [("cluster.yaml", 0, 0), ("balanced-2.yaml", 80, 80), ("routed.yaml", 2000, 0)],
)
def test_packets_that_cross_a_link_pause_although_no_group_moves(file, link_ms, backup_ms):
    config = load_cluster(LAB.with_name(file)).model_copy(update={"lease": LeaseConfig()})
    cases = worst_cases(config, MeasuredDelays(1.0), votes_of(config))
    outages = {case.fault: case.worst_ms for case in cases}
    assert outages["one of several links, or a segment's heartbeats, cut"] == link_ms
    assert outages["a BACKUP or the witness lost"] == backup_ms
