"""Test `inspect` on a cluster with strict TCP and NAT, while engines and gateways fail.

The tests run with a small engine, and in `make suricata-test` with Suricata and our settings.
"""

import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest

from hafw.kernel.netns import entered
from hafw.lab.lab import Lab
from hafw.lab.timeouts import wait_until
from hafw.node.local import api
from hafw.node.local.client import Unavailable, ask_hafwd
from tests.support import inspection_engine
from tests.support.inspection_engine import SIGNATURE
from tests.support.paths import ROOT
from tests.support.policy_namespaces import CLIENT, FAMILY, INNER, LAB, SERVER, VIP_WAN, run
from tests.support.running import Running
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.system]
HAFWCTL = Path(sys.executable).with_name("hafwctl")
SURICATA = ROOT / "build/suricata"
PLAIN_PORT, PORT = 6000, 8080
POLICY = """
zones: {lan: [lan], wan: [wan]}
inspection: {queue: 4, queues: 2}
rules:
  - {from: lan, to: wan, tcp: 6000, action: accept}
  - {from: lan, to: wan, action: accept, inspect: true}
  - {from: wan, to: lan, action: accept, sync: never}
nat:
  masquerade: [{from: lan, to: wan}]
  dnat: [{on: [wan, lan], ports: 8080, to: [192.0.2.20, "2001:db8:1::20"], inspect: true}]
"""
RULE = f'drop tcp any any -> any any (flow:established; content:"{SIGNATURE.decode()}"; sid:1;)\n'
IN_CHROOT = (
    'for at in proc dev run tmp; do mount --rbind /$at "$0/$at"; done; exec chroot "$0" "$@"'
)
WAYS = {
    "snat": ("client", CLIENT, SERVER, "server", SERVER),
    "dnat": ("server", SERVER, VIP_WAN, "client", INNER),
    "hairpin": ("client", CLIENT, VIP_WAN, "client", INNER),
}
"""The client's host and address, the address that it dials, and the server's host and address."""
SILENCE_S = 4


class Cluster(Running):
    """A lab with an engine on each gateway."""

    def __init__(self, lab, folder, uses_suricata):
        super().__init__(lab)
        self.engines, self._folder, self._uses_suricata = {}, folder, uses_suricata

    def start_engine(self, node):
        command = [sys.executable, inspection_engine.__file__]
        command += [self.lab.paths(node).inspection_socket, "4", "5"]
        if self._uses_suricata:
            assert (SURICATA / ".installed").exists(), "run `make suricata-test`"
            (own := self._folder / node).mkdir(exist_ok=True)
            settings = (ROOT / "examples/suricata/hafw.yaml").read_text()
            (own / "hafw.yaml").write_text(settings.replace("NODE", node))
            (own / "rules").write_text(RULE)
            command = [
                "unshare", "--mount", "sh", "-c", IN_CHROOT, SURICATA, "suricata", "-q4", "-q5",
                "--include", own / "hafw.yaml", "-S", own / "rules", "-l", own,
                "--set", "unix-command.enabled=no", "--set", "stream.reassembly.depth=0",
            ]  # fmt: skip
        self.engines[node] = subprocess.Popen([*self.lab.nsenter(node), *command])
        self.expect(node, "notes", "inspection_runs")

    def kill_engine(self, node):
        engine = self.engines.pop(node)
        engine.kill()
        engine.wait()

    def rows(self, node, table):
        reply = ask_hafwd(self.lab.paths(node), api.Status())
        return [] if isinstance(reply, Unavailable) else reply.result[table]

    def expect(self, node, table, text):
        found = wait_until(30, lambda: text in str(self.rows(node, table)), poll_s=0.1)
        assert found, f"{node} lacks {text}: {self.rows(node, table)}"

    def move(self, node):
        return self.run(node, HAFWCTL, "group", "move", "main", node, "--yes", "--wait", "10")

    def wait_active(self, node):
        wait_for(f"{node} is ACTIVE", lambda: self.holders() == [node])

    def tracks(self, node, connection):
        listing = "conntrack", "-L", "-p", "tcp", "--sport", str(connection[0].getsockname()[1])
        return bool(run(*self.lab.nsenter(node), *listing, "-s", connection[0].getsockname()[0]))


