"""Test what status shows first during an outage, or when the queried node is isolated."""

from datetime import UTC, datetime

import pytest
from msgspec import structs
from msgspec.structs import replace

from hafw.base.conditions import fitness
from hafw.base.conditions.leased import VOTE_PLEDGED
from hafw.base.conditions.model import sentences
from hafw.base.conditions.status import GATES_UNKNOWN, NO_ACTIVE_NODE
from hafw.status import report_rows
from hafw.status.condition_rows import problem_row
from hafw.status.document import merge
from hafw.status.facts import HostFacts, PeerReportFacts
from hafw.status.online import find_verdict
from hafw.status.overview import first_line, render_overview
from hafw.status.report import GroupReport, NodeReport, ProblemReport
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, document, facts, healthy, leased

DROPS = fitness.CHAIN_DROPS_FLOWS(chain="inet mine forward")


def shown(result):
    return " ".join(render_overview(result, width=80, now=datetime.now(UTC)).split())


def unfit(node, *reasons, **more):
    texts = sentences(reasons)
    status = replace(leased(node, **more), unfit=texts, alarms=texts, conditions=[*reasons])
    return replace(facts(node, active=more.get("active", False)), leased=status)


def test_a_dead_segment_is_an_outage_of_that_segment_only():
    dead = fitness.NO_CARRIER(segment="wan", interface="wan0")
    nodes = healthy() | {"gw1": unfit("gw1", dead, active=True), "gw2": unfit("gw2", dead)}
    assert first_line(document(nodes)).startswith(
        "cluster lab: OUTAGE: hosts have no router for segment wan;"
    )


def test_an_outage_is_called_one_and_the_active_nodes_reasons_come_first():
    nodes = healthy()
    nodes["gw1"] = unfit("gw1", DROPS)
    nodes["gw2"] = unfit("gw2", fitness.VMAC_DOWN(interface="hv1-lan"), active=True, holder="gw2")
    nodes["gw1"] = replace(
        nodes["gw1"],
        leased=structs.replace(nodes["gw1"].leased, groups=leased("gw1", holder="gw2").groups),
    )
    nodes["wit"] = replace(nodes["wit"], leased=leased("wit", holder="gw2"))
    result = document(nodes)
    outage = "cluster lab: OUTAGE: hosts have no router; 2 problems"
    assert first_line(result) == outage
    assert shown(result).startswith(f"{outage} PROBLEMS gw2: cannot forward: hv1-lan is down")


@pytest.mark.parametrize(
    ("free", "said"),
    [
        (["main"], "OUTAGE: hosts have no router for group main; 1 problem"),
        (["main", "dmz"], "OUTAGE: hosts have no router; 1 problem"),
    ],
)
def test_of_several_groups_those_without_a_node_are_named(free, said):
    result = document(healthy())
    result["groups"] += [{**row, "group": "dmz"} for row in result["groups"]]
    nobody = NO_ACTIVE_NODE(voters=0, observer="", peers=[])
    result["problems"] = [problem_row(group, nobody) for group in free]
    result["verdict"] = find_verdict(result, result["problems"])
    assert first_line(result) == f"cluster lab: {said}"


def test_one_unfit_backup_is_no_outage():
    nodes = healthy()
    nodes["gw2"] = unfit("gw2", DROPS)
    assert first_line(document(nodes)).startswith(
        "cluster lab: 1 problem; hosts have their router"
    )


def test_a_default_route_is_named_with_the_router_of_the_others():
    nodes = healthy()
    routes = ("default via 203.0.113.1", "default via fe80::1")
    nodes["gw1"] = replace(nodes["gw1"], host=HostFacts(routes=routes))
    lacks = [fitness.DEFAULT_ROUTE_MISSING(ipv6=ipv6, router="") for ipv6 in (False, True)]
    nodes["gw2"] = unfit("gw2", *lacks)
    told = [row["do"] for row in document(nodes)["problems"] if row["code"] == lacks[0].code]
    assert told == [
        "on gw2: ip route add default via 203.0.113.1",
        "on gw2: ip -6 route add default via ROUTER",
    ]


def alone(*heard):
    status = leased("gw1", holder="-")
    silent = [structs.replace(peer, alive=False) for peer in status.peers]
    status = structs.replace(status, peers=silent, voters=None)
    tables = build_tables(CONFIG, replace(facts("gw1"), leased=status, heard=[*heard]))
    tables["lease"][0]["voters"] = ["gw1", "gw2", "wit"]
    return merge("lab", [tables])


def test_a_node_that_is_cut_off_does_not_say_that_nobody_is_active():
    found = [row["problem"] for row in alone()["problems"] if row["scope"] == "main"]
    assert found == [
        "not known who is ACTIVE: gw1 cannot reach a majority of the voters, and is not forwarding"
    ]
    assert "OUTAGE" not in first_line(alone())
    assert "NO MAJORITY: it is not known" in first_line(alone())


def test_what_a_cut_off_node_said_last_is_not_said_of_now():
    """The node lost the group when it was cut off, and its last report predates that."""
    views = [ProblemReport("main", GATES_UNKNOWN().text, code=GATES_UNKNOWN.code)]
    groups = [GroupReport("main", "ACTIVE", True)]
    last = NodeReport("gw2", "gateway", groups=groups, problems=views, problem_count=1)
    nobody = replace(
        facts("gw1"), leased=leased("gw1", holder="-"), heard=[PeerReportFacts(last, 9e3)]
    )
    result = merge("lab", [build_tables(CONFIG, nobody)])
    assert [row["code"] for row in result["problems"]] == ["no_active_node"]
    assert "gw2 was ACTIVE yes" in shown(result)


def test_a_long_problem_ends_with_a_word_and_no_command_is_cut():
    words, command = "to prefer it again at once " * 20, "nft x " * 80
    facts_ = facts("gw1")
    tables = build_tables(CONFIG, facts_)
    rows = [{"scope": "gw1", "problem": words, "severity": "failure", "do": command}]
    [said] = report_rows.own_report(CONFIG, facts_, tables, rows).problems
    assert len(said.problem) <= report_rows.TEXT_CHARS
    assert said.problem.removesuffix(" ...").split()[-1] in words.split()
    assert said.do == "on gw1: hafwctl status"


def test_no_outage_is_claimed_while_a_gateway_that_was_not_asked_has_a_pledge():
    pledged = VOTE_PLEDGED(observer="wit", peer="gw2")
    answer = replace(leased("gw1", holder="-"), conditions=[pledged], alarms=[pledged.text])
    result = merge("lab", [build_tables(CONFIG, replace(facts("gw1"), leased=answer))])
    assert {row["code"] for row in result["problems"]} == {"no_majority", "vote_pledged"}
    assert "OUTAGE" not in first_line(result)
