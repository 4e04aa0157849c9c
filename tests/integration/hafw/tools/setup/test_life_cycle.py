"""Test restarts, backups, key rotation and changes of the nodes, on machines without systemd."""

import os
import re
import subprocess
from pathlib import Path

import pytest

import hafw.lab
from hafw.base.crypto.keyring import read_keyring
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.lab.lab import Lab
from tests.support.busy_connections import connections
from tests.support.operated_site import LONG_S, POLICY, BareMachines
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.early]
FOLDER = Path(hafw.lab.__file__).parent
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000}\nsync: {beacon_ms: 100}\n"
THREE = (FOLDER / "cluster.yaml").read_text() + TIMERS
GW3 = re.findall(r"(?s)  gw3:.*?(?=groups:)", (FOLDER / "balanced-3.yaml").read_text())[0]
FOUR = THREE.replace("  wit:", f"{GW3}  wit:").replace("[gw1, gw2]", "[gw1, gw2, gw3]")
TWO = re.sub(r"(?s)  wit:.*?(?=groups:)", "", THREE) + "quorum: two-node\n"


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    (file := tmp_path_factory.mktemp("life") / "cluster.yaml").write_text(FOUR)
    made = Lab(file)
    made.up(bare=True)
    yield made
    made.down()


@pytest.fixture
def site(lab, tmp_path):
    made = BareMachines(lab, tmp_path)
    yield made
    made.close()


def test_all_daemons_restart_under_traffic_also_where_the_command_was_typed(site):
    site.set_up(THREE, "gw2", "wit")
    hafwds, children = site.pids("hafwd"), ("leased", "syncd", "raftd")
    site.run("wit", "cluster", "restart", "--yes", code=1)
    with connections():
        before, _ = site.pids(*children), site.told_systemd()
        done = site.ask("gw1", "cluster", "restart", "--yes")
        assert done.get("restarted") == ["gw1", "gw2", "wit"], done
        assert before.keys() == site.pids(*children).keys()
        assert not before.items() & site.pids(*children).items()
        assert site.pids("hafwd") == hafwds
        assert {"READY=1", "STOPPING=1"} & set(site.told_systemd()) == {"READY=1"}

        before = site.pids(*children)
        process = site.begin("gw1", "cluster", "restart", "--yes")
        site.machines["gw1"].says("^waiting until gw2")
        process.kill()
        os.kill(hafwds["gw1", "hafwd"], 9)
        wait_for("hafwd has ended", lambda: not running_pid(NodePaths("gw1"), "hafwd"))
        site.start_hafwd("gw1")
        wait_for("hafwd runs", lambda: running_pid(NodePaths("gw1"), "hafwd"), 30)
        site.run("gw1", "cluster", "restart", "--yes")
        assert not before.items() & site.pids(*children).items()
        site.wait_healthy("gw1", "gw2", "wit")


@pytest.mark.gate("setup")
def test_a_cluster_is_rebuilt_from_one_file_with_its_live_lists_and_orders(site):
    site.set_up(THREE, "gw2", "wit")
    etc, file = site.machines["gw1"].etc, site.folder / "site.backup"
    (etc / "guests.txt").write_text("192.0.2.64/26\n")
    (etc / "policy.yaml").write_text(POLICY + "addresses: {guests: {file: guests.txt}}\n")
    site.run("gw1", "config", "apply")
    site.run("gw1", "set", "add", "blocked", "100.64.0.7", "2001:db8:bad::/48")
    site.run("gw1", "set", "add", "blocked", "100.64.1.9", "--timeout", "1h")
    site.run("gw1", "group", "order", "main", "gw2", "gw1")
    site.run("gw1", "group", "preempt", "main", "on", "--after", "900")

    def saved(node):
        entries = site.ask(node, "set", "list", "blocked")
        (group,) = site.ask(node, "cluster", "groups")
        ruleset = subprocess.check_output([*site.lab.nsenter(node), "nft", "list", "ruleset"])
        assert all(row["entry"].encode() in ruleset for row in entries)
        return (
            {row["entry"]: row["left_s"] and 3000 < row["left_s"] <= 3600 for row in entries},
            {key: value for key, value in group.items() if key != "assigned"},
            site.ask(node, "policy", "show", "--text"),
        )

    before = saved("gw1")
    assert before[0] == {"100.64.0.7": None, "100.64.1.9": True, "2001:db8:bad::/48": None}
    for first, other, keys in (("gw1", "gw2", []), ("gw2", "gw1", ["--keys"])):
        key = (etc / "gw1/sync.key").read_bytes()
        site.run("gw2", "backup", file, *keys)
        site.run(first, "restore", file, code=1)
        site.lose("gw1", "gw2", "wit")
        site.build(first, (other, "wit"), "restore", file)
        assert saved("gw1") == saved("gw2") == before
        assert ((etc / "gw1/sync.key").read_bytes() == key) == bool(keys)
        with connections():
            site.wait_healthy("gw1", "gw2", "wit")


@pytest.mark.gate("setup")
def test_a_gateway_and_the_witness_are_replaced_under_traffic(site):
    site.set_up(THREE, "gw2", "wit")
    site.run("gw1", "set", "add", "blocked", "100.64.0.7")
    with connections():
        site.run("gw1", "node", "maintenance", "gw2", "--yes")
        site.lose("gw2")
        site.wait_silent("gw1", "gw2")
        interrupted = site.begin("gw1", "node", "replace", "gw2", "--yes")
        site.machines["gw1"].says("^On gw2:")
        interrupted.kill()
        site.bring_in("gw1", "replace", "gw2")
        site.run("gw1", "group", "move", "main", "gw2", "--yes", "--wait", "20")
        assert site.ask("gw2", "set", "list", "blocked")[0]["entry"] == "100.64.0.7"
        site.lose("wit")
        site.bring_in("gw2", "replace", "wit")
        assert not (site.machines["wit"].etc / "wit/sync.key").exists()
        assert site.ask("gw1", "node", "replace", "wit")["changed"] is False
        site.wait_healthy("gw1", "gw2", "wit")


