"""Test that a gateway notices the packets whose path a failover would break."""

import asyncio
import socket
import subprocess
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from hafw.base.conditions import paths
from hafw.features.network import sightings
from hafw.features.network.forwarded_links import ForwardedLinkMonitor
from hafw.kernel.device_list import mac_of
from hafw.kernel.netns import entered
from hafw.policy.compiler.names import SIGHTING_S
from hafw.runtime.component import LeasedPolled
from hafw.status.facts import PeerReportFacts
from hafw.status.host import read_underlay
from hafw.status.report import LinkEnds, NodeReport
from tests.support.network import ip, run
from tests.support.node_facts import CONFIG, leased
from tests.support.policy_namespaces import (
    CLIENT,
    SERVER,
    VIRTUAL_MAC,
    datagram,
    send_frame,
    tcp_segment,
)
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.usefixtures("afresh"),
    pytest.mark.parametrize("family", [4, 6]),
]
SYN, ACK = 0x02, 0x10
OWN_WAN = {4: "198.51.100.1", 6: "2001:db8:2::1"}
BACKUP_LAN = {4: "192.0.2.2", 6: "2001:db8:1::2"}
POLICY = """
zones: {lan: [lan], wan: [wan]}
nat: {masquerade: [{from: lan, to: wan}]}
rules: [{from: lan, to: wan, action: accept}]
"""


@pytest.fixture
def warnings(site, monkeypatch):
    """Yield a function that calls `send` before each of three polls, and returns the warnings."""
    assert site.apply(POLICY).ok
    clock = count(step=SIGHTING_S)
    monkeypatch.setattr(sightings, "time", SimpleNamespace(monotonic=lambda: next(clock)))

    def poll(send, status=None):
        for _ in range(sightings.SIGHTINGS_MIN):
            send()
            with entered(site.gateway):
                monitor.on_event(LeasedPolled(status))
        return monitor.conditions()

    with closing(sightings.SightingMonitor(CONFIG, "gw1")) as monitor:
        yield poll


def send(space, family, ends, ports, to=VIRTUAL_MAC):
    send_frame(
        space, family, *ends, socket.IPPROTO_UDP, datagram(family, *ends, *ports, b"hi"), to
    )


def exchange(site, family, ports):
    """Establish a masqueraded UDP flow from the client to the server."""
    client = site.socket(site.client, family, socket.SOCK_DGRAM, CLIENT[family], ports[0])
    server = site.socket(site.server, family, socket.SOCK_DGRAM, SERVER[family], ports[1])
    client.sendto(b"hi", (SERVER[family], ports[1]))
    server.sendto(*server.recvfrom(9))
    assert client.recv(9) == b"hi"


def test_only_established_flows_to_the_own_mac_are_reported(site, family, warnings):
    ends = CLIENT[family], SERVER[family]
    with entered(site.gateway):
        own = bytes.fromhex(str(mac_of("lan0")).replace(":", ""))
    site.nft("flush set inet hafw_policy own_mac_senders")
    exchange(site, family, (4000, 4001))
    assert warnings(lambda: send(site.client, family, ends, (4000, 4001))) == []
    assert warnings(lambda: send(site.client, family, ends, (4002, 4003), own)) == []
    found = warnings(lambda: send(site.client, family, ends, (4000, 4001), own))
    assert found == [paths.SENT_TO_OWN_MAC(segment="lan", mac="02:00:00:00:00:01")]
    site.nft("flush set inet hafw_policy own_mac_senders")


def test_replies_that_a_backup_drops_are_reported(site, family, warnings):
    with entered(site.gateway):
        own = bytes.fromhex(str(mac_of("lan0")).replace(":", ""))
    ends = CLIENT[family], SERVER[family]

    def answer(flags):
        segment = tcp_segment(family, *ends, 443, 4010, flags)
        return lambda: send_frame(site.client, family, *ends, socket.IPPROTO_TCP, segment, own)

    site.nft("flush set inet hafw_policy lost_replies")
    assert warnings(answer(SYN)) == []
    assert warnings(answer(SYN | ACK), leased("gw1", active=True)) == []
    found = warnings(answer(SYN | ACK), leased("gw1", active=False))
    assert found == [paths.REPLIES_DROPPED(segment="lan", mac="02:00:00:00:00:01", family=family)]
    site.nft("flush set inet hafw_policy lost_replies")


def test_a_more_specific_route_through_another_interface_is_reported(site, family, warnings):
    def connect():
        send(site.client, family, (CLIENT[family], SERVER[family]), (4004, 4005))

    assert warnings(connect) == []
    ip(site.gateway, "link add other0 up type veth peer name other1")
    try:
        ip(site.gateway, f"route add {SERVER[family]} dev other0")
        assert warnings(connect) == [paths.MISROUTED()]
    finally:
        ip(site.gateway, "link del other0")


def forwarded_links(site, *tunnels, active=True):
    reports = [PeerReportFacts(NodeReport("gw2", "gateway", tunnels=[*tunnels]), 0.0)]
    monitor = ForwardedLinkMonitor(CONFIG, "gw1", lambda: reports)
    monitor.on_event(LeasedPolled(leased("gw1", active=active)))
    with entered(site.gateway):
        asyncio.run(monitor.reconcile())
    return [found.fields["link"] for found in monitor.conditions()]


def test_the_active_gateway_finds_its_peers_tunnels(site, family):
    assert site.apply(POLICY).ok
    vxlan = LinkEnds("sync0", BACKUP_LAN[family], 4790, SERVER[family], 4790)
    wireguard = LinkEnds("sync1", CLIENT[family], 51820, SERVER[family], 51821)
    inbound = SERVER[family], BACKUP_LAN[family]
    send(site.server, family, inbound, (50123, 161))
    exchange(site, family, (4006, 123))
    assert forwarded_links(site, vxlan, wireguard) == []
    exchange(site, family, (51820, 51821))
    send(site.server, family, inbound, (50123, 4790))
    assert forwarded_links(site, vxlan, wireguard) == ["sync0", "sync1"]
    assert forwarded_links(site, vxlan, wireguard, active=False) == []


def test_tunnels_and_stacked_interfaces_are_followed_to_their_port(site, family):
    ip(site.gateway, f"link add sync0 type vxlan id 1 remote {SERVER[family]} dstport 4789")
    ip(site.gateway, "link add sync1 link lan0 type macvlan")
    with entered(site.gateway):
        underlay, tunnels = read_underlay(CONFIG.nodes["gw1"])
    ip(site.gateway, "link del sync0")
    ip(site.gateway, "link del sync1")
    assert underlay == {"sync0": "wan0", "sync1": "lan0"}
    assert tunnels == [LinkEnds("sync0", OWN_WAN[family], 4789, SERVER[family], 4789)]


def test_the_ends_of_a_wireguard_link_are_read(site, family):
    endpoint = f"{SERVER[4]}:51821" if family == 4 else f"[{SERVER[6]}]:51821"
    with entered(site.gateway), subprocess.Popen(["wireguard-go", "-f", "sync0"]) as tunnel:
        try:
            wait_for("the tunnel listens", Path("/run/wireguard/sync0.sock").exists)
            run("wg", "set", "sync0", "listen-port", "51820", "peer", "C" * 42 + "A=")
            run("wg", "set", "sync0", "peer", "B" * 42 + "A=", "endpoint", endpoint)
            underlay, tunnels = read_underlay(CONFIG.nodes["gw1"])
        finally:
            tunnel.terminate()
    assert underlay == {"sync0": "wan0"}
    assert tunnels == [LinkEnds("sync0", OWN_WAN[family], 51820, SERVER[family], 51821)]
