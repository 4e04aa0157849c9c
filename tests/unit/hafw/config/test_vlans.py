"""Test the entries that `vlans` stands for, its errors, and how its changes take effect."""

from pathlib import Path

import pytest

from cluster.lease.settling import group_subjects
from hafw.base.errors import ConfigError
from hafw.config.changes import Effect, compare_configs, overall_effect
from hafw.config.inherited import decode_cluster, encode_cluster
from hafw.config.load import parse_new_cluster
from hafw.config.model import ClusterConfig
from hafw.config.vlan_entries import vlan_interfaces
from hafw.lab.config_files import default_config_file
from hafw.revisions.validation import check_file
from hafw.tools.setup.adapt import adapt_cluster
from hafw.tools.setup.plan import FoundDevice
from tests.support.config_edits import SECOND, edited

LAB = default_config_file().read_text()
GUEST = {"id": 30, "on": "lan", "vip": ["10.0.2.254/24", "2001:db8:3::fe/64"]}
SYSTEM_PORT = {"device": "lan0.30", "addresses": ["10.0.2.1/24", "2001:db8:3::1/64"]}


def with_guest(more=None, **keys):
    return edited({"vlans.guest": GUEST | keys}, more or {})


def own(config, gateway):
    return [str(address) for address in config.nodes[gateway].segments["guest"].addresses]


def problems(text):
    with pytest.raises(ConfigError) as refused:
        parse_new_cluster(Path("cluster.yaml"), text)
    return refused.value.problems


def test_one_entry_gives_each_gateway_a_segment_and_the_group_its_vips():
    entry = 'guest: {id: 30, on: lan, vip: [10.0.2.254/24, "2001:db8:3::fe/64"]}'
    config = parse_new_cluster(Path("cluster.yaml"), f"{LAB}vlans:\n  {entry}\n")
    assert own(config, "gw1") == ["10.0.2.1/24", "2001:db8:3::1/64"]
    assert own(config, "gw2") == ["10.0.2.2/24", "2001:db8:3::2/64"]
    assert list(map(str, config.groups["main"].vips["guest"])) == ["10.0.2.254", "2001:db8:3::fe"]
    assert vlan_interfaces(config, "gw1")["guest"][:4] == ("guest", "hq-guest", "lan0", 30)
    assert vlan_interfaces(config, "wit") == {}
    assert ClusterConfig.model_validate(config.model_dump(mode="json")) == config
    assert decode_cluster(encode_cluster(config)) == config


@pytest.mark.parametrize(
    ("keys", "gw1", "gw2"),
    [
        ({"vip": ["10.0.2.1/24"]}, ["10.0.2.2/24"], ["10.0.2.3/24"]),
        ({"vip": ["10.0.2.2/24"]}, ["10.0.2.1/24"], ["10.0.2.3/24"]),
        ({"vip": ["10.0.2.70/29", "10.0.2.69/29"]}, ["10.0.2.65/29"], ["10.0.2.66/29"]),
        ({"vip": ["fd00::1/64", "fe80::1/64"]}, ["fd00::2/64"], ["fd00::3/64"]),
        (
            {"addresses": {"gw2": ["10.0.2.9/24"]}},
            ["10.0.2.1/24", "2001:db8:3::1/64"],
            ["10.0.2.9/24", "2001:db8:3::2/64"],
        ),
    ],
)
def test_own_addresses_avoid_the_vip_and_can_be_given(keys, gw1, gw2):
    config = with_guest(**keys)
    assert (own(config, "gw1"), own(config, "gw2")) == (gw1, gw2)


def test_the_port_may_be_an_interface_or_a_device():
    assert vlan_interfaces(with_guest(on="bond0"), "gw2")["guest"].parent == "bond0"
    trunk = {"devices.trunk": {"device": "eth5", "device_on": {"gw2": "eno1"}}}
    assert vlan_interfaces(with_guest(trunk, on="trunk"), "gw2")["guest"].parent == "eno1"


def test_a_provider_can_delegate_to_a_vlan():
    bare = dict.fromkeys(("nodes.gw1.segments.wan.addresses", "nodes.gw2.segments.wan.addresses"))
    line = {"providers.isp": {"segment": "wan", "dhcp": True, "delegate": {"guest": 1}}}
    config = with_guest(bare | line | {"groups.main.vips.wan": None}, vip=["10.0.2.254/24"])
    assert len(config.groups["main"].vips["guest"]) == 2
    assert ClusterConfig.model_validate(config.model_dump(mode="json")) == config


