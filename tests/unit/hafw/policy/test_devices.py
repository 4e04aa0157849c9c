"""Test how devices other than segments are configured, and the rules compiled for them."""

import json
from typing import Any

import pytest

from hafw.base.errors import ConfigError
from hafw.config.attraction import gated_device_groups
from hafw.config.document import parse_document, validate
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import validate_policy
from tests.support.paths import ROOT

LAB = (ROOT / "hafw/lab/cluster.yaml").read_text()
DEVICES = """
    own_next_hop: [wan]
devices:
  vpn: {device: wg0, device_on: {gw2: wg1}, group: main, vip_port: 51820}
  dialin: {device: "ppp*", group: main}
  mgmt: {device: eno1}
"""


def cluster(more=DEVICES):
    return validate(parse_document("c", LAB.rstrip() + "\n" + more.strip("\n")), ClusterConfig)


def ruleset(policy, node="gw1", more=DEVICES):
    """Compile the policy, and return each chain's rules as JSON strings."""
    made = cluster(more)
    document = compile_policy(validate_policy(parse_document("p", policy), made), made, node)
    chains: dict[str, list[str]] = {}
    for command in document["nftables"]:
        rule: dict[str, Any] = command.get("add", {}).get("rule", {})
        if rule:
            chains.setdefault(rule["chain"], []).append(json.dumps(rule["expr"]))
    return chains


def elements(node, name):
    made = cluster()
    policy = validate_policy(parse_document("p", "zones: {far: [vpn, dialin]}"), made)
    sets = [
        c.get("add", {}).get("set", {}) for c in compile_policy(policy, made, node)["nftables"]
    ]
    return next(sorted(each["elem"]) for each in sets if each.get("name") == name)


@pytest.mark.parametrize(
    ("devices", "said"),
    [
        ("wan: {device: wg0}", "devices.wan: wan is a segment already, and zones"),
        (
            "vpn: {device: wan0}",
            "devices.vpn.device: wan0 cannot be used: this is the device of n",
        ),
        (
            "vpn: {device: 'wa*'}",
            "wa* cannot be used: wan0 is the device of nodes.gw1.segments.w",
        ),
        (
            "vpn: {device: sync0}",
            "devices.vpn.device: sync0 cannot be used: this is the device of",
        ),
        ("vpn: {device: hv1-lan}", "hv1-lan cannot be used: this is created by hafw"),
        ("vpn: {device: lo}", "lo cannot be used: this is the node itself"),
        ("vpn: {device: 'w*g'}", "devices.vpn.device: is not valid"),
        (
            "vpn: {device: wg0, group: mian}",
            "devices.vpn.group: no group is named mian; there are",
        ),
        ("vpn: {device: wg0, device_on: {wit: wg1}}", "device_on.wit: no gateway has this name"),
        ("vpn: {device: wg0, vip_port: 51820}", "vip_port: a device without a group has no VIP"),
        (
            "vpn: {device: wg0}, ppp: {device: 'wg*'}",
            "wg* cannot be used: wg0 is the device of d",
        ),
        ("vpn: {device: wg0, on: gw1}", "devices.vpn.on: the key is not known"),
    ],
)
def test_a_device_that_cannot_be_one(devices, said):
    with pytest.raises(ConfigError) as caught:
        cluster(f"devices: {{{devices}}}")
    [problem] = str(caught.value).splitlines()
    assert said in problem


def test_own_next_hops_are_segments_of_one_group():
    with pytest.raises(ConfigError, match=r"own_next_hop.0: gw1 has no segment dmz"):
        cluster("    own_next_hop: [dmz]")


