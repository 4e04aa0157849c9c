"""Test the node-by-node upgrade from each release that docs/operating/upgrade.md describes."""

import json

import msgspec
import pytest

from hafw.lab.checkers.forwarding import VIP_SEQ_OFFSET
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.steps import all_restarted
from hafw.lab.probes.loop import now_ns
from tests.support.earlier_release import RELEASES, TODAY, first_release_lab
from tests.support.time_bounds import assert_drill_passed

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


def change_under_traffic(lab, releases, kinds=KINDS, families=(4,)):
    """Take all nodes of a lab through `releases`, and return the drill's result."""
    with Conductor(
        lab, print, octets_s=OCTETS_S, frames=kinds is None, kinds=kinds, families=families,
        lossless=True,
    ) as conductor:  # fmt: skip
        if conductor.frame_checker:
            leave_out_own_packets(conductor.frame_checker)
        conductor.establish()
        operator = Operator(conductor)
        for release in releases:
            active = conductor.observer.holder().node
            for node in (*conductor.observer.others(active), active, "wit"):
                operator.change_over(node, TODAY if release == "today" else lab.first)
        return conductor.finish("upgrade", "")


def leave_out_own_packets(judge):
    """Make the checker ignore frames that a node itself sends from a VIP.

    A BACKUP of the first release does not block them.
    """
    take = judge.take

    def taken():
        record = take()
        return msgspec.structs.replace(
            record, dual=[f for f in record.dual if f.seq < VIP_SEQ_OFFSET]
        )

    judge.take = taken


@pytest.mark.parametrize("commit", RELEASES)
def test_an_upgrade_node_by_node_loses_no_packet(lab_alone, tmp_path, commit):
    assert_drill_passed(changed_over(tmp_path / "lab", commit, ["today"]))


def history(lab, gateway):
    output = lab.hafwctl(gateway, "config", "history", "--json")
    return json.loads(output[output.index("[") :])  # An empty history comes with a hint.


@pytest.mark.parametrize("has_revisions", [False, pytest.param(True, marks=pytest.mark.long)])
def test_an_upgrade_from_406c472b_keeps_traffic_and_history(lab_alone, tmp_path, has_revisions):
    with first_release_lab(tmp_path / "lab", "406c472b") as lab:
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
                del row["summary"]  # The older release does not print it.
            assert after == before
            for number, text in enumerate(texts):
                assert lab.hafwctl(gateway, "config", "show", str(number)) == text
        assert_drill_passed(result)
        if has_revisions:
            lab.hafwctl("gw2", "config", "rollback")
            assert lab.hafwctl("gw1", "config", "show") == texts[1]


@pytest.mark.long
@pytest.mark.parametrize("commit", [*RELEASES, "406c472b"])
def test_a_downgrade_and_a_second_upgrade_lose_no_packet(lab_alone, tmp_path, commit):
    releases = ["today", "first", "today"]
    assert_drill_passed(changed_over(tmp_path / "lab", commit, releases, None, (4, 6)))
