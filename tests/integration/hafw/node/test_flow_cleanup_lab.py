"""Test that a phone's UDP flow gets a working translation when its address or uplink is gone.

A pair of tun interfaces stands in for PPP: point-to-point, without Ethernet, new in each session.
"""

import fcntl
import os
import select
import socket
import struct
import threading
from contextlib import ExitStack, contextmanager, suppress

import pytest

from hafw.kernel.netns import entered
from hafw.lab.namespaces import SWITCH, namespace_of
from tests.support.commands import well
from tests.support.nat_cases import TOUCHED, Flows, alive, at, cluster_text, furnish, spelled
from tests.support.network import batch, inside, spaces
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("features")]
TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001
WAIT_S = 30
CLUSTER = """    optional_segments: [wan2]
devices: {dsl: {device: ppp0, group: main, active_only: true}}
lease: {heartbeat_ms: 100, lease_ms: 1000}
"""
POLICY = spelled("""
zones: {lan: [lan], wan: [wan, wan2], dsl: [dsl]}
services: {fixed: {udp: 7001}, second: {tcp: 7004, udp: 7004}}
clamp_mss: true
rules: [{from: lan, to: any, action: accept}]
nat:
  snat: [{from: lan, to: wan, services: fixed, address: [<routed.1>]}]
  masquerade: [{from: lan, to: [wan, dsl]}]
uplinks:
  fibre: {segment: wan, via: [<wan.10>]}
  cable: {segment: wan2, via: [<wan2.10>]}
marks: [{from: lan, services: second, uplink: {cable: 1, fibre: 0}}]
""")


@pytest.fixture(scope="module")
def network(lab_alone, tmp_path_factory):
    directory = tmp_path_factory.mktemp("cleanup")
    with (
        own_lab(directory, CLUSTER, POLICY, cluster_text()) as lab,
        spaces("other") as (other,),
        ExitStack() as stack,
    ):
        plug = f"link add other up master wan2 type veth peer name eth0 netns {other}"
        batch(namespace_of(SWITCH), plug)
        hosts = {name: namespace_of(name) for name in ("client", "server")} | {"other": other}
        cluster = Site(lab)
        furnish(hosts, map(namespace_of, (cluster.active(), cluster.backup())), "lan0")
        yield cluster, Flows(hosts, stack)


class Phone:
    """One UDP flow from a fixed port, to a server that both providers reach."""

    def __init__(self, flows, family, server, port):
        self._family = family
        self._servers = [
            flows.socket(host, family, socket.SOCK_DGRAM, server, port)
            for host in ("server", "other")
        ]
        self._socket = flows.socket("client", family, socket.SOCK_DGRAM, "lan.10")
        self._filter = ("-f", f"ipv{family}", "-p", "udp", "--dport", str(port))

    def call(self):
        """Send a packet, and return the source that the server saw if its answer arrives."""
        self._socket.sendto(b"?", self._servers[0].getsockname())
        while ready := select.select([*self._servers, self._socket], [], [], 0.1)[0]:
            data, sender = ready[0].recvfrom(100)
            if ready[0] is self._socket:
                return data.decode()
            ready[0].sendto(sender[0].encode(), sender)
        return None

    def expect(self, cluster, source):
        """Keep calling until the flow has this source address, also on the BACKUP."""
        source = at(source, self._family)
        wait_for(f"an answer to {source}", lambda: self.call() == source, WAIT_S)
        wait_for(
            f"a replica with {source}",
            lambda: self.call() and f"dst={source} " in self.entry(cluster.backup()),
            WAIT_S,
        )

    def entry(self, node):
        return inside(namespace_of(node), "conntrack", "-L", *self._filter)


@contextmanager
def session(node, address):
    """Give a gateway the interface ppp0 with an address, which leads to far.3 on the server."""
    with ExitStack() as stack:
        ends = []
        for host, own, peer in ((node, address, "far.3"), ("server", "far.3", address)):
            with entered(namespace_of(host)):
                ends.append(os.open("/dev/net/tun", os.O_RDWR))
            stack.callback(os.close, ends[-1])
            fcntl.ioctl(ends[-1], TUNSETIFF, struct.pack("16sH22x", b"ppp0", TUN_WITHOUT_HEADER))
            add_address = at(f"address add {own} peer {peer} dev ppp0", 4)
            batch(namespace_of(host), add_address, "link set ppp0 mtu 1492 up")
        ended = threading.Event()

        def relay():
            while not ended.is_set():
                for end in select.select(ends, [], [], 0.1)[0]:
                    with suppress(OSError):
                        os.write(ends[1 - ends.index(end)], os.read(end, 2000))

        thread = threading.Thread(target=relay)
        thread.start()
        stack.callback(thread.join)
        stack.callback(ended.set)
        yield


def move(cluster):
    target = cluster.backup()
    well("group", "move", "main", target, "--yes", "--wait", str(WAIT_S))
    wait_for("the move", lambda: cluster.holders() == [target])


def test_a_flow_follows_a_dynamic_address_that_its_holder_never_had(network):
    cluster, flows = network
    phone = Phone(flows, 4, "far.3", 7000)
    # These send nothing later, so nothing would bring their entries back.
    silent = {
        "routed.1": Phone(flows, 4, "far.1", 7001),
        "wan.vip": Phone(flows, 4, "far.1", 7002),
    }
    with session(cluster.active(), "100.64.0.2"):
        phone.expect(cluster, "100.64.0.2")
        for source, other in silent.items():
            other.expect(cluster, source)
        move(cluster)
    assert "dst=100.64.0.2 " in phone.entry(cluster.active()), "the address may come again"
    with session(cluster.active(), "100.64.0.3"):
        phone.expect(cluster, "100.64.0.3")
    assert all(other.entry(cluster.active()) for other in silent.values())


def test_udp_leaves_a_failed_uplink_and_tcp_waits_for_it(network):
    cluster, flows = network
    phones = [Phone(flows, family, "far.1", 7004) for family in (4, 6)]
    for phone in phones:
        phone.expect(cluster, "wan2.vip")
    connections = {family: flows.connect(TOUCHED["uplink"], family) for family in (4, 6)}
    move(cluster)
    batch(namespace_of(SWITCH), "link set gw1-wan2 down", "link set gw2-wan2 down")
    for phone in phones:
        phone.expect(cluster, "wan.vip")
    batch(namespace_of(SWITCH), "link set gw1-wan2 up", "link set gw2-wan2 up")
    assert alive(connections, WAIT_S) == {4, 6}


def test_a_flow_on_the_fast_path_gets_the_vip_that_replaces_its_own(network, tmp_path):
    cluster, flows = network
    phones = [Phone(flows, family, "far.1", 7005) for family in (4, 6)]
    for phone in phones:
        phone.expect(cluster, "wan.vip")

    def fast_packets():
        for phone in phones * 20:
            phone.call()
        return cluster.syncd(cluster.active()).counters.get("fast_path_packets", 0)

    before = fast_packets()
    wait_for("the fast path", lambda: fast_packets() > before + 200, WAIT_S)
    text = cluster_text() + CLUSTER
    for family in (4, 6):
        text = text.replace(at("wan.vip", family), at("wan.253", family))
    (tmp_path / "cluster.yaml").write_text(text)
    (tmp_path / "policy.yaml").write_text(POLICY)
    well("config", "apply", str(tmp_path / "cluster.yaml"), "--yes")
    for phone in phones:
        phone.expect(cluster, "wan.253")
