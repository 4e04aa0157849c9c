"""Test a host that replies to the MAC from which a connection came, as some load balancers do."""

from contextlib import ExitStack

import pytest

from tests.support.commands import well
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.site import Connections

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.timeout(300)]
SECOND_GROUP = """\
  second:
    index: 2
    vrid: 2
    order: [gw1, gw2]
    vips:
      lan: [192.0.2.253, "2001:db8:1::fd"]
      wan: [198.51.100.253, "2001:db8:2::fd"]
lease: {heartbeat_ms: 100, lease_ms: 1000}
"""
WITHOUT_NAT = "zones: {lan: [lan], wan: [wan]}\nrules: [{from: lan, to: any, action: accept}]"
LAST_HOP = """
table netdev last_hop {
  map macs { typeof tcp sport : ether saddr; flags dynamic; size 64; }
  chain in {
    type filter hook ingress device wan0 priority 0
    tcp flags syn add @macs { tcp sport : ether saddr }
  }
  chain out {
    type filter hook egress device wan0 priority 0
    ether daddr set tcp dport map @macs
  }
}
"""
ROUTES = {
    "client": "ip route replace default via 192.0.2.253; "
    "ip -6 route flush exact ::/0; "
    "ip route add default via 2001:db8:1::fd",
    "server": "ip route replace 192.0.2.0/24 via 198.51.100.253; "
    "ip route replace 2001:db8:1::/64 via 2001:db8:2::fd",
}


def test_its_connections_follow_their_own_group_and_survive_a_power_cut(lab_alone, tmp_path):
    with own_lab(tmp_path, SECOND_GROUP, WITHOUT_NAT) as lab, ExitStack() as stack:
        for group in ("main", "second"):
            well("group", "move", group, "gw1", "--yes", "--wait", "30")
        for host, script in ROUTES.items():
            on(host, script)
        on("server", f"nft '{LAST_HOP}'")
        connections = Connections(stack)
        connections.connect("IPv4", "client", "server", "198.51.100.10")
        connections.connect("IPv6", "client", "server", "2001:db8:2::10")
        connections.speak(15)
        assert on("server", "nft list map netdev last_hop macs").count("00:00:5e:00:01:02") == 2

        well("group", "move", "second", "gw2", "--yes", "--wait", "30")
        connections.speak(15)
        lab.wait_ready(30)
        lab.silence("gw2")
        lab.power_off("gw2")
        connections.speak(20)
