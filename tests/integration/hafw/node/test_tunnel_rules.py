"""Test that the kernel routes no packet for a tunnel's network by another interface."""

import json
import socket
import subprocess
from contextlib import closing
from ipaddress import ip_address, ip_network

import pytest

from hafw.base.paths import NodePaths
from hafw.features.services.wireguard_setup import read_setup
from hafw.features.tunnels.networks import RELEASE_S, TunnelMemory
from hafw.features.tunnels.rules import (
    StoredNetworks,
    guard_networks,
    guard_stored_networks,
    store,
)
from hafw.features.tunnels.survey import TunnelSurveyor
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.rules import uplink_mark
from hafw.policy.loader.uplink_routes import LoadedUplink, update_uplink_routes
from sync.conntrack.selection import Filter, find
from sync.conntrack.table import LocalConntrackTable
from tests.support.config_edits import edited
from tests.support.network import HERE, batch, run

pytestmark = [pytest.mark.integration, pytest.mark.quick]

CONFIG = edited(
    {
        "devices.vpn": {"device": "wg0", "group": "main"},
        "devices.mgmt": {"device": "mgmt0"},
        "services.vpn": {"unit": "wg-quick@wg0", "files": ["/etc/wireguard/wg0.conf"]},
    }
)
BRANCH = {"10.66.0.0/24": "10.66.0.5", "fd00:66::/64": "fd00:66::5"}
ROUTER = {4: "198.51.100.10", 6: "2001:db8:2::10"}
CLIENT = {4: "192.0.2.10", 6: "2001:db8:1::10"}
TUNNEL = "link add wg0 up type vxlan id 7 dstport 4789"
NETWORK = f"""
link set lo up
link add wan0 up type veth peer name lan0
link set lan0 up
link add mgmt0 up type veth peer name mgmt1
address add 198.51.100.1/24 dev wan0
address add 2001:db8:2::1/64 dev wan0 nodad
address add 192.0.2.1/24 dev lan0
address add 2001:db8:1::1/64 dev lan0 nodad
route add default via {ROUTER[4]}
route add default via {ROUTER[6]}
{TUNNEL}
"""
both_families = pytest.mark.parametrize(("network", "host"), BRANCH.items())


@pytest.fixture(autouse=True)
def gateway():
    with empty_namespace() as namespace, entered(namespace):
        batch(HERE, NETWORK)
        run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        run("sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.lan0.rp_filter=0")
        yield


def way(host, *selectors):
    """Return the interface by which the gateway sends to a host, or None."""
    command = ["ip", "-json", "route", "get", host, *selectors]
    shown = subprocess.run(command, capture_output=True, text=True)
    return None if shown.returncode else json.loads(shown.stdout)[0]["dev"]


def forwarded(host, *selectors):
    return way(host, "from", CLIENT[ip_address(host).version], "iif", "lan0", *selectors)


def guard(memory=None, setups=None, now=0.0):
    memory = memory or TunnelMemory()
    memory.update(TunnelSurveyor(CONFIG, "gw1").survey(setups or {}), now=now)
    guard_networks(memory.networks)
    assert not guard_networks(memory.networks)
    return memory


def files(interface="", peer=""):
    text = f"[Interface]\n{interface}\n[Peer]\nPublicKey = {'A' * 43}=\n{peer}\n"
    return {"wg0": read_setup(CONFIG.services["vpn"], {"/etc/wireguard/wg0.conf": text.encode()})}


@both_families
def test_a_learnt_network_takes_the_tunnel_or_no_way_at_all(network, host):
    version = ip_address(host).version
    batch(HERE, f"route add {network} dev wg0")
    batch(HERE, f"route add {ip_network(network).supernet(8)} via {ROUTER[version]}")
    memory = guard()
    assert way(host) == forwarded(host) == "wg0"
    batch(HERE, "link delete wg0")
    guard(memory)
    assert way(host) is forwarded(host) is None
    batch(HERE, TUNNEL, f"route add {network} dev wg0")
    assert way(host) == forwarded(host) == "wg0"
    batch(HERE, "link delete wg0")
    guard_networks([])
    assert way(host) == forwarded(host) == "wan0"
    assert "142" not in run("ip", f"-{version}", "rule")


@both_families
def test_the_table_of_an_uplink_is_no_way_out(network, host):
    version = ip_address(host).version
    update_uplink_routes([LoadedUplink(3, version, "wan0", ROUTER[version])])
    mark = "mark", str(uplink_mark(3))
    batch(HERE, f"route add {network} dev wg0")
    guard()
    assert forwarded(host, *mark) == "wg0"
    batch(HERE, "link delete wg0")
    assert forwarded(host, *mark) is None


@both_families
def test_the_files_and_the_stored_networks_count_before_the_tunnel_is_up(
    network, host, monkeypatch, tmp_path
):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.lib.mkdir()
    batch(HERE, "link delete wg0")
    memory = guard(setups=files("Address = 10.0.8.254/24", f"AllowedIPs = {network}"))
    assert forwarded(host) is forwarded("10.0.8.10") is None
    store(paths, StoredNetworks(memory.networks))
    guard_networks([])
    guard_stored_networks(paths)
    assert way(host) is forwarded(host) is None


def test_allowed_addresses_without_a_route_and_other_devices_are_not_guarded():
    batch(HERE, "route add 10.77.0.0/24 dev mgmt0", "route add default dev wg0 metric 9")
    assert guard(setups=files("Table = off", "AllowedIPs = 0.0.0.0/0, 10.9.0.0/16")).networks == []


