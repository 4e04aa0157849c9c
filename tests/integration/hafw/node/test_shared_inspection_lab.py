"""Test three gateways whose engines share the inspected flows, while engines and gateways fail.

The tests run with a small engine, and in the soak with Suricata and our settings.
"""

import json
import os
import signal
import socket
import struct
from contextlib import ExitStack, contextmanager

import pytest

from hafw.kernel.netns import entered
from hafw.kernel.nfqueue import read_queues
from tests.bench.harness import socket_in
from tests.support.commands import HAFWCTL
from tests.support.inspection_engine import SIGNATURE
from tests.support.inspection_lab import (
    POLICY,
    PORT,
    WAYS,
    assert_silent,
    attack,
    carry,
    connector,
    exchange,
    running_cluster,
)
from tests.support.network import run
from tests.support.policy_namespaces import FAMILY, LAB
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.system,
    pytest.mark.gate("traffic"),
    pytest.mark.early,
]
RECEIVE_HOPS = {4: (socket.IPPROTO_IP, 12), 6: (socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT)}
"""Python has no name for IP_RECVTTL."""
TOTAL_RETRANSMISSIONS = struct.Struct("100xI")
"""The field tcpi_total_retrans of struct tcp_info."""


@pytest.fixture(scope="module", params=["small", pytest.param("suricata", marks=pytest.mark.long)])
def cluster(request, lab_alone, tmp_path_factory):
    text = (LAB / "balanced-3.yaml").read_text().replace("balanced-policy", "policy")
    folder = tmp_path_factory.mktemp("shared")
    with running_cluster(folder, text, request.param == "suricata") as made:
        yield made


@pytest.fixture
def connect(cluster):
    with connector(cluster) as opens:
        yield opens


def hafwctl(cluster, *words):
    code, output = cluster.execute(cluster.active(), HAFWCTL, *words)
    assert not code, output
    return output


def engines(cluster):
    rows = cluster.rows(cluster.active(), "balance")
    return {row["owner"]: row["engine"] for row in rows if row["engine"]}


def engine(cluster, node):
    """Return a node's engine. The status has none while a daemon is slow to answer."""
    return wait_for(f"the engine of {node}", lambda: engines(cluster).get(node))


def send_new_flows_to(cluster, *nodes):
    weights = (f"{name}={50 * (name in nodes)}" for name in cluster.gateways)
    hafwctl(cluster, "group", "weights", "main", *weights)
    wait_for(
        "shares", lambda: {n for n, at in engines(cluster).items() if at["share"]} == {*nodes}
    )


def an_owner(cluster):
    """Give all new flows to a gateway other than the director, and return it."""
    owner = max({*cluster.gateways} - {cluster.active()})
    send_new_flows_to(cluster, owner)
    return owner


def verdicts(node):
    with entered(f"hafw-{node}"):
        return sum(queue.judged for queue in read_queues().values())


@contextmanager
def inspected_by(cluster, node):
    """Require that one engine judges nearly all packets. Older flows may still be closing."""
    before = {name: verdicts(name) for name in cluster.engines}
    yield
    counts = {name: verdicts(name) - count for name, count in before.items()}
    assert counts[node] > 0.9 * sum(counts.values()), counts


def wait_ended(cluster, connections):
    for node in cluster.gateways:
        wait_for("the end", lambda n=node: not any(cluster.tracks(n, at) for at in connections))


@pytest.mark.ci
def test_each_owner_sees_whole_connections_and_blocks_a_split_signature(cluster, connect):
    # While the engines start, a report may show a single share whatever the weights are.
    send_new_flows_to(cluster, *cluster.gateways)
    owned = {}
    for node in cluster.gateways:
        send_new_flows_to(cluster, node)
        before = verdicts(node)
        owned[node] = connect() + [(server, client) for client, server in connect()]
        assert verdicts(node) - before >= 3 * len(owned[node]), "it has missed a handshake"
        for end in (end for ends in owned[node] for end in ends):
            info = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TOTAL_RETRANSMISSIONS.size)
            assert TOTAL_RETRANSMISSIONS.unpack(info) == (0,)
    for node, connections in owned.items():  # Other weights have not moved them.
        with inspected_by(cluster, node):
            exchange(connections, 5, 30_000)
        ends = (
            ":".join(map(str, at))
            for at in (connections[0][0].getsockname(), connections[0][0].getpeername())
        )
        explained = hafwctl(cluster, "explain", "tcp", *ends, "--json")
        assert f'"inspected_on": "{node}"' in json.dumps(json.loads(explained))
        wait_for("the bytes", lambda n=node: engine(cluster, n)["bytes"] > 12 * 2 * 5 * 30_000)
        attack(connections)
    assert_silent([each for connections in owned.values() for each in connections])
    assert "engine on" in hafwctl(cluster, "status")


@pytest.mark.parametrize("offload", ["off", "on"])
def test_fragments_options_and_checksums_pass_through_an_owner(cluster, connect, offload):
    for host, device in (("client", "lan0"), ("server", "wan0")):
        run(*cluster.lab.nsenter(host), "ethtool", "-K", device, "tx", offload, "rx", offload)
    options = {
        4: (socket.IPPROTO_IP, socket.IP_OPTIONS, b"\1\1\1\0"),
        6: (socket.IPPROTO_IPV6, socket.IPV6_DSTOPTS, b"\0\0\1\4\0\0\0\0"),
    }
    with inspected_by(cluster, an_owner(cluster)):
        exchange(connect(), 10, 30_000)
        for family, kind in FAMILY.items():
            with ExitStack() as stack:
                here, source, dialled, there, target = WAYS["snat"]
                client, server = (
                    stack.enter_context(socket_in(f"hafw-{at}", socket.SOCK_DGRAM, kind))
                    for at in (here, there)
                )
                client.bind((source[family], 0))
                server.bind((target[family], PORT))
                server.setsockopt(*RECEIVE_HOPS[family], 1)
                client.settimeout(10)
                server.settimeout(10)
                for size in (5000, 1, 1001, 5000):
                    client.sendto(data := os.urandom(size), (dialled[family], PORT))
                    received, [(_, _, hops)], _, peer = server.recvmsg(9000, 99)
                    assert struct.unpack("i", hops) == (63,)
                    assert peer[0] != source[family]
                    server.sendto(received, peer)
                    assert client.recv(9000) == data
                    client.setsockopt(*options[family])


