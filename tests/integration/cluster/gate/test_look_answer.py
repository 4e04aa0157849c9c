"""Test a holder's answer to a look in two gateways' kernels, behind cards with source pruning."""

import socket
import time
from contextlib import closing
from ipaddress import ip_address

import pytest
import structlog
from msgspec.structs import replace

from cluster.blocking_calls import BlockingCallExecutor
from cluster.gate.look_answer import LookAnswer
from cluster.gate.program import TCX_NEXT
from cluster.health.look_sockets import LookSockets, find_holder, plan_looks
from cluster.lease.events import LookRound
from hafw.base.errors import RefusedError
from hafw.base.frames import is_arp, mac_octets
from hafw.cli import run_alone
from hafw.config.attraction import group_interfaces
from hafw.config.load import parse_cluster
from hafw.features.network.node_setup import check_node, prepare_node
from hafw.features.network.segment_options import SegmentOptions
from hafw.kernel import bpf
from hafw.kernel.claims import HOLDER_RANK, NO_RANK, marked_probe, probe_frame
from hafw.kernel.device_list import mac_of
from hafw.kernel.neighbours.budget import Share
from tests.support.arp_budgets import endless_budget, simulated_budget
from tests.support.gate_env import (
    CONFIG_TEXT,
    GROUP,
    MAC,
    VIP4,
    VIP6,
    Renewal,
    Sniffer,
    built_net,
)
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("setup")]
VIPS = ip_address(VIP4), ip_address(VIP6)
ASKER = "02:00:00:00:00:07"
PRUNING = f"""table bridge cards {{
    chain out {{ type filter hook forward priority 0; oifname "gw*" ether saddr {MAC} drop; }}
}}"""


@pytest.fixture(scope="module")
def wires(tmp_path_factory):
    for net in built_net(tmp_path_factory):
        net.run("sw", "nft", PRUNING)
        yield net


@pytest.fixture
def net(wires, request):
    option = getattr(request, "param", "")
    wires.config = parse_cluster(wires.file, f"{CONFIG_TEXT}    {option}\n")
    with wires.prepared("gw1", "gw2"):
        with wires.inside("gw2"):
            options = SegmentOptions(wires.config, wires.paths("gw2"), structlog.get_logger())
            assert options.repair() == ""
        yield wires


def card(net, node):
    with net.inside(node):
        return mac_of("lan0")


def lan_plan(net, vip):
    plan = next(plan for plan in plan_looks(net.config, "gw1") if plan.segment == "lan")
    return replace(plan, vips=(vip.packed,))


def wait_for_rival(net, vip, budget=None):
    """Look from gw1, which has the better rank, and return the MAC of the gateway that answers."""

    def look():
        with net.inside("gw1"):
            sockets.begin(LookRound(GROUP, ("lan",), 1, True, False), [lan_plan(net, vip)], 0)
        result = next(sockets.finished(1))
        return result.rival and result.mac

    with closing(LookSockets(1, BlockingCallExecutor(), budget or endless_budget())) as sockets:
        return wait_for("the holder answers", look, 10)


@pytest.mark.parametrize(
    "net", ["", "own_mac: [lan]", "send_from_virtual_mac: [lan]"], indirect=True
)
def test_a_look_finds_the_holder_exactly_while_its_gate_is_open(net):
    plans = [lan_plan(net, vip) for vip in VIPS]
    with Renewal(net.paths("gw2"), ahead_ms=1900):
        for vip in VIPS:
            assert wait_for_rival(net, vip) == card(net, "gw2")
    with net.inside("gw1"):
        assert find_holder(plans, endless_budget()) is None
        with Renewal(net.paths("gw2"), announce=False):  # It is handing the group over.
            assert find_holder(plans, endless_budget()) is None


def test_a_look_without_budget_finds_the_holder_and_causes_no_arp(net):
    budget = simulated_budget(lambda: 0)
    assert budget.take(Share.TAKEOVER, Share.TAKEOVER)
    with Renewal(net.paths("gw2"), ahead_ms=1900), closing(Sniffer(net, "sw", "gw2")) as wire:
        assert wait_for_rival(net, VIPS[0], budget) == card(net, "gw2")
        assert not any(map(is_arp, wire.frames()))


