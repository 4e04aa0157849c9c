"""Test a DHCP line, a PPPoE line and a segment as the uplinks of one gateway.

Pairs of veth stand for the lines' interfaces. Every provider has the far address, so the host that
receives a packet shows which uplink it took.
"""

import asyncio
import select
import socket
from contextlib import ExitStack, suppress
from ipaddress import IPv4Interface

import pytest
import structlog
from msgspec.structs import replace

from hafw.base.flow import OPEN_MARK
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.features.providers.line_sets import LineSets
from hafw.features.tunnels.dialled import DialledVips
from hafw.features.uplinks.line_state import LineState
from hafw.features.uplinks.routing import UplinkRouting
from hafw.kernel.netns import entered
from hafw.runtime.repair_log import RepairLog
from hafw.status.report import PeerEndpoint
from tests.support.nat_cases import Flows
from tests.support.network import inside, ip, spaces, wait_up
from tests.support.policy_namespaces import LAB, SILENCE_S

pytestmark = [pytest.mark.integration, pytest.mark.quick]
FAR, PORT = "198.18.7.1", 51820
CABLE, DSL, WAN = "100.64.1.2", "100.64.2.2", "198.51.100.254"
MORE = f"""
providers:
  cable: {{segment: coax, dhcp: true}}
  dsl: {{segment: modem, pppoe: {{user: office, password_file: /etc/hafw/dsl.secret}}}}
devices: {{vpn: {{device: wg0, group: main, vip_port: {PORT}}}}}
"""
POLICY = """
zones: {lan: [lan], wan: [wan, cable, dsl]}
services: {cable: {udp: 7001}, dsl: {udp: 7002}}
rules:
  - {from: lan, to: wan, action: accept}
  - {from: wan, to: self, services: wireguard, action: accept}
nat:
  masquerade: [{from: lan, to: wan}]
uplinks: {cable: {}, dsl: {}, wan: {via: 198.51.100.10}}
marks:
  - {from: lan, services: cable, uplink: {cable: 1, wan: 0}}
  - {from: lan, services: dsl, uplink: {dsl: 1, cable: 0}}
"""
LINES = {
    "cable": LineState("hp-cable", True, (IPv4Interface(f"{CABLE}/24"),)),
    "dsl": LineState("ppp-dsl", True, (IPv4Interface(f"{DSL}/24"),)),
}
CABLE_ROUTE = "default dev hp-cable proto 141 metric 100"


@pytest.fixture(scope="module")
def hosts(site):
    with spaces("cable", "dsl") as (cable, dsl):
        for space, line in zip((cable, dsl), LINES.values(), strict=True):
            device = line.interface
            ip(site.gateway, f"link add {device} up type veth peer name eth0 netns {space}")
            ip(site.gateway, f"address add {line.addresses[0]} dev {device}")
            ip(space, "link set eth0 up")
            ip(space, f"address add {line.addresses[0].ip - 1}/24 dev eth0")
            wait_up(site.gateway, device)
        ip(cable, "address add 100.64.1.9/24 dev eth0")
        for space in (cable, site.server):  # Only the PPP line works without a router.
            inside(space, "sysctl", "-qw", "net.ipv4.conf.eth0.arp_ignore=1")
        for space in (cable, dsl, site.server):
            ip(space, f"address add {FAR} dev lo")
        ip(site.gateway, "route add default dev ppp-dsl proto 141 metric 101")
        ports = "      coax: {device: wan1}\n      modem: {device: wan2}\n      wan: {"
        site.cluster = site.run_root / "cluster.yaml"
        text = (LAB / "cluster.yaml").read_text()
        site.cluster.write_text(text.replace("      wan: {", ports) + MORE)
        result = site.apply(POLICY)
        assert result.ok, result.error
        opened = f"iifname {{ hp-cable, ppp-dsl }} mark set {OPEN_MARK};"
        gate = f"type filter hook prerouting priority -500; {opened}"
        site.nft(f"table inet gate {{ chain opened {{ {gate} }}; }}")
        own = {"client": site.client, "gw": site.gateway}
        yield own | {"cable": cable, "dsl": dsl, "wan": site.server}


