"""Packets that stray to a gateway whose gate is shut never reach connection tracking."""

import socket

import pytest

from hafw.policy.tables.judged_devices import GATE_OPEN_MARK
from tests.integration.policy_spaces import (
    CLIENT,
    OWN_LAN,
    SERVER,
    VIP_LAN,
    datagram,
    run,
    send_frame,
)
from tests.integration.waiting import wait_5s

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


@pytest.mark.parametrize("way", WAYS)
def test_a_shut_gate_drops_before_conntrack_all_but_the_nodes_own(
    site, way, tmp_path, monkeypatch
):
    cluster = tmp_path / "cluster.yaml"
    cluster.write_text(WAYS[way](site.cluster.read_text()))
    monkeypatch.setattr(site, "cluster", cluster)
    site.close_sockets()
    site.nft("flush ruleset")
    assert site.apply(POLICY).error == ""
    run("ip", "netns", "exec", site.gateway, "nft", WATCHER % GATE_OPEN_MARK)
    mac = run("ip", "netns", "exec", site.gateway, "cat", "/sys/class/net/lan0/address")

    def send(family, to, port):
        text = datagram(family, CLIENT[family], to, 9, port, b"hi")
        send_frame(
            site.client, family, CLIENT[family], to, 17, text, bytes.fromhex(mac.replace(":", ""))
        )

    for family in (4, 6):
        send(family, SERVER[family], 9)
        send(family, VIP_LAN[family], 9)
    wait_5s("all are dropped", lambda: site.counter("held_elsewhere") == 4)
    assert site.counter("tracked", "watcher") == 0
    for family in (4, 6):
        for space, to, port in ((site.gateway, OWN_LAN, 9), (site.server, SERVER, 10)):
            listener = site.socket(space, family, socket.SOCK_DGRAM, to[family], port)
            send(family, to[family], port)
            assert listener.recv(9) == b"hi"
