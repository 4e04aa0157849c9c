"""Test drain, maintenance, group order, preemption and forced moves with hafwctl in a running
cluster.
"""

import os
import signal

import pytest

from cluster.leased.placement_file import read_placement
from cluster.raft.state import ClearLosses
from hafw.base.paths import NodePaths
from hafw.lab.drills.report import render_drill
from hafw.lab.drills.run import run_with_retry
from hafw.lab.namespaces import kill_all_in, namespace_of
from hafw.runtime.clients.raft import RaftClient
from tests.support.commands import hafwctl, table, well
from tests.support.site import Site
from tests.support.time_bounds import excused
from tests.support.waiting import wait_15s as wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.timeout(600),
    pytest.mark.early,
]


@pytest.fixture(scope="module")
def cluster(shared_lab):
    return Site(shared_lab)


@pytest.fixture(autouse=True)
def _healthy(cluster):
    cluster.heal()
    yield
    cluster.thaw()
    for node in cluster.gateways:
        well("node", "online", node, "--wait", "20")


def state_of(node):
    return {row["member"]: row["state"] for row in table("cluster", "members")}.get(node)


def newest_move():
    return table("cluster", "history", "--last", "1")[0]


def test_drained_a_node_hands_over_ranks_last_and_stays_so_through_a_restart_of_all(cluster):
    first, second = cluster.active(), cluster.backup()
    well("node", "drain", first, "--why", "new disk", "--yes")
    assert cluster.active() == second
    assert state_of(first) == "draining"
    wait_for("history", lambda: newest_move()["why"] == f"{first} is drained: new disk")
    assert newest_move()["planned"]
    refused = hafwctl("group", "move", "main", first, "--yes")
    assert refused.returncode == 1
    assert f"{first} is being drained: first hafwctl node online {first}" in refused.stderr
    assert "moves from" not in refused.stderr, "announced, and then refused"
    told = hafwctl("status").stdout.partition("\n\n")[0]
    assert f"; {first} is drained" in " ".join(told.split())
    refused = hafwctl("node", "drain", second, "--yes")
    assert refused.returncode == 1
    assert "no node could take its groups" in refused.stderr
    assert "hands over" not in refused.stderr, "announced, and then refused"
    refused = hafwctl("node", "maintenance", "wit", "--yes")
    assert (refused.returncode, "hands over" in refused.stderr) == (1, False)
    assert "wit is online and votes" in hafwctl("node", "online", "wit").stderr
    assert cluster.active() == second

    lab = cluster.lab
    for node in lab.config.nodes:
        lab.hold(node)
    kill_all_in([namespace_of(node) for node in lab.config.nodes])
    wait_for("all are dead", lambda: not any(map(lab.all_pids, lab.config.nodes)))
    for node in lab.config.nodes:
        lab.release(node)
    lab.wait_ready(30)
    assert cluster.active() == second, "drained, it is the last choice of a cold start too"
    wait_for("Raft has applied its log", lambda: state_of(first) == "draining")
    assert read_placement(NodePaths(first).standing).last == [lab.config.nodes[first].id]
    well("node", "online", first)
    well("group", "move", "main", first, "--yes")
    assert cluster.active() == first


def test_online_waits_for_a_node_that_was_only_just_started(cluster):
    """This is a manual restart: the node is drained, restarted, and set `online` from the node
    itself.
    """
    node, lab = cluster.backup(), cluster.lab
    well("node", "drain", node, "--yes")
    lab.hold(node)
    os.kill(lab.pids(node)["hafwd"], signal.SIGTERM)
    wait_for("it is down", lambda: not lab.all_pids(node))
    lab.release(node)
    done = hafwctl("node", "online", node, "--node", node)
    assert (done.returncode, "could take over" in done.stderr) == (0, True), done.stderr
    assert "hafw-raftd is not running" in done.stderr, "it had nothing to wait for"


@pytest.mark.long
def test_what_cannot_leave_stays_and_the_command_says_why(cluster):
    active, backup = cluster.active(), cluster.backup()
    os.kill(cluster.lab.pids(backup)["hafwd"], signal.SIGSTOP)
    os.kill(cluster.lab.pids(backup)["syncd"], signal.SIGSTOP)
    wait_for(
        "the holder hears it", lambda: not cluster.leased(active).peers[0].synced.get(1, False)
    )
    done = hafwctl("node", "maintenance", active, "--wait", "3", "--yes")
    assert done.returncode == 1
    assert f"{backup} is not synced (syncd silent)" in done.stderr
    assert cluster.active() == active
    assert state_of(active) == "draining"
    os.kill(cluster.lab.pids(backup)["syncd"], signal.SIGCONT)
    wait_for("it leaves as soon as it can", lambda: cluster.holders() == [backup], 30)


