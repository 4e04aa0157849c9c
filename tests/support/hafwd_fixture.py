"""A real hafwd process whose children and workers are the stubs of `stub_node`."""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.lab.unit import as_in_unit
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable, ask_hafwd
from tests.support.commands import hafwctl
from tests.support.waiting import wait_15s as wait_for

ROOT = Path(__file__).resolve().parents[2]
STUB = Path(__file__).with_name("stub_node.py")
LAB_CONFIG = ROOT / "hafw/lab/cluster.yaml"


class World:
    """One node's directories, its hafwd processes, and the files that the stubs write."""

    def __init__(self, folder, node="gw1"):
        self.folder = folder
        self.node = node
        self.config = folder / "cluster.yaml"
        self.config.write_text(LAB_CONFIG.read_text())
        self.policy_file = folder / "policy.yaml"
        self.policy_file.write_text("one\n")
        self.stubs = folder / "stubs"
        self.stubs.mkdir()
        self.hafwds: list[subprocess.Popen[str]] = []

    @property
    def paths(self):
        return NodePaths(self.node)

    def start(self, *more):
        command = [*as_in_unit(), sys.executable, str(STUB), "hafwd", "--node", self.node]
        process = subprocess.Popen(
            [*command, "--config", str(self.config), *more],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.hafwds.append(process)
        return process

    def pid(self, daemon):
        return running_pid(self.paths, daemon)

    def pids(self):
        """Wait until all children are up, and return the pids of leased and syncd."""

        names = ("leased", "syncd", "raftd")

        def both():
            rows = self.daemons()
            if all(rows.get(name, {}).get("state") == "up" for name in names):
                return rows["leased"]["pid"], rows["syncd"]["pid"]
            return None

        found: tuple[int, int] = wait_for("the children are up", both)
        return found

    def ask(self, request):
        def answered():
            reply = ask_hafwd(self.paths, request)
            return None if isinstance(reply, Unavailable) else reply

        reply: api.Reply = wait_for("hafwd answers", answered)
        return reply

    def status(self):
        reply = self.ask(api.Status())
        assert reply.ok, reply.error
        return reply.result

    def daemons(self):
        return {row["daemon"]: row for row in self.status()["daemons"]}

    def alarms(self):
        return [row["alarm"] for row in self.status()["alarms"]]

    def runs(self):
        """Return the roles of the stub workers that have run, in order."""
        file = self.stubs / "runs"
        return [line.split()[0] for line in file.read_text().splitlines()] if file.exists() else []

    def hafwctl(self, *arguments):
        return hafwctl(*arguments, machine=self.node, timeout_s=60)

    def kill_all(self):
        """Kill the processes of this node, and return how many there were.

        They are recognised by their environment, because a starting child has no pid file yet.
        """
        marker = os.fsencode(f"HAFW_STUBS={self.stubs}")
        killed = 0
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process has ended.
                if marker in (process / "environ").read_bytes().split(b"\0"):
                    os.kill(int(process.name), signal.SIGKILL)
                    killed += 1
        return killed

    def close(self):
        for process in self.hafwds:
            process.kill()
            process.communicate()
        wait_for("the node's processes have ended", lambda: not self.kill_all())


@contextmanager
def hafwd_world(monkeypatch):
    """Yield a node in a temporary directory, and kill its processes afterwards."""
    # Keep the path short: a Unix socket's path is limited to 107 bytes.
    with tempfile.TemporaryDirectory(prefix="hafw-t-node-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        for root in ("RUN", "LIB", "ETC", "BPF"):
            monkeypatch.setenv(f"HAFW_{root}_ROOT", str(folder / root.lower()))
        monkeypatch.setenv("HAFW_STUBS", str(folder / "stubs"))
        monkeypatch.delenv("HAFW_UNSAFE_GATE_ALWAYS_PASS", raising=False)
        built = World(folder)
        try:
            yield built
        finally:
            built.close()