def test_names_may_differ_on_the_nodes_and_end_in_a_star():
    made = cluster()
    assert gated_device_groups(made, "gw1") == {"wg0": 1, "ppp*": 1, "wan0": 1}
    assert gated_device_groups(made, "gw2") == {"wg1": 1, "ppp*": 1, "wan0": 1}
    assert [
        name_matches("ppp*", "ppp7"),
        name_matches("ppp*", "pp"),
        name_matches("wg0", "wg01"),
    ] == [
        True,
        False,
        False,
    ]
    assert elements("gw2", "zone_far_in") == elements("gw2", "zone_far_out") == ["ppp*", "wg1"]


def test_only_any_to_any_and_to_self_speak_of_devices_that_nobody_declared():
    zones = "zones: {lan: [lan], wan: [wan], far: [vpn]}\n"
    [rule] = [
        rule
        for rule in ruleset(zones + "rules: [{action: accept}]")["forward"]
        if rule.endswith('{"accept": null}]') and "state" not in rule
    ]
    assert "iifname" not in rule
    assert '"op": "!=", "left": {"meta": {"key": "oifname"}}' in rule
    for ways in ("from: any, to: lan", "from: lan, to: any", "from: lan, to: wan"):
        made = ruleset(zones + f"rules: [{{{ways}, action: accept}}]")["forward"]
        [rule] = [r for r in made if "zone_" in r]
        assert '"op": "=="' in rule
        assert "!=" not in rule, "both ends are named devices"


def test_a_group_s_device_is_marked_judged_and_translated():
    made = ruleset(
        "zones: {wan: [wan], far: [vpn]}\n"
        "nat: {masquerade: [{from: far, to: wan}], dnat: [{on: vpn, vip: 198.51.100.254, "
        "ports: 53, to: 192.0.2.20}], snat: [{from: wan, to: far, address: 10.66.0.1}]}"
    )
    [marked] = [rule for rule in made["first_packets"] if "direction" in rule]
    assert all(f'"{device}"' in marked for device in ("wg0", "ppp*", "wan0", "hv1-lan"))
    assert "eno1" not in marked, "it has no group"
    assert "@judged" in made["raw_prerouting"][0], "before all others"
    assert "18500" in made["forward"][0], "whatever is established"
    assert any('"wg0"' in rule and "dnat" in rule for rule in made["nat_prerouting"])
    translated = [rule for rule in made["nat_postrouting"] if "zone_far_in" in rule]
    assert ["198.51.100.254" in translated[0], "2001:db8:2::fe" in translated[1]] == [True, True]
    assert any('"wg0"' in rule and "10.66.0.1" in rule for rule in made["nat_postrouting"])


def test_a_tunnel_that_cannot_be_bound_speaks_as_the_vip():
    made = ruleset("zones: {wan: [wan]}")["as_vip"]
    assert len(made) == 4, "two segments, two families"
    assert any('"198.51.100.1"' in r and r.endswith('"value": "198.51.100.254"}}]') for r in made)
    assert any('"2001:db8:2::1"' in rule and '"2001:db8:2::fe"' in rule for rule in made)


def test_without_devices_nothing_is_judged():
    made = ruleset("zones: {wan: [wan]}", more="")
    assert "judge" not in made
    assert "as_vip" not in made
    assert not any("18500" in rule for chain in made.values() for rule in chain)


@pytest.mark.parametrize(
    ("nat", "said"),
    [
        ("masquerade: [{from: wan, to: far}]", "device vpn has no VIP; use snat"),
        ("masquerade: [{from: other, to: wan}]", "no group has a VIP or a device in zone other"),
        ("dnat: [{on: vpn, ports: 53, to: 192.0.2.20}]", "which vip? device vpn has none"),
        ("dnat: [{on: vnp, ports: 53, to: 192.0.2.20}]", "no segment or device is named vnp; did"),
    ],
)
def test_a_translation_by_a_device_that_comes_to_nothing(nat, said):
    policy = f"zones: {{wan: [wan], far: [vpn], other: [mgmt]}}\nnat: {{{nat}}}"
    with pytest.raises(ConfigError) as caught:
        validate_policy(parse_document("p", policy), cluster())
    assert said in str(caught.value)
