"""Test from which address a gateway asks a neighbour, and when it may send an ARP probe."""

from ipaddress import ip_address

import pytest

from hafw.base.frames import mac_octets
from hafw.features.selftest.ports import SLOW_ROUND_S, PortTest
from hafw.features.selftest.wire import HostsHeard
from hafw.kernel.claims import AddressClaim, parse_claim
from hafw.kernel.neighbours.asking import (
    QUIET_S,
    GroupSender,
    NeighbourAsker,
    ProbeSchedule,
    SegmentNetwork,
)
from tests.support.node_facts import CONFIG

MAC = "02:00:00:00:00:01"
ROUTER = ip_address("198.51.100.100")
NETWORK = SegmentNetwork("wan0", ("10.0.255.1/24", "192.0.2.1/24", "2001:db8:2::1/64"))


@pytest.mark.parametrize(
    ("host", "sender"),
    [
        ("192.0.2.7", "192.0.2.1"),
        ("198.51.100.7", "10.0.255.1"),
        ("2001:db8:2::7", "2001:db8:2::1"),
        ("2001:db8:3::7", "fe80::ff:fe00:1"),
    ],
)
def test_a_host_is_asked_from_an_own_address(host, sender):
    [frame] = NeighbourAsker(NETWORK).requests(MAC, [], [ip_address(host)], now=0)
    assert parse_claim(frame) == AddressClaim(ip_address(sender), MAC)


def test_the_holder_asks_from_the_nearest_vip_and_updates_a_router_with_all():
    addresses = [ip_address(vip) for vip in ("203.0.113.1", "198.51.100.254", "2001:db8:2::fe")]
    vips = tuple(address.packed for address in addresses)
    sender = GroupSender(1, NETWORK, "hv1-wan", mac_octets(MAC), vips, vips, own_mac=False)
    claims = [AddressClaim(address, MAC) for address in addresses]
    assert parse_claim(sender.request(ROUTER)) == claims[1]
    assert list(map(parse_claim, sender.updates(ROUTER))) == claims[:2]
    assert sender.updates(addresses[0]) == []


def test_lost_frames_restart_the_listening():
    schedule = ProbeSchedule(now=0)
    assert not schedule.take_turn(ROUTER, now=0)
    schedule.on_frames_lost(now=2)
    assert not schedule.take_turn(ROUTER, now=1 + QUIET_S)
    assert schedule.take_turn(ROUTER, now=2 + QUIET_S)


def test_a_peers_answer_allows_probes_for_one_round():
    test = PortTest(CONFIG, "gw1", lambda: 7, lambda _: [ROUTER])
    test.tick(["wan"], ["wan"], now=0)
    test.on_report(HostsHeard(7, (ROUTER.packed,)))
    rounds = [test.tick(["wan"], ["wan"], now=count * SLOW_ROUND_S) for count in (1, 2)]
    assert [effect.answering for [effect] in rounds] == [(ROUTER,), ()]
