"""Test hafwd and hafwctl in a running cluster.

The tests check what they repair, what they must not disturb, and that `hafwctl status` agrees with
the kernel.
"""

import json
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from hafw.base.process.instance import running_pid
from hafw.lab.drills.faults import ClusterObserver
from tests.support.commands import hafwctl
from tests.support.site import Site
from tests.support.time_bounds import assert_in_time, assert_lease_kept, assert_still_holder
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


def status():
    result = hafwctl("status", "--json")
    assert "Traceback" not in result.stderr
    document: dict[str, Any] = json.loads(result.stdout)
    assert result.returncode == (0 if document["healthy"] else 1)
    return document


def rows(document, table, **wanted):
    return [
        row for row in document[table] if all(row[key] == value for key, value in wanted.items())
    ]


def problems(document):
    """Return the problems in a status document, without warnings that earlier tests may have left.

    Those are repairs by hafwd in the last minute, and links that were cut in the last five.
    """
    return [
        f"{row['scope']}: {row['problem']}"
        for row in document["problems"]
        if row["code"] not in ("repaired", "link_flapping")
    ]


def settled_status():
    """Return the first status without problems. The nodes' reports lag behind a healed lab."""
    document: dict[str, Any] = {}

    def is_settled():
        document.update(status())
        return problems(document) == []

    wait_for(lambda: f"no problems: {problems(document)}", is_settled, 20)
    return document


def children(cluster, node):
    paths = cluster.lab.paths(node)
    return running_pid(paths, "leased"), running_pid(paths, "syncd")


def test_status_beside_the_lab_shows_all_nodes_and_agrees_with_the_kernel(cluster):
    document = settled_status()
    active = cluster.active()
    assert {row["node"] for row in document["nodes"]} == {"gw1", "gw2", "wit"}
    assert {row["holder"] for row in document["groups"]} == {active}
    gates = {row["node"]: row["gate"] for row in document["groups"]}
    assert gates == {active: "open", cluster.backup(): "shut", "wit": None}
    assert all(row["gated"] and row["up"] for row in document["devices"])
    assert len(document["devices"]) == 4
    assert len({row["hash"] for row in document["policy"]}) == 1


def test_status_inside_a_node_is_of_that_node(cluster):
    code, output = cluster.execute("gw2", *_hafwctl_path(), "status", "--json")
    assert code in (0, 1), output
    assert [row["node"] for row in json.loads(output)["nodes"]] == ["gw2"]


def test_timers_reckon_with_what_the_nodes_measure(cluster):
    cluster.active()
    done = hafwctl("timers", "--json")
    assert done.returncode in (0, 1), done.stderr
    told = json.loads(done.stdout)
    assert told["round_trip_source"] == "measured"
    paths = {(row["node"], row["peer"], row["path"]) for row in told["round_trips"]}
    assert {("gw1", "gw2", path) for path in ("fastest", "sync0", "sync1", "lan", "wan")} <= paths
    assert ("wit", "gw1", "sync1") in paths
    for row in told["round_trips"]:
        assert 0 < row["rtt_min_ms"] <= row["rtt_p50_ms"] <= row["rtt_p99_ms"], row
    fastest = {(r["node"], r["peer"]): r["rtt_min_ms"] for r in told["round_trips"]
               if r["path"] == "fastest"}  # fmt: skip
    # The round trip is at least that of the slower gateway to its nearest other voter.
    assert told["round_trip_ms"] >= max(
        min(fastest[node, other] for other in ("wit", peer))
        for node, peer in (("gw1", "gw2"), ("gw2", "gw1"))
    )


