"""Test that the last gateway keeps forwarding, with real daemons and NAT connections."""

import json
import os
import signal
import time
from contextlib import ExitStack

import pytest

from hafw.base.paths import NodePaths
from hafw.features.membership.seen_takeovers import read_takeovers
from hafw.lab.config_files import balanced_config_file, routed_config_file
from hafw.lab.lab import Lab
from hafw.runtime.clients.client import LocalClient, Unavailable
from tests.support.busy_connections import connections
from tests.support.commands import hafwctl
from tests.support.operated_site import FOLDER, POLICY, BareMachines
from tests.support.own_lab import own_lab
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.early]
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000, announce_interval_s: 0.5, alone_after_s: 5}\n"
CLUSTER = (FOLDER / "cluster.yaml").read_text() + TIMERS


@pytest.fixture
def site(lab_alone, tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(CLUSTER)
    lab = Lab(file)
    lab.up(bare=True)
    made = BareMachines(lab, tmp_path)
    try:
        made.set_up(CLUSTER, "gw2", "wit")
        made.run("gw1", "group", "move", "main", "gw1", "--yes")
        yield made
    finally:
        made.close()
        lab.down()


def is_active(node):
    status = LocalClient(NodePaths(node)).ask_leased(2.0)
    return any(group.active for group in getattr(status, "groups", ()))


def has_finished_restart_wait(node):
    status = LocalClient(NodePaths(node)).ask_leased()
    return not isinstance(status, Unavailable) and status.now_ns >= status.votes_from_ns


def codes(site, node):
    return {row["code"] for row in site.ask(node, "status")["problems"]}


def reboot(site, node):
    site.lab.power_off(node)
    site.lab.start(node)
    site.start_hafwd(node)


def test_the_active_gateway_stops_while_the_witness_is_down(site):
    with connections():
        site.run("gw2", "node", "run-alone", "--yes", code=1)
        site.lab.power_off("wit")
        os.kill(site.pids("hafwd")["gw1", "hafwd"], signal.SIGTERM)
        wait_for("gw1 has stopped", lambda: ("gw1", "hafwd") not in site.pids("hafwd"), 30)
        wait_for("gw2 is the sole voter", lambda: "sole_voter" in codes(site, "gw2"), 30)
    reboot(site, "gw2")
    wait_for("gw2 forwards alone", lambda: is_active("gw2"), 30)

    # The control: the other two are a majority, but gw2 may be forwarding.
    site.lab.power_off("gw2")
    reboot(site, "gw1")
    reboot(site, "wit")
    wait_for("both run", lambda: all(map(has_finished_restart_wait, ("gw1", "wit"))), 30)
    wait_for("both vote", lambda: "vote_pending" not in codes(site, "gw1"), 30)
    wait_for("the pledge is shown", lambda: "vote_pledged" in codes(site, "gw1"), 30)
    assert not is_active("gw1")
    site.run("gw1", "node", "run-alone", "--yes")
    assert is_active("gw1")


@pytest.mark.gate("last-gateway")
def test_a_forced_gateway_changes_its_policy_and_takes_on_new_machines(site):
    def apply_policy(network):
        text = f"{POLICY}addresses: {{guests: [{network}]}}\n"
        (site.machines["gw2"].etc / "policy.yaml").write_text(text)
        site.run("gw2", "config", "apply")

    apply_policy("192.0.2.64/26")
    # The outage lasts until this test has typed its commands.
    with connections(limits_backoff=True):
        site.wait_healthy("gw1", "gw2", "wit")
        site.lose("wit", "gw1")
        site.wait_silent("gw2", "gw1")
        assert site.ask("gw2", "node", "run-alone", "--dry-run")["changed"] is True
        assert not is_active("gw2")
        site.run("gw2", "node", "run-alone", "--yes", "--listen", "0")
        assert site.ask("gw2", "node", "run-alone", "--yes")["changed"] is False
        assert "runs_alone" in codes(site, "gw2")
        apply_policy("192.0.2.128/26")
        site.run("gw2", "set", "add", "blocked", "100.64.0.7")
        site.bring_in("gw2", "replace", "wit")
        site.bring_in("gw2", "replace", "gw1")
        site.wait_healthy("gw1", "gw2", "wit")
        assert "runs_alone" not in codes(site, "gw2")
        # The pledge stays until the new gw1 has finished its restart wait.
        wait_for("full voting has returned", lambda: "sole_voter" not in codes(site, "gw2"), 30)
        assert "192.0.2.128/26" in str(site.ask("gw1", "policy", "show", "--text"))
        apply_policy("192.0.2.192/26")
        site.run("gw2", "group", "move", "main", "gw1", "--yes")


@pytest.mark.gate("last-gateway")
def test_the_command_finds_an_active_gateway_whose_heartbeats_are_filtered(site):
    rules = "table inet t { chain c { type filter hook input priority 0; udp dport 7410 drop; }; }"
    assert site.lab.spawn("gw2", ["nft", rules]).wait() == 0
    site.wait_silent("gw2", "gw1")
    site.run("gw2", "node", "run-alone", "--dry-run", "--listen", "0")
    site.run("gw2", "node", "run-alone", "--yes", code=1)
    assert not is_active("gw2")


def lease_codes(node):
    status = LocalClient(NodePaths(node)).ask_leased()
    return {condition.code for condition in getattr(status, "conditions", ())}


def wait_for_code(code, *nodes):
    wait_for(code, lambda: all(code in lease_codes(node) for node in nodes), 30)


def wait_for_full_voting(lab):
    lab.wait_ready(60)
    degraded = {"sole_voter", "runs_alone", "vote_pledged", "two_node_fallback"}
    wait_for("full voting", lambda: not degraded & (lease_codes("gw1") | lease_codes("gw2")), 30)


def active_and_backup():
    return ("gw1", "gw2") if is_active("gw1") else ("gw2", "gw1")


@pytest.mark.gate("last-gateway")
@pytest.mark.parametrize(
    "file", [balanced_config_file(2), routed_config_file()], ids=["balance", "routed"]
)
def test_the_last_gateway_carries_all_flows_of_other_kinds_of_groups(lab_alone, tmp_path, file):
    cluster = file.read_text().replace("balanced-policy.yaml", "policy.yaml")
    with own_lab(tmp_path, TIMERS, cluster=cluster) as lab, ExitStack() as flows:
        for _ in range(4):  # With `balance`, each gateway should own some of them.
            flows.enter_context(connections())
        active, backup = active_and_backup()
        lab.power_off("wit")
        wait_for_code("sole_voter", active)
        lab.power_off(backup)
        time.sleep(2)  # The last lease that a majority granted has ended.
        with connections():
            assert is_active(active)
        lab.start(backup)
        lab.start("wit")
        wait_for_full_voting(lab)


@pytest.mark.gate("last-gateway")
def test_the_command_works_while_no_state_file_can_be_written(site):
    paths = NodePaths("gw2")
    for file in (paths.era, paths.voters):
        spare = file.with_name(f".{file.name}.new")
        spare.unlink()
        spare.mkdir()
    with connections():
        reboot(site, "wit")
        wait_for_code("era_file_unwritable", "gw2")
        site.lab.power_off("wit")
        site.lab.power_off("gw1")
        site.wait_silent("gw2", "gw1")
        assert not is_active("gw2")
        site.run("gw2", "node", "run-alone", "--yes")
        assert site.ask("gw2", "node", "run-alone", "--yes")["changed"] is False


@pytest.mark.gate("last-gateway")
def test_with_the_fallback_the_active_gateway_may_crash_without_the_witness(lab_alone, tmp_path):
    with own_lab(tmp_path, TIMERS + "quorum: fallback\n") as lab:
        active, backup = active_and_backup()
        with connections():
            lab.power_off("wit")
            wait_for_code("two_node_fallback", active, backup)
            status = json.loads(hafwctl("status", "--json").stdout)
            assert "two_node_fallback" in {row["code"] for row in status["problems"]}
            assert {row["survives"] for row in status["survival"] if row["kind"] == "node"} == {
                True
            }
            lab.power_off(active)
            wait_for_code("held_alone", backup)
            lab.start("wit")
            lab.start(active)
            wait_for_full_voting(lab)

        # The control: with full voting, a gateway that hears nobody stops.
        active, backup = active_and_backup()
        lab.silence(active)
        wait_for("the BACKUP has taken over", lambda: is_active(backup), 30)
        assert not is_active(active)


@pytest.mark.gate("last-gateway")
def test_the_history_gets_a_takeover_that_has_ended_without_a_majority(lab_alone, tmp_path):
    def moves():
        done = hafwctl("cluster", "history", "--node", "wit", "--json")
        rows = [] if done.returncode else json.loads(done.stdout)
        return [(row["from"], row["to"], row["why"]) for row in rows]

    with own_lab(tmp_path, TIMERS + "quorum: fallback\n") as lab:
        active, backup = active_and_backup()
        lab.power_off("wit")
        wait_for_code("two_node_fallback", active, backup)
        lab.power_off(active)
        file = lab.paths(backup).lib / "unrecorded-takeovers"
        wait_for("the takeover is stored", lambda: read_takeovers(file), 30)
        lab.power_off(backup)
        for node in ("wit", active, backup):
            lab.start(node)
        takeover = (active, backup, f"{active} is silent on every link and segment")
        wait_for(lambda: str(moves()), lambda: takeover in moves()[:-1], 60)
