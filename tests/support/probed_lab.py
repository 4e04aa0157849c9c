"""Helpers for labs that run the self-test: planted faults, and what the gateways report."""

from contextlib import contextmanager

from hafw.features.selftest.contract import ProbedReport
from hafw.features.selftest.verdict import RESIGN_ROUNDS
from hafw.lab.drills.faults import ClusterObserver
from hafw.status.client import collect_status
from hafw.status.verdict import find_problems
from tests.support.commands import hafwctl
from tests.support.network import on
from tests.support.site import Site
from tests.support.waiting import wait_20s, wait_for

MORE = "lease: {heartbeat_ms: 100, lease_ms: 1000}\nself_test: {enabled: true}"


@contextmanager
def planted(host, fault, repair):
    on(host, fault)
    try:
        yield
    finally:
        on(host, repair)


def in_switch(rule):
    chain = "add chain bridge planted in {type filter hook prerouting priority 0;}"
    add = f"nft 'add table bridge planted; {chain}; add rule bridge planted in {rule}'"
    return planted("sw", add, "nft delete table bridge planted")


class ProbedLab(Site):
    """A lab with the self-test, and what its gateways report."""

    def report(self, node):
        return ProbedReport.read(self.lab.paths(node))

    def holder(self):
        return ClusterObserver(self.lab).holder().node

    def failures(self, node):
        return [at for at in self.report(node).conditions if at.severity != "note"]

    def passes(self, node):
        found = self.report(node)
        return not found.unfit and [
            (at.code, at.fields.get("count") == at.fields.get("limit")) for at in found.conditions
        ] == [("self_test_passes", True)]

    def settle(self):
        """Wait until every path passes and gw1 is ACTIVE."""
        nodes = self.lab.gateways

        def wait():
            wait_for(
                lambda: str([*map(self.report, nodes)]), lambda: all(map(self.passes, nodes)), 40
            )
            self.lab.wait_ready(30)

        wait()
        if self.holder() != "gw1":
            wait_20s(
                "a move", lambda: not hafwctl("group", "move", "main", "gw1", "--yes").returncode
            )
            self.rounds("gw1", "passed", 4)
            wait()

    def alarm(self, node, code, **fields):
        """Wait until this is the node's only failure."""

        def raised():
            found = self.failures(node)
            return found and all(
                at.code == code and fields.items() <= at.fields.items() for at in found
            )

        wait_20s(lambda: f"{code} {fields}: {self.report(node)}", raised)

    def rounds(self, node, result, more):
        """Wait until the node has counted `more` further rounds with this result."""
        goal = self.report(node).counters[result] + more
        wait_for(f"rounds {result}", lambda: self.report(node).counters[result] >= goal, 30)

    def problems(self, node):
        tables = collect_status(self.lab.config, node, self.lab.paths(node))
        return [row["code"] for row in find_problems(tables, alone=True)]

    def stays(self):
        """Assert that gw1 keeps the group for longer than a resignation would take."""
        self.rounds("gw1", "lost", RESIGN_ROUNDS)
        assert not self.report("gw1").unfit
        assert self.holder() == "gw1"
