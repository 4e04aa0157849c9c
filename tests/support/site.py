"""`Site`, through which tests operate and question a running lab.

This module also runs in virtual machines, which have no pytest.
"""

import json
import os
import signal
import socket
import subprocess
import time
from contextlib import contextmanager, suppress
from ipaddress import ip_address

from cluster.gate.deadlines import GateReader
from hafw.base.errors import StateError
from hafw.kernel.netns import entered
from hafw.lab.namespaces import SWITCH, namespace_of
from hafw.runtime.clients.client import LocalClient, Unavailable
from tests.support.commands import HAFWCTL, hafwctl, well
from tests.support.network import inside
from tests.support.waiting import wait_15s as wait_for

GROUP = 1
LEASE_NS = 100_000_000
SCRIPT_S = 400


def boottime_ns():
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


class Connections:
    """TCP connections between hosts of a lab, which `stack` closes."""

    def __init__(self, stack):
        self._stack, self._streams = stack, {}

    def connect(self, name, caller, called, address, *, source="", dialled=None):
        """Open a TCP connection for `speak` to use, and return its source at the server."""
        ends = []
        for host, at in ((caller, dialled or address), (called, address)):
            with entered(f"hafw-{host}"):
                end = socket.socket(socket.AF_INET6 if ":" in at else socket.AF_INET)
            end.settimeout(30)
            ends.append(self._stack.enter_context(end))
        near, listener = ends
        listener.bind((address, 0))
        listener.listen()
        near.bind((source, 0))
        near.connect((dialled or address, listener.getsockname()[1]))
        far, seen = listener.accept()
        self._streams[name] = near, self._stack.enter_context(far)
        return seen[0]

    def forget(self, prefix=""):
        """Stop using the connections whose names begin with `prefix`."""
        for name in [name for name in self._streams if str(name).startswith(prefix)]:
            del self._streams[name]

    def ends(self, name):
        """Return the two sockets of a connection."""
        return self._streams[name]

    def speak(self, timeout_s):
        """Assert that every open connection carries a message in both directions."""
        for way in (0, 1):
            for ends in self._streams.values():
                ends[way].sendall(b"word")
            for name, ends in self._streams.items():
                ends[1 - way].settimeout(timeout_s)
                try:
                    assert ends[1 - way].recv(4) == b"word", name
                except OSError as error:
                    raise AssertionError(f"{name}: {error}") from None