@pytest.mark.parametrize(
    ("keys", "path"),
    [
        ("id: 4095, on: lan, vip: [10.0.2.254/24]", "id"),
        ("id: 20, on: lan0, vip: [10.0.2.254/24]", "id"),
        ("id: 30, on: iot, vip: [10.0.2.254/24]", "on"),
        ("id: 30, on: lan, vip: [10.0.2.254]", "vip.0"),
        ("id: 30, on: lan, vip: [10.0.2.254/32]", "vip.0"),
        ("id: 30, on: lan, vip: [10.0.2.0/24]", "vip.0"),
        ("id: 30, on: lan, vip: [10.0.2.255/24]", "vip.0"),
        ("id: 30, on: lan, vip: ['fe80::1/64']", "vip"),
        ("id: 30, on: lan, vip: [203.0.113.14/28]", "vip.0"),
        ("id: 30, on: lan, vip: [10.0.2.254/24, 10.0.2.2/24]", "vip"),
        ("id: 30, on: lan, vip: [10.0.2.1/30]", ""),
        ("id: 30, on: lan, vip: [192.0.2.78/28]", ""),
        ("id: 30, on: lan, vip: [10.0.2.254/24], group: other", "group"),
        ("id: 30, on: lan, vip: [10.0.2.254/24], addresses: {wit: []}", "addresses.wit"),
        ("id: 3, on: lan, vip: [10.0.2.9/24], addresses: {gw1: [10.0.3.1/24]}", "addresses.gw1.0"),
        ("id: 3, on: lan, vip: [10.0.2.9/24], addresses: {gw1: [10.0.2.2/24]}", "addresses.gw1"),
    ],
)
def test_a_mistake_is_reported_once_at_the_entry(keys, path):
    text = f"{LAB}vlans:\n  iot: {{id: 20, on: lan, vip: [10.0.9.254/24]}}\n  guest: {{{keys}}}\n"
    (problem,) = problems(text)
    assert problem.path == f"vlans.guest.{path}".removesuffix(".")
    assert problem.line == text.count("\n")


@pytest.mark.parametrize(
    "edit",
    [
        {"nodes.gw1.links.sync1.device": "hq-guest"},
        {"nodes.gw1.segments.guest": {"device": "hq-guest", "addresses": ["10.0.2.7/24"]}},
        {"groups.main.vips.guest": ["10.0.2.253"]},
        {"groups.second": SECOND},
        {"routed.segments.guest": {}},
        {"vrf": True},
    ],
    ids=lambda edit: next(iter(edit)),
)
def test_other_keys_that_contradict_a_vlan_are_refused(edit):
    with pytest.raises(ValueError, match="vlans"):
        with_guest(edit)


def test_a_key_on_that_yaml_1_1_has_made_a_boolean_gets_a_hint():
    found = problems(f"{LAB}vlans:\n  guest: {{id: 30, true: lan, vip: [10.0.2.254/24]}}\n")
    assert any('"on"' in (problem.hint or "") for problem in found)


@pytest.mark.parametrize(
    ("keys", "path"),
    [
        ({"id": 31}, "vlans.guest.id"),
        ({"on": "wan"}, "vlans.guest.on"),
        ({"vip": ["10.0.3.254/24"]}, "vlans.guest.vip"),
        ({"addresses": {"gw1": ["10.0.2.9/24"]}}, "vlans.guest.addresses.gw1"),
        (None, "vlans.guest"),
    ],
)
def test_each_edit_is_one_live_change_whose_faults_are_on_probation(keys, path):
    first = with_guest()
    second = with_guest(**keys) if keys else edited()
    for old, new in ((first, second), (second, first)):
        assert [(at.path, at.effect) for at in compare_configs(old, new)] == [(path, Effect.LIVE)]
    assert group_subjects(first, "main", "gw1") != group_subjects(second, "main", "gw1")


def test_a_gateway_with_its_own_segment_keeps_the_systems_interface():
    mixed = with_guest({"nodes.gw1.segments.guest": SYSTEM_PORT})
    assert vlan_interfaces(mixed, "gw1") == {}
    assert list(vlan_interfaces(mixed, "gw2")) == ["guest"]
    assert overall_effect(compare_configs(mixed, with_guest())) is Effect.RESTART


def test_a_machine_that_joins_or_is_restored_needs_no_vlan_interface():
    text = f"{LAB}vlans:\n  guest: {{id: 30, on: lan, vip: [10.0.2.254/24]}}\n"
    node = edited().nodes["gw2"]
    devices = [FoundDevice(port.device, tuple(port.addresses)) for port in node.segments.values()]
    devices += [FoundDevice(link.device, (link.address,)) for link in node.links.values()]
    assert adapt_cluster(text, "gw2", devices) == (text, [])


def test_check_shows_the_port_and_the_addresses_that_the_entry_implies(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(f"{LAB}vlans:\n  guest: {{id: 30, on: lna, vip: [10.0.2.1/24]}}\n")
    assert dict(check_file(file).facts)["VLAN guest"] == (
        "ID 30; gw1 on the interface lna with 10.0.2.2/24; "
        "gw2 on the interface lna with 10.0.2.3/24"
    )