@pytest.fixture(
    scope="module",
    params=["fast-path", "balance", pytest.param("suricata", marks=pytest.mark.long)],
)
def cluster(request, lab_alone, tmp_path_factory):
    folder = tmp_path_factory.mktemp("inspection")
    more = "fast_path: {enabled: true}\n"
    if request.param == "balance":
        more = "    balance: syn-owner\n    handoff_packets: 10\n"
    more += "damping: {quiet_s: 1, quiet_s_max: 2}\n"
    (folder / "cluster.yaml").write_text((LAB / "cluster.yaml").read_text() + more)
    (folder / "policy.yaml").write_text(POLICY)
    made = Cluster(Lab(folder / "cluster.yaml"), folder, request.param == "suricata")
    made.lab.up(heartbeat_ms=100, lease_ms=1000)
    try:
        for node in made.gateways:
            made.expect(node, "alarms", "no program reads queue 4")
            made.start_engine(node)
        yield made
    finally:
        for node in [*made.engines]:
            made.kill_engine(node)
        made.lab.down()


@pytest.fixture
def connect(cluster):
    """Return a function that opens a connection of each kind in both families."""

    def make(host, family, address, port):
        with entered(f"hafw-{host}"):
            made = stack.enter_context(socket.socket(FAMILY[family]))
        made.settimeout(20)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        made.bind((address[family], port))
        return made

    def one(way, family, port):
        here, source, dialled, there, target = WAYS[way]
        client = make(here, family, source, 0)
        with make(there, family, target, port) as listener:
            listener.listen()
            client.connect((dialled[family], port))
            server = stack.enter_context(listener.accept()[0])
        server.settimeout(20)
        return client, server

    cluster.heal(60)
    with ExitStack() as stack:
        yield lambda ways=WAYS, port=PORT: [one(*at, port) for at in product(ways, FAMILY)]


def carry(sender, receiver, data):
    sender.sendall(data)
    received = b""
    while len(received) < len(data):
        received += receiver.recv(len(data)) or b"the end"
    assert received == data


def exchange(connections, rounds=3, size=1000):
    for _, (client, server) in product(range(rounds), connections):
        carry(client, server, b"q" * size)
        carry(server, client, b"a" * size)


def attack(connections):
    """Send the signature in three segments, of which the first two arrive."""
    for sender, receiver in connections:
        carry(sender, receiver, SIGNATURE[:5])
        carry(sender, receiver, SIGNATURE[5:10])
        sender.sendall(SIGNATURE[10:])


def assert_silent(connections):
    assert not select.select([receiver for _, receiver in connections], [], [], SILENCE_S)[0]


def test_a_split_signature_is_blocked_late_in_a_connection_and_in_either_direction(connect):
    inspected = connect() + [(server, client) for client, server in connect()]
    plain = connect(["snat"], PLAIN_PORT)
    for _ in range(4):  # Long enough for the fast path or a hand-off to take any other flow.
        exchange(inspected + plain, 50)
        time.sleep(0.3)
    attack(inspected + plain)
    assert [server.recv(99) for _, server in plain] == [SIGNATURE[10:]] * 2
    assert_silent(inspected)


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
        code, output = cluster.move(old)
        assert code
        assert "inspection engine" in output
        assert "restart the engine" in cluster.run(old, HAFWCTL, "status")[1]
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
        code, output = cluster.move(cluster.backup())
        assert not code, output
        exchange(connections, 100, 30_000)  # More than a window.
    attack(connections)
    assert_silent(connections)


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
    _, output = cluster.run(old, HAFWCTL, "policy", "apply", file)
    try:
        assert f"no program reads queue 6 on {new}" in output
        cluster.expect(new, "alarms", "inspection_bypassed")
        exchange(connect())
        old, new = cluster.active(), cluster.backup()
        drain = HAFWCTL, "node", "drain", old, "--dry-run"
        warning = f"warning: {new}: the inspection engine has failed"
        wait_for(warning, lambda: warning in cluster.run(old, *drain)[1])
    finally:
        cluster.run(old, HAFWCTL, "policy", "rollback")
