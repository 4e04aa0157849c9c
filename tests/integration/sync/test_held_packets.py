"""Test with a real gate that a held first packet enters once the gate is open, and not before."""

import math
import socket
import time
from contextlib import ExitStack, closing

import pytest

from hafw.base.flow import HANDOVER_MARK, HELD_LOG_GROUP, HELD_LOG_PREFIX
from sync.groups.roles import RoleState
from sync.held_packets import BATCH_MAX, HOLD_S, PACKETS_MAX, HeldPackets
from tests.support.gate_env import GROUP, MAC, VIP4, VIP6, Renewal, Sniffer, built_net
from tests.support.waiting import wait_5s as wait_for

pytestmark = pytest.mark.integration
PORT = 7
RULES = f"""
add table inet held;
add chain inet held first {{ type filter hook prerouting priority 0; }};
add rule inet held first udp dport {PORT} ct state invalid drop;
add rule inet held first udp dport {PORT} meta mark {HANDOVER_MARK} \
    log prefix "{HELD_LOG_PREFIX}" group {HELD_LOG_GROUP} drop;
add rule inet held first udp dport 9 log prefix "a rule" group {HELD_LOG_GROUP}
"""
BOTH_FAMILIES = pytest.mark.parametrize("vip", [VIP4, VIP6])


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    yield from built_net(tmp_path_factory)


class Gateway:
    """gw1 with its held packets, a server on its VIPs, and a client that knows the virtual MAC."""

    def __init__(self, net, stack):
        self.net = net
        self.role = RoleState(holder_id=1)
        self.sent = []
        self.paths = net.paths("gw1")
        stack.enter_context(net.prepared("gw1"))
        net.run("gw1", "nft", RULES)
        stack.callback(net.run, "gw1", "nft", "delete table inet held")
        for vip in (VIP4, VIP6):
            net.ip("client", f"neigh replace {vip} lladdr {MAC} dev eth0 nud permanent")
        with net.inside("gw1"):
            self.held = stack.enter_context(closing(self.new_holder()))
            self.server = stack.enter_context(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        self.server.bind(("::", PORT))
        self.server.settimeout(5)

    def new_holder(self):
        def send(message):
            self.sent.append(message)
            return True

        return HeldPackets(self.net.config, "gw1", {GROUP: self.role}, send)

    def arrive(self, vip, *payloads, port=PORT):
        """Send datagrams during a handover, and let gw1 hold them at the time 0."""
        family = socket.AF_INET6 if ":" in vip else socket.AF_INET
        with self.net.inside("client"):
            client = socket.socket(family, socket.SOCK_DGRAM)
        with client, Renewal(self.paths, announce=False), self.net.inside("gw1"):
            for payload in payloads:
                client.sendto(payload, (vip, port))
                wait_for("logged", self._is_logged)
                self.held.read(now=0)

    def _is_logged(self):
        time.sleep(0.001)
        try:
            return self.held.sockets[0].recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False

    def release(self, now=0.0):
        with self.net.inside("gw1"):
            self.held.release(now=now)
        return dict(self.held.counters)


@pytest.fixture
def gw1(net):
    with ExitStack() as stack:
        yield Gateway(net, stack)


@BOTH_FAMILIES
def test_packets_wait_for_the_gate_and_enter_in_order(gw1, vip):
    """The client's veth offloads the checksum, so conntrack would find a plain copy invalid."""
    gw1.arrive(vip, b"first", b"second one")
    assert gw1.release() == {}
    with Renewal(gw1.paths, announce=False):
        assert gw1.release() == {}
    with closing(Sniffer(gw1.net, "gw1", "lan0")) as wire, Renewal(gw1.paths):
        assert gw1.release() == {"held_judged": 2}
        assert [gw1.server.recv(99), gw1.server.recv(99)] == [b"first", b"second one"]
        assert not [frame for frame in wire.frames() if b"first" in frame]
    assert gw1.held.next_at == math.inf


@BOTH_FAMILIES
def test_a_packet_goes_to_the_next_holder_and_no_further(gw1, vip):
    gw1.role.holder_id = 0
    gw1.arrive(vip, b"first")
    assert gw1.release() == {}
    gw1.role.holder_id = 2
    assert gw1.release() == {"held_sent": 1}
    [message] = gw1.sent
    client_mac = gw1.net.ip("client", "-br link show eth0").split()[2]
    assert (message.to, message.interface, message.source.hex(":")) == (2, "hv7-lan", client_mac)

    gw1.held.on_message(message, now=0)
    assert gw1.release() == {"held_sent": 1}
    gw1.role.holder_id = 1
    with Renewal(gw1.paths):
        assert gw1.release() == {"held_sent": 1, "held_judged": 1}
        assert gw1.server.recv(99) == b"first"


def test_the_number_of_packets_and_their_wait_are_bounded(gw1):
    gw1.arrive(VIP4, *[b"x"] * (PACKETS_MAX + 3))
    with Renewal(gw1.paths):
        assert gw1.release(HOLD_S) == {"held_no_room": 3, "held_expired": PACKETS_MAX}


def test_packets_outwait_a_grown_lease_and_go_on_in_batches(gw1):
    payloads = [b"%d" % number for number in range(BATCH_MAX + 3)]
    gw1.role.holder_id = 0
    gw1.arrive(VIP4, *payloads)
    assert gw1.release(0.75) == {}
    gw1.role.holder_id = 2
    assert gw1.release(0.75) == {"held_sent": BATCH_MAX}
    assert gw1.held.next_at == 0.75
    assert gw1.release(0.75) == {"held_sent": len(payloads)}
    assert [message.packet[28:] for message in gw1.sent] == payloads


def test_a_packet_that_another_rule_logs_to_the_group_is_not_held(gw1):
    gw1.arrive(VIP4, b"x", port=9)
    assert gw1.held.next_at == math.inf


def test_another_reader_of_the_group_is_reported(gw1):
    with gw1.net.inside("gw1"), closing(gw1.new_holder()) as second:
        assert [condition.code for condition in second.conditions] == ["first_packets_not_held"]
