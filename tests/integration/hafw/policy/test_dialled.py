"""Test from which VIP a tunnel's port answers, on one gateway with two uplinks."""

import asyncio
import socket
from contextlib import ExitStack
from ipaddress import ip_address

import pytest
import structlog

from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.features.tunnels import takeover as tunnels
from hafw.features.tunnels.dialled import DialledVips
from hafw.kernel.netns import entered
from hafw.policy.loader.uplink_routes import loaded_uplinks, update_uplink_routes
from hafw.status.report import PeerEndpoint
from tests.support.nat_cases import Flows, at, cluster_text, furnish, ip_both, spelled
from tests.support.network import inside, ip, spaces

pytestmark = [pytest.mark.integration, pytest.mark.quick]
IP_PKTINFO = 8
PORT, PEER_PORT = 51820, 40000
POLICY = spelled("""
zones: {lan: [lan], wan: [wan, wan2]}
rules: [{from: wan, to: self, except_source: [<far.2>], services: wireguard, action: accept}]
uplinks:
  one: {segment: wan, via: [<wan.10>]}
  two: {segment: wan2, via: [<wan2.10>]}
""")


@pytest.fixture(scope="module")
def hosts(site):
    with spaces("other") as (other,):
        ip(site.gateway, f"link add wan2 type veth peer name eth0 netns {other}")
        ip(site.gateway, "link add hv1-wan2 link wan2 address 00:00:5e:00:01:01 type macvlan")
        ip_both(site.gateway, "link set wan2 up", "address add wan2.1/N dev wan2")
        ip_both(site.gateway, "link set hv1-wan2 up", "address add wan2.vip dev hv1-wan2")
        ip_both(site.gateway, "address add wan2.77 dev hv1-wan2")
        made = {"client": site.client, "server": site.server, "other": other, "gw": site.gateway}
        furnish(made, [site.gateway], "eth0")
        ip_both(other, "neighbour replace wan2.77 dev eth0 lladdr 00:00:5e:00:01:01")
        # In ARP, a provider's router does not use the addresses of the hosts beyond it.
        inside(other, "sysctl", "-qw", "net.ipv4.conf.eth0.arp_ignore=1")
        inside(other, "sysctl", "-qw", "net.ipv4.conf.eth0.arp_announce=2")
        one_vip, two_vips = spelled("[<wan2.vip>]"), spelled("[<wan2.vip>, <wan2.77>]")
        devices = f"devices: {{vpn: {{device: wg0, group: main, vip_port: {PORT}}}}}\n"
        site.cluster = site.run_root / "cluster.yaml"
        site.cluster.write_text(cluster_text().replace(one_vip, two_vips) + devices)
        result = site.apply(POLICY)
        assert result.ok, result.error
        with entered(site.gateway):
            update_uplink_routes(loaded_uplinks())
        yield made


class Tunnel:
    """A socket on the tunnel's port, and one peer that both providers can reach."""

    def __init__(self, site, flows, family):
        self.site, self.flows, self.family = site, flows, family
        self.gateway = self.socket("gw", "0.0.0.0" if family == 4 else "::", PORT)
        self.peers = {host: self.socket(host, "far.1", PEER_PORT) for host in ("server", "other")}
        address = at("far.1", family)
        self.endpoint = f"{address}:{PEER_PORT}" if family == 4 else f"[{address}]:{PEER_PORT}"
        self.vips = DialledVips(load_cluster(site.cluster), "gw1")
        self.follow(down=(), now=0)
        self.write()

    def socket(self, host, address, port):
        return self.flows.socket(host, self.family, socket.SOCK_DGRAM, address, port)

    def peer(self, vip=""):
        return PeerEndpoint("vpn", "key", self.endpoint, True, at(vip, self.family))

    def dial(self, provider, vip, sender=None):
        (sender or self.peers[provider]).sendto(b"?", (at(vip, self.family), PORT))
        assert self.gateway.recv(1) == b"?"

    def answers(self, provider, vip):
        self.gateway.sendto(b"!", (at("far.1", self.family), PEER_PORT))
        return self.peers[provider].recvfrom(1)[1][:2] == (at(vip, self.family), PORT)

    def uplinks(self, down=()):
        return {way: "down" if way.device in down else "" for way in loaded_uplinks()}

    def follow(self, down, now):
        with entered(self.site.gateway):
            self.vips.follow_uplinks(self.uplinks(down), now=now)

    def write(self, *peers):
        with entered(self.site.gateway):
            self.vips.write("vpn", peers)

    def read(self, *peers):
        with entered(self.site.gateway):
            return self.vips.read("vpn", peers)

    def remembers(self, host):
        listed = self.site.nft("list table inet hafw_policy")
        return f"{ip_address(at(host, self.family))} . {PEER_PORT}" in listed


