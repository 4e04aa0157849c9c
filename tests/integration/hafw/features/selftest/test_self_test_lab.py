"""Test the self-test in a lab, with faults planted in the gateways and in the switch."""

import os
import re
import select
import signal
import socket
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path

import pytest

from hafw.base.flow import PROBE_ZONE
from hafw.base.process.privileges import Capability
from hafw.features.selftest.wire import probe_packet
from hafw.kernel.netns import entered
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.lab import Lab
from tests.support.commands import hafwctl, table, well
from tests.support.network import on
from tests.support.own_lab import FOLDER, own_lab
from tests.support.probed_lab import MORE, ProbedLab, in_switch, planted
from tests.support.waiting import wait_20s

pytestmark = pytest.mark.early
VIRTUAL_MAC = "00:00:5e:00:01:01"
ETHERTYPES = {4: 0x0800, 6: 0x86DD}
UNREPLICATED_PORT = 7999
MUTE = ("bridge link set dev gw1-lan0 state 0", "bridge link set dev gw1-lan0 state 3")


@pytest.fixture(scope="module")
def running(lab_alone, tmp_path_factory):
    Lab().down()
    folder = tmp_path_factory.mktemp("self_test")
    rule = f"  - {{from: lan, to: wan, tcp: {UNREPLICATED_PORT}, action: accept, sync: never}}\n"
    policy = (FOLDER / "policy.yaml").read_text().replace("rules:\n", f"rules:\n{rule}")
    more = f"{MORE}\naccounting: {{folder: {folder}, interim_s: 1}}"
    with own_lab(folder, more, policy) as lab:
        yield ProbedLab(lab), folder


@pytest.fixture
def cluster(running):
    running[0].settle()
    return running[0]


def test_probes_pass_and_leave_no_trace(running, cluster):
    wait_20s("a healthy cluster", lambda: hafwctl("status").returncode == 0)
    for node in cluster.lab.gateways:  # Either may have been ACTIVE first.
        on(node, f"conntrack -D -w {PROBE_ZONE}")
    cluster.rounds("gw1", "passed", 6)
    entries = on("gw1", f"conntrack -L -w {PROBE_ZONE}").splitlines()
    assert any("dst=198.51.100.254" in line for line in entries), "probes are translated"
    assert all("mark=0 " in line for line in entries)
    # The BACKUP has only its own probes' entries, and never sends from a VIP.
    assert "198.51.100.254" not in on("gw2", "conntrack -L -p udp --dport 7416")
    assert not [row for row in table("conntrack", "list") if row["dport"] == 7416]
    assert table("conntrack", "list", "--zone", str(PROBE_ZONE))
    assert not any(":7416," in file.read_text() for file in running[1].glob("*.flows.jsonl"))
    metrics = well("metrics", "show", "--node", "gw1")
    assert re.search(r'hafw_self_test_rounds_total\{.*result="passed"\} [1-9]', metrics)
    assert re.search(r"hafw_self_test_failing_paths\{.*\} 0", metrics)
    process = Path(f"/proc/{cluster.report('gw1').pid}/status").read_text()
    assert "Uid:\t0" not in process
    assert f"CapEff:\t{1 << Capability.NET_RAW:016x}" in process


def forged_count():
    listing = on("gw1", "nft list counter inet hafw_policy self_test_forged")
    return int(re.findall(r"packets (\d+)", listing)[0])


@pytest.mark.parametrize(
    ("family", "ends"),
    [(4, ("198.51.100.2", "192.0.2.2")), (6, ("2001:db8:2::2", "2001:db8:1::2"))],
)
def test_a_copied_or_forged_probe_is_not_forwarded(cluster, family, ends):
    source, destination = map(ip_address, ends)
    ethertype = ETHERTYPES[family]
    with entered("hafw-gw1"):
        tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
        tap.bind(("hv1-wan", ethertype))
    with entered("hafw-server"):
        host = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
    with tap, host:
        tap.settimeout(20)
        while source.packed + destination.packed not in (copied := tap.recv(2000)):
            pass
        assert len(copied) == 1500
        cluster.rounds("gw1", "passed", 1)
        before = forged_count()
        forged = [probe_packet(source, destination, 7416, ticket, 200) for ticket in range(50)]
        for packet in (copied, *forged):
            host.sendto(packet, ("wan0", ethertype, 0, 0, bytes.fromhex("00005e000101")))
    wait_20s("all are dropped", lambda: forged_count() >= before + 51)
    assert not cluster.failures("gw1")


@contextmanager
def connection(port):
    """Open a TCP connection through NAT, and yield a function that says whether it has data."""

    def carries(timeout_s):
        client.sendall(b"x")
        return bool(select.select([server], [], [], timeout_s)[0]) and server.recv(1) == b"x"

    with entered("hafw-server"):
        listener = socket.create_server(("198.51.100.10", port))
    with listener, entered("hafw-client"):
        client = socket.create_connection(listener.getsockname(), timeout=20)
        server, (source, _) = listener.accept()
    with client, server:
        assert source == "198.51.100.254"
        assert carries(20)
        yield carries


