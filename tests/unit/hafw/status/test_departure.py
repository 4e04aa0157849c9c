"""Test when moves and drains are refused or complete, in hafwctl, the HTTP API and a restart."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner

from hafw.base.conditions import capacity, checks, fitness, hafwd, leased, units
from hafw.base.errors import RefusedError, StateError
from hafw.base.ipc.messages import PolicyFacts, ProposeReply
from hafw.base.paths import NodePaths
from hafw.cli import arrival, group, node
from hafw.cli.main import cli
from hafw.config.attraction.observed import AttractionState
from hafw.node.restart.state import node_state
from hafw.node.web import contract
from hafw.node.web import requests as web_requests
from hafw.runtime.clients.raft import RaftClient
from hafw.status.attraction import holder_of
from hafw.status.departure import drain_refusal, move_refusal
from hafw.status.verdict import REPORTS_S
from tests.support.node_facts import CONFIG, OPEN, ROOT, SHUT, raft
from tests.support.status_faults import Cluster

UPSTREAM = leased.UPSTREAM_CHECK_FAILS(group="main", segment="wan")
NO_CARRIER = fitness.NO_CARRIER(segment="lan", interface="lan0")
ROUTES = {"routes": ("2001:db8:9::/48 via 2001:db8:1::9",)}


def probed():
    return Cluster().set("gw1", attraction={"main": AttractionState(True, reach="confirmed")})


def dead_port():
    return probed().set("gw2", attraction={"main": AttractionState(False, "dead port")})


def moved(reach=""):
    """Return the cluster after a move to gw2, with the self-test's result if it has one."""
    cluster = Cluster().set("gw1", gates={1: SHUT}).set("gw2", gates={1: OPEN})
    for name in cluster.nodes:
        cluster.group(name, active=name == "gw2", holder_id=2, synced=True)
    if reach:
        astray = "no probe yet" if reach == "pending" else ""
        cluster.set("gw2", attraction={"main": AttractionState(True, astray=astray, reach=reach)})
    return cluster


@pytest.mark.parametrize(
    ("cluster", "may_move", "may_drain"),
    [
        (Cluster(), True, True),
        (dead_port(), False, False),
        (Cluster().alarm("gw2", "leased", UPSTREAM), False, False),
        (Cluster().alarm("gw2", "leased", UPSTREAM).alarm("gw1", "leased", UPSTREAM), True, True),
        (Cluster().cut("gw1", "gw2", "lan"), True, False),
        (Cluster().cut("gw1", "gw2", "lan").unfit("gw1", NO_CARRIER), True, True),
        (Cluster().cut("gw1", "gw2", "sync0"), True, True),
        (Cluster().hosts(ROUTES, {"routes": ()}), False, False),
        (Cluster().hosts({"routes": ()}, ROUTES), True, True),
        (
            Cluster().alarm("gw2", "hafwd", checks.CHECK_FAILS(check="dns", reason="")),
            False,
            False,
        ),
    ],
)
def test_a_move_is_refused_on_evidence_and_a_drain_also_in_doubt(cluster, may_move, may_drain):
    for asked in cluster.nodes:
        status = cluster.status_on(asked)
        assert bool(move_refusal(CONFIG, status, "main", "gw2")) != may_move
        assert bool(drain_refusal(CONFIG, status, "gw1")) != may_drain
        assert not drain_refusal(CONFIG, status, "gw2")
    assert bool(node_state(CONFIG, "gw1", cluster.status_on("gw1")).keeps_traffic) != may_drain


DNS = units.SERVICE_FAILED(service="dns", groups=["main"], unit="dnsmasq.service", reason="")
CHECK = checks.CHECK_FAILS(check="dns", reason="")
LISTENS = {key: ["udp/53"] for key in ("ports", "steady_ports", "standby_ports")}


def serving(gw1, gw2):
    return Cluster().hosts({"serving": gw1}, {"serving": gw2})


def tunnel(peers, group="main"):
    return {"wireguard": {"vpn": {"group": group, "hashes": {"peers": peers}}}}


def failing(condition):
    return Cluster().alarm("gw2", "hafwd", condition)


