"""Test hafw-boot.service's process, and the other guards of a gateway, against a real kernel."""

import os
import socket
import subprocess
import sys
from contextlib import contextmanager
from ipaddress import ip_address

import pytest

from hafw.base.paths import NodePaths
from hafw.kernel import sysctl
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.blocking_chains import chains_blocking_flows
from hafw.kernel.nft.foreign_chains import foreign_base_chains
from hafw.kernel.nft.guard import Opening, open_ports
from hafw.kernel.nft.tables import BOOT_TABLE, OWN_TABLES, START_TABLE, inet_table_exists
from hafw.ledger.files import LISTS, PolicyStore, encode_with_checksum
from hafw.ledger.revisions import store_local_revision
from hafw.lists.spans import FOREVER, spans_of
from hafw.node.dependencies import _set_forwarding
from hafw.node.network.removal import remove_rules
from hafw.policy.loader.stored_access import Access, close_gateway, write_access
from hafw.policy.reader import pack
from hafw.policy.sets.kernel_sets import StoredLists
from tests.support.network import shell
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.quick]
FORWARDING = ("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding")
GATEWAY, NEIGHBOUR = ("192.0.2.1", "2001:db8::1"), ("192.0.2.2", "2001:db8::2")
MAC = "02:00:00:00:00:02"
PATHS = NodePaths("gw1")
NEIGHBOURS = ("192.0.2.0", "192.0.2.2"), ("2001:db8::2", "2001:db8:1::")
STRANGERS = ("192.0.2.3", "192.0.3.1"), ("2001:db7::5", "2001:db8::1")
LOAD_POLICY = "; ".join(f"nft add table inet {table}" for table in OWN_TABLES)


def configure(addresses):
    shell(f"""ip address add {addresses[0]}/24 dev eth0
      ip address add {addresses[1]}/64 dev eth0 nodad
      ip link set eth0 up""")


