"""Test that flows over interfaces that hafw did not create survive a move and a power cut.

A remote site is connected by a tunnel that ends at the gateways' VIP. The tunnel is a VXLAN, which
needs no module. There are separate flows for each direction and for NAT, in IPv4 and IPv6. The
remote host is also a roaming peer of a WireGuard tunnel.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import pytest

from hafw.lab.namespaces import call_in, create_namespace
from hafw.lab.topology import remove_namespaces
from tests.support.commands import hafwctl
from tests.support.network import batch
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_15s as wait_for

pytestmark = [
    pytest.mark.integration, pytest.mark.timed, pytest.mark.long, pytest.mark.timeout(300),
]  # fmt: skip
FAR = "hafw-far"
CLUSTER = """
    own_next_hop: [wan]
devices:
  site: {device: vpn0, group: main}
  road: {device: wg1, device_on: {gw2: wg2}, group: main, vip_port: 51820}
lease: {heartbeat_ms: 20, lease_ms: 100}
"""
POLICY = """
zones: {lan: [lan], wan: [wan], far: [site, road]}
rules:
  - {from: far, to: lan, services: [http, ftp], action: accept}
  - {from: [lan, far], to: [wan, far], services: [http], action: accept}
  - {from: wan, to: lan, destination: [192.0.2.20, "2001:db8:1::20"], action: accept}
  - {from: wan, to: self, action: accept}
helpers: {ftp: 21}
nat:
  masquerade:
    - {from: far, to: wan}
  dnat:
    - {on: wan, ports: 8022, to: ["10.66.0.2:80", "[fd66::2]:80"]}
"""
LAN_HOST = {4: "192.0.2.10", 6: "2001:db8:1::10"}
WAN_HOST = {4: "198.51.100.10", 6: "2001:db8:2::10"}
FAR_HOST = {4: "10.66.0.2", 6: "fd66::2"}
VIP = {4: "198.51.100.254", 6: "2001:db8:2::fe"}
CLIENT, SERVER = "hafw-client", "hafw-server"
_ports = count(20_000)


@dataclass
class Stream:
    """A TCP connection between two hosts, with both ends held by the test."""

    name: str
    near: socket.socket
    far: socket.socket
    seen_from: str = field(init=False)

    def __post_init__(self):
        self.seen_from = self.far.getpeername()[0]

    def speaks(self, timeout_s=10.0):
        """Return True if data passes in both directions."""
        try:
            for one, other in ((self.near, self.far), (self.far, self.near)):
                other.settimeout(timeout_s)
                one.sendall(b"0123456789")
                if other.recv(10, socket.MSG_WAITALL) != b"0123456789":
                    return False
        except OSError:
            return False
        return True


@contextmanager
def stream(name, family, begin, end, to, port=80):
    """Yield a TCP connection from `begin` to `end`, which are (namespace, address) pairs.

    The client connects to `to`, and the server listens on `port`.
    """
    of = socket.AF_INET6 if family == 6 else socket.AF_INET

    def listening():
        made = socket.socket(of)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.bind((end[1], port))
        made.listen()
        made.settimeout(10)
        return made

    def dialling():
        made = socket.socket(of)
        try:
            made.settimeout(10)
            made.bind((begin[1], next(_ports)))
            made.connect(to)
        except OSError:
            made.close()
            raise
        return made

    with call_in(end[0], listening) as server:
        near = call_in(begin[0], dialling)
        far, _ = server.accept()
    with near, far:
        yield Stream(f"{name} IPv{family}", near, far)


def flows(stack):
    """Open one connection of each kind, and return them."""
    lan, wan, far = (
        {family: (space, hosts[family]) for family in (4, 6)}
        for space, hosts in ((CLIENT, LAN_HOST), (SERVER, WAN_HOST), (FAR, FAR_HOST))
    )
    made = []
    for family in (4, 6):
        for name, begin, end, to in (
            ("far to LAN", far, lan, (LAN_HOST[family], 80)),
            ("LAN to far", lan, far, (FAR_HOST[family], 80)),
            ("far to WAN, translated", far, wan, (WAN_HOST[family], 80)),
            ("WAN to far by a port of the VIP", wan, far, (VIP[family], 8022)),
        ):
            made.append(stack.enter_context(stream(name, family, begin[family], end[family], to)))
    return made


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    with own_lab(tmp_path_factory.mktemp("lab"), CLUSTER.strip("\n"), POLICY) as lab:
        try:
            tunnel(lab)
            yield lab
        finally:
            remove_namespaces((FAR,))


def tunnel(lab):
    """Create the remote site as a host on the WAN, behind the other end of the tunnel."""
    remove_namespaces((FAR,))  # Left over from an interrupted run.
    create_namespace(FAR)
    batch(
        "hafw-sw",
        f"link add far type veth peer name wan0 netns {FAR}",
        "link set far up master wan",
    )
    make = "link add vpn0 type vxlan id 7 dstport 4789 local {} remote {}"
    ends = (VIP[4], "198.51.100.30")
    for node in lab.gateways:
        batch(
            f"hafw-{node}",
            make.format(*ends),
            "addr add 10.66.0.1/24 dev vpn0",
            "addr add fd66::1/64 dev vpn0 nodad",
            # Both gateways use the same MAC, so the remote site need not resolve it again.
            "link set vpn0 address 02:66:00:00:00:01 mtu 1400 up",
        )
    batch(
        FAR,
        "link set lo up",
        "addr add 198.51.100.30/24 dev wan0",
        "addr add 2001:db8:2::30/64 dev wan0 nodad",
        "link set wan0 up",
        make.format(*reversed(ends)),
        "addr add 10.66.0.2/24 dev vpn0",
        "addr add fd66::2/64 dev vpn0 nodad",
        "link set vpn0 mtu 1400 up",
        "route add 192.0.2.0/24 via 10.66.0.1",
        "route add 198.51.100.10 via 10.66.0.1",
        "route add 2001:db8:1::/64 via fd66::1",
        "route add 2001:db8:2::10 via fd66::1",
    )


def spoken(streams):
    return {one.name: one.speaks() for one in streams}


PASSIVE = {
    4: b"227 Entering Passive Mode (192,0,2,10,78,32)\r\n",
    6: b"229 Entering Extended Passive Mode (|||20000|)\r\n",
}
"""An FTP server's reply that announces port 20000, which no rule admits."""


