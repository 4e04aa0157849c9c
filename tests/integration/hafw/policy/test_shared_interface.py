"""Test zones, NAT and the commands about flows on gateways that have a single interface.

Three segments and an IPv6 link share eth0. Both shards run on gw1 and gw2, and the router sends
everything to gw3, which is in no group. The lab's server also plays the DMZ and a second LAN host.
"""

import json
import select
import socket
from contextlib import contextmanager, suppress
from ipaddress import ip_address

import pytest

from hafw.config.attraction.steering import Steering
from hafw.lab.namespaces import namespace_of
from tests.support.commands import hafwctl, table
from tests.support.network import inside, run
from tests.support.own_lab import own_lab
from tests.support.policy_namespaces import CLIENT, INNER, SERVER, PolicyNetwork
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("traffic"), pytest.mark.early]
FAMILIES = pytest.mark.parametrize("family", [4, 6])
DMZ = {4: "172.16.0.10", 6: "2001:db8:3::10"}
FAR_LAN = {4: "10.50.0.10", 6: "2001:db8:a:50::10"}
OWN = {4: "10.1.1.10", 6: "2001:db8:a:1::10"}
VIPS = {name: {4: f"203.0.113.{n}", 6: f"2001:db8:f::{n}"} for n, name in enumerate("ab", 1)}
HOSTS = {
    "lan": ("client", CLIENT), "inner": ("client", INNER), "far": ("server", FAR_LAN),
    "dmz": ("server", DMZ), "wan": ("server", SERVER), "self": ("gw1", OWN),
}  # fmt: skip
NODE = """
  gwN:
    id: N
    segments:
      lan: {device: eth0, addresses: [10.1.N.10/24, "2001:db8:a:N::10/64"]}
      dmz: {device: eth0, addresses: [10.1.N.10/24, "2001:db8:a:N::10/64"]}
      wan: {device: eth0, addresses: [10.1.N.10/24, "2001:db8:a:N::10/64"]}
    links: {sync: {device: eth0, address: "2001:db8:a:N::10/64"}}"""
CLUSTER = """
lease: {heartbeat_ms: 100, lease_ms: 1000}
routed:
  segments:
    lan: {networks: [192.0.2.0/24, 10.0.0.0/8, "2001:db8:1::/64", "2001:db8:a::/48"]}
    dmz: {networks: [172.16.0.0/24, "2001:db8:3::/64"]}
    wan: {}
  links: [sync]
shards: {groups: [a, b], inside: [192.0.2.0/24, "2001:db8:1::/64"]}
groups:
  a: {index: 1, order: [gw1, gw2], vips: {lan: [], dmz: [], wan: [203.0.113.1, "2001:db8:f::1"]}}
  b:
    index: 2
    order: [gw2, gw1]
    vips: {lan: [], dmz: [], wan: [203.0.113.2, "2001:db8:f::2"]}
    networks: [192.0.2.20, "2001:db8:1::20"]
"""
POLICY = """
zones: {lan: [lan], dmz: [dmz], wan: [wan]}
rules:
  - {from: lan, to: wan, udp: 1, tcp: 80, action: accept}
  - {from: lan, to: dmz, udp: 2, action: accept}
  - {from: lan, to: [lan, wan], udp: 3, action: drop}
  - {from: lan, to: any, udp: 3, action: accept}
  - {from: dmz, to: [lan, self], udp: 4, action: accept}
  - {from: wan, to: [lan, self], udp: 5, action: accept}
  - {from: self, to: wan, udp: 6, action: drop}
  - {from: self, to: [lan, dmz], udp: 7, action: drop}
  - {from: any, to: [any, self], udp: 8, action: accept}
  - {from: wan, to: lan, destination: [192.0.2.20, "2001:db8:1::20"], tcp: 443, synproxy: true,
     action: accept}
notrack: [{from: lan, to: dmz, udp: 9}]
marks: [{from: dmz, source: 172.16.0.0/24, mark: 5}]
nat:
  masquerade: [{from: lan, to: wan}]
  dnat:
    - {on: [wan, lan], vip: [203.0.113.2, "2001:db8:f::2"], ports: 8080,
       to: [192.0.2.20, "2001:db8:1::20"]}
"""
PORTS = set(range(1, 10))
OPEN = {
    ("lan", "wan"): {1, 8}, ("lan", "dmz"): {2, 3, 8, 9}, ("lan", "far"): {8},
    ("dmz", "lan"): {4, 8}, ("wan", "lan"): {5, 8}, ("far", "lan"): {8},
    ("dmz", "self"): {4, 8}, ("wan", "self"): {5, 8}, ("lan", "self"): {8},
    ("self", "wan"): PORTS - {6}, ("self", "lan"): PORTS - {7}, ("self", "dmz"): PORTS - {7},
}  # fmt: skip


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    nodes = "name: lab\nnodes:" + "".join(NODE.replace("N", number) for number in "123")
    with own_lab(tmp_path_factory.mktemp("lab"), CLUSTER, POLICY, nodes) as lab:
        for family, address in (*DMZ.items(), *FAR_LAN.items()):
            run("ip", "-n", namespace_of("server"), "address", "add", address, "dev", "lo")
            run("ip", "-n", namespace_of("r-lan"), "route", "add", address, "via", SERVER[family])
        for segment in ("lan", "wan"):
            lab.routers.point(segment, ["gw3"])
        yield lab


@pytest.fixture
def bound(lab, tmp_path):
    """Yield a function that opens a socket on one of the `HOSTS`."""
    sockets = PolicyNetwork(tmp_path)

    def open_socket(host, family, port=0, kind=socket.SOCK_DGRAM):
        name, addresses = HOSTS[host]
        return sockets.socket(namespace_of(name), family, kind, addresses[family], port)

    yield open_socket
    sockets.close_sockets()


