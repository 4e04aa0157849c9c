"""Test the node-by-node upgrade from each release, and the downgrade to the previous one."""

import json
import os
import signal

import pytest

from cluster.leased.voters_file import read_voters
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.steps import all_restarted
from hafw.lab.probes.loop import now_ns
from hafw.paths import NodePaths
from tests.support.earlier_release import PREVIOUS, READY_S, TODAY, first_release_lab
from tests.support.time_bounds import assert_drill_passed
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.alone, pytest.mark.timeout(300)]
OCTETS_S = 500_000
KINDS = frozenset({"snat udp", "snat tcp-echo", "snat tcp-idle", "snat tcp-down", "dnat tcp-echo"})


class Operator:
    def __init__(self, conductor):
        self._conductor, self._lab = conductor, conductor.lab

    def change_over(self, node, programs):
        """Switch a node to another release.

        The old hafwctl drains the node, and after the restart the new hafwctl sets it online.
        """
        conductor, lab = self._conductor, self._lab
        is_gateway = node in lab.gateways
        if conductor.observer.holder().node == node:
            conductor.fault(f"drain of {node}", self._drain, takeover="must", commanded=True)
        elif is_gateway:
            self._drain(node)
        before = lab.pids(node)
        lab.choose(node, programs)
        conductor.fault(
            f"change of {node}",
            lambda _active: conductor.faults.restart(node),
            takeover="stays",
            hold_s=0.0,
        )
        conductor.await_recovery(lambda: all_restarted(before, lab.pids(node)))
        if is_gateway:
            lab.hafwctl(node, "node", "online", node)

    def _drain(self, node):
        before_ns = now_ns()
        self._lab.hafwctl(node, "node", "drain", node, "--why", "upgrade", "--yes")
        return before_ns


def changed_over(folder, commit, releases, kinds=KINDS, families=(4,)):
    """Start at `commit`, take all nodes through `releases`, and return the drill's result."""
    with first_release_lab(folder, commit) as lab:
        return change_under_traffic(lab, releases, kinds, families)


def change_under_traffic(lab, releases, kinds=KINDS, families=(4,), check=None):
    """Take all nodes of a lab through `releases`, and return the drill's result.

    `check` is called with each release, once all nodes run it.
    """
    with Conductor(
        lab, print, octets_s=OCTETS_S, frames=kinds is None, kinds=kinds, families=families,
        lossless=True,
    ) as conductor:  # fmt: skip
        conductor.establish()
        operator = Operator(conductor)
        for release in releases:
            active = conductor.observer.holder().node
            for node in (*conductor.observer.others(active), active, "wit"):
                operator.change_over(node, TODAY if release == "today" else lab.first)
            if check:
                check(release)
        return conductor.finish("upgrade", "")


@pytest.mark.long
@pytest.mark.parametrize("commit", ["17b8730", "52ede1a"])
def test_an_upgrade_node_by_node_loses_no_packet(lab_alone, tmp_path, commit):
    assert_drill_passed(changed_over(tmp_path / "lab", commit, ["today"]))


def history(lab, gateway):
    output = lab.hafwctl(gateway, "config", "history", "--json")
    return json.loads(output[output.index("[") :])  # An empty history comes with a hint.


@pytest.mark.parametrize(
    ("commit", "has_revisions"),
    [(PREVIOUS, False), pytest.param("406c472b", True, marks=pytest.mark.long)],
)
def test_an_upgrade_keeps_traffic_and_history(lab_alone, tmp_path, commit, has_revisions):
    with first_release_lab(tmp_path / "lab", commit) as lab:
        texts = [lab.config_file.read_text()]
        for number in (1, 2) if has_revisions else ():
            texts.append(f"{texts[0]}metrics: {{rules_max: {number}}}\n")
            lab.config_file.write_text(texts[-1])
            lab.hafwctl("gw1", "config", "apply")
        before = history(lab, "gw1")
        assert len(before) == (3 if has_revisions else 0)
        result = change_under_traffic(lab, ["today"])
        for gateway in lab.gateways:
            after = history(lab, gateway)
            for row in after:
                del row["summary"]  # 406c472b does not print it.
            assert after == before
            for number, text in enumerate(texts):
                assert lab.hafwctl(gateway, "config", "show", str(number)) == text
        assert_drill_passed(result)
        if has_revisions:
            lab.hafwctl("gw2", "config", "rollback")
            assert lab.hafwctl("gw1", "config", "show") == texts[1]


def stored_pledges(lab):
    """Return each node's pledge record. Fail if a node has lost its voters file."""
    pledges = {}
    for node in lab.config.nodes:
        record, error = read_voters(NodePaths(node).voters, lab.config.voters, first_start=False)
        assert not record.lost, f"{node}: {error}"
        pledges[node] = record.pledge
    return pledges


def voters_line(node):
    return NodePaths(node).voters.read_text().splitlines()[0]


def make_and_end_a_pledge(lab):
    """Stop the witness and gw2, which pledges its vote to gw1, and start both again."""
    wait_for(
        "all nodes allow pledges",
        lambda: all(pledge.agreed for pledge in stored_pledges(lab).values()),
        30,
    )
    for node in ("wit", "gw2"):
        lab.hold(node)
        os.kill(lab.pids(node)["hafwd"], signal.SIGTERM)
        wait_for(f"{node} has stopped", lambda node=node: not lab.pids(node), 30)
    wait_for("gw1 holds a pledge", lambda: stored_pledges(lab)["gw1"].giver, 30)
    lab.start("gw2")
    lab.start("wit")
    wait_for(
        "the pledge has ended",
        lambda: not any(pledge.is_engaged for pledge in stored_pledges(lab).values()),
        READY_S,
    )
    lab.wait_ready(READY_S)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("commit", ["0ea2237b", "04a005b4", PREVIOUS])
def test_an_upgrade_and_a_downgrade_keep_traffic_and_terms(lab_alone, tmp_path, commit):
    def check_voters_files(release):
        for node, pledge in stored_pledges(lab).items():
            assert pledge.term >= terms[node]
            terms[node] = pledge.term
            if release == "today":
                assert json.loads(voters_line(node))["pledge"]["term"] >= pledge.term

    with first_release_lab(tmp_path / "lab", commit) as lab:
        make_and_end_a_pledge(lab)
        terms = {node: pledge.term for node, pledge in stored_pledges(lab).items()}
        assert terms["gw1"] > 1
        is_white_space = "\t" in voters_line("gw1")
        assert is_white_space == (commit == "0ea2237b")
        releases = ["today", "first"] if commit == PREVIOUS else ["today"]
        result = change_under_traffic(lab, releases, families=(4, 6), check=check_voters_files)
    assert_drill_passed(result)


@pytest.mark.long
def test_a_downgrade_and_a_second_upgrade_lose_no_packet(lab_alone, tmp_path):
    releases = ["today", "first", "today"]
    assert_drill_passed(changed_over(tmp_path / "lab", PREVIOUS, releases, None, (4, 6)))
