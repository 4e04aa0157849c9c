"""Test which addresses belong to routed segments, and what `check` says about their policies."""

import random
from ipaddress import ip_address, ip_network

import pytest

from hafw.base.errors import ConfigError
from hafw.config.attraction.steering import Steering
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.config.routed import RoutedConfig
from hafw.lab.config_files import routed_config_file, routed_lab_files
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.nat import source_parts
from hafw.policy.compiler.nat_coverage import coverage_gaps
from hafw.policy.compiler.segment_networks import segment_networks
from hafw.policy.lint.own_networks import own_networks
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.reader import load_policy, validate_policy
from tests.support.routed_config import routed_config

ZONES = "zones: {lan: [lan], wan: [wan]}\n"
B_HAS_IPV4 = '["2001:db8:f::2"]', '[203.0.113.2, "2001:db8:f::2"]'
B_HAS_POOL = "[10.7.0.0/16]", "[10.7.0.0/16, 198.18.0.0/24]"
NO_SHARDS = "shards:", "#"
FORWARD = "nat: {dnat: [{on: wan, ports: 80, %s}]}"
MAP = "nat: {netmap: [{on: wan, inside: %s, outside: %s}]}"
SNAT = "nat: {snat: [{from: lan, to: wan, address: %s}], masquerade: [{from: lan, to: wan}]}"
RULE = "rules: [{from: wan, to: lan, action: accept, %s}]"


@pytest.fixture
def cluster(tmp_path):
    return routed_config(tmp_path, B_HAS_IPV4, B_HAS_POOL)


def checked(cluster, text):
    return validate_policy(parse_document("p", ZONES + text), cluster)


def segments_of(networks, address):
    return [name for name, nets in networks.items() for net in nets if address in net]


@pytest.mark.parametrize(
    ("node", "address", "segments"),
    [
        ("gw2", "10.200.0.1", ["lan"]),
        ("gw2", "10.2.2.10", ["wan"]),
        ("gw2", "10.9.9.10", ["lan"]),
        ("gw2", "198.51.100.1", []),
        ("gw1", "10.1.1.7", ["lan"]),
        ("gw1", "10.2.2.10", ["lan"]),
        ("gw1", "2001:db8:a:1::7", ["wan"]),
    ],
)
def test_a_subnet_counts_for_its_segment_unless_that_is_shared(cluster, node, address, segments):
    networks = segment_networks(cluster, cluster.nodes[node])
    assert segments_of(networks, ip_address(address)) == segments


def test_each_address_belongs_to_the_segment_with_the_longest_prefix():
    lab, draw = load_cluster(routed_config_file()), random.Random(1)
    ports = [port for node in lab.nodes.values() for port in node.segments.items()]
    subnets = {at.network: name for name, port in ports for at in port.addresses}
    for _ in range(200):
        near = draw.choice(list(subnets))
        listed = ip_network(
            (near[draw.randrange(256)], draw.randint(0, near.prefixlen + 8)), False
        )
        routed = RoutedConfig(segments={"lan": {"networks": [str(listed)]}, "wan": {}})
        networks = segment_networks(lab.model_copy(update={"routed": routed}), lab.nodes["gw1"])
        owners = {listed: "lan"} | subnets
        edges = [at for net in subnets for at in (net[0] - 1, net[0], net[-1], net[-1] + 1)]
        for address in (listed[0], listed[-1], *edges):
            covering = sorted((net.prefixlen, at) for net, at in owners.items() if address in net)
            assert segments_of(networks, address) == [at for _, at in covering[-1:]]


