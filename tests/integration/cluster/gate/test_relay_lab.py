"""Test the relay with real daemons, between routers that send each direction to another gateway.

There are three gateways and three shards, so each gateway also relays for a group of which it is
no candidate. The link sync0 is IPv4, and sync1 is IPv6.
"""

import json
import re
import select
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from ipaddress import ip_address

import pytest

from cluster.gate import steering
from hafw.config.attraction.routed import RELAY_DEVICE, internal_mac
from hafw.config.attraction.steering import Steering
from hafw.kernel.device_list import read_devices
from hafw.kernel.netns import entered
from hafw.lab.config_files import routed_cluster_yaml
from hafw.status.client import collect_status
from tests.support.commands import hafwctl
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.policy_namespaces import FAMILY, SERVER, datagram, ip_frame
from tests.support.probed_lab import planted
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.system, pytest.mark.timeout(180)]
POLICY = """
zones: {lan: [lan], wan: [wan]}
rules:
  - {from: lan, to: [wan, self], action: accept}
  - {from: any, to: self, services: [ping], action: accept}
nat: {masquerade: [{from: lan, to: wan, source: 192.0.2.0/24}]}
"""
"""IPv6 is not translated, so its replies and ICMP errors are steered by the inside address."""
RECVERR = {4: (socket.IPPROTO_IP, 11), 6: (socket.IPPROTO_IPV6, 25)}
PKTINFO = {4: (socket.IPPROTO_IP, 8), 6: (socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO)}
HOPS = {4: (socket.IPPROTO_IP, socket.IP_TTL), 6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)}


@pytest.fixture(scope="module")
def lab(tmp_path_factory, lab_alone):
    folder = tmp_path_factory.mktemp("relay")
    cluster = routed_cluster_yaml(3, shards=True)
    cluster = re.sub(r"10\.9\.(\d)\.10/24", r'"fd00:9:\1::10/64"', cluster)
    with own_lab(folder, "lease: {heartbeat_ms: 100, lease_ms: 1000}", POLICY, cluster) as lab:
        for name, group in lab.config.groups.items():
            hafwctl("group", "move", name, group.order[0], "--yes", "--wait", "20")
        lab.routers.point("lan", ["gw1"])
        lab.routers.point("wan", ["gw2"])
        wait_for("the first answers", lambda: all_answered(lab))
        yield lab


def clients(lab, family):
    """Return an address of the client in each shard, by the name of the group."""
    choice, server = Steering(lab.config), ip_address(SERVER[family])
    addresses = [at.ip for at in lab.topology.host("client").ports[0].addresses]
    found = {
        choice.group_of("lan", at, server): str(at) for at in addresses if at.version == family
    }
    assert len(found) == 3
    return found


def opened(host, address, kind=socket.SOCK_DGRAM, timeout_s=0.5):
    with entered(f"hafw-{host}"):
        sock = socket.socket(FAMILY[ip_address(address).version], kind)
    sock.bind((address, 0))
    sock.settimeout(timeout_s)
    return sock


def exchange(address, size=10, timeout_s=0.5):
    """Send one datagram and its reply. Return the source that the server saw, or None."""
    to = SERVER[ip_address(address).version]
    with (
        opened("client", address, timeout_s=timeout_s) as client,
        opened("server", to, timeout_s=timeout_s) as server,
        suppress(TimeoutError),
    ):
        client.sendto(bytes(size), server.getsockname())
        data, source = server.recvfrom(9000)
        server.sendto(data, source)
        assert client.recv(9000) == bytes(size)
        return source[0]
    return None


def all_answered(lab):
    return all(exchange(at) for family in (4, 6) for at in clients(lab, family).values())


