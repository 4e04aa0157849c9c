"""Test two balanced groups, where each gateway directs one group and owns the other's flows."""

import socket
from contextlib import ExitStack

import pytest

from hafw.lab.config_files import generate_cluster_yaml
from hafw.lab.namespaces import call_in
from hafw.runtime.clients.client import LocalClient
from tests.support.commands import hafwctl
from tests.support.own_lab import own_lab
from tests.support.waiting import wait_20s

pytestmark = [pytest.mark.integration, pytest.mark.gate("traffic"), pytest.mark.early]
SERVER = ("198.51.100.10", 7000)
LOW_PORTS = range(1, 512)
"""NAT maps a source port in this range to the same range (`nf_nat_l4proto_unique_tuple`)."""
HOSTS = """
for host in 31 32 33 34; do ip address add 192.0.2.$host/24 dev lan0; done
ip route add default via 192.0.2.253 table 2
ip rule add from 192.0.2.33 table 2
ip rule add from 192.0.2.34 table 2
"""


def test_two_directors_give_no_port_twice_when_they_run_out(lab_alone, tmp_path):
    keys = "    balance: syn-owner\n    handoff_packets: 1\n    vips:"
    cluster = generate_cluster_yaml(2, 2).replace("    vips:", keys)
    with (
        own_lab(tmp_path, "lease: {heartbeat_ms: 100, lease_ms: 1000}", cluster=cluster) as lab,
        ExitStack() as stack,
    ):

        def balance(node):
            return getattr(LocalClient(lab.paths(node)).ask_syncd(), "balance", [])

        def directs(group, place, node):
            hafwctl("group", "move", group, node, "--yes")
            return any(one.owners for one in balance(node)[place : place + 1])

        def bound(host, address):
            made = call_in(f"hafw-{host}", lambda: socket.socket(type=socket.SOCK_DGRAM))
            made.bind(address)
            made.settimeout(10)
            return made

        def exchange(source):
            with bound("client", source) as client:
                client.sendto(repr(source).encode(), SERVER)
                text, seen = server.recvfrom(100)
                server.sendto(text, seen)
                assert client.recv(100) == repr(source).encode()
                return seen

        wait_20s(
            "two directors", lambda: directs("main", 0, "gw1") and directs("group2", 1, "gw2")
        )
        assert lab.spawn("client", ["sh", "-ec", HOSTS]).wait() == 0
        server = stack.enter_context(bound("server", SERVER))
        sources = [(f"192.0.2.{host}", port) for port in LOW_PORTS for host in (31, 33)]
        seen = [exchange(source) for source in sources]
        assert len(set(seen)) == len(sources)
        wait_20s(
            "each owns half of the other's flows",
            lambda: (
                [exchange(source) for source in sources] == seen
                and all(sum(one.carried for one in balance(n)) > 240 for n in lab.gateways)
            ),
        )
        for source in [(f"192.0.2.{host}", port) for port in LOW_PORTS for host in (32, 34)]:
            with bound("client", source) as client:
                client.sendto(b"no port is left for this", SERVER)
        assert [exchange(source) for source in sources] == seen
