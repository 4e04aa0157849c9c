"""Test with real daemons that a failover which would not work is reported, and by its cause."""

import json
import time

import pytest

from hafw.features.maintenance import GRACE_S
from hafw.lab.lab import Lab
from tests.support.commands import hafwctl, well
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.probed_lab import MORE, ProbedLab, in_switch
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.system,
    pytest.mark.timeout(400),
    pytest.mark.gate("daemons"),
]

ROUTE = "ip route {} 10.0.7.0/24 via 192.0.2.10"


@pytest.fixture(scope="module")
def running(lab_alone, tmp_path_factory):
    Lab().down()
    with own_lab(tmp_path_factory.mktemp("successor"), MORE) as lab:
        yield ProbedLab(lab)


@pytest.fixture
def cluster(running):
    running.settle()
    wait_for("a healthy cluster", lambda: not codes(), 90)
    return running


def status(node="gw1"):
    return json.loads(hafwctl("status", "--json", machine=node).stdout)


def codes(node="gw1"):
    return {row["code"] for row in status(node)["problems"]}


def test_a_failback_waits_for_a_missing_route(cluster):
    on("gw1", ROUTE.format("add"))
    wait_for("the difference", lambda: "routes_lacking" in codes(), 30)
    well("group", "order", "main", "gw2", "gw1")
    well("group", "preempt", "main", "on", "--after", "1")
    cluster.rounds("gw1", "passed", 20)
    assert cluster.holder() == "gw1"
    on("gw2", ROUTE.format("add"))
    wait_for("the failback", lambda: cluster.holder() == "gw2", 60)
    well("group", "preempt", "main", "off")
    well("group", "order", "main", "--reset")


def test_a_self_test_whose_messages_are_dropped_is_reported(cluster):
    with in_switch(f"udp dport {cluster.lab.config.self_test.port} drop"):
        wait_for("the warning", lambda: codes() == {"self_test_stalled"}, 60)
        assert status()["survives_any_loss"] is False
    wait_for("the end of the warning", lambda: not codes(), 30)


def test_a_long_maintenance_is_reported(cluster):
    begun = time.monotonic()
    well("node", "maintenance", "gw2", "--yes")
    assert "healthy" not in hafwctl("status").stdout
    wait_for("the warning", lambda: codes() == {"no_successor"}, GRACE_S + 30)
    assert time.monotonic() - begun > GRACE_S - 1
    well("node", "online", "gw2")
    wait_for("the end of the warning", lambda: not codes(), 30)


def test_a_gateway_without_cables_says_so_and_the_history_names_the_first(cluster):
    ports = ["gw1-wan0", "gw1-lan0", "gw1-sync0", "gw1-sync1"]
    try:
        for port in ports:
            on("sw", f"ip link set {port} down")
            if port == ports[0]:
                wait_for("the failover", lambda: cluster.holder() == "gw2", 10)
        wait_for("the cause", lambda: "cut_off" in codes(), 30)
        text = " ".join(hafwctl("status", machine="gw1").stdout.split())
        assert text.partition("PROBLEMS ")[2].startswith("gw1: cut off")
        assert "run-alone" not in text
        assert "check the power" not in text
        wait_for("the record", lambda: status("gw2")["moves"][-1]["to"] == "gw2", 30)
        assert "no carrier on wan0" in status("gw2")["moves"][-1]["why"]
    finally:
        for port in ports:
            on("sw", f"ip link set {port} up")