def test_a_third_gateway_is_added_and_removed_under_traffic(site):
    site.set_up(THREE, "gw2", "wit")
    with connections():
        (site.machines["gw1"].etc / "cluster.yaml").write_text(FOUR)
        site.bring_in("gw1", "add", "gw3")
        site.run("gw1", "group", "move", "main", "gw3", "--yes")
        assert site.ask("gw2", "node", "add", "gw3")["changed"] is False
        site.wait_healthy("gw1", "gw2", "gw3", "wit")

        (site.machines["gw1"].etc / "cluster.yaml").write_text(THREE)
        assert site.ask("gw1", "node", "remove", "gw3", "--dry-run")["changed"] is True
        for moment in ("^gw3 is drained", "^On gw3", "^restarting"):
            interrupted = site.begin("gw1", "node", "remove", "gw3", "--yes")
            if moment == "^restarting":
                site.machines["gw1"].says("^On gw3", LONG_S)
                os.kill(site.pids("hafwd")["gw3", "hafwd"], 15)
            site.machines["gw1"].says(moment, LONG_S)
            interrupted.kill()
        site.run("gw1", "node", "remove", "gw3", "--yes")
        assert site.ask("gw2", "node", "remove", "gw3")["changed"] is False
        site.wait_healthy("gw1", "gw2", "wit")


def test_a_dead_gateway_is_removed_and_no_node_is_added_while_a_voter_is_down(site):
    site.set_up(FOUR, "gw2", "gw3", "wit")
    file = site.machines["gw1"].etc / "cluster.yaml"
    with connections():
        site.lose("gw3")
        file.write_text(re.sub(r"(?s)  wit:.*?(?=groups:)", "", FOUR))
        site.run("gw1", "node", "remove", "wit", "--yes", code=1)
        site.machines["gw1"].says("gw3 is down")
        file.write_text(THREE)
        site.run("gw1", "node", "remove", "gw3", "--yes")
        site.wait_healthy("gw1", "gw2", "wit")

        site.lose("wit")
        file.write_text(FOUR)
        assert site.ask("gw1", "node", "add", "gw3", "--yes")["error"].startswith("wit is down")
        assert len(site.ask("gw1", "cluster", "members")) == 3


def test_the_sync_key_is_rotated_under_traffic_by_one_command(site):
    def rings():
        return [read_keyring(site.machines[n].etc / n / "sync.key") for n in ("gw1", "gw2", "gw3")]

    def key_numbers():
        return [sorted(ring.by_id) for ring in rings()]

    site.set_up(FOUR, "gw2", "gw3", "wit")
    with connections():
        syncds = site.pids("syncd")
        assert site.ask("gw2", "key", "rotate", "--dry-run")["changed"] is True
        site.run("gw2", "key", "rotate", "--without", "gw3", code=1)
        site.machines["gw2"].says("gw3 is reachable, and would be cut off")
        assert key_numbers() == [[0]] * 3
        assert site.ask("gw2", "key", "rotate")["key"] == 1
        assert (key_numbers(), len(set(rings()))) == ([[1]] * 3, 1)

        interrupted = site.begin("gw2", "key", "rotate")
        wait_for("gw3 has the next key", lambda: key_numbers()[2] == [1, 2], 30)
        os.kill(site.pids("hafwd")["gw2", "hafwd"], 9)
        site.machines["gw2"].ends(interrupted, 1)
        site.run("gw3", "key", "rotate", code=1)
        site.machines["gw3"].says("gw2 is down.*nothing was changed")
        site.start_hafwd("gw2")
        wait_for(
            "gw2 is back", lambda: site.ask("gw3", "key", "rotate", "--dry-run")["changed"], 60
        )
        site.run("gw3", "key", "rotate")
        assert (key_numbers(), len(set(rings()))) == ([[2]] * 3, 1)
        assert site.pids("syncd") == syncds
        site.wait_healthy("gw1", "gw2", "gw3", "wit")
        site.run("gw1", "group", "move", "main", "gw2", "--yes", "--wait", "20")


def test_two_nodes_restart_replace_a_gateway_and_get_a_witness(site):
    site.set_up(TWO, "gw2")
    with connections():
        site.run("gw2", "cluster", "restart", "--yes")
        site.lose("gw2")
        site.bring_in("gw1", "replace", "gw2")
        site.run("gw1", "group", "move", "main", "gw2", "--yes")
    for node in ("gw1", "gw2"):
        (site.machines[node].etc / "cluster.yaml").write_text(THREE)
    site.run("gw1", "node", "add", "wit", "--yes", code=1)
    for pid in site.pids("hafwd").values():
        os.kill(pid, 15)
    wait_for("both have stopped", lambda: not site.pids("hafwd", "leased"), 30)
    for node in ("gw1", "gw2"):
        site.run(node, "config", "apply", "--local", "--yes")
        site.start_hafwd(node)
    wait_for("gw1 runs", lambda: site.ask("gw1", "status").get("lease"), 30)
    site.bring_in("gw1", "add", "wit")
    site.wait_healthy("gw1", "gw2", "wit")