class Gateway:
    """hafwd's components for the uplinks and for one tunnel, and sockets around them."""

    def __init__(self, site, flows):
        self.site, self.flows = site, flows
        config = load_cluster(site.cluster)
        self.lines = dict(LINES)
        self.failing: dict[int, str] = {}
        self.routing = UplinkRouting(
            config.nodes["gw1"], lambda: None, RepairLog(), structlog.get_logger(),
            lambda: self.failing, lines=lambda: self.lines,
        )  # fmt: skip
        self.sets = LineSets(config, NodePaths("gw1"), lambda: self.lines)
        self.dialled = DialledVips(config, "gw1")
        ip(site.gateway, f"route replace {CABLE_ROUTE} via 100.64.1.1")
        inside(site.gateway, "conntrack", "-F")
        self.follow()
        with entered(site.gateway):
            self.dialled.write("vpn", [])

    def change(self, name, **values):
        self.lines[name] = replace(self.lines[name], **values)

    def follow(self, now=0):
        """Run the components once. Return the tunnels whose peers are to be contacted."""
        with entered(self.site.gateway):
            asyncio.run(self.routing.reconcile())
            asyncio.run(self.sets.reconcile())
            moved = self.dialled.follow_uplinks(self.routing.states(), now=now)
            return moved | self.dialled.follow_lines(self.lines)

    def socket(self, host, address="", port=0):
        return self.flows.socket(host, 4, socket.SOCK_DGRAM, address, port)

    def way(self, sender, port):
        """Send to the far address. Return the provider that gets the packet, and its source."""
        with ExitStack() as stack:
            ends = {}
            for name in ("cable", "dsl", "wan"):
                ends[name] = stack.enter_context(self.socket(name, FAR, port))
            with suppress(PermissionError):
                sender.sendto(b"?", (FAR, port))
            names = {end: name for name, end in ends.items()}
            for end in select.select(list(names), [], [], SILENCE_S)[0]:
                return names[end], end.recvfrom(1)[1][0]
        return None

    def table(self, device):
        routes = inside(self.site.gateway, "ip", "route", "show", "table", "all", "dev", device)
        return [line for line in routes.splitlines() if "table 741" in line or "table 742" in line]


@pytest.fixture
def gateway(site, hosts):
    with ExitStack() as stack:
        yield Gateway(site, Flows(hosts, stack))


def test_each_line_takes_its_flows_through_the_router_that_it_has_now(site, gateway):
    assert gateway.way(gateway.socket("client"), 7001) == ("cable", CABLE)
    assert gateway.way(gateway.socket("client"), 7002) == ("dsl", DSL)
    ip(site.gateway, f"route replace {CABLE_ROUTE} via 100.64.1.9")
    gateway.follow()
    [route] = gateway.table("hp-cable")
    assert "via 100.64.1.9 " in route


def test_a_line_that_is_down_or_has_no_route_takes_no_new_flows(site, gateway):
    gateway.change("dsl", why_down="the provider does not answer")
    gateway.follow()
    assert gateway.way(gateway.socket("client"), 7002) == ("cable", CABLE)
    ip(site.gateway, f"route delete {CABLE_ROUTE}")
    gateway.follow()
    assert gateway.way(gateway.socket("client"), 7001) == ("wan", WAN)
    assert not gateway.table("hp-cable")
    assert sorted(gateway.routing.states().values())[1:] == [
        "no route", "the provider does not answer",
    ]  # fmt: skip


def test_own_traffic_avoids_a_line_but_takes_none_on_a_backup(gateway):
    [cable] = [way.id for way in gateway.routing.states() if way.device == "hp-cable"]
    gateway.failing[cable] = "internet"
    gateway.follow()
    assert gateway.way(gateway.socket("gw"), 53) == ("dsl", DSL)
    for name in LINES:
        gateway.change(name, is_active=False)
    gateway.follow()
    assert gateway.way(gateway.socket("gw"), 53) == ("wan", "198.51.100.1")
    assert gateway.table("hp-cable"), "a failover must find the table ready"


def test_a_socket_with_the_address_of_a_line_sends_by_that_line(gateway):
    assert gateway.way(gateway.socket("gw", DSL), 53) == ("dsl", DSL)


def test_a_peer_keeps_the_line_that_it_dialled(site, gateway):
    tunnel = gateway.socket("gw", port=PORT)
    peer = PeerEndpoint("vpn", "key", f"{FAR}:40000", True)
    for name, address in (("dsl", DSL), ("cable", CABLE), ("dsl", DSL)):
        with gateway.socket(name, FAR, 40000) as far:
            far.sendto(b"?", (address, PORT))
            assert tunnel.recv(1) == b"?"
        inside(site.gateway, "conntrack", "-F")
        assert gateway.way(tunnel, 40000) == (name, address)
        with entered(site.gateway):
            assert gateway.dialled.read("vpn", [peer]) == [replace(peer, dialled=name)]
    assert site.apply(f"{POLICY}log_refused: true").ok
    assert gateway.way(tunnel, 40000) == ("dsl", DSL)


def test_a_peer_waits_for_a_dial_and_leaves_a_line_that_stays_down(site, gateway):
    tunnel = gateway.socket("gw", port=PORT)
    with entered(site.gateway):
        gateway.dialled.write("vpn", [PeerEndpoint("vpn", "key", f"{FAR}:40000", True, "dsl")])
    digest = site.digest()
    gateway.change("dsl", addresses=(), why_down="dialling")
    assert not gateway.follow(now=0)
    assert not gateway.follow(now=9)
    assert gateway.way(tunnel, 40000) is None
    assert site.digest() == digest
    gateway.lines = dict(LINES)
    assert gateway.follow(now=9) == {"vpn"}
    assert gateway.way(tunnel, 40000) == ("dsl", DSL)
    gateway.change("dsl", why_down="the provider does not answer")
    assert not gateway.follow(now=20)
    assert gateway.follow(now=30) == {"vpn"}
    assert gateway.way(tunnel, 40000) == ("cable", CABLE)
