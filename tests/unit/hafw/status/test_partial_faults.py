"""Test what status says about faults of single segments: shared, different and optional ones."""

import pytest
from msgspec.structs import replace

from cluster.lease.burden import EXTENT_BITS
from hafw.base.conditions import fitness
from hafw.base.conditions import leased as of_leased
from hafw.base.conditions.status import OPTIONAL_LINK_UNREACHABLE
from hafw.base.ipc.messages import CandidateStatus, VoterSetStatus
from hafw.status.causes import find_causes
from hafw.status.condition_rows import problem_row
from hafw.status.rows import build_tables
from hafw.status.survival import survival_rows
from hafw.status.verdict import find_problems
from tests.support.node_facts import CONFIG, facts
from tests.unit.hafw.status.test_survival import changed, view

LAN = fitness.NO_CARRIER(segment="lan", interface="lan0")
WAN = fitness.NO_CARRIER(segment="wan", interface="wan0")
SEGMENT = 100 << EXTENT_BITS
OPTIONAL = CONFIG.model_copy(
    update={
        "groups": {"main": CONFIG.groups["main"].model_copy(update={"optional_segments": ["wan"]})}
    }
)


def with_faults(status, *conditions, unfit=True):
    texts = [str(at) for at in conditions]
    return replace(status, alarms=texts, conditions=[*conditions], unfit=texts if unfit else [])


def compared(own, other, *, worse):
    return [CandidateStatus(1, 1, own, False, True), CandidateStatus(1, 2, other, worse, True)]


def survival(status, peer_faults, config=CONFIG):
    rows = survival_rows(config, "gw1", status, {"gw2": peer_faults})
    return {row["losing"]: row for row in rows}


def test_a_shared_fault_does_not_keep_the_peer_from_taking_over():
    status = replace(with_faults(view("gw1"), WAN), candidates=compared(9, 9, worse=False))
    assert all(row["survives"] for row in survival(status, [WAN]).values())


def test_the_fault_that_is_not_shared_is_named():
    status = with_faults(view("gw1", changed("gw1", "gw2", synced={1: False})), WAN)
    status = replace(status, candidates=compared(SEGMENT, 2 * SEGMENT, worse=True))
    row = survival(status, [WAN.replace(interface="eth7"), LAN])["gw1"]
    assert not row["survives"]
    assert LAN.text in row["cause"]


def test_a_successor_whose_upstream_check_fails_is_no_survival():
    status = replace(view("gw1"), candidates=compared(0, SEGMENT + 1, worse=True))
    row = survival(status, [])["gw1"]
    assert not row["survives"]
    assert "cannot forward" not in row["cause"]


def test_the_holder_keeps_a_dead_segment_only_if_the_peer_is_no_lighter():
    def stays(cost):
        status = replace(view("gw1"), candidates=compared(0, cost, worse=True))
        row = survival(status, [WAN])["lan"]
        return row["why"] != row["cause"]

    assert (stays(SEGMENT // 10), stays(2 * SEGMENT)) == (False, True)


def test_without_a_witness_a_node_decides_alone_only_if_its_live_segment_has_heartbeats():
    status = with_faults(view("gw1", changed("gw1", "wit", alive=False)), WAN)
    status = replace(status, two_node=True, candidates=compared(9, 9, worse=False))
    rows = survival(status, [WAN])
    assert (rows["gw1"]["survives"], rows["gw2"]["survives"]) == (True, True)
    rows = survival(status, [WAN], CONFIG.model_copy(update={"quiet_segments": ["lan"]}))
    assert (rows["gw1"]["survives"], rows["gw2"]["survives"]) == (False, False)


def test_the_loss_of_an_optional_segment_needs_no_successor():
    rows = survival(view("gw1", changed("gw1", "gw2", synced={1: False})), [], OPTIONAL)
    assert (rows["wan"]["survives"], rows["lan"]["survives"]) == (True, False)


def problems(config, *conditions):
    status = view("gw1")
    [peer, witness] = status.peers
    links = [replace(link, alive=link.name != "wan") for link in peer.links]
    status = replace(status, peers=[replace(peer, links=links), witness])
    node = replace(facts("gw1", active=True), leased=with_faults(status, *conditions, unfit=False))
    found = find_problems(build_tables(config, node), alone=True)
    return [(row["code"], row["severity"]) for row in found]


def test_failures_of_an_optional_segment_are_warnings():
    unanswered = of_leased.UPSTREAM_CHECK_FAILS(group="main", segment="wan")
    assert {severity for _, severity in problems(CONFIG, unanswered)} == {"failure"}
    codes = "optional_link_unreachable", "optional_segment_fault"
    assert problems(OPTIONAL, unanswered) == [(code, "look") for code in codes]


@pytest.mark.parametrize(("dead_on", "causes"), [("gw2", ["gw2"]), ("gw3", ["gw1", "gw3"])])
def test_a_peers_dead_optional_segment_explains_its_missing_heartbeats(dead_on, causes):
    rows = [
        problem_row("gw1", OPTIONAL_LINK_UNREACHABLE(peer="gw2", segment="wan")),
        problem_row(dead_on, of_leased.OPTIONAL_SEGMENT_FAULT(segment="wan", reason=WAN.text)),
    ]
    assert [row["scope"] for row in find_causes(rows)] == causes


def test_a_dead_optional_segment_is_one_warning():
    dead = of_leased.OPTIONAL_SEGMENT_FAULT(segment="wan", reason=WAN.text)
    assert problems(OPTIONAL, dead) == [("optional_segment_fault", "look")]


def test_a_voter_that_has_just_started_is_a_warning_before_its_first_report():
    def found(members=(1, 2, 9), **fields):
        voters = VoterSetStatus(1, [*members], [*members])
        status = replace(view("gw1", changed("gw1", "wit", **fields)), voters=voters)
        tables = build_tables(CONFIG, replace(facts("gw1", active=True), leased=status))
        return [(row["scope"], row["code"]) for row in find_problems(tables)]

    assert found(votes=True) == []
    assert found(votes=False) == [("wit", "vote_pending")]
    assert found(members=(1, 2), votes=False) == []
    assert found(votes=False, alive=False) == [("gw1", "peer_unreachable")]
