"""Test that a gateway drops stray packets of a group that it does not hold."""

import socket

import pytest

from hafw.base.flow import hafw_mark
from hafw.config.balance import dispatch_tag
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.policy.compiler.gate_marks import GATE_OPEN_MARK
from sync.handoff.programs import dispatch_address
from tests.support.network import inside, mac_of
from tests.support.policy_namespaces import (
    CLIENT,
    OWN_LAN,
    SERVER,
    VIP_LAN,
    datagram,
    ip_frame,
    silent,
)
from tests.support.waiting import wait_5s

pytestmark = pytest.mark.integration
POLICY = """
zones: {lan: [lan], wan: [wan]}
rules: [{from: any, to: any, action: accept}, {from: any, to: self, action: accept}]
"""
WATCHER = """table inet watcher {
    counter tracked {}
    chain mark_open { type filter hook prerouting priority -400; udp dport 10 meta mark set %d; }
    chain after_conntrack { type filter hook prerouting priority -199; udp dport 9 counter name tracked; }
}"""  # noqa: E501
WAYS = {
    "own_next_hop": lambda text: text.rstrip() + "\n    own_next_hop: [lan]\n",
    "tunnel": lambda text: (
        text.replace("device: lan0", "device: lan9")
        + 'devices: {vpn: {device: "lan0*", group: main}}\n'
    ),
}


@pytest.fixture(autouse=True)
def _clean(site):
    yield
    site.close_sockets()
    site.nft("flush ruleset")


def send(site, family, to, port, source_mac=b"\2\0\0\0\0\1"):
    """Send a datagram from the client to the gateway's own MAC."""
    mac = mac_of(site.gateway, "lan0")
    text = datagram(family, CLIENT[family], to, 9, port, b"hi")
    frame = ip_frame(family, CLIENT[family], to, 17, text)
    with entered(site.client), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw:
        raw.bind(("eth0", 0))
        raw.send(bytes.fromhex(mac.replace(":", "")) + source_mac + frame[12:])


@pytest.mark.parametrize("way", WAYS)
def test_a_shut_gate_drops_before_conntrack_all_but_the_nodes_own(
    site, way, tmp_path, monkeypatch
):
    cluster = tmp_path / "cluster.yaml"
    cluster.write_text(WAYS[way](site.cluster.read_text()))
    monkeypatch.setattr(site, "cluster", cluster)
    assert site.apply(POLICY).error == ""
    inside(site.gateway, "nft", WATCHER % GATE_OPEN_MARK)

    for family in (4, 6):
        send(site, family, SERVER[family], 9)
        send(site, family, VIP_LAN[family], 9)
    wait_5s("all are dropped", lambda: site.counter("held_elsewhere") == 4)
    assert site.counter("tracked", "watcher") == 0
    for family in (4, 6):
        for space, to, port in ((site.gateway, OWN_LAN, 9), (site.server, SERVER, 10)):
            listener = site.socket(space, family, socket.SOCK_DGRAM, to[family], port)
            send(site, family, to[family], port)
            assert listener.recv(9) == b"hi"


@pytest.mark.parametrize("family", [4, 6])
def test_only_a_flows_owner_forwards_what_comes_to_its_own_mac(site, family):
    assert site.apply(POLICY).error == ""
    for port, owner in ((11, 1), (12, 2)):
        listener = site.socket(site.server, family, socket.SOCK_DGRAM, SERVER[family], port)
        entry = f"-p udp -s {CLIENT[family]} -d {SERVER[family]} --sport 9 --dport {port}"
        entry += f" -t 60 -u SEEN_REPLY -m {hafw_mark(1, owner, owner)}"
        inside(site.gateway, "conntrack", "-I", *entry.split())
        send(site, family, SERVER[family], port)
        assert listener.recv(9) == b"hi" if owner == 1 else silent(listener)
    assert site.counter("other_way") == 1


@pytest.mark.parametrize("family", [4, 6])
def test_a_balanced_group_forwards_another_gateways_flow_only_if_it_was_dispatched(
    site, family, tmp_path, monkeypatch
):
    cluster = tmp_path / "cluster.yaml"
    cluster.write_text(site.cluster.read_text().rstrip() + "\n    balance: syn-owner\n")
    monkeypatch.setattr(site, "cluster", cluster)
    assert site.apply(POLICY).error == ""
    config = load_cluster(cluster)
    dispatched = dispatch_address(dispatch_tag(config, config.groups["main"]), 2, link=1)
    listener = site.socket(site.server, family, socket.SOCK_DGRAM, SERVER[family], 13)
    entry = f"-p udp -s {CLIENT[family]} -d {SERVER[family]} --sport 9 --dport 13"
    entry += f" -t 60 -u SEEN_REPLY -m {hafw_mark(1, 2, 2)}"
    inside(site.gateway, "conntrack", "-I", *entry.split())

    send(site, family, SERVER[family], 13)
    assert silent(listener)
    send(site, family, SERVER[family], 13, dispatched)
    listener.settimeout(5)
    assert listener.recv(9) == b"hi"
    assert site.counter("other_way") == 1
