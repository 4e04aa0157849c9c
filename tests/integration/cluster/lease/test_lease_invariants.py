"""Test the guarantees of the lease, the gate and restarts in a running cluster under faults.

The lab runs real daemons. All checks rely on the kernel's gate and on observed frames.
"""

import json
import os
import signal
import socket
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from cluster.gate.deadlines import GateReader
from hafw.base.human import epoch_node
from hafw.config.cpus import policy_cpu, usable_cpus
from hafw.config.sections import RESTART_WAIT_MS
from hafw.lab.checkers.forwarding import build_frame
from hafw.lab.lab import Lab
from hafw.lab.namespaces import call_in
from hafw.lab.timeouts import IdleTimeout
from hafw.runtime.clients.client import LocalClient, Unavailable
from tests.support.own_lab import STARTING_TIMERS
from tests.support.paths import SUPPORT
from tests.support.site import GROUP, Site, big_policy, boottime_ns
from tests.support.time_bounds import assert_in_time, assert_lease_kept, assert_still_holder
from tests.support.waiting import wait_15s as wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.timeout(600),
    pytest.mark.early,
]
STOPPER = SUPPORT / "stopper"
LEASE_S = 0.1
SO_RCVBUFFORCE = 33
VIRTUAL_MAC = bytes.fromhex("00005e000101")


@pytest.fixture(scope="module")
def cluster(lab_alone):
    lab = Lab()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(STOPPER))
        lab.up(**STARTING_TIMERS)
    try:
        lab.wait_ready(30)
        yield Site(lab)
    finally:
        lab.down()


@pytest.fixture(autouse=True)
def healthy(cluster):
    cluster.heal()
    yield
    cluster.thaw()


def forwarded(node, count=200):
    """Inject `count` frames for the virtual MAC into the gateway's LAN port.

    Return how many come out of its WAN port.
    """

    def open_sockets():
        into = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
        into.bind((f"{node}-lan0", 0))
        out = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        out.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 22)  # Heartbeats pile up too.
        out.bind((f"{node}-wan0", 0))
        out.settimeout(0.2)
        return into, out

    into, out = call_in("hafw-sw", open_sockets)
    marker = os.urandom(16)
    try:
        for number in range(count):
            source, server = (
                ("192.0.2.10", "198.51.100.10")
                if number % 2
                else ("2001:db8:1::10", "2001:db8:2::10")
            )
            into.send(build_frame(VIRTUAL_MAC, source, server, marker))
            time.sleep(0.001)
        seen = 0
        until = time.monotonic() + 1.0
        while time.monotonic() < until:
            try:
                seen += marker in out.recv(2048)
            except TimeoutError:
                break
        return seen
    finally:
        into.close()
        out.close()


def watch_never_dual(cluster, until, timeout_s):
    """Poll both gates until `until()` is true, and fail if both announce deadlines are open."""
    readers = [GateReader.open(cluster.lab.paths(node)) for node in cluster.gateways]
    try:
        patience = IdleTimeout(timeout_s)
        while not until():
            assert not patience.is_over, "the claim did not come true"
            for _ in range(20):
                deadlines = [reader.read(GROUP).announce_ns for reader in readers]
                now = boottime_ns()  # An earlier time could be from before the takeover.
                assert sum(deadline > now for deadline in deadlines) <= 1, "dual-ACTIVE"
                time.sleep(0.0005)
    finally:
        for reader in readers:
            reader.close()


@pytest.mark.parametrize(
    "step", ["before-send", "after-send", "before-core", "before-store", "after-store"]
)
def test_stop_at_each_step_of_a_renewal_never_reopens_the_gate(cluster, step):
    old, new = cluster.active(), cluster.backup()
    leased = cluster.lab.pids(old)["leased"]
    epoch = cluster.epoch(new)
    (cluster.lab.paths(old).run / "stop-at").write_text(step)

    def stopped():
        stat = Path(f"/proc/{leased}/stat").read_text().rsplit(")", 1)[1]
        return stat.split()[0] == "T"

    wait_for(f"leased of {old} stops at {step}", stopped, 5)
    watch_never_dual(cluster, lambda: cluster.announces(new), 5)
    time.sleep(0.5)  # The takeover is over, and the old holder resumes where it stopped.
    assert not cluster.announces(old)
    os.kill(leased, signal.SIGCONT)
    end = time.monotonic() + 1.5
    watch_never_dual(cluster, lambda: time.monotonic() > end, 5)
    assert cluster.holders() == [new]
    assert cluster.epoch(new) > epoch
    assert epoch_node(cluster.epoch(new)) == cluster.lab.config.nodes[new].id


def test_a_flushed_ruleset_on_a_backup_leaves_it_silent(cluster):
    backup = cluster.backup()
    code, output = cluster.execute(backup, "nft", "flush", "ruleset")
    assert code == 0, output
    assert forwarded(backup) == 0
    code, output = cluster.execute(
        "client", "ping", "-c", "5", "-i", "0.1", "-W", "1", "198.51.100.10"
    )
    assert code == 0, output
    assert forwarded(cluster.active()) > 150  # The same frames pass on the holder.
    # hafwd sees that its tables are gone and loads them again.
    wait_for(
        "the policy is back",
        lambda: "hafw_policy" in cluster.execute(backup, "nft", "list", "tables")[1],
        15,
    )


def renewals_during(cluster, action):
    node = cluster.active()
    before = cluster.group(node)
    action()
    time.sleep(0.3)
    after = cluster.group(node)
    assert_still_holder(cluster.holders(), node)
    return before.epoch, after.epoch


