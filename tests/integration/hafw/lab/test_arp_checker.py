"""Test the ARP checker against real gates, while requests wait in one gateway's kernel."""

import socket
import time
from contextlib import closing

import pytest

from hafw.kernel.nft.libnftables import Nftables
from hafw.lab.checkers.processes import ArpChecker
from hafw.lab.probes.loop import now_ns
from tests.support.gate_env import VIP4, Renewal, built_net
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.long]
SLOW_FRAME = b"\xff" * 6 + bytes.fromhex("020000000099 88b5") + bytes(46)
SLOW_FRAMES = 200
"""With the requests behind them, they fit into a macvlan's queue of 1,000 broadcasts."""
SLOW_RULES = "\n".join(
    [
        "add table netdev slow",
        "add chain netdev slow idle",
        'add chain netdev slow entry { type filter hook ingress device "slow0" priority 0; }',
        *["add rule netdev slow idle meta length 1 drop"] * 300,
        *["add rule netdev slow entry ether type 0x88b5 jump idle"] * 300,
    ]
)


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    yield from built_net(tmp_path_factory)


@pytest.fixture(scope="module")
def nodes(net):
    for node in ("gw1", "gw2"):
        net.ip("sw", f"link set {node} down")
        net.ip("sw", f"link set {node} name {node}-lan0 up")
    net.ip("gw2", "link add slow0 link lan0 up type macvlan")
    with net.inside("gw2"), Nftables() as nft:
        nft.text_cmd(SLOW_RULES, "slowing down broadcasts")
    with net.prepared("gw1", "gw2"):
        yield net


@pytest.fixture
def checker(nodes):
    with closing(ArpChecker(nodes.file, VIP4, nodes.namespace("sw"))) as checker:
        yield checker


def hold_up_broadcasts(nodes):
    """Occupy the kernel thread that passes gw2's broadcasts on, as a pause of its CPU would."""
    with nodes.inside("sw"), socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as port:
        port.bind(("gw2-lan0", 0))
        for _ in range(SLOW_FRAMES):
            port.send(SLOW_FRAME)


def wait_for_broadcasts(nodes):
    """Wait until gw2 answers ARP for its VIP, and so has worked through its queue."""
    nodes.forget_neighbours()
    wait_for("an answer of gw2", lambda: nodes.ping(VIP4))
    time.sleep(0.1)


def test_late_answers_of_the_successor_are_no_split_brain(nodes, checker):
    with Renewal(nodes.paths("gw1")):
        checker.take()
        hold_up_broadcasts(nodes)
        time.sleep(0.1)
        fault_ns = now_ns()
    with Renewal(nodes.paths("gw2")):
        wait_for_broadcasts(nodes)
        found = checker.verdict([], [fault_ns])
    assert found.clean, found
    assert sum(found.forwarded.values()) > found.injected + 10, "no request was answered twice"


@pytest.mark.parametrize("held_up", [False, True])
def test_two_open_gates_are_a_split_brain(nodes, checker, held_up):
    with Renewal(nodes.paths("gw2")):
        with Renewal(nodes.paths("gw1")):
            checker.take()
            if held_up:
                hold_up_broadcasts(nodes)
            time.sleep(1.5)
            fault_ns = now_ns()
        wait_for_broadcasts(nodes)
        found = checker.verdict([], [fault_ns])
    assert found.dual_ms > found.forwarded["gw1"] / 2 > 100
