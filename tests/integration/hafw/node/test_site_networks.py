"""Test a cluster on networks as sites have them: a bridge, router advertisements, routing rules,
and other routers with the group's VRID and VIPs.
"""

import json
import socket
import struct
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_address

import pytest

from hafw.base.checksum import checksum
from hafw.lab.config_files import default_config_file
from hafw.lab.lab import Lab
from hafw.lab.namespaces import call_in
from tests.support.claim_frames import OTHER_MAC, arp, ip_frame, octets, vrrp3
from tests.support.commands import hafwctl
from tests.support.conditions import codes
from tests.support.network import inside, spaces
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(600),
    pytest.mark.gate("daemons"),
    pytest.mark.early,
]
GATEWAYS = ("gw1", "gw2")
SERVERS = {"198.51.100.10": "198.51.100.254", "2001:db8:2::10": "2001:db8:2::fe"}
"""Each address of the server, and the VIP from which it sees the LAN's connections."""
VIRTUAL = "00:00:5e:00:01:01"
CONFLICTS = {"vrid_conflict", "vrid_shared", "virtual_mac_conflict", "vip_conflict"}
NETFILTER = "net.bridge.bridge-nf-call-iptables net.bridge.bridge-nf-call-ip6tables"


def sh(host, script):
    space = host if "-" in host else f"hafw-{host}"
    return inside(space, "sh", "-ec", script).strip()


def succeeds(host, script):
    return sh(host, f"if {script} >/dev/null 2>&1; then echo yes; fi") == "yes"


@pytest.fixture(scope="module")
def cluster(lab_alone, tmp_path_factory):
    """Yield a lab whose LAN is a bridge on both gateways, and whose WAN sends frames back."""
    file = tmp_path_factory.mktemp("site") / "cluster.yaml"
    text = default_config_file().read_text().replace("wan0,", "wan0, accept_ra: true,")
    file.write_text(text + "lease: {heartbeat_ms: 100, lease_ms: 1000}\n")
    policy = default_config_file().with_name("policy.yaml").read_text()
    file.with_name("policy.yaml").write_text(policy)
    lab = Lab(file)
    lab.up()
    try:
        for node in GATEWAYS:
            lab.power_off(node)
        for node in GATEWAYS:
            own = lab.config.nodes[node].segments["lan"].addresses
            sh(node, "ip address flush lan0; ip link set lan0 down; ip link set lan0 name eth1")
            sh(node, "ip link add lan0 up type bridge; ip link set eth1 master lan0 up")
            sh(node, ";".join(f"ip address add {address} dev lan0" for address in own))
            sh(node, "ip link add docker0 up type bridge")
            sh(node, "sysctl -qw net.ipv6.conf.wan0.autoconf=1 net.ipv6.conf.lan0.autoconf=1")
            switch_netfilter_on(node)
            sh("sw", f"ip link set {node}-wan0 type bridge_slave hairpin on")
            lab.start(node)
        lab.wait_ready(60)
        yield Site(lab)
    finally:
        lab.down()


def switch_netfilter_on(node):
    sh(node, f"for key in {NETFILTER}; do sysctl -qw $key=1; done")


def problems(*wanted):
    rows = json.loads(hafwctl("status", "--json").stdout)["problems"]
    return [row for row in rows if row["code"] in wanted]


def move(cluster):
    cluster.lab.wait_ready(30)
    target = cluster.backup()
    done = hafwctl("group", "move", "main", target, "--yes", "--wait", "20")
    assert done.returncode == 0, done.stderr
    wait_for("the move", lambda: cluster.holders() == [target])


def open_socket(stack, space, *arguments):
    return stack.enter_context(call_in(space, lambda: socket.socket(*arguments)))


def send(host, device, frames):
    with call_in(f"hafw-{host}", lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW)) as wire:
        wire.bind((device, 0))
        for frame in frames:
            wire.send(frame)


def connect(stack, space, server):
    """Return both ends of a new TCP connection to the server, which must be translated."""
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    listener, near = (open_socket(stack, at, family) for at in ("hafw-server", space))
    listener.bind((server, 0))
    listener.listen()
    near.settimeout(20)
    near.connect(listener.getsockname())
    far, (seen, *_) = listener.accept()
    stack.enter_context(far).settimeout(20)
    assert seen == SERVERS[server]
    return near, far


def exchange(connections):
    for near, far in connections:
        near.sendall(b"?")
        far.sendall(far.recv(1))
        assert near.recv(1) == b"?"


def plug_in(space, node, bridge, *addresses):
    sh(node, f"ip link add {space[-6:]} up master {bridge} type veth peer eth0 netns {space}")
    sh(space, "ip link set eth0 up" + "".join(f"; ip address add {a} dev eth0" for a in addresses))
    port = f"ip -d link show dev {space[-6:]}"  # The bridge learns of the carrier a moment later.
    wait_for("the port forwards", lambda: "state forwarding" in sh(node, port))


def test_a_bridged_segment_works_with_br_netfilter_through_moves(cluster):
    with spaces("wifi") as (wifi,), ExitStack() as stack:
        plug_in(wifi, "gw1", "lan0", "192.0.2.77/24", "2001:db8:1::77/64")
        sh(wifi, "ip route add default via 192.0.2.254; ip route add ::/0 via 2001:db8:1::fe")
        connections = [connect(stack, at, to) for at in ("hafw-client", wifi) for to in SERVERS]
        for _ in range(2):
            for node in GATEWAYS:
                switch_netfilter_on(node)  # As Docker does when it starts.
            exchange(connections)
            move(cluster)
            exchange(connections)
            for host in ("192.0.2.10", "2001:db8:1::10"):
                wait_for(host, partial(succeeds, wifi, f"ping -c1 -W1 {host}"))


