"""Test that hosts gain nothing from a link on their LAN, and that the link may fail with it."""

import json
import socket

import pytest

from cluster.lease.wire import HEADER, MAGIC, VERSION
from hafw.kernel.netns import entered
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from hafw.lab.namespaces import namespace_of
from tests.support.busy_connections import connections
from tests.support.commands import hafwctl
from tests.support.own_lab import own_lab
from tests.support.small_office import TWO_PORTS, WITH_CABLE
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
CLUSTERS = {"two-ports": TWO_PORTS.replace("10.0.255.", "198.51.100."), "cable": WITH_CABLE}
SETTINGS = "lease: {heartbeat_ms: 100, lease_ms: 1000}\nself_test: {enabled: true}"
OPEN_PORT = 7499
CLOSED_PORT = 7500
POLICY = f"""
zones: {{lan: [lan], wan: [wan]}}
services: {{wide: {{tcp: [7400-{OPEN_PORT}], udp: [7400-{OPEN_PORT}]}}}}
rules:
  - {{from: lan, to: wan, action: accept}}
  - {{from: lan, to: self, services: [wide], action: accept}}
nat: {{masquerade: [{{from: lan, to: wan}}]}}
"""
"""The second rule includes hafw's own ports."""


def link_address(lab, node):
    return str(lab.config.nodes[node].links["sync0"].address.ip)


def socket_on(lab, host, kind=socket.SOCK_STREAM):
    family = socket.AF_INET6 if ":" in link_address(lab, "gw1") else socket.AF_INET
    with entered(namespace_of(host)):
        return socket.socket(family, kind)


def connects(lab, host, port):
    with socket_on(lab, host) as client:
        client.settimeout(0.3)
        return client.connect_ex((link_address(lab, "gw1"), port)) == 0


def status():
    return json.loads(hafwctl("status", "--json").stdout)


def refusing_nodes():
    """Return the nodes on which a daemon has read an invalid datagram."""
    rows = [row for row in status()["counters"] if row["value"]]
    return {row["node"] for row in rows if row["counter"] in ("bad_tag", "wrong_version")}


def send_unsigned(lab, host, nodes, ports):
    """Send datagrams that have the header of gw2's heartbeats, but no valid tag."""
    datagram = HEADER.pack(MAGIC, VERSION, 2, lab.config.cluster_id) + bytes(100)
    with socket_on(lab, host, socket.SOCK_DGRAM) as sender:
        for node in nodes:
            for port in ports * 2000:
                sender.sendto(datagram, (link_address(lab, node), port))


def check_access(lab):
    with socket_on(lab, "gw1") as opened, socket_on(lab, "gw1") as closed:
        for server, port in ((opened, OPEN_PORT), (closed, CLOSED_PORT)):
            server.bind(("", port))
            server.listen()
        for host in ("client", "wit"):
            wait_for("the policy's rule works", lambda host=host: connects(lab, host, OPEN_PORT))
            for port in (CLOSED_PORT, lab.config.sync.snapshot_port, lab.config.raft.port):
                assert not connects(lab, host, port), (host, port)


@pytest.mark.parametrize("layout", CLUSTERS)
def test_a_link_on_the_lan(lab_alone, tmp_path, layout):
    with own_lab(tmp_path, SETTINGS, POLICY, CLUSTERS[layout]) as lab, connections():
        config = lab.config
        observer = ClusterObserver(lab)
        wait_for(lambda: hafwctl("status").stdout, lambda: status()["healthy"], 30)
        holder = observer.holder()
        check_access(lab)

        ports = [config.lease.port, config.sync.port, config.raft.port, config.self_test.port]
        send_unsigned(lab, "client", config.nodes, ports)
        assert refusing_nodes() == set()
        # From a node's address they are read, and refused.
        send_unsigned(lab, "wit", lab.gateways, [config.lease.port])
        wait_for("the gateways refuse them", lambda: refusing_nodes() == set(lab.gateways))
        assert observer.holder().has_held_since(holder)

        FaultInjector(lab).unplug(holder.node, "lan0")
        others = observer.others(holder.node)
        wait_for(lambda: hafwctl("status").stdout, lambda: observer.open_gateways() == others)