@pytest.fixture(autouse=True)
def _roots(tmp_path, monkeypatch):
    for root in ("RUN", "LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    PATHS.lib.mkdir(parents=True)
    PATHS.etc.mkdir(parents=True)
    PATHS.lease_key.touch()
    PATHS.sync_key.touch()


@pytest.fixture
def hosts():
    """Run the test on a machine whose sysctl.d enables forwarding; yield it and its neighbour."""
    with empty_namespace() as own, empty_namespace() as neighbour, entered(own):
        far_end = f"/proc/{os.getpid()}/fd/{neighbour.name}"
        shell(f"ip link add eth0 type veth peer name eth0 address {MAC} netns {far_end}")
        configure(GATEWAY)
        sysctl.enable_forwarding()
        with entered(neighbour):
            configure(NEIGHBOUR)
        yield own, neighbour


@contextmanager
def guard(*options, node="gw1"):
    """Start the guard, and wait until it reports that it is ready."""
    argv = [sys.executable, "-m", "hafw.node.boot_guard", f"--node={node}", "--config=/missing"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("\0notify")
        systemd.settimeout(60)
        environment = os.environ | {"NOTIFY_SOCKET": "@notify"}
        with subprocess.Popen([*argv, *options], env=environment) as process:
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


def store(*, ssh_from=(), nodes=(), live_lists=()):
    ssh = Opening(ssh_from, tcp=(22,))
    write_access(PATHS, Access(ssh, live_lists, Opening(nodes, tcp=(7413,))))


def expect_ports(hosts, *wanted):
    """Check that the neighbour reaches exactly these of three ports, in both families."""
    own, neighbour = hosts
    for address in GATEWAY:
        for port in (22, 5432, 7413):
            timeout_s = 10 if port in wanted else 0.03
            assert connects(neighbour, own, address, timeout_s, port) == (port in wanted), port


def forwards():
    return "1" in map(sysctl.read, FORWARDING)


def test_a_gateway_is_closed_until_its_policy_is_loaded(hosts):
    own, neighbour = hosts
    with guard("--boot"):
        assert not forwards()
        assert all(connects(own, neighbour, address, 10) for address in NEIGHBOUR)
        expect_ports(hosts, 22)  # No policy has ever said who may log in.
        assert foreign_base_chains(OWN_TABLES) == []
        assert chains_blocking_flows(OWN_TABLES, ["eth0"]) == []

        shell(LOAD_POLICY)
        wait_for("the guard opens", lambda: not inet_table_exists(BOOT_TABLE))
        expect_ports(hosts, 22, 5432, 7413)


@pytest.mark.parametrize(
    ("node", "ssh_from", "nodes", "port"),
    [("renamed", NEIGHBOURS, STRANGERS, 22), ("GW1.example.org", STRANGERS, NEIGHBOURS, 7413)],
)
def test_a_failed_boot_stays_closed_when_the_guard_has_ended(hosts, node, ssh_from, nodes, port):
    store(ssh_from=ssh_from, nodes=nodes)
    with guard("--boot", node=node):
        pass
    expect_ports(hosts, port)

    shell(LOAD_POLICY)
    _set_forwarding(True, ())
    assert not inet_table_exists(BOOT_TABLE)


@pytest.mark.parametrize(
    ("ssh_from", "ports"),
    [("10.0.0.0/8, '02:00:00:00:00:03'", ()), (", ".join(NEIGHBOUR), (22,)), (f"'{MAC}'", (22,))],
)
def test_a_policy_that_is_only_stored_says_who_may_log_in(hosts, tmp_path, ssh_from, ports):
    file = tmp_path / "policy.yaml"
    file.write_text(f"zones: {{lan: [lan]}}\nssh_from: [{ssh_from}]\n")
    store_local_revision(PATHS, "", pack(file), is_live=False)
    with guard("--boot"):
        expect_ports(hosts, *ports)


def test_each_flush_closes_the_ports_and_stops_forwarding_without_hafwd(hosts):
    store(ssh_from=NEIGHBOURS)
    shell(LOAD_POLICY)
    with guard():
        assert forwards()
        for _ in range(2):
            shell("nft flush ruleset")
            wait_for("the guard", lambda: inet_table_exists(BOOT_TABLE) and not forwards())
        expect_ports(hosts, 22)


def test_a_datagram_that_got_in_during_a_flush_opens_no_flow(hosts):
    _, neighbour = hosts
    shell("nft 'add table inet t; add chain inet t c; add rule inet t c ct state new'")
    with entered(neighbour):
        client = socket.socket(type=socket.SOCK_DGRAM)
    with client, socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((GATEWAY[0], 5353))
        server.settimeout(10)
        client.sendto(b"x", server.getsockname())
        server.sendto(*server.recvfrom(1))
        close_gateway(BOOT_TABLE, PATHS)
        client.sendto(b"x", server.getsockname())
        server.settimeout(0.1)
        with pytest.raises(TimeoutError):
            server.recv(1)


def test_the_entries_of_a_live_list_in_ssh_from_can_log_in(hosts):
    lists = {}
    for address in map(ip_address, NEIGHBOUR):
        ranges = [(int(address), int(address))]
        lists[f"live_admins_{address.version}"] = spans_of(ranges, address.version, (1, FOREVER))
    PolicyStore(PATHS).write(LISTS, encode_with_checksum(StoredLists(lists=lists)))
    store(live_lists=("admins",))
    close_gateway(BOOT_TABLE, PATHS)
    expect_ports(hosts, 22)


def test_a_running_machine_that_has_never_had_a_policy_is_left_alone(hosts):
    with guard():
        assert forwards()
        assert not inet_table_exists(BOOT_TABLE)


def test_a_witness_is_left_alone(hosts):
    PATHS.sync_key.unlink()
    with guard("--boot", node="renamed") as process:
        assert process.wait(30) == 0
    assert forwards()
    assert not inet_table_exists(BOOT_TABLE)


def test_a_starting_gateway_takes_only_ssh_from_the_other_nodes_and_old_sessions(hosts):
    own, neighbour = hosts
    shell("ip link set lo up")
    store(ssh_from=NEIGHBOURS, nodes=NEIGHBOURS)
    with socket.create_server((GATEWAY[0], 2222)) as sshd:
        with entered(neighbour):
            ssh = socket.create_connection((GATEWAY[0], 2222), 10)
        with ssh, sshd.accept()[0] as session:
            close_gateway(START_TABLE, PATHS)
            session.settimeout(10)
            ssh.send(b"x")
            assert session.recv(1) == b"x"
    expect_ports(hosts, 22, 7413)
    assert all(connects(own, own, address, 10) for address in GATEWAY)
    assert all(connects(own, neighbour, address, 10) for address in NEIGHBOUR)
    assert foreign_base_chains(OWN_TABLES) == []
    shell(f"nft list table inet {START_TABLE} | grep -q 'tcp dport 22 jump ssh'")
    shell("! nft list ruleset | grep -E 'timeout|owner'")

    open_ports(START_TABLE)
    expect_ports(hosts, 22, 5432, 7413)


def test_a_removal_leaves_the_ports_closed_and_lets_other_rules_take_over(hosts):
    store(ssh_from=NEIGHBOURS)
    shell(LOAD_POLICY)
    list(remove_rules(PATHS))
    assert not forwards()
    expect_ports(hosts, 22)

    shell("nft flush ruleset")
    with guard():
        expect_ports(hosts, 22, 5432, 7413)