def ask_for_data(stack, family):
    """Open an FTP control connection from the remote site, on which the server announces a data
    port.
    """
    begin, end = (FAR, FAR_HOST[family]), (CLIENT, LAN_HOST[family])
    made = stack.enter_context(stream("FTP", family, begin, end, (end[1], 21), 21))
    for one, other, line in (
        # The helper reads only a line that follows another (find_nl_seq in nf_conntrack_ftp.c).
        (made.far, made.near, b"220 ready\r\n"),
        (made.near, made.far, b"PASV\r\n" if family == 4 else b"EPSV\r\n"),
        (made.far, made.near, PASSIVE[family]),
    ):
        one.sendall(line)
        other.settimeout(10)
        assert other.recv(100) == line
    return made


@contextmanager
def routed_beside_the_tunnel(node):
    """Let a gateway route the remote host over the WAN, where that host would take the packets."""
    routes = [f"{FAR_HOST[4]} via 198.51.100.30", f"{FAR_HOST[6]} via 2001:db8:2::30"]
    batch(f"hafw-{node}", *(f"route add {route}" for route in routes))
    try:
        yield
    finally:
        batch(f"hafw-{node}", *(f"route del {route}" for route in routes))


def test_flows_by_a_tunnel_go_on_after_a_move_and_a_power_cut(lab):
    running = Site(lab)
    with ExitStack() as stack:
        streams = flows(stack)
        assert all(spoken(streams).values()), spoken(streams)
        translated = {one.seen_from for one in streams if "translated" in one.name}
        assert translated == set(VIP.values())
        for family in (4, 6):
            ask_for_data(stack, family)
        first, second = running.active(), running.backup()
        moved = hafwctl("group", "move", "main", second, "--yes", "--wait", "20")
        assert moved.returncode == 0, moved.stderr
        assert all(spoken(streams).values()), f"moved to {second}: {spoken(streams)}"
        lab.wait_ready(30)
        lab.silence(second)
        try:
            wait_for(f"{first} takes over", lambda: running.announces(first))
            assert all(spoken(streams).values()), f"power cut of {second}: {spoken(streams)}"
            for family in (4, 6):
                begin, end = (FAR, FAR_HOST[family]), (CLIENT, LAN_HOST[family])
                expected = stream("FTP data", family, begin, end, (end[1], 20_000), 20_000)
                streams.append(stack.enter_context(expected))
                assert streams[-1].speaks()
            assert all(one.speaks() for one in streams * 20)  # Enough for the fast path.
            with routed_beside_the_tunnel(first):
                assert [one.name for one in streams if one.speaks(0.2)] == []
            assert all(spoken(streams).values()), f"back in the tunnel: {spoken(streams)}"
        finally:
            running.heal()


def test_a_router_may_have_the_active_nodes_own_address_as_its_next_hop(lab):
    """The BACKUP's address does not work as a next hop, because it forwards nothing for the
    group.
    """
    running = Site(lab)
    lab.wait_ready(30)
    inner = {4: "192.0.2.20", 6: "2001:db8:1::20"}

    def route_by(node):
        own = lab.config.nodes[node].segments["wan"].addresses
        batch(SERVER, *(f"route replace {inner[a.version]} via {a.ip}" for a in own))

    first, second = running.active(), running.backup()
    route_by(first)
    with ExitStack() as stack:
        streams = [
            stack.enter_context(
                stream("by next hop", f, (SERVER, WAN_HOST[f]), (CLIENT, inner[f]), (inner[f], 80))
            )
            for f in (4, 6)
        ]
        assert all(spoken(streams).values())
        route_by(second)
        assert [one.speaks(1) for one in streams] == [False, False]
        moved = hafwctl("group", "move", "main", second, "--yes", "--wait", "20")
        assert moved.returncode == 0, moved.stderr
        assert all(one.speaks(30) for one in streams)