@pytest.mark.parametrize(
    ("text", "path", "remedy"),
    [
        (FORWARD % "vip: 203.0.113.2, to: 10.8.0.1", "nat.dnat.0.to.0", "groups.b.networks"),
        (FORWARD % "vip: 203.0.113.1, to: 10.7.0.1", "nat.dnat.0.to.0", "groups.a.networks"),
        (FORWARD % "to: '2001:db8:1::1'", "nat.dnat.0.to.0", "groups.b.networks"),
        (FORWARD % "to: 10.8.0.1", "nat.dnat.0.to.0", "`vip`"),
        (MAP % ("10.8.0.1", "203.0.113.2"), "nat.netmap.0.inside", "groups.b.networks"),
        (MAP % ("10.7.0.0/24", "198.18.1.0/24"), "nat.netmap.0.inside", "both"),
        (SNAT % "198.18.1.1", "nat.snat.0.address.0", "`networks`"),
        (SNAT % "198.18.0.0/23", "nat.snat.0.address.0", "`networks`"),
        ("uplinks: {isp: {segment: wan, via: 'fe80::1'}}", "uplinks.isp.segment", "share eth0"),
        (RULE % "nft: 'oifname $lan_out'", "rules.0.nft", "`jump`"),
        (RULE % "nft: 'iifname @zone_wan_in'", "rules.0.nft", "`jump`"),
    ],
)
def test_what_cannot_work_is_refused(cluster, text, path, remedy):
    with pytest.raises(ConfigError) as raised:
        checked(cluster, text)
    [problem] = raised.value.problems
    assert problem.path == path
    assert remedy in str(raised.value)


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        (FORWARD % "vip: 203.0.113.2, to: 10.7.0.1", []),
        (FORWARD % "to: 10.7.0.1", ["nat.dnat.0.to.0"]),
        (FORWARD % "vip: 203.0.113.2, to: 172.16.0.1", ["nat.dnat.0.to.0"]),
        (FORWARD % "destination: 198.18.0.1, to: 10.7.0.1", []),
        (FORWARD % "destination: 198.18.1.1, to: 10.7.0.1", ["nat.dnat.0.to.0"]),
        (MAP % ("10.7.0.0/24", "198.18.0.0/24"), []),
        (SNAT % "198.18.0.0/25", []),
        ("nat: {redirect: [{on: lan, ports: 80, to: 10.8.0.1}]}", []),
        ("nat: {redirect: [{on: lan, ports: 80, to: '2001:db8:1::1'}]}", ["nat.redirect.0.to.0"]),
        ("nat: {redirect: [{on: lan, ports: 80, to: 203.0.113.1}]}", ["nat.redirect.0.to.0"]),
        (RULE % "synproxy: true", ["rules.0.synproxy"]),
        (RULE % "synproxy: true, destination: 10.7.3.0/24", []),
        (RULE % "source: 10.200.0.0/24", ["rules.0.source.0"]),
        (RULE % "nft: 'iifname $any_in ip daddr $lan_net4'", []),
    ],
)
def test_what_works_in_part_gets_a_warning(cluster, text, paths):
    warnings = policy_warnings(checked(cluster, text), cluster)
    assert sorted({warning.partition(": ")[0] for warning in warnings}) == paths


def test_without_shards_the_first_group_has_all_other_hosts(tmp_path):
    cluster = routed_config(tmp_path, NO_SHARDS)
    policy = checked(cluster, FORWARD % "vip: 203.0.113.1, to: 10.8.0.1")
    assert policy_warnings(policy, cluster) == []


def test_a_pool_serves_only_the_group_that_has_it_in_its_networks(cluster):
    policy = checked(cluster, SNAT % "198.18.0.0/25")
    parts = source_parts(GatewayView(policy, cluster, "gw1"), policy.nat.snat[0])
    assert [part.group for part in parts] == ["b"]


def test_a_groups_pool_does_not_shadow_the_rules_for_other_groups(cluster):
    pools = ("198.18.0.1", "203.0.113.1", "203.0.113.3")
    entries = ", ".join(f"{{from: lan, to: wan, address: {pool}}}" for pool in pools)
    assert policy_warnings(checked(cluster, f"nat: {{snat: [{entries}]}}"), cluster) == []