@pytest.mark.parametrize("version", [4, pytest.param(6, marks=pytest.mark.long)])
def test_a_dead_port_of_the_active_node_moves_the_group(cluster, version):
    other_version = {4: "icmpv6 type nd-neighbor-solicit", 6: "arp operation request"}[version]
    assert on("gw2", "cat /proc/sys/net/netfilter/nf_conntrack_tcp_loose") == "0\n"
    on("client", "ping -c1 -w5 2001:db8:2::10")
    observer = ClusterObserver(cluster.lab)
    with (
        connection(0) as carries,
        connection(UNREPLICATED_PORT) as control_carries,
        planted("sw", *MUTE),
    ):
        with in_switch(f"iifname gw2-lan0 {other_version} drop"):
            wait_20s("a failover", lambda: observer.open_gateways() == ["gw2"])
        assert carries(20)
        assert not control_carries(1)
        wait_20s("status", lambda: "self_test_port" in cluster.problems("gw1"))
        assert not cluster.report("gw2").dead_segments
    wait_20s("the recovery", lambda: not cluster.report("gw1").dead_segments)


def test_a_fault_of_the_active_node_alone_moves_the_group(cluster):
    rule = "rule {} to 2001:db8:2::/64 from 2001:db8:1::/64 blackhole"
    with planted("gw1", "ip -6 " + rule.format("add"), "ip -6 " + rule.format("del")):
        wait_20s("a failover", lambda: ClusterObserver(cluster.lab).open_gateways() == ["gw2"])
        cluster.alarm("gw1", "self_test_forwarding", segment="lan", other="wan", family=6)
        cluster.rounds("gw1", "lost", 8)  # Unless it fails as a BACKUP too, it recovers slowly.
        wait_20s("status", lambda: "self_test_failed" in cluster.problems("gw1"))
        assert hafwctl("status").returncode == 1
        assert not cluster.failures("gw2")
        assert hafwctl("group", "move", "main", "gw1", "--yes").returncode


@pytest.mark.long
def test_a_fault_of_all_gateways_moves_nothing(cluster):
    add, delete = (
        f"ip rule {verb} from 192.0.2.0/24 to 198.51.100.0/24 blackhole" for verb in ("add", "del")
    )
    with planted("gw2", add, delete), planted("gw1", add, delete):
        for node in ("gw1", "gw2"):
            cluster.alarm(node, "self_test_forwarding", family=4)
        cluster.stays()


@pytest.mark.long
@pytest.mark.parametrize(
    ("rule", "code", "fields"),
    [
        (
            f"iifname gw1-wan0 ip saddr 198.51.100.254 ether saddr != {VIRTUAL_MAC} drop",
            "self_test_delivery",
            {"segment": "wan", "family": 4},
        ),
        ("iifname gw2-lan0 drop", "self_test_segment", {"segment": "lan", "peer": "gw2"}),
        (
            "iifname gw1-wan0 meta length > 1400 drop",
            "self_test_size",
            {"segment": "wan", "mtu": 1500, "family": 0},
        ),
    ],
    ids=["source guard", "cut behind the BACKUP", "small MTU"],
)
def test_a_fault_in_the_switch_is_named_and_moves_nothing(cluster, rule, code, fields):
    with in_switch(rule):
        cluster.alarm("gw1", code, **fields)
        wait_20s("status", lambda: code in cluster.problems("gw1"))
        cluster.stays()


@pytest.mark.long
def test_another_owner_of_the_virtual_mac_is_named(cluster):
    entry = f"{VIRTUAL_MAC} dev server-wan0 master"
    with planted("sw", f"bridge fdb replace {entry} static sticky", f"bridge fdb del {entry}"):
        cluster.alarm("gw1", "self_test_group_mac", segment="wan", family=0)
        cluster.stays()


@pytest.mark.long
def test_a_larger_mtu_of_the_backup_is_named(cluster):
    def mtu(size):
        return f"ip link set lan0 mtu {size}; ip link set wan0 mtu {size}"

    ports = "ip link set gw2-lan0 mtu {0}; ip link set gw2-wan0 mtu {0}"
    with (
        planted("sw", ports.format(9000), ports.format(1500)),
        planted("gw2", mtu(9000), mtu(1500)),
    ):
        cluster.alarm("gw1", "self_test_size", mtu=9000)


@pytest.mark.long
def test_a_stopped_peer_moves_and_policy_loads_raise_no_alarm(cluster):
    logs = [cluster.lab.paths(node).run / "probed.log" for node in cluster.lab.gateways]
    before = [log.read_text() for log in logs]
    pid = cluster.report("gw2").pid
    os.kill(pid, signal.SIGSTOP)
    try:
        cluster.rounds("gw1", "inconclusive", 10)
    finally:
        os.kill(pid, signal.SIGCONT)
    for target in ("gw2", "gw1", "gw2", "gw1"):
        well("group", "move", "main", target, "--yes", "--wait", "20")
        os.kill(cluster.lab.pids(target)["hafwd"], signal.SIGHUP)
        cluster.rounds(target, "passed", 4)
    assert [log.read_text() for log in logs] == before

    os.kill(pid, signal.SIGKILL)
    wait_20s("a new daemon", lambda: cluster.report("gw2").pid not in (0, pid))
    assert "probed_crashed" in cluster.problems("gw2")
    cluster.settle()
