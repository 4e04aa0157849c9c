"""Test `inspect` on a cluster with strict TCP and NAT, while engines and gateways fail.

The tests run with a small engine, and in the soak with Suricata and our settings.
"""

import os
import signal
import time

import pytest

from tests.support.commands import HAFWCTL
from tests.support.conversations import conversations
from tests.support.inspection_engine import SIGNATURE
from tests.support.inspection_lab import (
    PLAIN_PORT,
    POLICY,
    assert_silent,
    attack,
    connector,
    exchange,
    running_cluster,
)
from tests.support.policy_namespaces import LAB
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.system,
    pytest.mark.gate("traffic"),
    pytest.mark.early,
]


def with_every_engine(*fast_path_marks):
    """Return a decorator for a test that the gate also runs with Suricata."""
    first = pytest.param("fast-path", marks=fast_path_marks)
    return pytest.mark.parametrize("cluster", [first, "balance", "suricata"], indirect=True)


@pytest.fixture(
    scope="module",
    params=["fast-path", "balance", pytest.param("suricata", marks=pytest.mark.long)],
)
def cluster(request, lab_alone, tmp_path_factory):
    folder = tmp_path_factory.mktemp("inspection")
    more = "fast_path: {enabled: true}\n"
    if request.param == "balance":
        more = "    balance: syn-owner\n    handoff_packets: 10\n"
    text = (LAB / "cluster.yaml").read_text() + more
    with running_cluster(folder, text, request.param == "suricata") as made:
        yield made


@pytest.fixture
def connect(cluster):
    with connector(cluster) as opens:
        yield opens


@with_every_engine(pytest.mark.ci)
def test_a_split_signature_is_blocked_late_in_a_connection_and_in_either_direction(connect):
    inspected = connect() + [(server, client) for client, server in connect()]
    plain = connect(["snat"], PLAIN_PORT)
    for _ in range(4):  # Long enough for the fast path or a hand-off to take any other flow.
        exchange(inspected + plain, 50)
        time.sleep(0.3)
    attack(inspected + plain)
    assert [server.recv(99) for _, server in plain] == [SIGNATURE[10:]] * 2
    assert_silent(inspected)


@with_every_engine()
def test_real_protocols_survive_a_series_of_moves(cluster, connect, tmp_path):
    """An engine misses first a few bytes of each connection, and then more than a window."""
    with conversations(connect, tmp_path) as talk:
        for _ in range(3):
            talk(1)
        for rounds, lines in [(3, 1), (3, 1), (20, 1000), (3, 1)]:
            code, output = cluster.try_move(cluster.backup())
            assert not code, output
            for _ in range(rounds):
                talk(lines)
            assert_drop_log_works(cluster, connect(["snat"]))


def assert_drop_log_works(cluster, connections):
    node = cluster.active()
    attack(connections)
    wait_for("they end", lambda: not any(cluster.tracks(node, each) for each in connections))
    codes = {row["code"] for row in cluster.rows(node, "alarms")}
    assert not codes & {"inspection_drop_log_missing", "inspection_drops_after_moves"}


def test_a_blocked_connection_stays_blocked_when_the_engine_crashes(cluster, connect):
    old, new = cluster.active(), cluster.backup()
    good, bad = connect(), connect()
    exchange(good + bad)
    attack(bad)
    exchange(good)
    cluster.kill_engine(old)
    try:
        cluster.wait_active(new)
        exchange(good)
        assert_silent(bad)
        assert not any(cluster.tracks(new, each) for each in bad)
        assert all(cluster.tracks(new, each) for each in good)
        code, output = cluster.try_move(old)
        assert code
        assert "inspection engine" in output
        assert "restart the engine" in cluster.execute(old, HAFWCTL, "status")[1]
    finally:
        cluster.start_engine(old)
    attack(good)
    assert_silent(good)


def test_a_stalled_engine_moves_the_group(cluster, connect):
    old, new = cluster.active(), cluster.backup()
    exchange(connections := connect())
    os.kill(cluster.engines[old].pid, signal.SIGSTOP)
    try:
        exchange(connections)
        assert cluster.holders() == [new]
        cluster.expect(old, "alarms", "without a verdict")
    finally:
        os.kill(cluster.engines[old].pid, signal.SIGCONT)
    cluster.expect(old, "notes", "inspection_runs")


def test_connections_return_to_an_engine_that_has_missed_a_part_of_them(cluster, connect):
    exchange(connections := connect(["snat"]))
    for is_last in (False, False, False, True):
        if is_last:  # As the manual says, Suricata cannot resume a stream after such a gap.
            cluster.kill_engine(node := cluster.backup())
            cluster.expect(node, "alarms", "inspection_fails")
            cluster.start_engine(node)
            cluster.heal(60)
        code, output = cluster.try_move(cluster.backup())
        assert not code, output
        exchange(connections, 100, 30_000)  # More than a window.
    attack(connections)
    assert_silent(connections)


@with_every_engine(pytest.mark.ci)
def test_connections_are_still_inspected_after_a_power_cut(cluster, connect):
    old, new = cluster.active(), cluster.backup()
    exchange(connections := connect())
    wait_for("replicas", lambda: all(cluster.tracks(new, each) for each in connections))
    cluster.lab.silence(old)
    cluster.kill_engine(old)
    cluster.lab.power_off(old)
    try:
        exchange(connections)
        attack(connections)
        assert_silent(connections)
    finally:
        cluster.lab.start(old)
        cluster.start_engine(old)


def test_commands_warn_of_an_engine_that_lacks_a_queue(cluster, connect, tmp_path):
    old, new = cluster.active(), cluster.backup()
    (file := tmp_path / "policy.yaml").write_text(POLICY.replace("s: 2", "s: 3, fail: accept"))
    _, output = cluster.execute(old, HAFWCTL, "config", "apply", file)
    try:
        assert f"no program reads queue 6 on {new}" in output
        cluster.expect(new, "alarms", "inspection_bypassed")
        exchange(connect())
        old, new = cluster.active(), cluster.backup()
        drain = HAFWCTL, "node", "drain", old, "--dry-run"
        warning = f"warning: {new}: the inspection engine has failed"
        wait_for(warning, lambda: warning in cluster.execute(old, *drain)[1])
    finally:
        cluster.execute(old, HAFWCTL, "config", "rollback")
