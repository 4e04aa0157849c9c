"""Test the fast path on gateways with one interface for two routed segments and the link."""

from contextlib import ExitStack

import pytest

from tests.integration.sync.fastpath.test_fast_path_lab import holder_and_backup, wait_until_fast
from tests.integration.sync.handoff.test_handoff import TCP, UDP, Flow
from tests.support.commands import well
from tests.support.network import on
from tests.support.own_lab import READY_S, own_lab

pytestmark = [pytest.mark.integration, pytest.mark.gate("daemons")]
VIP = "203.0.113.1"
GATEWAY = """
  gwN:
    id: N
    segments:
      lan: {device: eth0, addresses: [10.1.N.10/24, "2001:db8:a:N::10/64"]}
      wan:
        device: eth0
        addresses: [10.1.N.10/24, "2001:db8:a:N::10/64"]
        stands_for: [{address: 10.1.N.20, vip: 203.0.113.1}]
    links: {sync: {device: eth0, address: 10.1.N.10/24}}"""
CLUSTER = "name: lab\nnodes:" + "".join(GATEWAY.replace("N", number) for number in "12")
MORE = """\
  wit: {id: 9, role: witness, links: {sync: {device: eth0, address: 10.1.9.10/24}}}
routed:
  segments: {lan: {networks: [192.0.2.0/24, "2001:db8:1::/64"]}, wan: {}}
  links: [sync]
groups:
  main: {index: 1, order: [gw1, gw2], vips: {lan: [], wan: [203.0.113.1, "2001:db8:f::1"]}}
lease: {heartbeat_ms: 100, lease_ms: 1000}
fast_path: {enabled: true}"""
ROUTER_RULES = f"""
add table ip public
add chain ip public inward {{ type filter hook prerouting priority raw; }}
add chain ip public outward {{ type filter hook postrouting priority 0; }}
add rule ip public inward ip saddr {VIP} drop
add rule ip public inward ip daddr {VIP} ip daddr set 10.1.1.20
add rule ip public outward ip saddr {{ 10.1.1.20, 10.1.2.20 }} ip saddr set {VIP}
"""


def test_direct_and_relayed_packets_go_fast_and_get_the_stand_in_address(lab_alone, tmp_path):
    """The router always sends to gw1, and drops packets on which the VIP was not replaced."""
    with own_lab(tmp_path, MORE, cluster=CLUSTER) as lab, ExitStack() as stack:
        for segment in ("lan", "wan"):
            lab.routers.point(segment, ["gw1"])
        on("r-lan", f"echo '{ROUTER_RULES}' | nft -f -")
        on("r-lan", "ip route add 10.1.1.20 via 10.1.1.10; ip rule add to 10.1.1.20 pref 1")
        flows = [Flow(stack, version, protocol) for protocol in (TCP, UDP) for version in (4, 6)]
        assert flows[0].server.getpeername()[0] == VIP
        for _ in range(2):
            lab.wait_ready(READY_S)
            well("group", "move", "main", holder_and_backup(lab)[1], "--yes")
            wait_until_fast(lab, flows)
            for flow in flows[:2]:
                flow.talk(1 << 20)