class Site(Connections):
    """A running lab. The holder of a group is read from the kernel's gate.

    Only a test that calls `connect` needs to give a `stack`.
    """

    def __init__(self, lab, stack=None):
        super().__init__(stack)
        self.lab = lab

    @property
    def gateways(self):
        return tuple(self.lab.gateways)

    def announces(self, node):
        """Return True if the node's gate currently lets its virtual MAC send."""
        try:
            gate = GateReader.open(self.lab.paths(node))
        except StateError:
            return False
        try:
            return gate.left_s(GROUP) > 0
        finally:
            gate.close()

    def holders(self):
        return [node for node in self.gateways if self.announces(node)]

    def active(self):
        return wait_for("one gateway is ACTIVE", lambda: len(at := self.holders()) == 1 and at[0])

    def backup(self):
        active = self.active()
        return next(node for node in self.gateways if node != active)

    def leased(self, node):
        answer = LocalClient(self.lab.paths(node)).ask_leased(2.0)
        assert not isinstance(answer, Unavailable), f"{node}: {answer.reason}"
        return answer

    def syncd(self, node):
        answer = LocalClient(self.lab.paths(node)).ask_syncd(2.0)
        assert not isinstance(answer, Unavailable), f"{node}: {answer.reason}"
        return answer

    def damped(self, node):
        """Return the reason for each damping that the node applies to a peer or to itself."""
        return [each.why for each in self.leased(node).damped]

    def group(self, node):
        return next(group for group in self.leased(node).groups if group.group == GROUP)

    def epoch(self, node):
        return self.group(node).epoch

    def thaw(self):
        """Send SIGCONT to every process of every node."""
        for node in self.lab.config.nodes:
            for pid in self.lab.all_pids(node):
                with suppress(ProcessLookupError):  # A worker may have ended.
                    os.kill(pid, signal.SIGCONT)

    def heal(self, timeout_s=30.0):
        """Undo faults and wait for a healthy cluster."""
        self.lab.heal_all()
        for node in {"gw1", "gw2", "wit"} & self.lab.config.nodes.keys():
            self.lab.release(node)
        self.lab.wait_ready(timeout_s)

    def execute(self, where, *argv, timeout_s=60.0):
        """Run a command on a lab host, and return its exit status and combined output."""
        process = self.lab.spawn(
            where, [str(part) for part in argv], stdout=-1, stderr=-2, text=True
        )
        output, _ = process.communicate(timeout=timeout_s)
        return process.returncode, output

    def tried(self, host, script):
        """Run a shell script on a host and return the result, even if it fails."""
        code, output = self.execute(host, "sh", "-ec", script, timeout_s=SCRIPT_S)
        return subprocess.CompletedProcess(script, code, output)

    def run(self, host, script):
        """Run a shell script on a host, assert that it succeeds, and return its output."""
        done = self.tried(host, script)
        assert done.returncode == 0, f"{host}# {script}\n{done.stdout}"
        return done.stdout

    def wait(self, host, script, timeout_s=60):
        """Run a shell script on a host repeatedly until it succeeds."""
        wait_for(
            lambda: f"{host}# {script}\n{self.tried(host, script).stdout}",
            lambda: self.tried(host, f"{script} || {{ sleep 0.2; false; }}").returncode == 0,
            timeout_s,
        )

    def status(self, host):
        return json.loads(self.tried(host, f"{HAFWCTL} status --json").stdout)

    def wait_problem(self, host, code, timeout_s=60):
        """Wait until `status` has a condition, and return its row."""

        def find():
            rows = self.status(host)["problems"]
            return next((row for row in rows if row["code"] == code), None)

        return wait_for(lambda: self.tried(host, f"{HAFWCTL} status").stdout, find, timeout_s)

    def wait_healthy(self, timeout_s=40):
        """Wait until `status`, which asks all nodes, reports no failure."""
        wait_for(
            lambda: hafwctl("status").stdout, lambda: hafwctl("status").returncode == 0, timeout_s
        )

    def begin(self, node, words):
        """Start hafwctl on a node."""
        return self.lab.spawn(node, [HAFWCTL, *words.split()], stdout=-1, stderr=-1, text=True)

    def type(self, node, words, code=0):
        """Run hafwctl on a node, and return its output or JSON. A `code` of None allows any."""
        process = self.begin(node, words)
        out, err = process.communicate(timeout=200)
        assert "Traceback" not in err, err
        assert code in (None, process.returncode), out + err
        return json.loads(out) if "--json" in words else out + err

    def move(self, node, *options, wait_s=20):
        """Move the group `main` to a gateway."""
        well("group", "move", "main", node, "--yes", "--wait", str(wait_s), *options)


@contextmanager
def dropped_in_switch(match):
    """Drop the frames that the nft expression `match` selects in the lab's switch."""
    switch = namespace_of(SWITCH)
    chain = f"chain forward {{ type filter hook forward priority 0; {match} drop; }}"
    inside(switch, "nft", f"table bridge dropped {{\n{chain}\n}}")
    try:
        yield
    finally:
        inside(switch, "nft", "delete table bridge dropped")


def in_force(cluster, *voters):
    """Wait until every node uses exactly these voters and has no change pending."""
    wanted = sorted(cluster.lab.config.nodes[name].id for name in voters)
    for node in cluster.lab.config.nodes:
        wait_for(
            f"{node} acts in the set {voters}",
            lambda node=node: (  # type: ignore[misc]
                (leased := cluster.leased(node)).voters is not None
                and leased.voters.members == wanted
                and leased.voters_next is None
            ),
        )


def big_policy(cluster, rules):
    """Return the lab's policy with `rules` additional rules in front."""
    policy = (cluster.lab.config_file.parent / "policy.yaml").read_text()
    assert "\nrules:\n  - " in policy
    first = ip_address("198.18.0.0")
    added = "".join(
        f"  - {{from: lan, to: wan, destination: {first + number}, action: drop}}\n"
        for number in range(rules)
    )
    return policy.replace("\nrules:\n", f"\nrules:\n{added}")
