"""What `test_vrf` runs in its machine: a running cluster moves into a VRF, as the manual says.

Without VRFs in the kernel, run `tests/world -m tests.vm.vrf_story --without-vrf`. That shows that
`vrf: true` changes nothing for interfaces outside a VRF.
"""

import json
import socket
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from hafw.kernel.netns import entered
from hafw.lab.files import pickup
from hafw.status.client import collect_status
from hafw.status.verdict import find_problems
from tests.support.commands import hafwctl, well
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.probed_lab import ProbedLab, planted
from tests.support.waiting import wait_for

MORE = """
    balance: syn-owner
    weights: {gw1: 0}
    handoff_packets: 20
    own_next_hop: [lan]
    proxy_arp: [{address: 198.51.100.60, segment: lan, answer_on: wan}]
lease: {heartbeat_ms: 250, lease_ms: 1000}
sync: {beacon_ms: 500}
damping: {losses: 0}
self_test: {enabled: true}
metrics: {listen: [lan]}
vrf: true
"""
POLICY = """
zones: {lan: [lan], wan: [wan]}
rules:
  - {from: lan, to: [wan, self], action: accept}
  - {from: wan, to: lan, destination: [198.51.100.60], action: accept}
nat:
  masquerade: [{from: lan, to: wan}]
  dnat:
    - {on: wan, protocol: tcp, ports: [30000-65535], to: [192.0.2.20, "2001:db8:1::20"]}
"""
FAMILIES = [
    ("192.0.2.", "198.51.100.", "254", "198.18.0.1"),
    ("2001:db8:1::", "2001:db8:2::", "fe", "2001:db8:99::1"),
]
"""The prefixes of LAN and WAN, the end of the VIPs, and an address behind the default route."""
INTO_VRF = """
ip link add blue up type vrf table 10
sysctl -qw net.ipv6.conf.all.keep_addr_on_down=1
ip link set lan0 master blue
ip link set wan0 master blue
ip route add blackhole default
ip -6 route add blackhole default
"""
"""The main table drops everything, so whatever ignores the VRF fails."""
WAIT_S = 120
PAST = {"repaired", "link_flapping", "lease_too_short", "taken_unsynced"}


class VrfSite(ProbedLab):
    """The lab, and the connections that must survive everything."""

    def __init__(self, lab, stack, *, has_vrf):
        super().__init__(lab, stack)
        self.has_vrf = has_vrf
        self.table = "table 10" if has_vrf else ""

    def new_problems(self):
        tables = collect_status(self.lab.config, "gw1", self.lab.paths("gw1"))
        return [row for row in find_problems(tables) if row["code"] not in PAST]

    def recover(self, after):
        def is_healthy():
            return all(map(self.passes, self.lab.gateways)) and not self.new_problems()

        self.lab.wait_ready(WAIT_S)
        wait_for(lambda: f"healthy after {after}: {self.new_problems()}", is_healthy, WAIT_S)
        self.speak(WAIT_S)
        print(f"{after}: healthy, and all connections carry data")

    def move_to(self, node):
        if self.holder() != node:
            self.move(node, wait_s=60)

    def default_routes(self, verb, table):
        return "\n".join(
            f"ip route {verb} {everything} via {wan}10 {table}"
            for everything, (_, wan, *_) in zip(("0.0.0.0/0", "::/0"), FAMILIES, strict=True)
        )

    def open_connections(self, name):
        for lan, wan, vip, far in FAMILIES:
            assert self.connect(f"{name} to {far}", "client", "server", far) == wan + vip
            inner = f"{name} to {lan}20"
            self.connect(inner, "server", "client", f"{lan}20", dialled=wan + vip)

    def can_connect(self, caller, called, address):
        """Return True if a host reaches a listener. On a gateway, a socket is in the VRF."""
        with ExitStack() as stack:
            ends = []
            for host in (caller, called):
                with entered(f"hafw-{host}"):
                    end = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
                if self.has_vrf and host in self.lab.gateways:
                    end.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"blue")
                ends.append(stack.enter_context(end))
            ends[1].bind((address, 7000))
            ends[1].listen()
            ends[0].settimeout(4)
            return ends[0].connect_ex((address, 7000)) == 0