@both_families
def test_a_route_of_its_own_takes_a_network_elsewhere_and_releases_it(network, host):
    elsewhere = f"{network} via {CLIENT[ip_address(host).version]}"
    batch(HERE, f"route add {network} dev wg0")
    memory = guard()
    batch(HERE, f"route delete {network} dev wg0", f"route add {elsewhere}")
    assert way(host) == "lan0"
    guard(memory)
    guard(memory, now=RELEASE_S)
    batch(HERE, f"route delete {elsewhere}")
    assert way(host) == "wan0"


def test_nested_and_neighbouring_networks_follow_the_longest_prefix():
    routed = ("192.0.0.0/16", "10.66.0.0/24", "10.66.1.0/24", "10.0.0.0/8")
    batch(
        HERE,
        *(f"route add {to} dev wg0" for to in routed),
        f"route add 10.66.0.0/23 via {ROUTER[4]}",
    )
    batch(HERE, f"route add 10.66.0.0/16 via {ROUTER[4]}")
    guard()
    batch(HERE, "link delete wg0")
    hosts = (CLIENT[4], "192.0.3.1", "10.66.0.5", "10.66.1.5", "10.66.2.5", "10.67.0.5")
    assert list(map(way, hosts)) == ["lan0", None, None, None, "wan0", None]


@both_families
def test_only_the_gateway_reaches_an_endpoint_inside_the_network(network, host):
    endpoint = ip_address(host) + 1
    outside = f"{endpoint} via {ROUTER[endpoint.version]}"
    batch(HERE, f"route add {network} dev wg0", f"route add {outside}")
    memory = guard()
    batch(HERE, "link delete wg0", f"route delete {outside}")
    guard(memory)
    assert way(str(endpoint)) == "wan0"
    assert forwarded(str(endpoint)) is way(host) is None


def test_the_endpoint_in_a_file_follows_the_rule_for_the_tunnels_own_packets():
    batch(HERE, "route add 10.66.0.0/24 dev wg0", f"route add default via {ROUTER[4]} table 9")
    batch(HERE, "rule add fwmark 9 lookup 9 priority 32765")
    guard(setups=files("FwMark = 9", "AllowedIPs = 10.66.0.0/24\nEndpoint = 10.66.0.1:51820"))
    assert way("10.66.0.1", "mark", "9") == "wan0"
    assert way("10.66.0.1") == "wg0"


@pytest.mark.parametrize(
    ("half", "host"), [("128.0.0.0/1", "203.0.113.9"), ("2000::/3", "2001:db8:7::9")]
)
def test_a_default_route_holds_back_the_hosts_but_not_the_gateway(half, host):
    batch(HERE, f"route add {half} dev wg0")
    guard()
    assert way(host) == forwarded(host) == "wg0"
    batch(HERE, "link delete wg0")
    assert forwarded(host) is None
    assert way(host) == forwarded(ROUTER[ip_address(host).version]) == "wan0"


@pytest.mark.parametrize(
    ("network", "host"), [*BRANCH.items(), ("0.0.0.0/0", "10.1.1.1"), ("::/0", "fd00::1")]
)
def test_another_table_is_guarded_for_those_who_use_it(network, host):
    family = f"-{ip_address(host).version}"
    run("ip", family, "rule", "add", "iif", "lan0", "lookup", "1234")
    batch(HERE, f"route add {network} dev wg0 table 1234")
    guard()
    assert forwarded(host) == "wg0"
    batch(HERE, "link delete wg0")
    assert forwarded(host) is None
    assert way(host) == "wan0"
    guard_networks([])
    assert forwarded(host) == "wan0"


def test_a_routing_daemon_may_move_a_network_to_an_aggregate_and_sees_no_new_route():
    batch(
        HERE, "route add 10.66.0.0/24 dev wg0 proto bgp", "route add 9.9.9.0/24 dev wg0 proto bgp"
    )
    before = run("ip", "route")
    guard()
    assert run("ip", "route") == before
    batch(HERE, "link delete wg0")
    assert (way("10.66.0.5"), way("9.9.9.9")) == (None, "wan0")
    batch(HERE, f"route add 10.0.0.0/8 via {CLIENT[4]} proto ospf")
    assert way("10.66.0.5") == "lan0"


def test_only_the_flows_of_a_removed_peer_end():
    removed = ["10.66.0.0/24", "fd00:66::/64", "192.0.0.0/16"]
    batch(HERE, *(f"route add {to} dev wg0" for to in removed))
    guard()
    run("nft", "add table inet t; add chain inet t c { type filter hook output priority 0; }")
    run("nft", "add rule inet t c meta l4proto udp ct state new")
    spared = {"10.66.0.200", CLIENT[4], ROUTER[4]}
    for host in (*BRANCH.values(), *spared):
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"word", (host, 9))
    batch(HERE, *(f"route delete {to} dev wg0" for to in removed))
    allowed = [ip_network("10.66.0.200/32")]
    surveyor = TunnelSurveyor(CONFIG, "gw1")
    assert surveyor.end_flows(list(map(ip_network, removed)), allowed, [1]) == 2
    with closing(LocalConntrackTable()) as table:
        left = find(table, Filter(proto=(socket.IPPROTO_UDP,)))
        assert {str(ip_address(entry.key.orig.dst)) for entry in left} == spared