def transfer(address):
    """Send a megabyte each way over one TCP connection."""
    data, to = bytes(range(250)) * 4000, SERVER[ip_address(address).version]
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        listener = stack.enter_context(opened("server", to, socket.SOCK_STREAM, 10))
        client = stack.enter_context(opened("client", address, socket.SOCK_STREAM, 10))
        listener.listen()
        client.connect(listener.getsockname())
        server = stack.enter_context(listener.accept()[0])
        server.settimeout(10)
        for sender, receiver in ((client, server), (server, client)):
            pool.submit(sender.sendall, data)
            assert stack.enter_context(receiver.makefile("rb")).read(len(data)) == data


def codes():
    status = json.loads(hafwctl("status", "--json").stdout)
    return {row["code"] for table in ("problems", "notes") for row in status[table]}


def counter(lab, node, name):
    rows = collect_status(lab.config, node, lab.paths(node))["counters"]
    return next(row["value"] for row in rows if row["counter"] == name)


def filtered(router, match):
    chain = f"chain c {{ type filter hook forward priority 0; udp dport 7417 {match} drop; }}"
    return planted(router, f"nft 'table inet acl {{ {chain}; }}'", "nft delete table inet acl")


@pytest.mark.parametrize("family", [4, 6])
def test_each_shard_carries_streams_fragments_and_icmp_errors(lab, family):
    on("r-wan", "sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratelimit=0")
    for name, address in clients(lab, family).items():
        seen_as = str(lab.config.groups[name].vips["wan"][0]) if family == 4 else address
        assert exchange(address, 4000, timeout_s=5) == seen_as
        transfer(address)
        for hops in (2, 3):  # The holder and the router behind it. The relay is no hop.
            with opened("client", address) as client:
                client.setsockopt(*RECVERR[family], 1)
                client.setsockopt(*HOPS[family], hops)
                client.sendto(b"x", (SERVER[family], 9))
                assert select.select([client], [], [], 5)[0], (name, hops)
                with pytest.raises(OSError, match="No route to host"):
                    client.recv(1)
    assert counter(lab, "gw1", "relay_sent") > 10
    assert counter(lab, "gw3", "relay_received") > 10


@pytest.mark.parametrize("family", [4, 6])
def test_a_service_on_a_vip_may_reply_through_the_interface_of_arrival(lab, family):
    vip = str(lab.config.groups["group3"].vips["wan"][family == 6])
    with (
        opened("gw3", vip, timeout_s=5) as service,
        opened("client", clients(lab, family)["main"], timeout_s=5) as client,
    ):
        service.setsockopt(*PKTINFO[family], 1)
        client.sendto(b"hi", service.getsockname())
        data, arrival, _, source = service.recvmsg(9, 99)
        service.sendmsg([data], arrival, 0, source)
        assert client.recvfrom(9) == (b"hi", service.getsockname())


def test_a_gateway_without_its_programs_tracks_nothing_until_hafwd_repairs_them(lab):
    pid, address = lab.pids("gw1")["hafwd"], clients(lab, 4)["main"]
    with planted("gw1", f"kill -STOP {pid}", f"kill -CONT {pid}"):
        assert all_answered(lab)
        on("gw1", "nft reset counter inet hafw_policy held_elsewhere")
        with entered("hafw-gw1"):
            steering.detach_programs(read_devices())
        assert exchange(address) is None
        assert "packets 0 " not in on("gw1", "nft list counter inet hafw_policy held_elsewhere")
    wait_for("the programs are back", lambda: all_answered(lab))
    for device in (RELAY_DEVICE, RELAY_DEVICE, "hr3-lan"):
        on("gw1", f"ip link delete {device}")
        wait_for(f"{device} is back", lambda: all_answered(lab), 20)


def test_a_new_address_of_the_node_is_not_relayed(lab):
    on("r-wan", "ip route add 10.99.0.3 via 10.2.3.10")
    on("gw3", "ip address add 10.99.0.3 dev lo")
    wait_for("an answer", lambda: "1 received" in on("server", "ping -c1 -W0.3 10.99.0.3 || true"))