@pytest.mark.gate("lossless")
def test_20000_rules_by_our_own_path_do_not_cost_the_lease(cluster, tmp_path):
    node = cluster.active()
    file = tmp_path / "policy.yaml"
    file.write_text(big_policy(cluster, 20_000))
    original = tmp_path / "original.yaml"  # An apply updates the lab's own file.
    original.write_text(cluster.lab.config_file.with_name("policy.yaml").read_text())
    hafwctl = Path(sys.executable).parent / "hafwctl"

    def load():
        code, output = cluster.execute(
            node, hafwctl, "config", "apply", file, "--yes", timeout_s=120
        )
        assert code == 0, output

    try:
        before, after = renewals_during(cluster, load)
        assert_lease_kept(before == after)
    finally:
        code, output = cluster.execute(node, hafwctl, "config", "apply", original, timeout_s=120)
        assert code == 0, output


def test_20000_rules_by_a_bare_nft_on_the_policy_cpu_do_not_cost_the_lease(cluster, tmp_path):
    node = cluster.active()
    file = tmp_path / "rules.nft"
    lines = "".join(f"tcp dport {1 + n % 65000} counter\n" for n in range(20_000))
    file.write_text(f"table inet foreign {{\nchain c {{\n{lines}}}\n}}\n")
    # The deletion blocks its CPU too, and other labs on this machine share the lease loop's.
    nft = ("taskset", "-c", policy_cpu(cluster.lab.config.cpus, usable_cpus()), "nft")

    def load():
        code, output = cluster.execute(node, *nft, "-f", file, timeout_s=120)
        assert code == 0, output

    try:
        before, after = renewals_during(cluster, load)
        assert_lease_kept(before == after)
    finally:
        cluster.execute(node, *nft, "delete", "table", "inet", "foreign", timeout_s=120)


@pytest.mark.parametrize("victim", ["active", "backup"])
@pytest.mark.parametrize("how", ["killed", "stopped"])
def test_power_cut_with_a_dead_syncd_moves_the_group_within_ten_leases(cluster, victim, how):
    old, new = cluster.active(), cluster.backup()
    node = old if victim == "active" else new
    pid = cluster.lab.pids(node)["syncd"]
    os.kill(pid, signal.SIGKILL if how == "killed" else signal.SIGSTOP)
    if how == "stopped":
        time.sleep(0.2)  # Long enough that its beacons are stale when the cut comes.
    cut = datetime.now(UTC)
    cluster.lab.silence(old)
    wait_for(f"{new} takes over", lambda: cluster.announces(new), 5)
    if how == "stopped":
        os.kill(pid, signal.SIGCONT)
    took_s = won_after(cut, cluster.lab)
    assert_in_time(took_s <= 10 * LEASE_S, f"{took_s:.2f} s")


def test_death_of_the_active_node_during_the_others_snapshot(cluster):
    old, new = cluster.active(), cluster.backup()
    code, output = cluster.execute(
        old,
        sys.executable,
        SUPPORT / "many_flows.py",
        "30000",
        timeout_s=60,
    )
    assert code == 0, output
    os.kill(cluster.lab.pids(new)["syncd"], signal.SIGKILL)

    def in_snapshot():
        answer = LocalClient(cluster.lab.paths(new)).ask_syncd()
        if isinstance(answer, Unavailable):
            return False
        group = next((g for g in answer.groups if g.group == GROUP), None)
        if group is not None and group.synced:  # The snapshot fell between two polls: repeat it.
            os.kill(cluster.lab.pids(new)["syncd"], signal.SIGKILL)
        return group is not None and not group.synced and 0 < group.replicas < 30_000

    wait_for("the snapshot is under way", in_snapshot, 30)
    cut = datetime.now(UTC)
    cluster.lab.silence(old)
    wait_for(f"{new} takes over", lambda: cluster.announces(new), 5)
    took_s = won_after(cut, cluster.lab)
    assert_in_time(took_s <= 10 * LEASE_S, f"{took_s:.2f} s")
    for node in (old, new):
        cluster.execute(node, "conntrack", "-D", "-p", "udp", "--dport", "7")


def test_cold_start_gives_an_active_node_within_the_restart_wait_plus_three_seconds(cluster):
    """The time counts from when every hafw-leased has logged its start.

    How long the daemons take to start depends on the machine.
    """
    lab = cluster.lab
    for node in lab.config.nodes:
        lab.power_off(node)
    for node in lab.config.nodes:
        lab.start(node)
    wait_for("somebody is ACTIVE", lambda: len(cluster.holders()) == 1, 30)
    lab.wait_ready(30)
    took_s = (min(times("lease_won", lab)) - max(times("started", lab))).total_seconds()
    assert_in_time(took_s <= RESTART_WAIT_MS / 1000 + 3, f"{took_s:.1f} s")


def won_after(cut, lab):
    """Return the seconds from `cut` until a node won the lease.

    The time comes from the logs, because this process may notice it late. The gate opens before
    the line is written.
    """
    won = wait_for("the win is logged", lambda: [t for t in times("lease_won", lab) if t > cut])
    return (min(won) - cut).total_seconds()


def times(event, lab):
    """Return the times at which any hafw-leased logged `event` since its node was powered on."""
    lines = [
        json.loads(line)
        for node in lab.config.nodes
        for line in (lab.paths(node).run / "leased.log").read_text().splitlines()
    ]
    return [datetime.fromisoformat(line["timestamp"]) for line in lines if line["event"] == event]