@pytest.mark.parametrize(
    ("cluster", "code", "is_safe"),
    [
        (failing(DNS), "service_failed", False),
        (failing(DNS.replace(groups=["other"])), "service_failed", True),
        (Cluster().alarm("gw1", "hafwd", DNS), "service_failed", True),
        (failing(CHECK), "check_fails", False),
        (failing(CHECK).alarm("gw1", "hafwd", CHECK), "check_fails", True),
        (
            failing(CHECK).hosts({}, {"serving": {"check_groups": {"dns": ["other"]}}}),
            "check_fails",
            True,
        ),
        (failing(hafwd.SCRIPT_MISSING(group="main", file="/hook")), "script_missing", False),
        (failing(hafwd.HAFWD_DISABLED()), "hafwd_disabled", True),
        (serving(tunnel("a"), tunnel("a")), None, True),
        (serving(tunnel("a"), tunnel("b")), "wireguard_differs", False),
        (serving(tunnel("a", "other"), tunnel("b", "other")), "wireguard_differs", True),
        (serving(LISTENS, {"ports": []}), "ports_not_listening", False),
        (serving({"ports": []}, LISTENS), "ports_not_listening", True),
        (serving({"time_zone": "UTC"}, {"time_zone": "UTC+01:00"}), "time_zones_differ", True),
        (
            serving({"time_zone": "UTC"}, {"time_zone": "UTC+01:00", "uses_local_time": True}),
            "time_zones_differ",
            False,
        ),
        (serving({**LISTENS, **tunnel("a"), "time_zone": "UTC"}, {}), None, True),
    ],
)
def test_the_promise_moves_and_drains_agree_about_services(cluster, code, is_safe):
    cluster.group("gw2", synced=True)
    for asked in cluster.nodes:
        status = cluster.status_on(asked)
        assert {row["code"] for row in status["problems"]} == {code} - {None}
        assert status["survives_any_loss"] == is_safe
        assert bool(move_refusal(CONFIG, status, "main", "gw2")) != is_safe
        assert bool(drain_refusal(CONFIG, status, "gw1")) != is_safe


def test_a_service_that_has_failed_everywhere_does_not_prevent_maintenance():
    status = failing(DNS).alarm("gw1", "hafwd", DNS).status_on("gw1")
    assert not status["survives_any_loss"]
    assert not drain_refusal(CONFIG, status, "gw1")


def test_a_drain_is_refused_if_only_the_successor_lacks_a_tunnel():
    config = CONFIG.model_copy(update={"devices": {"vpn": SimpleNamespace(group="main")}})
    missing = hafwd.GROUP_DEVICE_UNUSABLE(device="vpn", reason="wg0 is missing")
    cluster = Cluster().alarm("gw2", "hafwd", missing)
    assert "wg0" in drain_refusal(config, cluster.status_on("gw1"), "gw1")
    cluster.alarm("gw1", "hafwd", missing)
    assert not drain_refusal(config, cluster.status_on("gw1"), "gw1")


def test_a_restart_does_not_take_a_kernel_without_btf_for_its_own_failure():
    cluster = Cluster().alarm("gw1", "hafwd", hafwd.OWN_PACKETS_NOT_GATED(reason="no BTF"))
    assert node_state(CONFIG, "gw1", cluster.status_on("gw1")).failures == {}


class Story:
    """The states of a cluster as gw1 sees them: one before a change, then one for each poll."""

    def __init__(self, monkeypatch, *states):
        self.states = list(states)
        self.is_changed = False
        self.now = 0.0
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep)
        for module in (arrival, group, node, web_requests):
            monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr("asyncio.sleep", AsyncMock(side_effect=self.sleep))
        monkeypatch.setattr("os.geteuid", lambda: 0)
        monkeypatch.setattr("hafw.cli.status.collect", self.status)
        monkeypatch.setattr("hafw.features.operations.status.collect", self.status)
        monkeypatch.setattr(node, "_holders", lambda _: {"main": holder_of(self.status(), "main")})
        monkeypatch.setattr(node, "_leased_statuses", lambda _: {})
        monkeypatch.setattr(RaftClient, "status", lambda _: raft("gw1"))
        monkeypatch.setattr(RaftClient, "status_async", AsyncMock(return_value=raft("gw1")))
        monkeypatch.setattr(RaftClient, "propose", self.change)
        monkeypatch.setattr(group, "request_move", self.move)
        monkeypatch.setattr(web_requests, "move_group", AsyncMock(side_effect=self.move))

    def status(self, _scope=None):
        return self.states[0].status_on("gw1")

    def sleep(self, seconds):
        self.now += 10 * seconds
        if self.is_changed:
            self.states = self.states[1:] or self.states

    def change(self, *_):
        self.is_changed = True
        self.sleep(0)
        return ProposeReply(True, "")

    def move(self, _scope, _node, request, *_):
        if not request.dry_run:
            self.change()
        return {"moved": True, "reason": ""}

    def run(self, command):
        """Run a command of hafwctl or a request of the API, and return its error or ""."""
        try:
            if isinstance(command, str):
                where = ["--node", "gw1", "--config", str(ROOT / "hafw/lab/cluster.yaml")]
                done = CliRunner().invoke(cli, [*command.split(), "--yes", *where])
                if done.exception:
                    assert "gw1 is drained" not in done.output
                    raise done.exception
            else:
                status = AsyncMock()
                status.full_facts.side_effect = lambda: self.states[0].facts_on("gw1")
                web = web_requests.WebOperations(
                    CONFIG, NodePaths("gw1"), status, Mock(), Mock(), Mock()
                )
                asyncio.run(web.change(command, "token", "::1"))
        except (RefusedError, StateError) as error:
            return str(error)
        return ""