@pytest.fixture(params=[4, 6])
def family(request):
    return request.param


@pytest.fixture
def tunnel(site, hosts, family):
    with ExitStack() as stack:
        yield Tunnel(site, Flows(hosts, stack), family)


def test_a_peer_is_answered_from_the_vip_that_it_dialled_last(tunnel):
    assert tunnel.answers("server", "wan.vip")
    for provider, vip in (("other", "wan2.vip"), ("other", "wan2.77"), ("server", "wan.vip")) * 2:
        tunnel.dial(provider, vip)
        assert tunnel.answers(provider, vip)
        assert tunnel.read(tunnel.peer()) == [tunnel.peer(vip)]


@pytest.mark.parametrize("family", [4])  # IPv6 refuses to send by an interface without a route.
def test_a_tunnel_that_has_sent_first_can_answer_by_the_interface_of_the_request(site, tunnel):
    inside(site.gateway, "conntrack", "-F")
    tunnel.write(tunnel.peer("wan2.vip"))
    assert tunnel.answers("other", "wan2.vip")
    tunnel.gateway.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
    tunnel.peers["other"].sendto(b"?", (at("wan2.vip", 4), PORT))
    _, arrival, _, sender = tunnel.gateway.recvmsg(1, 64)
    tunnel.gateway.sendmsg([b"!"], arrival, 0, sender)
    assert tunnel.peers["other"].recvfrom(1) == (b"!", (at("wan2.vip", 4), PORT))


def test_a_load_keeps_the_dialled_vip(site, tunnel, family):
    tunnel.dial("other", "wan2.vip")
    assert site.apply(f"{POLICY}log_refused: {family == 4}").ok
    assert tunnel.answers("other", "wan2.vip")


def test_a_backup_writes_the_reported_vip_before_it_takes_over(site, tunnel, monkeypatch):
    monkeypatch.setattr(tunnels.shutil, "which", lambda name: name)
    component = tunnels.TunnelTakeover(
        load_cluster(site.cluster), "gw1", NodePaths("gw1"), structlog.get_logger(),
        uplinks=tunnel.uplinks,
    )  # fmt: skip
    component.memory.heard([tunnel.peer("wan2.vip")])
    with entered(site.gateway):
        asyncio.run(component.reconcile())
    assert tunnel.answers("other", "wan2.vip")
    tunnel.write(tunnel.peer("wan2.77"))
    assert tunnel.answers("other", "wan2.77")


def test_a_peer_leaves_an_uplink_that_stays_down(tunnel):
    tunnel.dial("other", "wan2.vip")
    for down, now in ((["wan2"], 10), (["wan2"], 12), ([], 13), (["wan2", "wan0"], 14)):
        tunnel.follow(down, now)
    tunnel.follow(["wan2", "wan0"], 20)
    assert tunnel.answers("other", "wan2.vip")
    tunnel.follow(["wan2"], 21)
    assert tunnel.answers("server", "wan.vip")
    tunnel.write(tunnel.peer("wan2.vip"))
    assert tunnel.answers("server", "wan.vip")


def test_only_peers_stay_in_the_sets(tunnel, family):
    tunnel.socket("other", "far.2", PEER_PORT).sendto(b"x", (at("wan2.vip", family), PORT))
    tunnel.dial("other", "wan2.vip", tunnel.socket("other", "far.3", PEER_PORT))
    tunnel.dial("other", "wan2.vip")
    assert not tunnel.remembers("far.2")  # The policy has refused it.
    tunnel.read(tunnel.peer())
    assert tunnel.remembers("far.3")  # Its handshake may be under way.
    tunnel.read(tunnel.peer())
    assert not tunnel.remembers("far.3")
    assert tunnel.remembers("far.1")