def test_a_reload_and_a_restart_of_hafwd_leave_a_flow_with_its_engine(cluster, connect, tmp_path):
    an_owner(cluster)
    connections, director = connect(), cluster.active()
    for sender, receiver in connections:
        carry(sender, receiver, SIGNATURE[:5])
    send_new_flows_to(cluster, director)
    (file := tmp_path / "policy.yaml").write_text(POLICY.replace("6000", "6001"))
    hafwctl(cluster, "config", "apply", file)
    for sender, receiver in connections:
        carry(sender, receiver, SIGNATURE[5:10])
    os.kill(old := cluster.lab.pids(director)["hafwd"], signal.SIGKILL)
    wait_for("a new hafwd", lambda: cluster.lab.pids(director).get("hafwd", old) != old)
    cluster.expect(director, "notes", "inspection_runs")
    for sender, _ in connections:
        sender.sendall(SIGNATURE[10:])
    assert_silent(connections)


@contextmanager
def power_cut(cluster, node):
    cluster.lab.silence(node)
    cluster.kill_engine(node)
    cluster.lab.power_off(node)
    try:
        yield
    finally:
        cluster.lab.start(node)
        cluster.start_engine(node)


def director_cut(cluster, _):
    return power_cut(cluster, cluster.active())


@contextmanager
def crash(cluster, node):
    cluster.kill_engine(node)
    try:
        yield
        wait_for("the reason", lambda: "engine does not work" in engine(cluster, node)["why_not"])
    finally:
        cluster.start_engine(node)


@contextmanager
def stall(cluster, node):
    cluster.engines[node].send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        cluster.engines[node].send_signal(signal.SIGCONT)
        cluster.expect(node, "notes", "inspection_runs")


@contextmanager
def drain(cluster, node):
    hafwctl(cluster, "node", "drain", node, "--yes")
    before = verdicts(node)
    try:
        yield
        assert verdicts(node) == before
    finally:
        hafwctl(cluster, "node", "online", node)


@pytest.mark.parametrize("failure", [power_cut, director_cut, crash, stall, drain])
def test_connections_survive_and_blocked_ones_stay_blocked(cluster, connect, failure):
    owner = an_owner(cluster)
    good, bad = connect(), connect()
    with inspected_by(cluster, owner):
        exchange(good + bad, 20)
    send_new_flows_to(cluster, *cluster.gateways)
    attack(bad)
    exchange(good)
    if failure not in (crash, stall):  # Only a failed engine waits until its reports have arrived.
        wait_ended(cluster, bad)
    with failure(cluster, owner):
        exchange(good + connect())
        attack(good)
        assert_silent(good + bad)


@pytest.mark.parametrize(
    "damage",
    [
        "nft delete table ip hafw_inspection ; delete table ip6 hafw_inspection",
        "nft flush chain inet hafw_policy inspect_arrival",
        "ip link delete hafw-inspect",
    ],
)
def test_a_damaged_way_passes_nothing_and_is_repaired(cluster, connect, damage):
    send_new_flows_to(cluster, director := cluster.active())
    exchange(connections := connect())
    os.kill(hafwd := cluster.lab.pids(director)["hafwd"], signal.SIGSTOP)
    try:
        run(*cluster.lab.nsenter(director), *damage.split())
        for sender, _ in connections:
            sender.sendall(b"?")
        assert_silent(connections)
    finally:
        os.kill(hafwd, signal.SIGCONT)
    for _, receiver in connections:
        receiver.settimeout(60)  # TCP's back-off can double the time that the repair takes.
    assert {receiver.recv(1) for _, receiver in connections} == {b"?"}


def test_sharing_can_be_switched_off_and_on_again(cluster, connect, tmp_path):
    owner, director = an_owner(cluster), cluster.active()
    exchange(connections := connect())
    (file := tmp_path / "policy.yaml").write_text(POLICY.replace("s: 2", "s: 2, balance: false"))
    hafwctl(cluster, "config", "apply", "--yes", file)
    try:
        with inspected_by(cluster, director):
            exchange(connections, 20)
        wait_for("no engines in the status", lambda: not engines(cluster))
        links = (*cluster.lab.nsenter(director), "ip", "link")
        wait_for("the interface is removed", lambda: "hafw-inspect" not in run(*links))
    finally:
        hafwctl(cluster, "config", "rollback", "--yes")
    send_new_flows_to(cluster, owner)
    with inspected_by(cluster, owner):
        exchange(connect(), 20)


def test_an_owner_without_rules_does_not_forward_what_it_should_inspect(cluster, connect):
    owner = an_owner(cluster)
    exchange(connections := connect())
    os.kill(hafwd := cluster.lab.pids(owner)["hafwd"], signal.SIGSTOP)
    try:
        run(*cluster.lab.nsenter(owner), "nft", "flush", "ruleset")
        for sender, _ in connections:
            sender.sendall(SIGNATURE)
        assert_silent(connections)
    finally:
        os.kill(hafwd, signal.SIGCONT)
