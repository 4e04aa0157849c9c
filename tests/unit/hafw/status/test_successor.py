"""Test that everything that moves a group agrees with `status` about who can take over."""

import asyncio
import random
from contextlib import suppress
from datetime import UTC, datetime
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from cluster.raft.state import SetGroup, SetMemberState, encode
from hafw.base.conditions import (
    catalogue,
    checks,
    comparison,
    dhcp,
    hafwd,
    leased,
    paths,
    self_test,
)
from hafw.base.conditions.model import KINDS, Failover
from hafw.base.errors import RefusedError
from hafw.cli import node as node_commands
from hafw.config.attraction.observed import AttractionState
from hafw.features.membership.mover import MovePlanner
from hafw.node.poller import DaemonPoller
from hafw.node.restart.state import node_state
from hafw.node.web import contract
from hafw.node.web.requests import WebOperations
from hafw.node.web.server.overview import build_overview
from hafw.status.departure import drain_refusal, move_refusal
from hafw.status.overview import summary
from hafw.status.report import NodeReport
from tests.support.node_facts import CONFIG, FOUNDED, agreed, build_report
from tests.support.status_faults import Cluster
from tests.unit.hafw.test_conditions import sample

OTHER = {"gw1": "gw2", "gw2": "gw1"}
ROUTE = "10.0.7.0/24 via 192.0.2.10"
LISTENS = {key: ["udp/53"] for key in ("ports", "steady_ports", "standby_ports")}
DRAINED = agreed(FOUNDED, SetMemberState("gw1", "draining"))
FAILBACK = replace(
    FOUNDED,
    groups=(
        replace(agreed(FOUNDED, SetGroup("main", True, 1.0)).groups[0], order=("gw2", "gw1")),
    ),
)


def kinds_with(effect):
    compared = catalogue.codes_of(comparison)
    return [
        kind for code, kind in KINDS.items() if effect in kind.failover and code not in compared
    ]


def condition_on(node, kind):
    """Return a condition of this kind that concerns the group."""
    names = {"group": "main", "groups": ["main"], "segment": "lan", "peer": OTHER[node]}
    condition = sample(kind)
    return condition.replace(**{key: names[key] for key in names.keys() & condition.fields.keys()})


def having(kind):
    return lambda cluster, node: cluster.alarm(node, "hafwd", condition_on(node, kind))


def lacking(field, lacks, has):
    """Return a fault that takes something from a node. The other has it, unless it is hit too."""

    def fault(cluster, node):
        other = OTHER[node]
        if getattr(cluster.nodes[other].host, field) != lacks:
            cluster.set(other, host=replace(cluster.nodes[other].host, **{field: has}))
        cluster.set(node, host=replace(cluster.nodes[node].host, **{field: lacks}))

    return fault


def attracting(state):
    return lambda cluster, node: cluster.set(node, attraction={"main": state})


LOSSES = {
    **{kind.code: having(kind) for kind in kinds_with(Failover.BLOCKED)},
    "upstream": having(leased.UPSTREAM_CHECK_FAILS),
    "check": having(checks.CHECK_FAILS),
    "route": lacking("routes", (), (ROUTE,)),
    "port": lacking("serving", {"ports": []}, LISTENS),
    "attraction": attracting(AttractionState(False, "no API")),
}
OTHERS = {
    **{kind.code: having(kind) for kind in kinds_with(Failover.DOUBTFUL)},
    **{kind.code: having(kind) for kind in kinds_with(Failover.LOSES_HOSTS)},
    **{kind.code: having(kind) for kind in kinds_with(Failover.LOSES_FLOWS)},
    "harmless": having(hafwd.HAFWD_DISABLED),
    "cut segment": lambda cluster, _: cluster.cut("gw1", "gw2", "lan"),
    "doubtful port": attracting(AttractionState(True, foreign_mac={"lan": "doubtful"})),
}


def ready():
    return Cluster().group("gw2", synced=True)


def refuses(call):
    try:
        call()
    except RefusedError:
        return True
    return False


def api_refuses(facts, method, *arguments):
    web = AsyncMock(_config=CONFIG)
    web._status.full_facts.return_value = facts
    web._raft_status.return_value = facts.raft
    return refuses(lambda: asyncio.run(method(web, *arguments)))


def hafwd_moves(facts, state, report=None):
    """Return True if the holder's hafwd would move the group by itself."""
    poller = Mock(_config=CONFIG, _node="gw1", _report=report or build_report(CONFIG, facts))
    poller._reporter.peer_reports.return_value = facts.heard
    planner = MovePlanner(CONFIG, "gw1")
    raft = replace(facts.raft, state=encode(state))
    planner.obstacles = DaemonPoller._move_refusals(poller, facts.leased, raft)
    return any(planner.observe(facts.leased, state, now=now) for now in (0.0, 5.0))


