"""Test scheduled drills and their reports under strict TCP and NAT, with the commands for real
nodes.
"""

import json
import os
import signal
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from hafw.base.paths import NodePaths
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.lab import Lab
from hafw.lab.timeouts import run_with_idle_timeout, wait_until
from hafw.status.drill_store import DrillEntry, DrillStore
from tests.support.commands import HAFWCTL

pytestmark = [pytest.mark.integration, pytest.mark.gate("features")]
WAIT_S = 90
HEARTBEAT_MS = 250
"""A move is cancelled unless hafw-syncd answers within two heartbeats, also on a busy machine."""


def hafwctl(*words, code=0):
    done = run_with_idle_timeout([HAFWCTL, *map(str, words)], WAIT_S)
    assert code in (None, done.returncode), done.stdout + done.stderr
    return " ".join(done.stdout.split())


def status_says(words, node):
    return wait_until(
        WAIT_S, lambda: words in hafwctl("status", "--node", node, code=None), poll_s=0.3
    )


def add(node, *words):
    return hafwctl("drill", "schedule", "add", "--node", node, "--stay", 1, *words)


def ended(node, wanted):
    def found():
        return [at for at in DrillStore(NodePaths(node)).entries("ended") if at.id == wanted]

    assert wait_until(WAIT_S, found, poll_s=0.1)
    return found()[0]


@pytest.fixture
def pair(lab_alone):
    """Yield the lab, its ACTIVE gateway and the other gateway."""
    lab = Lab()
    lab.up(heartbeat_ms=HEARTBEAT_MS, lease_ms=1000)
    try:
        lab.wait_ready(WAIT_S)
        assert all(status_says("lab: healthy", node) for node in lab.gateways)
        home = ClusterObserver(lab).holder().node
        yield lab, home, ClusterObserver(lab).others(home)[0]
    finally:
        lab.down()


def test_a_drill_goes_there_and_back_and_every_node_says_so(pair, tmp_path):
    lab, home, away = pair
    kinds = frozenset({"snat tcp-echo", "dnat tcp-echo", "snat tcp-idle"})
    with Conductor(lab, print, octets_s=0, frames=False, kinds=kinds) as conductor:
        conductor.establish()
        entry = ended(home, add(home, "now", "--report", tmp_path / "drill.html"))
        conductor.fault("nothing", lambda _: 0, "stays", hold_s=0)  # Every flow must answer.
        assert [probe.lost for probe in conductor.finish("", "").probes] == [""] * 6
    assert (entry.state, entry.why) == ("passed", "")
    assert status_says("Last drill passed", "wit")
    moves = json.loads(hafwctl("status", "--node", home, "--format", "json", code=None))["moves"]
    assert ClusterObserver(lab).holder().node == home
    assert (moves[-1]["from"], moves[-1]["to"]) == (away, home)
    page = (tmp_path / "drill.html").read_text()
    for words in (f"move to {away}", f"move to {home}", f"{away} ACTIVE", "6 flows, 0 missing"):
        assert words in page


@pytest.mark.long
def test_a_failed_check_ends_the_stay_and_a_cluster_that_is_not_well_is_left_alone(pair, tmp_path):
    lab, home, away = pair
    entry = ended(away, add(away, "now", "--stay", 600, "--check", f"mkdir {tmp_path}/once"))
    assert entry.state == "failed"
    assert f"the check failed on {away}: exit code 1" in entry.why
    assert ClusterObserver(lab).holder().node == home

    hafwctl("group", "order", "main", home, away)
    hafwctl("group", "preempt", "main", "on", "--after", 6)
    entry = ended(away, add(away, "now", "--stay", 600, "--report", "/proc/no.html"))
    assert entry.state == "passed", entry.why
    assert "cannot write /proc/no.html" in entry.why
    assert Path(entry.report).exists()

    before = ClusterObserver(lab).holder()
    assert ended(home, add(home, "now", "--check", "false")).state == "refused"
    lab.silence("wit")
    assert status_says("UNREACHABLE", home)
    entry = ended(home, add(home, "now"))
    assert entry.state == "refused"
    assert "wit" in entry.why
    assert "Nothing was moved" in Path(entry.report).read_text()
    assert ClusterObserver(lab).holder() == before


@pytest.mark.long
def test_plans_outlive_a_power_cut_and_none_is_run_late_or_twice(pair):
    lab, home, away = pair
    far = add(away, "+2d")
    lab.power_off(away)
    old = DrillEntry(datetime.now(UTC) - timedelta(hours=1), "old", group="main", late_s=900)
    DrillStore(NodePaths(away)).plan(old)
    due = add(away, "now")
    lab.start(away)
    assert ended(away, old.id).state == "missed"
    assert ended(away, due).state == "passed", ended(away, due).why
    assert status_says("Next drill at", home)
    hafwctl("drill", "schedule", "cancel", far)
    assert far not in hafwctl("drill", "schedule", "list")

    broken = add(home, "now", "--stay", 600)
    assert wait_until(WAIT_S, lambda: ClusterObserver(lab).open_gateways() == [away], poll_s=0.1)
    assert status_says("A drill is running", away)
    hafwctl("drill", "schedule", "cancel", broken, code=1)
    os.kill(lab.pids(home)["hafwd"], signal.SIGUSR1)
    assert "stopped meanwhile" in ended(home, broken).why
    assert status_says("Last drill FAILED", away)


@pytest.mark.long
def test_the_timeline_of_a_drill_in_the_lab_agrees_with_its_judges(pair, tmp_path):
    _, home, away = pair
    page, facts = tmp_path / "drill.html", tmp_path / "drill.json"
    hafwctl(
        "drill", "run", "power-cut", "--variant", "heal", "--heartbeat-ms", HEARTBEAT_MS,
        "--lease-ms", 1000, "--report", page, "--json", facts,
    )  # fmt: skip
    (drill,) = json.loads(facts.read_text())["drills"]
    line, step = drill["timeline"], drill["steps"][0]
    cut, taken = line["marks"][0], line["active"][away][0][0]
    assert taken - cut == pytest.approx(step["takeover_ms"], abs=50)
    assert cut < line["active"][home][-1][1] < taken
    assert not any(line["counts"][int(cut) + 200 : int(taken) - 50])
    assert any(line["counts"][: int(cut)])
    assert any(line["counts"][int(taken) :])
    assert {synced for _, _, synced, _ in line["lag"][home]} == {True, False}
    assert step["what"] in page.read_text()
    assert status_says("Last drill passed", "wit")