def test_a_stopped_witness_is_the_last_loss_that_is_survived(cluster):
    active, backup = cluster.active(), cluster.backup()
    wait_for(
        "the peers have reported whom they hear",
        lambda: all(row["survives"] for row in status()["survival"]),
    )
    before = rows(settled_status(), "survival", node=active)
    assert [row["losing"] for row in before if not row["survives"]] == []
    assert len(before) == 7, "three nodes, two links, two segments"
    leased_pid, _ = children(cluster, "wit")
    assert leased_pid is not None
    expected = {
        active: f"no quorum: only {backup} would be left of 3 voters",
        backup: f"no quorum: only {active} would be left of 3 voters",
    }

    def fatal_losses():
        after = rows(status(), "survival", node=active)
        return {row["losing"]: row["why"] for row in after if not row["survives"]}

    os.kill(leased_pid, signal.SIGSTOP)
    try:
        wait_for("the witness is not heard", lambda: not _hears(active, "wit"))
        wait_for(lambda: f"{expected}, not {fatal_losses()}", lambda: fatal_losses() == expected)
    finally:
        os.kill(leased_pid, signal.SIGCONT)
    wait_for("the witness is heard again", lambda: _hears(active, "wit"))
    # The loop was delayed by about 0.1 s or more, which only this node's histogram shows.
    [lease] = rows(status(), "lease", node="wit")
    late = [row for row in rows(status(), "loop", node="wit") if row["late_up_to_ms"] > 50]
    assert sum(row["count"] for row in late) >= 1
    assert lease["loop_worst_ms"] > 50
    assert lease["loop_worst_age_s"] < 60


def test_a_witness_at_rest_counts_the_deadlines_that_it_meets(cluster):
    """Otherwise one stall is its 99th percentile, and it warns that the lease is too short."""
    before = cluster.leased("wit")
    time.sleep(2)
    after = cluster.leased("wit")
    heartbeats = (after.now_ns - before.now_ns) / 1e6 / cluster.lab.config.lease.heartbeat_ms
    assert sum(after.loop_delay.buckets) - sum(before.loop_delay.buckets) > heartbeats / 2


def _hears(node, peer):
    [row] = rows(status(), "peers", node=node, peer=peer)
    return bool(row["alive"])


def _hafwctl_path():
    return (str(Path(sys.executable).parent / "hafwctl"),)


def test_a_killed_hafwd_on_the_active_node_disturbs_nothing(cluster):
    active = cluster.active()
    held, before = ClusterObserver(cluster.lab).holder(), children(cluster, active)
    loads = rows(status(), "policy", node=active)[0]["generation"]
    paths = cluster.lab.paths(active)
    pid = running_pid(paths, "hafwd")
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    wait_for("another hafwd", lambda: running_pid(paths, "hafwd") not in (None, pid))
    settled_status()
    assert children(cluster, active) == before
    assert_still_holder(cluster.holders(), active)
    assert_lease_kept(ClusterObserver(cluster.lab).holder().has_held_since(held))
    row = rows(status(), "policy", node=active)[0]
    assert row["generation"] == loads, "the policy was loaded again for nothing"
    assert rows(status(), "counters", node=active, counter="devices_set_up")[0]["value"] == 0


def test_status_while_a_whole_node_is_stopped(cluster):
    active, backup = cluster.active(), cluster.backup()
    for pid in cluster.lab.all_pids(backup):
        with suppress(ProcessLookupError):  # A worker may have ended.
            os.kill(pid, signal.SIGSTOP)
    document = status()
    states = {row["daemon"]: row["state"] for row in rows(document, "daemons", node=backup)}
    names = ("hafwd", "leased", "syncd", "raftd")
    assert states == dict.fromkeys(names, "silent")
    (group,) = rows(document, "groups", node=backup)
    assert (group["role"], group["holder"], group["lease_left_ms"]) == (None, None, None)
    assert group["gate"] == "shut"
    (group,) = rows(document, "groups", node=active)
    assert (group["role"], group["gate"]) == ("ACTIVE", "open")
    assert rows(document, "devices", node=backup, gated=True, up=True), "seen from outside"