@pytest.fixture
def answers(monkeypatch, capsys):
    """Return a function that asks everybody whether gw2 can replace gw1."""
    moved = AsyncMock(return_value={"moved": True, "reason": ""})
    monkeypatch.setattr("hafw.node.web.requests.move_group", moved)
    monkeypatch.setattr(node_commands, "_why_not_ready", lambda *_: "")

    def ask(cluster):
        facts = cluster.facts_on("gw1")
        status = cluster.status_on("gw1")
        monkeypatch.setattr("hafw.cli.status.collect", lambda _: status)
        scope = Mock(config=lambda: CONFIG)
        is_online = False
        with suppress(RefusedError):
            node_commands._wait_ready(scope, FOUNDED.members[1], FOUNDED, 0.0, 0.0)
            is_online = True
        switchover = contract.Switchover("gw2", dry_run=True)
        drain = contract.DrainNode("gw1", contract.DrainChange(dry_run=True))
        moves = {
            not move_refusal(CONFIG, status, "main", "gw2"),
            not move_refusal(CONFIG, cluster.status_on("wit"), "main", "gw2"),
            not api_refuses(facts, WebOperations._move, "main", switchover, ""),
            hafwd_moves(facts, DRAINED),
            is_online,
        }
        drains = {
            not drain_refusal(CONFIG, status, "gw1"),
            not drain_refusal(CONFIG, cluster.status_on("gw2"), "gw1"),
            not api_refuses(facts, WebOperations._set_state, drain, ""),
            not node_state(CONFIG, "gw1", status).keeps_traffic,
            hafwd_moves(facts, FAILBACK),
        }
        [row] = [row for row in status["survival"] if row["losing"] == "gw1"]
        promises = {row["survives"], "could take over" in capsys.readouterr().err}
        assert (len(moves), len(drains), len(promises)) == (1, 1, 1)
        return promises.pop(), drains.pop(), moves.pop()

    return ask


def test_a_healthy_successor_is_accepted_by_all(answers):
    assert answers(ready()) == (True, True, True)


@pytest.mark.parametrize("name", LOSSES)
def test_a_loss_is_refused_by_all_but_only_on_the_successor(answers, name):
    for nodes, expected in ((["gw2"], False), (["gw1"], True), (["gw1", "gw2"], True)):
        cluster = ready()
        for node in nodes:
            LOSSES[name](cluster, node)
        is_promised, may_drain, may_move = answers(cluster)
        assert (may_drain, may_move) == (expected, expected), nodes
        assert expected or not is_promised


@pytest.mark.parametrize(
    ("node", "kind", "expected"),
    [
        ("gw1", dhcp.DHCP_LEASES_NOT_SENT, (False, False, True)),
        ("gw2", hafwd.POLICY_DRIFTED, (False, False, True)),
        ("gw1", hafwd.POLICY_DRIFTED, (False, True, True)),
        ("gw1", paths.SENT_TO_OWN_MAC, (False, True, True)),
        ("gw2", hafwd.HAFWD_DISABLED, (True, True, True)),
    ],
)
def test_a_doubt_stops_a_drain_only_if_it_is_about_the_successor(answers, node, kind, expected):
    assert answers(having(kind)(ready(), node)) == expected


@pytest.mark.parametrize("seed", range(60))
def test_all_agree_in_generated_states(answers, seed):
    rng = random.Random(seed)
    cluster = ready()
    for _ in range(rng.randint(1, 3)):
        faults = rng.choice([LOSSES, OTHERS])
        fault = faults[rng.choice(sorted(faults))]
        for node in rng.choice([["gw1"], ["gw2"], ["gw1", "gw2"]]):
            fault(cluster, node)
    is_promised, may_drain, may_move = answers(cluster)
    assert is_promised <= may_drain <= may_move


def test_a_new_hafwd_moves_no_group_before_it_has_built_its_own_report():
    facts = ready().facts_on("gw1")
    assert hafwd_moves(facts, DRAINED)
    assert not hafwd_moves(facts, DRAINED, NodeReport("gw1"))


def test_the_first_line_never_says_healthy_above_a_risk():
    """Heartbeats show a BACKUP's fault seconds before its report names the problem."""
    cluster = ready()
    assert summary(cluster.status_on("gw1")).startswith("healthy")
    peers = [replace(peer, synced={1: False}) for peer in cluster.nodes["gw1"].leased.peers]
    status = cluster.answer("gw1", "leased", peers=peers).status_on("gw1")
    overview = build_overview(status, {"nodes": [], "groups": []}, datetime.now(UTC))
    assert (overview["healthy"], overview["at_risk"]) == (True, True)
    assert "healthy" not in overview["verdict"]


def test_a_holders_dead_port_is_not_held_against_the_successor(answers):
    """The successor's probes fail too, because they pass through the holder's port."""
    cluster = having(self_test.SEGMENT_LOSES)(ready(), "gw2")
    having(self_test.PORT_DEAD)(cluster, "gw1")
    assert answers(cluster) == (False, True, True)