def enter_the_vrf(site):
    """Move each gateway's segments while it is the BACKUP."""
    for node, other in (("gw2", "gw1"), ("gw1", "gw2")):
        site.move_to(other)
        if site.has_vrf:
            on(node, site.default_routes("del", "") + INTO_VRF)
            on(node, site.default_routes("add", site.table))
            wait_for(
                f"{node} has its group interfaces in the VRF",
                lambda node=node: on(node, "ip -o link show up vrf blue").count("hv1-") == 2,
                WAIT_S,
            )
        wait_for(f"{node} passes its self-test", partial(site.passes, node), WAIT_S)
    site.move_to("gw1")
    site.recover("entering the VRF")


def check_the_policy(site):
    site.open_connections("in the VRF")
    for lan, wan, vip, far in FAMILIES:
        on("server", f"ip route replace {lan}10 via {wan}{vip}")
        assert not site.can_connect("server", "client", f"{lan}10")
        assert not site.can_connect("server", "gw1", f"{wan}1")
        for own in (f"{lan}{vip}", f"{lan}1"):
            assert site.can_connect("client", "gw1", own)
        assert site.can_connect("client", "gw2", f"{lan}2")
        assert site.can_connect("gw1", "gw1", f"{lan}1")
        host = f"[{far}]" if ":" in far else far
        traced = well("trace", "--node", "gw1", "--json", f"tcp {lan}10 {host}:443")
        assert wan + vip in traced, traced
    assert site.can_connect("server", "client", "198.51.100.60")
    with entered("hafw-client"):
        scraper = socket.create_connection(("192.0.2.1", site.lab.config.metrics.port), WAIT_S)
    with scraper:
        scraper.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        assert b" 200 " in scraper.recv(64)
    print("the policy, NAT, local services, proxy ARP, trace and metrics work")


def check_the_hand_off(site):
    def forwarded_by_gw2():
        site.speak(WAIT_S)
        listed = on("gw2", "conntrack -L -p tcp -d 198.18.0.1 -o extended")
        marks = [int(word[5:]) for word in listed.split() if word.startswith("mark=")]
        return any(mark >> 22 & 0x3F == 2 for mark in marks)

    wait_for("gw2 owns a flow", forwarded_by_gw2, WAIT_S)
    site.recover("a hand-off")


def check_failovers(site):
    with planted("gw1", *(site.default_routes(verb, site.table) for verb in ("del", "add"))):
        wait_for("gw2 takes over", lambda: site.holder() == "gw2", WAIT_S)
        site.speak(WAIT_S)
    site.recover("a lost default route")
    # gw1 boots without links, and so needs a snapshot over a segment.
    site.lab.power_off("gw1")
    site.lab.silence("gw1", devices=["sync0", "sync1"])
    site.lab.start("gw1")
    wait_for("gw1 is synced", lambda: is_synced(site.lab, "gw1"), WAIT_S)
    site.lab.heal("gw1")
    site.recover("a snapshot over a segment")
    site.lab.silence("gw2")
    site.lab.power_off("gw2")
    site.speak(WAIT_S)
    site.open_connections("after a power cut")
    print("a power cut: all connections carry data")


def is_synced(lab, node):
    rows = json.loads(hafwctl("status", "--node", node, "--json").stdout or "{}").get("sync", [])
    return any(row["node"] == node and row["synced"] for row in rows)


def tell(site):
    on("client", "ip address add 198.51.100.60 dev lo")
    for *_, far in FAMILIES:
        on("server", f"ip address add {far} dev lo")
    for node in site.lab.gateways:
        on(node, site.default_routes("add", ""))
    site.recover("the start")
    site.open_connections("before the VRF")
    enter_the_vrf(site)
    check_the_policy(site)
    check_the_hand_off(site)
    check_failovers(site)


if __name__ == "__main__":
    with (
        pickup(allowed=False),
        tempfile.TemporaryDirectory() as directory,
        own_lab(Path(directory), MORE, POLICY) as made,
        ExitStack() as connections,
    ):
        tell(VrfSite(made, connections, has_vrf="--without-vrf" not in sys.argv))
