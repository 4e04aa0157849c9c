"""Test the requests and filters of a look against the kernel's ARP and neighbour discovery."""

from contextlib import ExitStack, closing
from ipaddress import ip_address

import pytest
from msgspec.structs import replace

from cluster.blocking_calls import BlockingCallExecutor
from cluster.health.look_sockets import LookPlan, LookSockets
from cluster.lease.events import ForeignAnswer, LookResult, LookRound
from hafw.kernel.claims import marked_probe, probe_frame
from hafw.kernel.neighbours.asking import SegmentNetwork
from hafw.kernel.neighbours.budget import Share
from hafw.kernel.netns import entered
from tests.integration.cluster.health.test_upstream import FAR, FAR4, FAR6, NODE
from tests.integration.cluster.health.test_upstream import segment as segment
from tests.support.arp_budgets import endless_budget, simulated_budget
from tests.support.network import run
from tests.support.waiting import wait_for

VIPS = {FAR4: "192.0.2.254", FAR6: "2001:db8:1::fe"}
GROUP_MAC = bytes.fromhex("00005e000101")
NOTHING = LookResult(1, expects_neighbour=False)
pytestmark = [
    pytest.mark.integration,
    pytest.mark.parametrize("host", VIPS),
    pytest.mark.usefixtures("segment"),
    pytest.mark.quick,
]


class Gateway:
    """A look that goes on until it is closed."""

    def __init__(self, namespace, device, node_id, vip, budget=None):
        self.namespace = namespace
        network = SegmentNetwork(device, ("192.0.2.1/24", "2001:db8:1::1/64"))
        self.plan = LookPlan(1, "lan", network, (ip_address(vip).packed,), GROUP_MAC)
        self.sockets = LookSockets(node_id, BlockingCallExecutor(), budget or endless_budget())
        self.close = self.sockets.close

    def look(self, *, competes=True):
        """Run a round. Late answers count in the next one."""
        with entered(self.namespace):
            self.sockets.begin(LookRound(1, ("lan",), 1, competes, True), [self.plan], 0)
        return next(self.sockets.finished(1))


def test_the_router_and_the_vip_are_found_but_not_the_nodes_own_address(host):
    run("ip", "-n", NODE, "address", "add", VIPS[host], "dev", "lo")
    with closing(Gateway(NODE, "lan0", 1, VIPS[host])) as gateway:
        assert gateway.look() == NOTHING
        run("ip", "-n", NODE, "route", "add", "default", "via", host)
        wait_for("the router answers", lambda: gateway.look() == LookResult(1, neighbour=True), 10)
        run("ip", "-n", FAR, "address", "add", VIPS[host], "dev", "far0", "nodad")
        wait_for("the VIP answers", lambda: gateway.look().foreign, 10)


def test_only_an_answer_from_the_groups_mac_is_certainly_a_gateways(host):
    vip = VIPS[host]
    run("ip", "-n", FAR, "address", "add", vip, "dev", "far0", "nodad")

    def answers_from(mac, *, own_mac=False):
        def answers():
            result = gateway.look()
            return (result.vip or result.foreign) and (result.vip, result.foreign)

        run("ip", "-n", FAR, "link", "set", "far0", "address", mac)
        with closing(Gateway(NODE, "lan0", 1, vip)) as gateway:
            gateway.plan = replace(gateway.plan, own_mac=own_mac)
            return wait_for("the VIP answers", answers, 10)

    assert answers_from(GROUP_MAC.hex(":")) == (vip, ())
    for mac, own_mac, may_be_gateway in (
        ("02:00:00:00:01:01", False, False),
        ("02:00:00:00:01:01", True, True),
        ("00:00:5e:00:01:02", False, True),
    ):
        answer = ForeignAnswer("lan", vip, mac, may_be_gateway)
        assert answers_from(mac, own_mac=own_mac) == ("", (answer,))


def test_a_round_without_a_request_says_so(host):
    with closing(Gateway(NODE, "lan0", 1, VIPS[host])) as gateway:
        run("ip", "-n", NODE, "link", "set", "lan0", "down")
        assert gateway.look().unsent
        run("ip", "-n", NODE, "link", "del", "lan0")
        assert gateway.look().unsent


def test_a_host_in_the_neighbour_table_is_asked(host):
    run("ip", "-n", NODE, "neighbour", "add", host, "lladdr", "02:00:00:00:00:07", "dev", "lan0")
    with closing(Gateway(NODE, "lan0", 1, VIPS[host])) as gateway:
        wait_for("the host answers", lambda: gateway.look().neighbour, 10)


def test_only_a_better_rank_is_a_rival_and_only_a_host_is_a_neighbour(host):
    with ExitStack() as opened:
        first = opened.enter_context(closing(Gateway(NODE, "lan0", 1, VIPS[host])))
        second = opened.enter_context(closing(Gateway(FAR, "far0", 2, VIPS[host])))
        for _ in range(3):
            assert first.look(competes=False) == NOTHING
            assert second.look() == NOTHING
        wait_for("the rival is seen", lambda: first.look() == NOTHING and second.look().rival, 10)

        [port] = second.sockets._looks[1].ports.values()
        request = probe_frame(port.mac, ip_address(VIPS[host]))
        if host == FAR4:
            port.send(request)  # It has no sender's address yet.
            request = request[:28] + ip_address(host).packed + request[32:]
        for length in range(14, 38):
            port.send(request[:length])
        assert first.look() == NOTHING
        for _ in range(1000):
            port.send(request)
        wait_for("the host's request is seen", lambda: first.look().neighbour, 10)
        wait_for("the requests are forgotten", lambda: first.look() == NOTHING, 10)


def spent_budget():
    budget = simulated_budget(lambda: 0)
    assert budget.take(Share.TAKEOVER, Share.TAKEOVER)
    return budget


def test_without_budget_a_rival_still_stands_back_and_no_pass_ends(host):
    with (
        closing(Gateway(NODE, "lan0", 1, VIPS[host], spent_budget())) as first,
        closing(Gateway(FAR, "far0", 2, VIPS[host])) as second,
    ):
        wait_for("the rival is seen", lambda: not first.look().rival and second.look().rival, 10)
        assert first.look().ends_pass == (host == FAR6)


def test_a_worse_rank_without_copies_is_a_rival(host):
    """A gateway of 0.12.0 would not hear this one in the rounds without ARP."""
    with (
        closing(Gateway(NODE, "lan0", 1, VIPS[FAR4], spent_budget())) as first,
        closing(Gateway(FAR, "far0", 2, VIPS[host])) as second,
    ):
        second.look()
        assert not first.look().rival
        [port] = second.sockets._looks[1].ports.values()
        port.send(marked_probe(port.mac, ip_address(VIPS[FAR4]), 3 << 24))
        wait_for("the rival is seen", lambda: first.look().rival, 10)
