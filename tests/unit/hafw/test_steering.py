"""Test the choice of a packet's group, and of the link over which it is relayed."""

from collections import Counter
from ipaddress import ip_address, ip_network
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.config.attraction import group_interfaces, is_group_interface, node_methods
from hafw.config.attraction.steering import BUCKETS, Steering, bucket_of, bucket_table
from hafw.config.load import load_cluster
from hafw.features.network.packet_relay import choose_link
from hafw.lab.config_files import routed_config_file
from tests.support.config_edits import edited
from tests.support.routed_config import routed_config

HOSTS = st.one_of(
    st.ip_addresses(network=at) for at in ("10.0.0.0/8", "10.7.0.0/16", "198.51.100.0/24")
)


@pytest.fixture(scope="module")
def steering(tmp_path_factory):
    return Steering(routed_config(tmp_path_factory.mktemp("steering")))


@given(one=HOSTS, other=HOSTS)
def test_both_directions_get_the_same_group(steering, one, other):
    assert steering.group_of("lan", one, other) == steering.group_of("wan", other, one)


@pytest.mark.parametrize(
    ("source", "destination", "group"),
    [
        ("10.7.0.1", "203.0.113.3", "c"),  # A VIP outranks `networks`.
        ("10.7.1.1", "10.9.9.9", "b"),  # `networks` outranks a longer prefix in `inside`.
        ("198.51.100.1", "198.51.100.2", "a"),
    ],
)
def test_the_order_of_precedence(steering, source, destination, group):
    assert steering.group_of("lan", ip_address(source), ip_address(destination)) == group


def test_an_added_group_takes_an_equal_share_and_moves_no_other_host():
    for count in range(2, 16):
        old, new = (bucket_table(list(range(1, last))) for last in (count, count + 1))
        assert {after for before, after in zip(old, new, strict=True) if before != after} == {
            count
        }
        assert set(Counter(new).values()) <= {BUCKETS // count, BUCKETS // count + 1}


@pytest.mark.parametrize("network", ["10.1.0.0/16", "2001:db8:1:1::/64"])
def test_hosts_and_pairs_of_hosts_are_spread_evenly(steering, network):
    hosts = list(islice(ip_network(network), 901))
    outside = ip_address("2001:db8:9::" if ":" in network else "198.51.100.1")
    for peers in ([outside] * 900, hosts[1:]):
        shares = Counter(map(steering.group_of, ["lan"] * 900, hosts, peers))
        assert len(shares) == 3
        assert min(shares.values()) > 250


def test_the_assignment_never_changes():
    """Gateways of different releases must agree during an upgrade."""
    assert [bucket_of(ip_address(at)) for at in ("10.1.2.3", "2001:db8::1")] == [378, 1001]
    assert bucket_table([1, 2, 3, 4])[::64].hex() == "01010101040403030303040402020202"


def test_a_group_uses_its_virtual_mac_only_on_its_ethernet_segment():
    config = edited({"routed.segments.wan": {}})
    lan, wan = group_interfaces(config, "gw1")
    assert (lan.mac, lan.routed, wan.routed) == ("00:00:5e:00:01:01", False, True)
    assert wan.addresses == {"198.51.100.254/32", "2001:db8:2::fe/128"}
    assert list(node_methods(config, "gw1")["main"].announcements(config.nodes["gw1"])) == [
        lan.name
    ]
    assert is_group_interface(wan.name, wan.kind, wan.mac)
    assert not is_group_interface(wan.name, wan.kind, "02:00:00:00:00:01")


@pytest.mark.parametrize(
    ("alive", "usable", "link"),
    [
        (["sync0", "sync1"], {"sync0": True, "sync1": True}, "sync0"),
        (["sync0", "sync1"], {"sync0": False, "sync1": True}, "sync1"),
        (["sync1"], {"sync0": True, "sync1": False}, "sync1"),
        (["sync0"], {"sync1": False}, "sync1"),
        ([], {}, "sync0"),
    ],
)
def test_the_relay_prefers_carrier_then_heartbeats_then_a_large_mtu(alive, usable, link):
    nodes = load_cluster(routed_config_file()).nodes
    assert choose_link(nodes["gw1"], nodes["gw2"], alive, usable) == link