def test_in_maintenance_a_node_takes_nothing_even_if_it_is_alone(cluster):
    active, backup = cluster.active(), cluster.backup()
    well("node", "maintenance", backup, "--yes")
    wait_for("its leased knows", lambda: read_placement(NodePaths(backup).standing).out != [])
    refused = hafwctl("group", "move", "main", backup, "--yes")
    assert f"{backup} is in maintenance" in refused.stderr
    forced = hafwctl("group", "force-active", "main", backup, "--yes")
    assert forced.returncode == 1
    assert "in maintenance" in forced.stderr
    takeovers = cluster.leased(backup).counters.get("takeovers", 0)
    cluster.lab.silence(active)
    wait_for("nobody is ACTIVE", lambda: cluster.holders() == [])
    for _ in range(20):  # It does not claim the group even after twenty leases.
        assert cluster.leased(backup).counters.get("takeovers", 0) == takeovers
        assert cluster.holders() == []
        wait_for("a lease", _later(0.15))
    cluster.lab.heal(active)
    wait_for("it is back", lambda: cluster.holders() == [active])


def _later(seconds):
    import time

    until = time.monotonic() + seconds
    return lambda: time.monotonic() >= until


def test_forced_an_unsynced_node_is_active_and_never_without_a_majority(cluster):
    active, backup = cluster.active(), cluster.backup()
    for daemon in ("hafwd", "syncd"):
        os.kill(cluster.lab.pids(backup)[daemon], signal.SIGSTOP)
    wait_for(
        "the holder hears it", lambda: not cluster.leased(active).peers[0].synced.get(1, False)
    )
    assert hafwctl("group", "move", "main", backup, "--yes").returncode == 1
    os.kill(cluster.lab.pids(backup)["hafwd"], signal.SIGCONT)
    cluster.lab.silence(backup)
    wait_for("it is alone", lambda: not any(p.alive for p in cluster.leased(backup).peers))
    refused = hafwctl("group", "force-active", "main", backup, "--yes")
    assert refused.returncode == 1
    assert "hafwctl node run-alone" in refused.stderr
    assert cluster.holders() == [active]
    cluster.lab.heal(backup)
    wait_for(
        "it hears and is heard",
        lambda: all(p.alive for node in (backup, active) for p in cluster.leased(node).peers),
    )
    raft = RaftClient(NodePaths(backup))
    wait_for(  # Otherwise the move would be missing from the history.
        "it can commit", lambda: getattr(raft.agree(ClearLosses(backup)), "ok", False)
    )
    well("group", "force-active", "main", backup, "--yes")
    wait_for("it is ACTIVE", lambda: cluster.holders() == [backup])
    wait_for("history", lambda: newest_move()["why"].startswith("forced: hafwctl group force"))


@pytest.mark.long
def test_with_preempt_and_an_order_the_group_goes_where_it_should(cluster):
    active, backup = cluster.active(), cluster.backup()
    well("group", "order", "main", backup, active)
    assert table("cluster", "groups")[0]["order"] == [backup, active]
    wait_for("two looks", _later(2.5))
    assert cluster.active() == active, "without preempt an order moves nothing"
    well("group", "preempt", "main", "on", "--after", "1")
    try:
        wait_for("it goes there", lambda: cluster.holders() == [backup], 15)
        wait_for(
            "history", lambda: newest_move()["why"].startswith(f"preempt: {backup} is better")
        )
    finally:
        well("group", "preempt", "main", "off")
        well("group", "order", "main", "--reset")
    [row] = table("cluster", "groups")
    assert (row["order"], row["order_from"], row["preempt"]) == (
        ["gw1", "gw2"], "cluster.yaml", False,
    )  # fmt: skip
    refused = hafwctl("group", "order", "main", "gw1")
    assert "must name each candidate once: gw1, gw2" in refused.stderr


def lossless(lab, drill, times):
    """Run the drill `times` times, and require that no packet is lost."""
    for _ in range(times):
        *stalled, result = run_with_retry(lab, drill, "", lambda _text: None)
        excused.extend(map(render_drill, stalled))
        assert [probe.missing for probe in result.probes] == [0] * 16, render_drill(result)
        assert result.reasons == []


@pytest.mark.alone
def test_no_packet_is_lost_in_a_planned_move(cluster):
    lossless(cluster.lab, "planned-move", 2)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("drill", ["drain", "rolling-restart"])
def test_no_packet_is_lost_in_a_drain_or_a_rolling_restart(cluster, drill):
    lossless(cluster.lab, drill, 2)
