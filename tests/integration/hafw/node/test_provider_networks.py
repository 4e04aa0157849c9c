"""Test link-local VIPs, proxy ARP, the virtual MAC as the source and a quiet segment in one lab.

The WAN's switch drops what the gateways forward from another MAC than the virtual one, and the
provider's router has the address fe80::1, which is a VIP on the other two segments. The host `pub`
is in the DMZ, with addresses of the WAN's networks. The tests build on each other.
"""

import json
import re
import socket
from contextlib import ExitStack
from functools import partial

import pytest

from hafw.kernel.netns import entered
from hafw.lab.config_files import default_config_file
from tests.support.network import namespaces, on
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]
VIRTUAL_MAC = "00:00:5e:00:01:01"
SERVER4, FAR6 = "198.51.100.10", "2001:db8:99::1"
PUBLIC4, PUBLIC6 = "198.51.100.50", "2001:db8:2::50"
DMZ = r'      dmz: {device: dmz0, addresses: [198.18.3.\1/24, "2001:db8:3::\1/64"]}\n'
MORE = f"""\
      dmz: [198.18.3.254, "fe80::1"]
    proxy_arp:
      - {{address: {PUBLIC4}, segment: dmz, answer_on: wan}}
      - {{address: "{PUBLIC6}", segment: dmz, answer_on: wan}}
      - {{address: {SERVER4}, segment: wan, answer_on: dmz}}
    send_from_virtual_mac: [wan]
quiet_segments: [wan]
lease: {{heartbeat_ms: 100, lease_ms: 1000}}
damping: {{losses: 0}}
"""
POLICY = """
zones: {lan: [lan], wan: [wan], dmz: [dmz]}
rules:
  - {from: [lan, dmz], to: any, action: accept}
  - {from: wan, to: dmz, action: accept}
  - {from: dmz, to: self, services: [ping], action: accept}
nat:
  masquerade: [{from: lan, to: wan}]
"""
GUARD = f"""
table bridge provider {{
  counter chatter {{}}
  counter gw1 {{}}
  counter gw2 {{}}
  chain ports {{
    type filter hook prerouting priority 0
    iifname != {{gw1-wan0, gw2-wan0}} accept
    udp dport {{7410, 7411}} counter name chatter
    arp saddr ip {PUBLIC4} counter name iifname map {{gw1-wan0: gw1, gw2-wan0: gw2}}
    icmpv6 type nd-neighbor-advert @th,176,16 0x50 \
      counter name iifname map {{gw1-wan0: gw1, gw2-wan0: gw2}}
    ether saddr {VIRTUAL_MAC} ip saddr {{198.51.100.1, 198.51.100.2}} drop
    ether saddr {VIRTUAL_MAC} accept
    ip saddr != {{198.51.100.1, 198.51.100.2}} drop
    ip6 saddr != {{2001:db8:2::1, 2001:db8:2::2, fe80::/10}} drop
  }}
}}
"""
HOSTS = {
    "sw": """
        ip link add pub-eth0 up master dmz type veth peer eth0 netns hafw-pub
        ip link set dmz type bridge mcast_snooping 0""",
    "pub": f"""
        ip link set eth0 up
        ip address add {PUBLIC4}/24 dev eth0
        ip address add 198.18.3.10/24 dev eth0
        ip route add default via {SERVER4}
        ip address add {PUBLIC6}/128 dev eth0 nodad
        ip route add default via fe80::1 dev eth0""",
    "client": "ip -6 route replace default via fe80::1 dev lan0",
    "server": f"""
        ip address add fe80::1/64 dev wan0 nodad
        ip address add {FAR6}/128 dev lo
        ip route add 198.18.3.0/24 via 198.51.100.254""",
    "gw1": "ip -6 route replace default via fe80::1 dev wan0",
    "gw2": "ip -6 route replace default via fe80::1 dev wan0",
}


def answers(host, address, options=""):
    return "yes" in on(host, f"ping -qc1 -W1 {options} {address} >/dev/null && echo yes || true")


def counted(name):
    listed = json.loads(on("sw", f"nft -j list counter bridge provider {name}"))
    return listed["nftables"][1]["counter"]["packets"]