WIREGUARD = {"gw1": "wg1", "gw2": "wg2", "far": "wg3"}
ROAD_HOST = {4: "10.77.0.2", 6: "fd77::2"}
STUBBORN = """
table inet stubborn {
  chain input {
    type filter hook input priority 0; policy accept;
    iifname "wan0" udp dport 51821 ct state new drop
  }
  chain output {
    type filter hook output priority 0; policy accept;
    udp dport 51820 @th,64,8 1 drop
  }
}
"""
"""Rules for a peer behind a router that admits only replies.

The peer never starts a handshake (message type 1), even if its session is dead.
"""


def answers(space, device):
    shown = subprocess.run(["nsenter", space, "wg", "show", device], capture_output=True)
    return shown.returncode == 0


@pytest.fixture
def known_before(lab):
    """Return how many peers each gateway knows before the tunnel exists.

    A later count may include the new peer: a connection of the previous test that retransmits its
    FIN starts a handshake as soon as there is a tunnel again.
    """
    lab.wait_ready(30)
    return {node: peers_known(node) for node in lab.gateways}


@pytest.fixture(params=[4, 6])
def tunnelled(lab, known_before, request):
    """Set up WireGuard with a roaming peer that connects to the VIP of one family.

    The gateways know the peer's key but not its address.
    """
    dialled = {4: VIP[4], 6: f"[{VIP[6]}]"}[request.param]
    inodes = {host: f"--net=/run/netns/hafw-{host}" for host in WIREGUARD}
    environment = {k: v for k, v in os.environ.items() if not k.startswith("WG_")}
    with ExitStack() as stack:
        for host, device in WIREGUARD.items():
            process = subprocess.Popen(
                ["nsenter", inodes[host], "wireguard-go", "-f", device],
                env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )  # fmt: skip
            stack.callback(process.wait, 10)
            stack.callback(process.terminate)
            wait_for(f"{device} answers", partial(answers, inodes[host], device))
        ours, theirs = (subprocess.check_output(["wg", "genkey"], text=True) for _ in range(2))
        our_name, their_name = (
            subprocess.check_output(["wg", "pubkey"], input=key, text=True).strip()
            for key in (ours, theirs)
        )
        for host, device in WIREGUARD.items():
            far = host == "far"
            port, key, peer = (51821, theirs, our_name) if far else (51820, ours, their_name)
            networks = "192.0.2.0/24,2001:db8:1::/64" if far else "10.77.0.2/32,fd77::2/128"
            lines = [
                "[Interface]", f"ListenPort = {port}", f"PrivateKey = {key.strip()}",
                "[Peer]", f"PublicKey = {peer}", f"AllowedIPs = {networks}",
                *([f"Endpoint = {dialled}:51820"] if far else []),
            ]  # fmt: skip
            configure = ["nsenter", inodes[host], "wg", "setconf", device, "/dev/stdin"]
            subprocess.run(configure, input="\n".join(lines), text=True, check=True, timeout=10)
            number = 2 if far else 1
            batch(
                f"hafw-{host}",
                f"addr add 10.77.0.{number}/24 dev {device}",
                f"addr add fd77::{number}/64 dev {device} nodad",
                f"link set {device} up",
                *(["route replace 192.0.2.0/24 dev wg3 src 10.77.0.2"] if far else []),
                *(["route replace 2001:db8:1::/64 dev wg3 src fd77::2"] if far else []),
            )
        yield


def test_a_roaming_wireguard_peer_goes_on_after_a_power_cut(lab, known_before, tunnelled):
    """The peer cannot notice the failover, so the gateway that takes over contacts it."""
    running = Site(lab)
    lab.wait_ready(30)
    with ExitStack() as stack:
        streams = [
            stack.enter_context(
                stream(
                    "road to LAN", family, (FAR, ROAD_HOST[family]), (CLIENT, LAN_HOST[family]),
                    (LAN_HOST[family], 80),
                )
            )
            for family in (4, 6)
        ]  # fmt: skip
        assert all(spoken(streams).values()), spoken(streams)
        nft = ["nsenter", f"--net=/run/netns/{FAR}", "nft", "-f", "-"]
        subprocess.run(nft, input=STUBBORN, text=True, check=True, timeout=10)
        stack.callback(subprocess.run, [*nft[:2], "nft", "flush", "ruleset"], check=True)
        first, second = running.active(), running.backup()
        wait_for(
            f"{second} knows where the peer is",
            lambda: peers_known(second) > known_before[second],
            30,
        )
        lab.silence(first)
        try:
            wait_for(f"{second} takes over", lambda: running.announces(second))
            assert all(one.speaks(60) for one in streams), f"power cut of {first}"
        finally:
            running.heal()


def peers_known(node):
    status = json.loads(hafwctl("status", "--json", "--node", node).stdout)
    found = [
        row["value"]
        for row in status["counters"]
        if (row["node"], row["counter"]) == (node, "tunnel_peers_known")
    ]
    return sum(found)