def test_the_other_bridges_stay_filtered_also_under_a_new_hafwd(cluster):
    def filtered(bridge):
        options = json.loads(sh("gw2", f"ip -d -j link show {bridge}"))[0]["linkinfo"]["info_data"]
        return options["nf_call_iptables"] and options["nf_call_ip6tables"]

    assert filtered("docker0")
    assert not filtered("lan0")
    before = cluster.lab.pids("gw2")["hafwd"]
    sh("gw2", f"kill -9 {before}; ip link add br-new up type bridge")
    wait_for("the new bridge is filtered", lambda: filtered("br-new"), 30)
    with spaces("one", "two") as (one, two):
        plug_in(one, "gw2", "br-new", "172.18.0.2/24")
        plug_in(two, "gw2", "br-new", "172.18.0.3/24")
        assert not succeeds(one, "ping -c1 -W1 172.18.0.3"), "no rule of the policy accepts it"
        assert "lladdr" in sh(one, "ip neighbour show 172.18.0.3")
    cluster.lab.wait_ready(30)


def router_advertisement(source, prefix):
    """Return an advertisement of a default router and a prefix (RFC 4861, section 4.2)."""
    body = struct.pack("!BBHBBH8x", 134, 0, 0, 64, 0, 600)
    body += struct.pack("!BBBBII4x", 3, 4, 64, 0xC0, 600, 600) + ip_address(prefix).packed
    body += b"\x01\x01" + octets(OTHER_MAC)
    ends = ip_address(source).packed + ip_address("ff02::1").packed
    total = checksum(ends + struct.pack("!II", len(body), 58) + body)
    return ip_frame(OTHER_MAC, source, 58, body[:2] + total.to_bytes(2) + body[4:])


def all_report_a_route_via(router):
    rows = json.loads(hafwctl("status", "--json").stdout)["reports"]
    found = {
        (row["of"], router in str(row["route_names"])) for row in rows if row["of"] in GATEWAYS
    }
    return found == {(node, True) for node in GATEWAYS}


def test_only_a_segment_with_accept_ra_learns_a_router_and_a_prefix(cluster):
    send("client", "lan0", [router_advertisement("fe80::bad", "2001:db8:bad::")])
    send("server", "wan0", [router_advertisement("fe80::66", "2001:db8:66::")])
    for node in GATEWAYS:
        wait_for("the WAN's router", partial(succeeds, node, "ip -6 route | grep fe80::66"))
        learned = sh(node, "ip -6 route; ip -6 address")
        assert "inet6 2001:db8:66:" in learned
        assert "fe80::bad" not in learned
        assert "2001:db8:bad:" not in learned
    move(cluster)
    # Each hafwd reads its routes every few seconds, and the gateways differ until both have.
    wait_for("both report the route", partial(all_report_a_route_via, "fe80::66"), 30)
    assert not problems("routes_lacking", "routes_extra", "routes_differ", "device_setup_failed")
    assert all("fe80::66" in sh(node, "ip -6 route show default") for node in GATEWAYS)


def test_a_rule_for_the_segments_interface_is_reported_until_it_has_its_twin(cluster):
    node = cluster.active()
    sh(node, "ip rule add iif lan0 to 198.51.100.10 prohibit priority 100")
    [row] = wait_for("the report", lambda: problems("routing_rule_bypassed"))
    assert (row["scope"], row["fields"]["interfaces"]) == (node, ["hv1-lan"])
    assert succeeds("client", "ping -c1 -W5 198.51.100.10")
    sh(node, "ip rule add iif hv1-lan to 198.51.100.10 prohibit priority 100")
    assert not succeeds("client", "ping -c1 -W1 198.51.100.10")
    wait_for("the end of the report", lambda: not problems("routing_rule_bypassed"))
    sh(node, "ip rule del priority 100; ip rule del priority 100")


def test_other_routers_are_named_and_move_nothing(cluster):
    node = cluster.active()
    before = read_frames(cluster, node)
    wait_for("it hears its own frames", lambda: read_frames(cluster, node) > before, 40)
    assert not CONFLICTS & set(codes(cluster.syncd(node)))
    epoch = cluster.epoch(node)

    def conflicts():
        send("server", "wan0", [vrrp3(1, VIRTUAL, "198.51.100.3")])
        send("client", "lan0", [arp(OTHER_MAC, "192.0.2.254")] * 2000)
        found = problems(*CONFLICTS)
        return len(found) == 2 and found

    assert {
        (row["code"], row["scope"], row["fields"]["segment"], row["fields"]["mac"])
        for row in wait_for("both conflicts", conflicts, 20)
    } == {("vrid_conflict", node, "wan", VIRTUAL), ("vip_conflict", node, "lan", OTHER_MAC)}
    assert (cluster.holders(), cluster.epoch(node)) == ([node], epoch)
    assert not CONFLICTS & set(codes(cluster.syncd(cluster.backup())))


def read_frames(cluster, node):
    return cluster.syncd(node).counters.get("conflict_frames_read", 0)