class PublicSite(Site):
    """The running lab and the TCP connections through it."""

    def swap(self):
        target = self.backup()
        self.move(target, wait_s=30)
        wait_for(f"{target} is ACTIVE", lambda: self.holders() == [target])

    def all_goes_on(self):
        """Use the connections, with the neighbours that the hosts know and then with none."""
        self.speak(15)
        active, backup = self.active(), self.backup()
        before = counted(active), counted(backup)
        for host in ("client", "server", "pub"):
            on(host, "ip neigh flush all")
        self.speak(15)
        assert counted(active) >= before[0] + 2
        assert counted(backup) == before[1]
        assert counted("chatter") == 0


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("", id="standby"),
        pytest.param(
            "    balance: syn-owner\n    handoff_packets: 1\n",
            id="balance",
            marks=pytest.mark.long,
        ),
    ],
)
def site(request, lab_alone, tmp_path_factory):
    text = default_config_file().read_text().replace("lan: [192", 'lan: ["fe80::1", 192')
    text = re.sub(r"    id: ([12])\n    segments:\n", rf"\g<0>{DMZ}", text)
    more = MORE.replace("    proxy_arp:", f"{request.param}    proxy_arp:")
    with ExitStack() as stack:
        lab = stack.enter_context(own_lab(tmp_path_factory.mktemp("provider"), more, POLICY, text))
        stack.enter_context(namespaces("hafw-pub"))
        for host, script in HOSTS.items():
            on(host, script)
        on("sw", "nft -f -", GUARD)
        yield PublicSite(lab, stack)


def test_all_works_at_first(site):
    site.wait_healthy()
    assert site.connect("NAT", "client", "server", SERVER4) == "198.51.100.254"
    assert site.connect("NAT, IPv6", "client", "server", FAR6) == "2001:db8:2::fe"
    assert site.connect("inwards", "server", "pub", PUBLIC4) == SERVER4
    assert site.connect("inwards, IPv6", "server", "pub", PUBLIC6, source=FAR6) == FAR6
    assert site.connect("outwards", "pub", "server", SERVER4) == PUBLIC4
    assert site.connect("outwards, IPv6", "pub", "server", FAR6) == PUBLIC6
    site.connect("routed", "server", "pub", "198.18.3.10")
    site.connect("from the LAN", "client", "pub", PUBLIC4)
    site.connect("from the LAN, IPv6", "client", "pub", PUBLIC6)
    if site.lab.config.groups["main"].is_balanced:
        counters = lambda: site.syncd(site.active()).counters  # noqa: E731
        wait_for("a hand-off", lambda: site.speak(15) or counters().get("handoff_made"))
    site.all_goes_on()


def test_a_proxied_address_belongs_to_the_zone_of_its_segment(site):
    for gateway in ("198.18.3.1", "198.18.3.2"):
        assert answers("pub", gateway, f"-I {PUBLIC4}")
    for source, to in ((PUBLIC4, "198.51.100.254"), (PUBLIC6, "2001:db8:2::fe")):
        family = socket.AF_INET6 if ":" in to else socket.AF_INET
        with entered("hafw-server"), socket.socket(family, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            sender.bind((source, 0))
            sender.sendto(b"", (to, 9))
    spoofed = partial(on, site.active(), "nft list counter inet hafw_policy spoofed")
    wait_for(spoofed, lambda: "packets 2 " in spoofed())


def test_a_host_confirms_a_proxied_neighbour_by_unicast(site):
    on("server", f"ip neigh change {PUBLIC6} dev wan0 lladdr {VIRTUAL_MAC} nud probe")
    state = wait_for(
        "the probe has ended",
        lambda: re.search("REACHABLE|FAILED", on("server", f"ip neigh show {PUBLIC6}")),
    )
    assert state[0] == "REACHABLE"


def test_a_planned_move(site):
    site.swap()
    site.all_goes_on()


def test_a_power_cut_and_a_move_back_after_the_boot(site):
    site.wait_healthy()
    lost = site.active()
    site.lab.silence(lost)
    site.lab.power_off(lost)
    site.all_goes_on()
    site.heal(60)
    site.swap()
    assert site.active() == lost
    site.all_goes_on()
    site.wait_healthy()


def test_a_pulled_cable_of_the_quiet_segment_and_a_move_back(site):
    lost = site.active()
    on("sw", f"ip link set {lost}-wan0 down")
    wait_for("the group has moved", lambda: site.holders() not in ([], [lost]))
    site.all_goes_on()
    on("sw", f"ip link set {lost}-wan0 up")
    site.wait_healthy()
    site.swap()
    site.all_goes_on()