def test_a_flushed_ruleset_is_loaded_again_while_the_other_node_goes_on(cluster):
    active = cluster.active()
    before = children(cluster, active)
    loads = rows(status(), "policy", node=active)[0]["generation"]
    assert cluster.execute(active, "nft", "flush", "ruleset")[0] == 0
    wait_for(
        "a new revision is in force",
        lambda: rows(status(), "policy", node=active)[0]["generation"] == loads + 1,
    )
    assert rows(status(), "policy", node=active)[0]["state"] == "in force"
    assert children(cluster, active) == before
    wait_for("the other is ACTIVE", lambda: cluster.holders() not in ([], [active]))
    assert any(
        "removed hafw's nftables tables" in row["alarm"]
        for row in rows(status(), "alarms", node=active)
    )


def test_a_deleted_device_on_the_backup_comes_back_gated_and_silent(cluster):
    active, backup = cluster.active(), cluster.backup()
    assert cluster.execute(backup, "ip", "link", "del", "hv1-lan")[0] == 0

    def mended():
        assert_still_holder(cluster.holders(), active)
        (row,) = rows(status(), "devices", node=backup, segment="lan")
        return bool(row["present"] and row["up"] and row["gated"])

    wait_for("the device is back", mended)
    wait_for(  # It is counted when the worker has ended.
        "the repair is counted",
        lambda: rows(status(), "counters", node=backup, counter="devices_repaired")[0]["value"],
    )


def test_two_nodes_with_the_same_mac_address_are_told_of(cluster):
    """Clones of one machine have the same MAC address."""
    active, backup = cluster.active(), cluster.backup()

    def mac(node):
        return json.loads(cluster.execute(node, "ip", "-j", "link", "show", "sync1")[1])[0][
            "address"
        ]

    own, other = mac(backup), mac(active)
    words = f"{backup} has the same MAC address on sync1 as {active}"
    cluster.execute(backup, "ip", "link", "set", "sync1", "address", other)
    try:
        wait_for(words, lambda: any(words in problem for problem in problems(status())))
    finally:
        cluster.execute(backup, "ip", "link", "set", "sync1", "address", own)
    settled_status()


def test_a_policy_that_is_wrong_is_refused_and_changes_nothing(cluster, tmp_path):
    before = {row["node"]: row["hash"] for row in settled_status()["policy"]}
    bad = tmp_path / "bad.yaml"
    bad.write_text("zones: {lan: lan, wan: wan}\nbogus: 1\n")
    result = hafwctl("config", "apply", str(bad))
    assert result.returncode == 1
    assert "Traceback" not in result.stderr
    assert f"{bad}:2: bogus" in result.stderr
    assert "nothing was changed" in result.stderr
    after = status()
    assert {row["node"]: row["hash"] for row in after["policy"]} == before
    assert problems(after) == []


def test_a_move_says_what_moves_and_asks(cluster):
    active, backup = cluster.active(), cluster.backup()
    result = hafwctl("group", "move", "main", backup, given="n\n")
    assert result.returncode == 1
    assert f"moves from {active} to {backup}" in result.stderr
    assert "192.0.2.254" in result.stderr
    assert result.stderr.endswith("hafwctl: aborted\n")
    assert_still_holder(cluster.holders(), active)


def test_a_move_from_outside_finds_the_holder(cluster):
    active, backup = cluster.active(), cluster.backup()
    result = hafwctl("group", "move", "main", backup, "--yes", "--wait", "5")
    assert result.returncode == 0, result.stderr
    assert f"group main is ACTIVE on {backup} with epoch" in result.stderr
    assert cluster.active() == backup
    again = hafwctl("group", "move", "main", backup, "--yes")
    assert again.returncode == 0
    assert "already ACTIVE" in again.stderr
    settled_status()
    result = hafwctl("group", "move", "main", active, "--yes", "--wait", "5")
    assert result.returncode == 0, result.stderr


def test_a_move_to_the_witness_is_refused(cluster):
    result = hafwctl("group", "move", "main", "wit", "--yes")
    assert result.returncode == 1
    assert "wit is not a candidate for group main; candidates are gw1, gw2;" in result.stderr
    assert "moves from" not in result.stderr, "announced, and then refused"


