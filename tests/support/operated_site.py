"""The bare machines of a lab, on which a test builds and operates a cluster."""

import json
import shutil
import socket
import sys
from contextlib import suppress
from pathlib import Path

import hafw.lab
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.lab.unit import as_in_unit
from tests.support.bare_machine import PROGRAM, Machine
from tests.support.waiting import wait_for

FOLDER = Path(hafw.lab.__file__).parent
POLICY = (FOLDER / "policy.yaml").read_text()
LONG_S = 100.0


class BareMachines:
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

    def status(self, node):
        """Return a node's status, as soon as one of its daemons answers."""

        def answer():
            document = self.ask(node, "status")
            return "problems" in document and document

        return wait_for(f"{node} has a status", answer, 30)

    def start_hafwd(self, node):
        machine = self.machines[node]
        notify = [f"NOTIFY_SOCKET={self.folder}/notify"] if node == "gw1" else []
        with (self.folder / f"{node}.hafwd.log").open("ab") as log:
            return machine.start(
                log, *as_in_unit(), "env", *notify, str(Path(sys.executable).with_name("hafwd")),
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
            peers = self.status(observer)["peers"]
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
            status.update(self.status("gw1"))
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

    def close(self):
        """Print the logs for a failure's report, and make all machines bare again."""
        for log in (*self.folder.glob("*.hafwd.log"), *self.folder.glob("*.txt")):
            print(log.name, *log.read_text().splitlines()[-40:], sep="\n")  # noqa: T201
        self.lose(*self.machines)
        self.notified.close()
        for machine in self.machines.values():
            for process in machine.processes:
                process.kill()
                process.wait()
