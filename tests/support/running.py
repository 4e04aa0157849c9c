"""Helpers for tests on a running lab. The holder of a group is read from the kernel's gate."""

import os
import signal
import subprocess
import time
from contextlib import contextmanager, suppress
from ipaddress import ip_address

from cluster.gate.deadlines import GateReader
from hafw.clients.client import LocalClient, Unavailable
from hafw.errors import StateError
from hafw.lab.drills.report import is_inconclusive, render_drill
from hafw.lab.drills.run import run_drill
from hafw.lab.namespaces import SWITCH, namespace_of
from tests.support.time_bounds import excused
from tests.support.waiting import wait_15s as wait_for

GROUP = 1
LEASE_NS = 100_000_000


def boottime_ns():
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


class Running:
    """A running lab, with the queries that tests make about it."""

    def __init__(self, lab):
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
            return gate.read(GROUP).announce_ns > boottime_ns()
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

    def run(self, where, *argv, timeout_s=60.0):
        """Run a command on a lab host, and return its exit status and combined output."""
        process = self.lab.spawn(
            where, [str(part) for part in argv], stdout=-1, stderr=-2, text=True
        )
        output, _ = process.communicate(timeout=timeout_s)
        return process.returncode, output


@contextmanager
def dropped_in_switch(match):
    """Drop the frames that the nft expression `match` selects in the lab's switch."""
    nft, table = ["ip", "netns", "exec", namespace_of(SWITCH), "nft"], "table bridge dropped"
    chain = f"chain forward {{ type filter hook forward priority 0; {match} drop; }}"
    subprocess.run([*nft, f"{table} {{\n{chain}\n}}"], check=True)
    try:
        yield
    finally:
        subprocess.run([*nft, f"delete {table}"], check=True)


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


def run(lab, drill, variant):
    """Run a drill and return its result. An inconclusive drill uses up the test's only retry."""
    result = run_drill(lab, drill, variant, print)
    if is_inconclusive(result) and not excused:
        excused.append(render_drill(result))
        result = run_drill(lab, drill, variant, print)
    return result
