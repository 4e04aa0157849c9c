"""Test how observations of the traffic reach placement, planned moves and the status."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from cluster.raft.state import SetMemberState
from hafw.base.conditions import aws
from hafw.base.errors import RefusedError
from hafw.config.attraction.observed import AttractionState, Observation, combine
from hafw.features.membership.mover import MovePlanner
from hafw.features.network.attraction import AttractionMonitor
from hafw.node.poller import DaemonPoller
from hafw.node.restart.roll import (
    DRAINED_WHY,
    ClusterView,
    NodeState,
    RestartNode,
    Roll,
    advance,
    start_problem,
)
from hafw.node.restart.state import node_state
from hafw.node.web import contract
from hafw.node.web.requests import WebOperations
from hafw.runtime.component import LeasedPolled
from hafw.runtime.faults import FaultSource
from hafw.status.attraction import why_not_arrived
from hafw.status.departure import automatic_move_refusals, drain_refusal, move_refusal
from hafw.status.document import merge
from hafw.status.facts import PeerReportFacts
from hafw.status.peer_report import accept_report
from hafw.status.report import encode_report
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, FOUNDED, IDS, agreed, build_report, healthy, leased

SERVING = AttractionState(True, arrived=True)
READY = AttractionState(True, arrived=False)
CUT_OFF = AttractionState(False, "no API", arrived=False)
STUCK_HERE = AttractionState(False, "no API", arrived=True)
UNABLE = Observation("main", aws.UNABLE(), is_total=True)


def facts_on(node, **states):
    """Return a node's facts, with its peers' reports as they cross the wire. gw1 is ACTIVE."""
    nodes = {
        name: replace(facts, attraction={"main": states[name]} if states.get(name) else {})
        for name, facts in healthy().items()
    }
    sent = {name: encode_report(build_report(CONFIG, facts)) for name, facts in nodes.items()}
    del sent[node]
    heard = [PeerReportFacts(accept_report(CONFIG, IDS[name], sent[name]), 5.0) for name in sent]
    own = nodes[node].leased
    own = replace(own, groups=[replace(group, synced=True) for group in own.groups])
    return replace(nodes[node], heard=heard, leased=own)


def status_on(node, **states):
    return merge("lab", [build_tables(CONFIG, facts_on(node, **states))])


def polled_monitor(node, seen, heard=()):
    """Return a monitor after one poll, and the faults that it has reported."""
    faults = []
    monitor = AttractionMonitor(CONFIG, lambda: [seen], lambda: heard, FaultSource(faults.extend))
    monitor.on_event(LeasedPolled(leased(node, active=node == "gw1")))
    return monitor, faults


@pytest.mark.parametrize("asked", ["gw1", "gw2", "wit"])
@pytest.mark.parametrize(
    ("holder", "backup", "is_refused", "survives"),
    [
        (SERVING, READY, False, True),
        (SERVING, None, False, True),
        (None, CUT_OFF, True, False),
        (STUCK_HERE, CUT_OFF, True, False),
        (CUT_OFF, STUCK_HERE, False, True),
        (CUT_OFF, CUT_OFF, False, False),
    ],
)
def test_a_move_is_refused_only_if_it_loses_traffic(asked, holder, backup, is_refused, survives):
    status = status_on(asked, gw1=holder, gw2=backup)
    assert bool(move_refusal(CONFIG, status, "main", "gw2")) == is_refused
    assert bool(drain_refusal(CONFIG, status, "gw1")) == is_refused
    assert [row["survives"] for row in status["survival"] if row["losing"] == "gw1"] == [survives]


@pytest.mark.parametrize(
    ("holder", "backup", "waits"),
    [
        (SERVING, READY, False),
        (None, READY, False),
        (AttractionState(True), None, False),
        (AttractionState(), READY, True),
        (READY, READY, True),
        (SERVING, replace(READY, astray="it relays"), True),
    ],
)
def test_any_gateway_can_deny_the_arrival(holder, backup, waits):
    assert bool(why_not_arrived(status_on("wit", gw1=holder, gw2=backup), "main")) == waits


def test_an_arrival_does_not_excuse_another_component():
    assert combine([Observation("main", arrived=True), UNABLE]).is_cut_off
    assert not combine([Observation("main"), replace(UNABLE, arrived=True)]).is_cut_off


def test_unable_gateways_rank_by_where_the_traffic_is_and_stay_candidates():
    weights = []
    for arrived in (True, None, False):
        _, faults = polled_monitor("gw2", replace(UNABLE, arrived=arrived))
        assert all(fault.soft for fault in faults)
        weights.append(faults[0].weight)
    assert weights[0] < weights[1] < weights[2]
    assert polled_monitor("gw1", replace(UNABLE, arrived=True))[1] == []


def test_a_blind_gateway_remembers_that_a_peer_has_attracted_the_traffic():
    heard = facts_on("gw2", gw1=SERVING).heard
    monitor, _ = polled_monitor("gw2", replace(UNABLE, arrived=True), heard)
    heard.clear()
    monitor.on_event(LeasedPolled(leased("gw2", active=True, holder="gw2")))
    assert monitor.states()["main"].is_cut_off


@pytest.mark.parametrize(("backup", "targets"), [(READY, ["gw2"]), (CUT_OFF, [])])
def test_a_drained_holder_keeps_a_group_that_traffic_would_not_follow(backup, targets):
    facts = facts_on("gw1", gw2=backup)
    heard = [PeerReportFacts(build_report(CONFIG, facts), 0.0), *facts.heard]
    planner = MovePlanner(CONFIG, "gw1")
    planner.obstacles = automatic_move_refusals(CONFIG, heard, ["main"], is_failback=False)
    state = agreed(FOUNDED, SetMemberState("gw1", "draining"))
    moves = planner.observe(leased("gw1", active=True), state, now=0.0)
    assert [move.target for move in moves] == targets


@pytest.mark.parametrize(("backup", "is_refused"), [(READY, False), (CUT_OFF, True)])
def test_a_rolling_restart_needs_an_able_successor(backup, is_refused):
    holder = node_state(CONFIG, "gw1", status_on("gw1", gw1=STUCK_HERE, gw2=backup))
    view = ClusterView({"gw1": holder, "gw2": NodeState()}, FOUNDED)
    assert bool(start_problem(Roll("1", "gw1", "", ("gw2", "gw1"), 9.0), view)) == is_refused


@pytest.mark.parametrize(
    ("holder", "why", "restarts"),
    [(SERVING, DRAINED_WHY, True), (READY, DRAINED_WHY, False), (CUT_OFF, "by force", True)],
)
def test_a_rolling_restart_waits_for_the_traffic_after_its_own_drain(holder, why, restarts):
    state = node_state(CONFIG, "gw2", status_on("gw2", gw1=holder, gw2=SERVING))
    view = ClusterView({"gw2": state}, agreed(FOUNDED, SetMemberState("gw2", "draining", why)))
    _, effect = advance(Roll("1", "gw1", "", ("gw2",), 9.0), view, now=0.0)
    assert effect == (RestartNode("gw2") if restarts else None)


def test_the_http_api_refuses_a_switchover_and_a_drain():
    facts = facts_on("gw1", gw1=SERVING, gw2=CUT_OFF)
    web = AsyncMock(_config=CONFIG)
    web._status.full_facts.return_value = facts
    web._raft_status.return_value = facts.raft
    with pytest.raises(RefusedError, match="group move main gw2 --force"):
        asyncio.run(WebOperations._move(web, "main", contract.Switchover("gw2", dry_run=True), ""))
    drain = contract.DrainNode("gw1", contract.DrainChange(dry_run=True))
    with pytest.raises(RefusedError, match="node drain gw1 --force"):
        asyncio.run(WebOperations._set_state(web, drain, ""))


def test_a_new_hafwd_reads_the_reports_before_its_first_move():
    heard: list[PeerReportFacts] = []
    monitor, _ = polled_monitor("gw1", Observation("main"), heard)
    poller = AsyncMock(_send_at=0.0, _publish=Mock(), _children=Mock(), _move_refusals=Mock())
    poller._status.attraction = monitor
    poller._reporter.receive.side_effect = lambda: heard.extend(facts_on("gw1", gw2=CUT_OFF).heard)
    asyncio.run(DaemonPoller._poll(poller))
    assert "no API" in poller._relay.unattractive["main", "gw2"]