def test_only_the_asker_gets_an_answer_and_the_stack_answers_too(net):
    asker = mac_octets(ASKER)
    holder = card(net, "gw2")
    with (
        Renewal(net.paths("gw2"), ahead_ms=1900),
        closing(Sniffer(net, "sw", "gw2")) as wire,
        net.inside("client"),
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sender,
    ):
        sender.bind(("eth0", 0))
        for vip in VIPS:
            sender.send(probe_frame(ASKER, vip))
            sender.send(marked_probe(ASKER, vip - 1, NO_RANK))
            sender.send(mac_octets(MAC) + marked_probe(ASKER, vip, HOLDER_RANK)[6:])
            sender.send(marked_probe(ASKER, vip, NO_RANK))
        frames = []

        def sent_from(mac):
            frames.extend(wire.frames())
            return [frame for frame in frames if frame.startswith(asker + mac_octets(mac))]

        wait_for("the stack answers three requests for each VIP", lambda: len(sent_from(MAC)) >= 6)
        answers = [asker + marked_probe(holder, vip, HOLDER_RANK)[6:] for vip in VIPS]
        assert sent_from(holder) == answers


def test_whole_and_truncated_requests_go_on_unchanged(net):
    interface = group_interfaces(net.config, "gw2")[0]
    with net.inside("gw2"), bpf.closing(LookAnswer(interface, 0, card(net, "gw2")).load()) as fd:
        for vip in interface.vips:
            request = marked_probe(ASKER, vip, NO_RANK) + bytes(4)
            # A test run refuses a frame without a whole IP header.
            for length in range(14 if vip.version == 4 else 54, len(request) + 1):
                result = bpf.run_program(fd, request[:length])
                assert (result.verdict, result.frame) == (TCX_NEXT, request[:length])


def test_the_answer_follows_the_cards_mac(net):
    net.ip("gw2", "link set lan0 address 02:00:00:00:00:22")
    with net.inside("gw2"):
        assert check_node(net.config, "gw2") == [
            "hv7-lan does not answer looks from the card's MAC"
        ]
        prepare_node(net.config, "gw2")
        assert check_node(net.config, "gw2") == []
    with Renewal(net.paths("gw2"), ahead_ms=1900):
        assert wait_for_rival(net, VIPS[0]) == "02:00:00:00:00:22"


def test_run_alone_is_refused_beside_a_holder_whose_announcements_are_pruned(net):
    with net.inside("gw1"):
        run_alone._listen(net.config, "gw1", 0.01)
        with (
            Renewal(net.paths("gw2"), ahead_ms=1900),
            pytest.raises(RefusedError, match="another gateway answers for group main on lan"),
        ):
            run_alone._listen(net.config, "gw1", 0.01)


LINE_MAC = "02:00:00:00:01:01"
WITH_LINE = CONFIG_TEXT.replace('      lan: [192.0.2.254, "2001:db8:1::fe"]\n', "") + (
    f"providers: {{isp: {{segment: lan, dhcp: true, mac: '{LINE_MAC}'}}}}\n"
)
"""The switch's only bridge is a provider's segment here."""


def test_a_look_finds_the_holder_on_a_line_and_shows_the_provider_one_mac(wires):
    wires.config = parse_cluster(wires.file, WITH_LINE)
    plans = plan_looks(wires.config, "gw1")

    def look(*, asks_lines):
        with wires.inside("gw1"):
            sockets.begin(LookRound(GROUP, ("wan",), 1, True, False, asks_lines), plans, 0)
        time.sleep(0.02)
        return next(sockets.finished(1))

    with (
        wires.prepared("gw1", "gw2"),
        closing(LookSockets(1, BlockingCallExecutor(), endless_budget())) as sockets,
        closing(Sniffer(wires, "sw", "client")) as provider,
    ):
        assert not look(asks_lines=True).rival
        with Renewal(wires.paths("gw2"), ahead_ms=1900):
            assert not look(asks_lines=False).rival
            wait_for("the holder answers", lambda: look(asks_lines=True).segment == "lan", 10)
            with wires.inside("gw1"):
                assert find_holder(plans, endless_budget()).is_line
        requests = [frame for frame in provider.frames() if frame[12:14] == b"\x08\x06"]
        assert {frame[6:12] for frame in requests} == {mac_octets(LINE_MAC)}
        assert len(requests) < 100, "the answers answer each other"
