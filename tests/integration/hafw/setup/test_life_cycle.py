"""Test restart, backup, restore, `node replace` and `node add` on machines without systemd."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import hafw.lab
from hafw.instance import running_pid
from hafw.lab.lab import Lab
from hafw.paths import NodePaths
from tests.support.bare_machine import PROGRAM, Machine
from tests.support.busy_connections import connections
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.long]
FOLDER = Path(hafw.lab.__file__).parent
THREE = (FOLDER / "cluster.yaml").read_text() + "lease: {heartbeat_ms: 100, lease_ms: 1000}\n"
GW3 = re.findall(r"(?s)  gw3:.*?(?=groups:)", (FOLDER / "balanced-3.yaml").read_text())[0]
FOUR = THREE.replace("  wit:", f"{GW3}  wit:").replace("[gw1, gw2]", "[gw1, gw2, gw3]")
TWO = re.sub(r"(?s)  wit:.*?(?=groups:)", "", THREE) + "quorum: two-node\n"
POLICY = (FOLDER / "policy.yaml").read_text()
LONG_S = 100.0


class Site:
    """The lab's machines, each with its own /etc, and what an operator does on them."""

    def __init__(self, lab, folder):
        self.lab, self.folder = lab, folder
        self.machines = {name: Machine(name, folder, HAFW_NODE=name) for name in lab.config.nodes}
        self.notified = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        """Stands in for systemd's notification socket, for gw1."""
        self.notified.bind(str(folder / "notify"))

    def begin(self, node, *words):
        """Start a command on a node."""
        return self.machines[node].hafwctl(*map(str, words))

    def run(self, node, *words, code=0):
        self.machines[node].ends(self.begin(node, *words), code, LONG_S)

    def ask(self, node, *words):
        """Return the JSON document of a command, whatever its exit code is."""
        with (file := self.folder / "answer").open("wb") as output:
            command = ["sh", "-c", '"$@" 2>/dev/null', "sh", *PROGRAM, *map(str, words)]
            self.machines[node].start(output, *command, "--json").wait(LONG_S)
        return json.loads(file.read_text())

    def start_hafwd(self, node):
        machine = self.machines[node]
        notify = [f"NOTIFY_SOCKET={self.folder}/notify"] if node == "gw1" else []
        with (self.folder / f"{node}.hafwd.log").open("ab") as log:
            return machine.start(
                log, "env", *notify, str(Path(sys.executable).with_name("hafwd")),
                "--node", node, "--config", str(machine.etc / "cluster.yaml"),
            )  # fmt: skip

    def join(self, first, *nodes):
        """Type the lines that a command on `first` shows for these nodes, and start them."""
        joining = {}
        for node in nodes:
            (line,) = self.machines[first].says(rf"^On {node}:\nhafwctl (.*)$", LONG_S)
            joining[node] = self.machines[node].hafwctl(*line.split())
        for node, process in joining.items():
            self.machines[node].ends(process, 0)
            self.start_hafwd(node)

    def build(self, first, others, *words):
        """Build a cluster with setup or restore."""
        process = self.begin(first, *words)
        self.join(first, *others)
        self.machines[first].says("^start hafwd here")
        self.start_hafwd(first)
        self.machines[first].ends(process, 0, LONG_S)

    def set_up(self, cluster, *others):
        etc = self.machines["gw1"].etc
        etc.mkdir()
        (etc / "cluster.yaml").write_text(cluster)
        (etc / "policy.yaml").write_text(POLICY)
        self.build("gw1", others, "setup", "--yes")

    def wait_silent(self, observer, node):
        def is_silent():
            peers = self.ask(observer, "status")["peers"]
            return not any(row["alive"] for row in peers if row["peer"] == node)

        wait_for(f"{node} is silent", is_silent, 30)

    def bring_in(self, first, verb, node):
        self.wait_silent(first, node)
        process = self.begin(first, "node", verb, node, "--yes")
        self.join(first, node)
        self.machines[first].ends(process, 0, LONG_S)

    def lose(self, *nodes):
        """Turn these nodes into bare machines."""
        for node in nodes:
            self.lab.power_off(node)
            shutil.rmtree(NodePaths(node).lib, ignore_errors=True)
            shutil.rmtree(self.machines[node].etc, ignore_errors=True)
            self.lab.start(node)

    def wait_healthy(self, *voters):
        status = {}

        def is_healthy():
            status.update(self.ask("gw1", "status"))
            return all(row["severity"] != "failure" for row in status["problems"])

        wait_for(lambda: str(status["problems"]), is_healthy, 60)
        assert set(status["lease"][0]["voters"]) == set(voters)
        assert {row["state"] for row in self.ask("gw1", "cluster", "members")} == {"online"}

    def pids(self, *daemons):
        found = {(n, d): running_pid(NodePaths(n), d) for n in self.machines for d in daemons}
        return {key: pid for key, pid in found.items() if pid}

    def told_systemd(self):
        lines = []
        with suppress(BlockingIOError):
            while True:
                lines += self.notified.recv(4096).decode().splitlines()
        return lines


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    (file := tmp_path_factory.mktemp("life") / "cluster.yaml").write_text(FOUR)
    made = Lab(file)
    made.up(bare=True)
    yield made
    made.down()


@pytest.fixture
def site(lab, tmp_path):
    made = Site(lab, tmp_path)
    yield made
    for log in (*tmp_path.glob("*.hafwd.log"), *tmp_path.glob("*.txt")):
        print(log.name, *log.read_text().splitlines()[-40:], sep="\n")  # noqa: T201 For a failure.
    made.lose(*made.machines)
    made.notified.close()
    for machine in made.machines.values():
        for process in machine.processes:
            process.kill()
            process.wait()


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


def test_a_cluster_is_rebuilt_from_one_file_with_its_live_lists_and_orders(site):
    site.set_up(THREE, "gw2", "wit")
    etc, file = site.machines["gw1"].etc, site.folder / "site.backup"
    (etc / "guests.txt").write_text("192.0.2.64/26\n")
    (etc / "policy.yaml").write_text(POLICY + "addresses: {guests: {file: guests.txt}}\n")
    site.run("gw1", "policy", "apply")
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
        site.run("gw1", "group", "move", "main", "gw2", "--yes")
        assert site.ask("gw2", "set", "list", "blocked")[0]["entry"] == "100.64.0.7"
        site.lose("wit")
        site.bring_in("gw2", "replace", "wit")
        assert not (site.machines["wit"].etc / "wit/sync.key").exists()
        assert site.ask("gw1", "node", "replace", "wit")["changed"] is False
        site.wait_healthy("gw1", "gw2", "wit")


def test_a_third_gateway_is_added_under_traffic(site):
    site.set_up(THREE, "gw2", "wit")
    with connections():
        (site.machines["gw1"].etc / "cluster.yaml").write_text(FOUR)
        site.bring_in("gw1", "add", "gw3")
        site.run("gw1", "group", "move", "main", "gw3", "--yes")
        assert site.ask("gw2", "node", "add", "gw3")["changed"] is False
        site.wait_healthy("gw1", "gw2", "gw3", "wit")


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
        site.start_hafwd(node)
    wait_for("gw1 runs", lambda: site.ask("gw1", "status").get("lease"), 30)
    site.bring_in("gw1", "add", "wit")
    site.wait_healthy("gw1", "gw2", "wit")