def test_sync_status_verify_and_resync(cluster):
    active, backup = cluster.active(), cluster.backup()
    settled_status()
    said = hafwctl("sync", "status", "--json")
    assert said.returncode == 0, said.stderr
    by_node = {row["node"]: row for row in json.loads(said.stdout)}
    assert by_node.keys() == {active, backup}
    assert (by_node[active]["role"], by_node[backup]["role"]) == ("ACTIVE", "BACKUP")
    assert all(row["in_sync"] and not row["reason"] for row in by_node.values())
    assert by_node[backup]["lag_deltas"] is not None
    found = hafwctl("sync", "verify", "--json")
    assert found.returncode == 0, found.stderr
    rows = json.loads(found.stdout)
    assert {row["node"]: row["verdict"] for row in rows} == {active: "equal", backup: "equal"}
    assert [row["differing"] for row in rows if row["node"] == backup] == [0]
    again = hafwctl("sync", "resync", backup, "--yes")
    assert again.returncode == 0, again.stderr
    assert f"{backup} has all of main again" in again.stderr
    for target, why in ((active, "this node holds it"), ("wit", "wit is not a gateway")):
        refused = hafwctl("sync", "resync", target, "--yes")
        assert refused.returncode == 1
        assert why in refused.stderr
    assert hafwctl("sync", "resync", backup, given="n\n").stderr.endswith("hafwctl: aborted\n")


def test_sync_verify_says_who_cannot_be_asked(cluster):
    backup = cluster.backup()
    pid = running_pid(cluster.lab.paths(backup), "syncd")
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    result = hafwctl("sync", "status", "--json")
    assert result.returncode == 1
    row = next(row for row in json.loads(result.stdout) if row["node"] == backup)
    assert (row["in_sync"], row["reason"]) == (False, "hafw-syncd did not answer")


def test_sync_status_on_the_active_machine_fails_if_its_peer_cannot_take_over(cluster):
    active = cluster.active()
    backup = cluster.backup()

    def outcome(*options):
        result = hafwctl("sync", "status", "--json", *options, machine=active)
        return result.returncode, {r["node"]: r["in_sync"] for r in json.loads(result.stdout)}

    wait_for("both are synced", lambda: outcome() == (0, {active: True, backup: True}))
    assert "no BACKUP was compared" in hafwctl("sync", "verify", machine=active).stderr
    cluster.lab.silence(backup)
    try:
        wait_for("the peer is missed", lambda: outcome() == (1, {active: True, backup: False}))
        assert outcome("--node", active) == (0, {active: True})
    finally:
        cluster.lab.heal(backup)


def test_timers_on_the_witness_warn_that_they_use_no_measurements(cluster):
    wait_for(
        "the witness uses the gateways' round trips",
        lambda: "(measured, to " in hafwctl("timers", machine="wit").stdout,
    )
    assert not hafwctl("timers", machine=cluster.active()).stderr


def test_raft_may_die_on_every_node_and_no_lease_notices(cluster):
    active, held = cluster.active(), ClusterObserver(cluster.lab).holder()
    nodes = tuple(cluster.lab.config.nodes)

    def histories():
        return {row["moves"] for row in rows(status(), "raft")}

    moves = wait_for("all have one history", lambda: len(found := histories()) == 1 and found)
    pids = {node: cluster.lab.pids(node)["raftd"] for node in nodes}
    for pid in pids.values():
        os.kill(pid, signal.SIGKILL)
    until = time.monotonic() + 1.5
    while time.monotonic() < until:
        assert_in_time(cluster.announces(active), "the gate was shut for a moment")
        time.sleep(0.001)
    assert_lease_kept(ClusterObserver(cluster.lab).holder().has_held_since(held))
    cluster.lab.wait_ready(20)  # This includes a Raft leader on every node.
    assert all(cluster.lab.pids(node)["raftd"] != pids[node] for node in nodes)
    # A node that knows the leader may not have applied its log yet.
    wait_for("the history is kept", lambda: histories() == moves)
    (group,) = rows(status(), "groups", node=active)
    assert (group["assigned"], group["holder"]) == (active, active)
