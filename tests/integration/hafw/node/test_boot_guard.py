"""Test the process of hafw-boot.service, and the start guard of hafwd, against a real kernel."""

import os
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from hafw.kernel import sysctl
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.blocking_chains import chains_blocking_flows
from hafw.kernel.nft.foreign_chains import foreign_base_chains
from hafw.kernel.nft.start_guard import close_ports, open_ports
from hafw.kernel.nft.tables import BOOT_TABLE, OWN_TABLES, START_TABLE, inet_table_exists
from hafw.paths import NodePaths
from hafw.status.gather import boot_guard_alarms
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
FORWARDING = ("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding")
GATEWAY, NEIGHBOUR = ("192.0.2.1", "2001:db8::1"), ("192.0.2.2", "2001:db8::2")


def sh(script):
    subprocess.run(["sh", "-ec", script], check=True)


def configure(addresses):
    sh(f"""ip address add {addresses[0]}/24 dev eth0
      ip address add {addresses[1]}/64 dev eth0 nodad
      ip link set eth0 up""")


@pytest.fixture(autouse=True)
def _run_root(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path / "run"))


@pytest.fixture
def hosts():
    """Run the test on a machine whose sysctl.d enables forwarding; yield it and its neighbour."""
    with empty_namespace() as own, empty_namespace() as neighbour, entered(own):
        far_end = f"/proc/{os.getpid()}/fd/{neighbour.name}"
        sh(f"ip link add eth0 type veth peer name eth0 netns {far_end}")
        configure(GATEWAY)
        sysctl.enable_forwarding()
        with entered(neighbour):
            configure(NEIGHBOUR)
        yield own, neighbour


@contextmanager
def guard(directory, key, wait_s=60):
    """Start the guard on a node that has this key, and wait until it reports that it is ready."""
    (directory / "gw1").mkdir()
    (directory / "gw1" / key).touch()
    argv = [sys.executable, "-m", "hafw.node.boot_guard", "--node=gw1", "--config=/missing"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("\0notify")
        systemd.settimeout(60)
        environment = os.environ | {"NOTIFY_SOCKET": "@notify", "HAFW_ETC_ROOT": str(directory)}
        with subprocess.Popen([*argv, f"--wait={wait_s}"], env=environment) as process:
            try:
                assert systemd.recv(100) == b"READY=1"
                yield process
            finally:
                process.kill()


def connects(caller, called, address, timeout_s, port=0):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with entered(called):
        listener = socket.create_server((address, port), family=family)
    with listener, entered(caller), socket.socket(family) as client:
        client.settimeout(timeout_s)
        return client.connect_ex(listener.getsockname()) == 0


def test_a_gateway_is_closed_until_its_policy_is_loaded(hosts, tmp_path):
    own, neighbour = hosts
    with guard(tmp_path, "sync.key") as process:
        sh("nft flush ruleset")  # As nftables.service does.
        assert [sysctl.read(key) for key in FORWARDING] == ["0", "0"]
        assert all(connects(own, neighbour, address, 10) for address in NEIGHBOUR)
        assert not any(connects(neighbour, own, address, 0.2) for address in GATEWAY)
        assert foreign_base_chains(OWN_TABLES) == []
        assert chains_blocking_flows(OWN_TABLES, ["eth0"]) == []

        sh("; ".join(f"nft add table inet {table}" for table in OWN_TABLES))
        assert process.wait(30) == 0
        assert all(connects(neighbour, own, address, 10) for address in GATEWAY)


def test_without_a_policy_the_operator_gets_in_again_and_nothing_is_forwarded(hosts, tmp_path):
    with guard(tmp_path, "sync.key", wait_s=0.2) as process:
        assert process.wait(30) == 1
    assert not inet_table_exists(BOOT_TABLE)
    assert [sysctl.read(key) for key in FORWARDING] == ["0", "0"]


def test_open_ports_are_reported_until_a_policy_is_loaded(hosts, tmp_path, capfd):
    paths = NodePaths("gw1")
    assert boot_guard_alarms(paths) == []
    with guard(tmp_path, "sync.key", wait_s=0) as process:
        process.wait(30)
    assert "own ports are now open" in capfd.readouterr().err
    assert [alarm.code for alarm in boot_guard_alarms(paths)] == ["boot_guard_ended"]
    sh("; ".join(f"nft add table inet {table}" for table in OWN_TABLES))
    assert boot_guard_alarms(paths) == []


def test_a_witness_is_left_alone(hosts, tmp_path):
    with guard(tmp_path, "lease.key") as process:
        assert process.wait(30) == 0
    assert [sysctl.read(key) for key in FORWARDING] == ["1", "1"]


def test_a_starting_gateway_takes_only_the_policy_channel_and_old_sessions(hosts):
    own, neighbour = hosts
    sh("ip link set lo up")
    with socket.create_server((GATEWAY[0], 22)) as sshd:
        with entered(neighbour):
            ssh = socket.create_connection((GATEWAY[0], 22), 10)
        with ssh, sshd.accept()[0] as session:
            close_ports(7413)
            session.settimeout(10)
            ssh.send(b"x")
            assert session.recv(1) == b"x"
    for address in GATEWAY:
        assert not connects(neighbour, own, address, 0.2)
        assert connects(neighbour, own, address, 10, port=7413)
        assert connects(own, own, address, 10)
    assert all(connects(own, neighbour, address, 10) for address in NEIGHBOUR)
    assert foreign_base_chains(OWN_TABLES) == []
    sh(f"nft list table inet {START_TABLE} | grep -q 'meta nfproto @closed drop'")

    open_ports()
    assert not inet_table_exists(START_TABLE)
    assert all(connects(neighbour, own, address, 10) for address in GATEWAY)


def test_a_hafwd_that_keeps_failing_does_not_lock_the_operator_out(hosts):
    own, neighbour = hosts
    close_ports(7413, closed_s=0.3)
    close_ports(7413)
    for address in GATEWAY:
        wait_for("a login", lambda address=address: connects(neighbour, own, address, 0.2))
