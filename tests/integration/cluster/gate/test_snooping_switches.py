"""Test packet delivery and takeovers behind switches that snoop on multicast.

The switch is the Linux bridge with IGMP and MLD snooping (net/bridge/br_multicast.c).
"""

import socket
import time
from collections import Counter
from ipaddress import IPv6Address

import pytest

from cluster.leased.heartbeat_paths import PathPlan
from cluster.leased.sockets import LinkSockets
from hafw.config.attraction.virtual_mac import report_frames, solicited_node
from tests.support.gate_env import LINK_LOCAL, MAC, VIP4, VIP6, Renewal, Sniffer, built_net
from tests.support.waiting import wait_5s as wait_for

pytestmark = pytest.mark.integration
LEASE = "224.0.0.141"
SYNC = "239.192.74.11"
PORT = 7499
NOBODY6 = "2001:db8:1::dead"
NO_REPORTS = """table ip no_reports {
    chain out { type filter hook output priority 0; ip protocol igmp drop; }
}"""


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    yield from built_net(tmp_path_factory)


def snoop(net, *, querier, flood=True):
    """Enable snooping on the LAN bridge. With `flood`, unregistered multicast goes to every
    port.
    """
    words = f"mcast_snooping 1 mcast_querier {int(querier)} mcast_query_response_interval 10"
    net.ip("sw", f"link set lan type bridge {words} mcast_startup_query_interval 20")
    for port in ("gw1", "gw2", "client"):
        state = "on" if flood else "off"
        net.ip("sw", f"link set {port} type bridge_slave mcast_flood {state}")


class Node:
    """The heartbeat sockets of one gateway, on the segment only."""

    def __init__(self, net, name, multicast):
        number = int(name[-1])
        peers = {3 - number: f"192.0.2.{3 - number}"}
        self.counters: Counter[str] = Counter()
        with net.inside(name):
            plan = PathPlan("lan", "lan0", peers)
            self.sockets = LinkSockets(
                [plan], multicast=multicast, port=PORT, counters=self.counters
            )
            self.sockets.check(1)

    def copies(self, datagram, seconds=0.5):
        """Return how many copies of the datagram arrive within `seconds`."""
        end, found = time.monotonic() + seconds, 0
        while time.monotonic() < end:
            found += sum(
                got == datagram for got, _ in self.sockets.receive(self.sockets.descriptors())
            )
            time.sleep(0.01)
        return found


@pytest.fixture(params=[LEASE, SYNC], ids=["lease", "sync"])
def pair(net, request):
    nodes = [Node(net, name, request.param) for name in ("gw1", "gw2")]
    yield nodes[0], nodes[1], request.param
    for node in nodes:
        node.sockets.close()


@pytest.mark.parametrize("querier", [False, True])
def test_snooping_lets_both_copies_through(net, pair, querier):
    one, other, _ = pair
    snoop(net, querier=querier)
    one.sockets.send(b"beat", 0)
    assert other.copies(b"beat") == 2, "by multicast and by unicast"


def test_a_switch_that_drops_unregistered_multicast_leaves_the_unicast(net, pair, request):
    one, other, group = pair
    snoop(net, querier=True, flood=False)
    if group == SYNC:
        # Simulate a membership that has expired, and let no further report renew it.
        wait_for("gw2 is a member", lambda: "gw2" in members(net, group))
        net.run("gw2", "nft", NO_REPORTS)
        request.addfinalizer(lambda: net.run("gw2", "nft", "delete table ip no_reports"))
        net.run("sw", "bridge", "mdb", "del", "dev", "lan", "port", "gw2", "grp", group)
    one.sockets.send(b"beat", 0)
    assert other.copies(b"beat") == 1, "by unicast alone"


@pytest.fixture
def both(net):
    """Yield the network with both gateways prepared and their gates closed."""
    with net.prepared("gw1", "gw2"):
        yield net


def drops_unregistered(net):
    """Return True if the switch keeps a solicitation for an unused address away from gw1.

    This shows that the switch's querier is running.
    """
    sniffer = Sniffer(net, "gw1", "lan0")
    try:
        net.ping(NOBODY6, wait_s=0.05)
        group = solicited_node(IPv6Address(NOBODY6)).packed
        return not any(frame[38:54] == group for frame in sniffer.frames())
    finally:
        sniffer.close()


@pytest.mark.parametrize("querier", [False, True])
def test_a_takeover_is_believed_behind_a_snooping_switch(both, querier):
    """Hosts with empty caches resolve both VIPs, and the switch learns the virtual MAC's port."""
    snoop(both, querier=querier)
    wait_for("snooping", lambda: drops_unregistered(both) is querier)
    for node in ("gw1", "gw2"):
        with Renewal(both.paths(node)):
            both.announce(node)
            both.forget_neighbours()
            wait_for(f"{VIP4} answers from {node}", lambda: both.ping(VIP4))
            wait_for(f"{VIP6} answers from {node}", lambda: both.ping(VIP6))
            assert both.port_of(MAC) == node


def members(net, group):
    """Return the ports to which the switch forwards a multicast group."""
    lines = net.run("sw", "bridge", "mdb", "show", "dev", "lan").stdout.splitlines()
    found = [line.split() for line in lines]
    return {words[3] for words in found if words[5] == str(group)}


@pytest.mark.parametrize("version", [1, 2])
def test_either_version_of_a_listener_report_makes_its_port_a_member(net, version):
    snoop(net, querier=True)
    address = IPv6Address(f"2001:db8:1::c0:{version}")
    reports = report_frames(MAC, IPv6Address(LINK_LOCAL), [address])
    frame = next(f for f in reports if f[62] == {1: 131, 2: 143}[version])
    assert members(net, solicited_node(address)) == set()
    with net.inside("gw2"), socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as raw:
        raw.bind(("lan0", 0))
        raw.send(frame)
    wait_for("a member", lambda: members(net, solicited_node(address)) == {"gw2"})