@contextmanager
def connection(bound, family, client, server, address, port):
    """Yield the words that name an open connection, and the source that its server sees."""
    with bound(server, family, port, socket.SOCK_STREAM) as listener:
        listener.listen()
        near = bound(client, family, 0, socket.SOCK_STREAM)
        near.connect((address, port))
        far, source = listener.accept()
    with far:
        far.send(b"hello")
        assert near.recv(9) == b"hello"
        yield ["tcp", "[{}]:{}".format(*near.getsockname()), f"[{address}]:{port}"], source[0]


def shard_of(lab, address):
    host = ip_address(address)
    return Steering(lab.config).group_of("lan", host, ip_address(SERVER[host.version]))


@pytest.mark.ci
def test_status_finds_no_failure(lab):
    problems = json.loads(hafwctl("status", "--json").stdout)["problems"]
    assert [row for row in problems if row["severity"] == "failure"] == []


@pytest.mark.ci
@FAMILIES
@pytest.mark.parametrize(("source", "destination"), OPEN)
def test_the_networks_decide_the_zones(bound, family, source, destination):
    sender, expected = bound(source, family), OPEN[source, destination]
    servers = {bound(destination, family, port): port for port in PORTS}
    for server in servers:
        with suppress(PermissionError):  # Chain output has dropped it.
            sender.sendto(b"hello", server.getsockname())
    assert all(server.recv(9) for server, port in servers.items() if port in expected)
    assert [servers[server] for server in select.select(servers, [], [], 0.1)[0]] == []


@FAMILIES
def test_only_packets_to_the_wan_are_translated(lab, bound, family):
    vip = VIPS[shard_of(lab, CLIENT[family])][family]
    for host, seen in (("wan", vip), ("dmz", CLIENT[family]), ("far", CLIENT[family])):
        client, server = bound("lan", family), bound(host, family, 8)
        client.sendto(b"hello", server.getsockname())
        text, source = server.recvfrom(9)
        server.sendto(text, source)
        assert (source[0], client.recv(9)) == (seen, b"hello")


@FAMILIES
def test_a_port_forward_hairpins_only_for_the_servers_segment(bound, family):
    vip = VIPS["b"][family]
    for host, seen in (("wan", SERVER[family]), ("far", vip)):
        with connection(bound, family, host, "inner", vip, 8080) as (_, source):
            assert source == seen


@FAMILIES
def test_synproxy_replicates_connections_to_a_groups_networks(bound, family):
    with connection(bound, family, "wan", "inner", INNER[family], 443) as (words, _):
        assert [row["group"] for row in table("explain", *words)] == ["b"]
        wait_for("there is a replica", lambda: table("explain", *words)[0]["replicas"])


@FAMILIES
def test_a_neighbour_gets_no_redirect(lab, tmp_path, bound, family):
    """The router is on the link of each gateway, and is the next hop for its own packets."""
    router, server = namespace_of("r-lan"), bound("wan", family, 8)
    holder = table("trace", "udp", SERVER[4], f"{VIPS['a'][4]}:8")["node"]
    hop = next(
        a for a in lab.config.nodes[holder].segments["lan"].addresses if a.version == family
    )
    ip = "ip", f"-{family}", "-n", router
    run(*ip, "route", "add", "default", "via", str(hop.ip), "table", "7")
    run(*ip, "rule", "add", "iif", "lo", "to", SERVER[family], "table", "7")
    try:
        with PolicyNetwork(tmp_path).socket(router, family, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"hello", server.getsockname())
            assert server.recvfrom(9)[1][0] == VIPS["a"][family]
    finally:
        run(*ip, "rule", "del", "table", "7")
    counters = inside(namespace_of(holder), "nstat", "-asz", "*OutRedirects")
    assert [line.split()[1] for line in counters.splitlines()[1:]] == ["0", "0"]


def test_a_gateway_without_groups_finds_the_flows_of_a_shard(lab, bound):
    shard, here = shard_of(lab, CLIENT[4]), ("--node", "gw3")
    with connection(bound, 4, "lan", "wan", SERVER[4], 80) as (words, source):
        [row] = table("explain", *words, *here)
        assert (row["group"], row["nat_src"]) == (shard, source)
        assert f"shard {shard}" in row["steered"]
        assert CLIENT[4] in row["steered"]
        for command in (("flows", "--port", "80"), ("conntrack", "list", "--dport", "80")):
            assert [at["owner"] for at in table(*command, *here)] == [row["owner"]]
    assert hafwctl("conntrack", "events", "--group", shard, *here).returncode == 1


@pytest.mark.parametrize(
    ("source", "destination", "way", "verdict"),
    [
        (INNER[4], f"{SERVER[4]}:1", "hr2-lan", "forwarded"),
        (DMZ[6], f"[{INNER[6]}]:5", "hr2-dmz", "dropped"),
        (SERVER[4], f"{VIPS['a'][4]}:5", "hr1-wan", "delivered"),
        (DMZ[4], "10.1.3.10:4", "eth0", "delivered"),
    ],
)
def test_trace_chooses_segment_group_and_gateway(lab, source, destination, way, verdict):
    done = hafwctl("trace", "udp", source, destination, "--node", "gw3", "--json")
    row = json.loads(done.stdout)
    assert (row["in"], row["verdict"]) == (way, verdict)
    assert (row["node"] != "gw3") == ("steered" in row) == (way != "eth0")


@pytest.mark.parametrize(("option", "named"), [("--group=a", "group b"), ("--in=dmz", "lan")])
def test_trace_refuses_what_the_addresses_rule_out(lab, option, named):
    done = hafwctl("trace", "udp", INNER[4], f"{SERVER[4]}:1", option)
    assert done.returncode
    assert named in done.stderr