def test_a_family_that_the_conditions_exclude_needs_no_vip(cluster):
    text = "nat: {masquerade: [{from: lan, to: wan, source: [10.0.0.0/8%s]}]}"
    assert coverage_gaps(checked(cluster, text % ""), cluster) == []
    assert coverage_gaps(checked(cluster, text % ", '::/0'"), cluster)


def test_a_group_that_no_host_chooses_is_reported(tmp_path):
    unchosen = NO_SHARDS, (", networks: [10.7.0.0/16]", "")
    cluster = routed_config(tmp_path, *unchosen)
    [note] = coverage_gaps(checked(cluster, ""), cluster)
    cluster = routed_config(tmp_path, *unchosen, ('["2001:db8:f::2"]', "[]"))
    [warning] = policy_warnings(checked(cluster, ""), cluster)
    assert "groups.b.networks" in note
    assert "groups.b.networks" in warning


def test_a_limit_gets_a_note_only_with_several_groups(cluster):
    for config, count in ((cluster, 1), (load_cluster(routed_config_file()), 0)):
        assert len(coverage_gaps(checked(config, RULE % "limit: 5/second"), config)) == count


def test_an_uplink_needs_a_router_that_all_gateways_have():
    lab = load_cluster(routed_config_file())
    checked(lab, "uplinks: {isp: {segment: wan, via: 'fe80::1'}}")
    with pytest.raises(ConfigError, match="subnet of gw2"):
        checked(lab, "uplinks: {isp: {segment: wan, via: 10.2.1.1}}")


def test_an_nft_file_cannot_name_a_part_of_an_interface(cluster, tmp_path):
    (tmp_path / "policy.yaml").write_text(f"{ZONES}nft: own.nft")
    (tmp_path / "own.nft").write_text("# $lan_in\nadd rule inet own input iifname $wan_in drop\n")
    with pytest.raises(ConfigError, match=r"own.nft:2: \$wan_in"):
        load_policy(tmp_path / "policy.yaml", cluster)


def test_block_lists_spare_the_networks_behind_routers(cluster):
    found = {(str(own.network), own.segment) for own in own_networks(cluster)}
    assert ("10.0.0.0/8", "lan") in found
    assert ("10.1.1.0/24", "wan") not in found


def test_the_policy_of_the_lab_with_shards_has_no_warning(tmp_path):
    for file, text in routed_lab_files(tmp_path, 4, shards=True).items():
        file.write_text(text)
    cluster = load_cluster(tmp_path / "cluster.yaml")
    assert policy_warnings(load_policy(tmp_path / "policy.yaml", cluster), cluster) == []


@pytest.mark.parametrize("index", [1, 15])
@pytest.mark.parametrize(
    ("vip", "server", "client"),
    [("203.0.113.2", "10.7.0.1", "10.2.2.7"), ("2001:db8:f::2", "2001:db8:1::1", "2001:db8:5::7")],
)
def test_a_port_forward_for_another_groups_clients_is_checked(
    tmp_path, index, vip, server, client
):
    clients = '[10.2.2.0/29, "2001:db8:5::/120"]'
    cluster = routed_config(
        tmp_path,
        B_HAS_IPV4,
        ("[10.2.2.10/32]", '[10.2.2.10/24, "2001:db8:5::1:10/64"]'),
        ('["2001:db8:1::/64"]', clients),
        ("[10.7.0.0/16]", '[10.7.0.0/16, "2001:db8:1::/64"]'),
        ("index: 15", f"index: {index}"),
    )
    replying = Steering(cluster).group_of("lan", ip_address(server), ip_address(client))
    assert replying == ("c" if index == 15 else "b")
    entry = f"vip: '{vip}', to: '{server}'"
    warnings = policy_warnings(checked(cluster, FORWARD % entry), cluster)
    assert ["groups.c.networks" in warning for warning in warnings] == [True] * (replying == "c")
    for others in (f"except_source: {clients}", "source: [198.18.0.0/16, '2001:db8:9::/48']"):
        assert policy_warnings(checked(cluster, FORWARD % f"{entry}, {others}"), cluster) == []