MOVES = ["group move main gw2", contract.MoveGroup("main", contract.Switchover("gw2"))]
DRAINS = [
    "node drain gw1",
    "node maintenance gw1",
    contract.DrainNode("gw1", contract.DrainChange()),
]


@pytest.mark.parametrize("command", MOVES + DRAINS)
class TestEveryWayToMove:
    def test_a_worse_target_changes_nothing(self, monkeypatch, command):
        story = Story(monkeypatch, dead_port(), moved())
        assert "dead port" in story.run(command)
        assert not story.is_changed

    def test_success_waits_for_the_probes(self, monkeypatch, command):
        story = Story(monkeypatch, probed(), moved("pending"), moved("confirmed"))
        assert story.run(command) == ""
        assert story.now > 0

    def test_a_holder_that_is_not_reached_is_a_failure(self, monkeypatch, command):
        assert "no probe yet" in Story(monkeypatch, probed(), moved("pending")).run(command)

    def test_a_group_that_comes_back_is_a_failure(self, monkeypatch, command):
        story = Story(monkeypatch, probed(), moved("pending"), dead_port())
        assert "dead port" in story.run(command)

    def test_nothing_waits_without_the_self_test(self, monkeypatch, command):
        story = Story(monkeypatch, Cluster(), moved())
        assert (story.run(command), story.now) == ("", 0)


@pytest.mark.parametrize("command", MOVES)
@pytest.mark.parametrize(
    ("after", "fails"),
    [
        (probed(), False),
        (probed().isolate("gw2"), True),
        (probed().unfit("gw2", NO_CARRIER), True),
    ],
)
def test_a_failback_is_no_failed_move_but_a_failover_is(monkeypatch, command, after, fails):
    assert bool(Story(monkeypatch, probed(), moved("pending"), after).run(command)) == fails


@pytest.mark.parametrize("command", DRAINS)
def test_a_drain_fails_while_the_vote_is_needed(monkeypatch, command):
    story = Story(monkeypatch, Cluster().isolate("wit"), moved().isolate("wit"))
    assert "would not survive the loss of gw1" in story.run(command)


@pytest.mark.parametrize("command", ["group move main gw2", "node drain gw1"])
def test_force_overrides_all_of_it(monkeypatch, command):
    story = Story(monkeypatch, dead_port(), moved("pending").isolate("wit"))
    assert story.run(f"{command} --force") == ""


def test_an_apply_outwaits_an_old_report_but_not_another_problem(monkeypatch):
    old = Cluster().set("gw2", policy=PolicyFacts("in force", "01d" * 16))
    story = Story(monkeypatch, old, old, old, old, old, Cluster())
    story.change()
    arrival.wait_for_reports(Mock())
    assert story.status()["healthy"]

    story = Story(monkeypatch, Cluster().alarm("gw2", "hafwd", capacity.MEMORY_LOW(count=1)))
    arrival.wait_for_reports(Mock())
    assert story.now < 2 * REPORTS_S


def test_a_change_of_the_policy_does_not_wait_for_a_warning_to_end(monkeypatch):
    story = Story(monkeypatch, Cluster().alarm("gw2", "hafwd", capacity.MEMORY_LOW(count=1)))
    arrival.wait_for_reports(Mock(), with_warnings=False)
    assert story.now == 0
