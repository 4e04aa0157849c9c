"""Test that hosts gain nothing from a link on their LAN, and that the link may fail with it."""

import json
import socket

import pytest

from cluster.lease.wire import HEADER, MAGIC, VERSION
from hafw.kernel.netns import entered
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from hafw.lab.namespaces import namespace_of
from tests.bench.harness import run_in
from tests.support.busy_connections import connections
from tests.support.commands import hafwctl, well
from tests.support.own_lab import own_lab
from tests.support.small_office import TWO_PORTS, WITH_CABLE
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("features")]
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


@pytest.mark.parametrize(
    "layout", ["two-ports", pytest.param("cable", marks=pytest.mark.gate("setup"))]
)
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


class Readdressing:
    """The steps by which an operator gives a node another address on the LAN."""

    def __init__(self, directory):
        self.draft = directory / "draft"
        self.draft.mkdir()
        self.text = (directory / "cluster.yaml").read_text()
        (self.draft / "policy.yaml").write_text(POLICY)

    def add(self, node, old, new):
        """Add the new address to the interface, and write it into the draft."""
        space = namespace_of(node)
        run_in(space, "sysctl", "-w", "net.ipv4.conf.lan0.promote_secondaries=1")
        run_in(space, "ip", "address", "add", f"{new}/24", "dev", "lan0")
        self.text = self.text.replace(f"{old}/24", f"{new}/24")
        (self.draft / "cluster.yaml").write_text(self.text)

    def remove(self, node, old):
        run_in(namespace_of(node), "ip", "address", "del", f"{old}/24", "dev", "lan0")

    def apply(self, node, *options, code=0):
        done = hafwctl("config", "apply", str(self.draft), "--yes", *options, machine=node)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr


def wait_until_healthy():
    wait_for(lambda: hafwctl("status").stdout, lambda: status()["healthy"], 60)


@pytest.mark.gate("revisions")
def test_the_only_link_gets_another_address_without_an_outage(lab_alone, tmp_path):
    settings = SETTINGS
    with own_lab(tmp_path, settings, POLICY, CLUSTERS["two-ports"]) as lab, connections():
        observer = ClusterObserver(lab)
        steps = Readdressing(tmp_path)
        wait_until_healthy()
        holder = observer.holder()
        first = holder.node
        [second] = observer.others(first)

        steps.add("wit", "192.0.2.9", "192.0.2.19")
        steps.apply(first)
        steps.remove("wit", "192.0.2.9")
        wait_until_healthy()
        assert observer.holder().has_held_since(holder)

        # This time the witness has lost its address before the apply.
        steps.add("wit", "192.0.2.19", "192.0.2.29")
        steps.remove("wit", "192.0.2.19")
        wait_for("the witness is missed", lambda: not status()["healthy"], 30)
        assert "config apply --local" in steps.apply(second)
        steps.apply("wit", "--local")
        wait_until_healthy()
        assert observer.holder().has_held_since(holder)

        old = link_address(lab, first)
        steps.add(first, old, "192.0.2.31")
        assert f"hafwctl node drain {first}" in steps.apply(first, code=1)
        well("node", "drain", first, "--yes")
        holder = observer.holder()
        assert holder.node == second
        steps.apply(first)
        steps.remove(first, old)
        well("node", "online", first)
        wait_until_healthy()
        # hafw-syncd has restarted, for which the holder takes a new epoch with its gate open.
        after = observer.holder()
        added = after.counters - holder.counters
        assert after.node == second
        assert (added["leases_lost"], added["new_epochs_asked"], added["takeovers"]) == (0, 1, 1)

        # The takeover needs the link between the two new addresses.
        FaultInjector(lab).unplug(second, "lan0")
        wait_for(lambda: hafwctl("status").stdout, lambda: observer.open_gateways() == [first])
