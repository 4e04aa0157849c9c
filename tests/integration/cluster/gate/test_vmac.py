"""Test which gateway answers for a virtual MAC, and what switches and hosts learn from
announcements.
"""

import socket

import pytest

from cluster.gate.deadlines import GateReader
from hafw.features.network.node_setup import prepare_node
from hafw.kernel import uapi
from hafw.kernel.netlink import try_request, u32
from hafw.kernel.rtnetlink import link_header, link_info
from tests.support.gate_env import (
    GROUP,
    LINK_LOCAL,
    MAC,
    VIP4,
    VIP6,
    Renewal,
    Sniffer,
    announce_all,
    built_net,
    dropped,
)
from tests.support.waiting import wait_5s as wait_for

pytestmark = pytest.mark.integration
DEVICE = "hv7-lan"
WRONG_MAC = "02:00:00:00:0b:ad"


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    yield from built_net(tmp_path_factory)


@pytest.fixture
def both(net):
    """Yield the network with both gateways prepared and their gates closed."""
    with net.prepared("gw1", "gw2"):
        yield net


def test_only_the_open_gateway_answers_and_only_with_the_virtual_mac(both):
    with Renewal(both.paths("gw2")):
        assert both.ping(VIP4)
        assert both.ping(VIP6)
        assert both.port_of(MAC) == "gw2"
        for address in (VIP4, VIP6):
            assert MAC in both.neighbour(address)
    assert dropped(both.paths("gw1"))[0] > 0, "gw1 heard the questions and dropped them"


def test_nobody_answers_while_both_are_shut(both):
    """Without arp_ignore=1, a BACKUP would answer for the VIP from its physical interface."""
    sniffer = Sniffer(both, "client", "eth0")
    assert not both.ping(VIP4)
    assert not both.ping(VIP6)
    answers = [f for f in sniffer.frames() if f[12:14] == b"\x08\x06" and f[20:22] == b"\0\2"]
    assert answers == []
    sniffer.close()


@pytest.mark.parametrize("is_inherited", [False, True], ids=["created", "inherited"])
def test_the_gate_judges_a_broadcast_when_it_arrives(both, is_inherited):
    """A request that waited in the macvlan's queue could pass a gate that has opened since."""
    if is_inherited:
        with both.inside("gw1"):
            default = link_info("macvlan", u32(uapi.IFLA_MACVLAN_BC_CUTOFF, 1))
            body = link_header(socket.if_nametoindex(DEVICE)) + default
            assert try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWLINK, 0, body) == 0
            prepare_node(both.config, "gw1")
    with both.inside("client"):
        wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    gate = GateReader.open(both.paths("gw1"))
    frame = bytes.fromhex("ffffffffffff 020000000bad 0806") + bytes(46)
    late = 0
    with wire:
        for _ in range(200):
            before = gate.dropped(GROUP)[0]
            wire.sendto(frame, ("eth0", 0))
            late += gate.dropped(GROUP)[0] == before
    gate.close()
    assert late < 20, "only a busy CPU, which defers its softirqs, may delay a few"


def test_announcements_move_the_switch_to_the_new_gateway(both):
    with Renewal(both.paths("gw1")):
        assert both.ping(VIP4)
        assert both.port_of(MAC) == "gw1"
    assert both.port_of(MAC) == "gw1", "silence alone moves nothing"
    with Renewal(both.paths("gw2")):
        assert both.announce("gw2") == 16
        wait_for("the switch learns", lambda: both.port_of(MAC) == "gw2", 1.0)
        assert both.ping(VIP4)


def test_an_announcement_of_the_old_gateway_does_not_move_it_back(both):
    with Renewal(both.paths("gw2")):
        both.announce("gw2")
        wait_for("the switch learns", lambda: both.port_of(MAC) == "gw2", 1.0)
        assert both.announce("gw1") == 0
        assert both.port_of(MAC) == "gw2"


def _teach_wrong(net, address):
    net.ip("client", f"neigh replace {address} lladdr {WRONG_MAC} dev eth0 nud reachable")
    assert WRONG_MAC in net.neighbour(address)


@pytest.mark.parametrize("address", [VIP4, VIP6, LINK_LOCAL])
def test_announcements_correct_a_host_s_neighbour_entry(both, address):
    _teach_wrong(both, address)
    with Renewal(both.paths("gw1")):
        both.announce("gw1")
        wait_for("the host is corrected", lambda: MAC in both.neighbour(address), 1.0)
        if ":" in address:
            assert "router" in both.neighbour(address)


def test_an_announcer_outlives_its_device(both):
    with both.inside("gw1"), Renewal(both.paths("gw1")):
        announcer = both.announcer("gw1")
        assert announce_all(announcer) == 16
        both.ip("gw1", f"link del {DEVICE}")
        assert announce_all(announcer) == 8
        prepare_node(both.config, "gw1")
        assert announce_all(announcer) + announce_all(announcer) >= 24
        assert announce_all(announcer) == 16
        announcer.close()


def test_the_virtual_mac_devices_catch_no_traffic_of_the_node(both):
    """The node's own packets leave by the physical interface, with its own address and MAC."""
    for target in ("192.0.2.10", "2001:db8:1::10"):
        route = both.ip("gw1", f"route get {target}")
        assert " dev lan0 " in route
        assert VIP4 not in route
        assert f"src {VIP6}" not in route
    for family in ("-4", "-6"):
        routes = both.ip("gw1", f"{family} route show table all").splitlines()
        own = [line for line in routes if f"dev {DEVICE}" in line]
        for line in own:
            kind_or_prefix = line.split()[0]
            assert kind_or_prefix in {"local", "anycast", "multicast", "fe80::/64", VIP6}, line


def test_an_ipv6_vip_is_usable_at_once_and_never_chosen_as_source(both):
    text = both.ip("gw1", f"-6 addr show dev {DEVICE}")
    assert "tentative" not in text
    assert "dadfailed" not in text
    assert sorted(line.split()[1] for line in text.splitlines() if "inet6" in line) == [
        f"{VIP6}/128",
        f"{LINK_LOCAL}/64",
    ]
    assert "deprecated" in next(line for line in text.splitlines() if VIP6 in line)


def test_group_index_of_the_configuration_is_the_slot(both):
    assert both.config.groups["main"].index == GROUP