def test_vxlan_from_a_peers_address_needs_the_clusters_secret(lab):
    source, mac = clients(lab, 4)["group3"], bytes.fromhex(internal_mac(3, "lan").replace(":", ""))
    with opened("server", SERVER[4]) as server, opened("gw1", "10.8.1.10") as peer:
        text = datagram(4, source, SERVER[4], 9, server.getsockname()[1], b"hi")
        frame = ip_frame(4, source, SERVER[4], 17, text, mac)
        with entered("hafw-gw3"), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as tap:
            tap.bind((RELAY_DEVICE, 3))  # ETH_P_ALL
            tap.settimeout(10)
            peer.sendto(b"\x08" + bytes(7) + frame, ("10.8.3.10", lab.config.routed.relay_port))
            wait_for("it has arrived", lambda: tap.recv(2000) == frame)
        with pytest.raises(TimeoutError):
            server.recv(9)


def test_the_relay_takes_the_other_link_when_one_goes_silent(lab):
    with planted("r-sync0", *(f"sysctl -qw net.ipv4.ip_forward={at}" for at in (0, 1))):
        wait_for("the IPv6 link is used", lambda: all_answered(lab))
        for family in (4, 6):
            transfer(clients(lab, family)["group3"])
        with planted("gw1", *(f"ip link set sync1 mtu {at}" for at in (1500, 1600))):
            wait_for("a warning", lambda: "relay_drops" in codes(), 20)
            assert exchange(clients(lab, 4)["group3"], 1472) is None


def test_the_relay_leaves_a_link_that_blocks_its_port_and_reports_the_last(lab):
    with filtered("r-sync0", ""):
        wait_for("a warning", lambda: "relay_link_blocked" in codes(), 30)
        wait_for("the IPv6 link is used", lambda: all_answered(lab))
        with filtered("r-sync1", ""):
            wait_for("a failure", lambda: "relay_blocked" in codes(), 30)
    wait_for("its end", lambda: not {"relay_blocked", "relay_link_blocked"} & codes(), 30)


@pytest.mark.long
def test_the_relay_leaves_a_link_that_loses_only_large_packets(lab):
    address = clients(lab, 4)["group3"]
    with filtered("r-sync0", "meta length ge 1550"):
        wait_for("the IPv6 link is used", lambda: exchange(address, 1472), 20)
        with filtered("r-sync1", "meta length ge 1570"):
            wait_for("a warning", lambda: "relay_loses_large" in codes(), 30)
            assert exchange(address, 1472) is None
            assert exchange(address, 1471)


@pytest.mark.long
def test_probes_need_no_hafwd_on_the_peer_and_do_not_count_as_relayed(lab):
    def probes_sent():
        return int(on("gw2", f"grep {RELAY_DEVICE} /proc/net/dev").split()[10])

    pid = lab.pids("gw2")["hafwd"]
    before = counter(lab, "gw3", "relay_sent")
    with planted("gw2", f"kill -STOP {pid}", f"kill -CONT {pid}"):
        goal = probes_sent() + 16
        wait_for("gw2 answers", lambda: probes_sent() >= goal)
    assert counter(lab, "gw3", "relay_sent") == before


def test_an_ipv4_link_with_a_small_mtu_fragments(lab):
    change = "ip link set sync0 mtu {0}; ip link set sync1 mtu {0}".format
    with planted("gw1", change(1500), change(1600)):
        wait_for("a note", lambda: "relay_fragments" in codes(), 20)
        for family in (4, 6):
            transfer(clients(lab, family)["group3"])


def test_a_holder_without_a_route_to_the_inside_hands_its_group_over(lab):
    route = on("gw3", "ip route show 192.0.2.0/24").strip()
    with planted("gw3", f"ip route delete {route}", f"ip route add {route}"):
        wait_for("another gateway forwards", lambda: all_answered(lab))
        wait_for("the reason", lambda: "networks_unrouted" in codes())
