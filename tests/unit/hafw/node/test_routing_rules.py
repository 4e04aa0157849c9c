"""Test which of the system's routing rules are reported as missing a group's packets."""

import dataclasses
import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

import hafw.lab
from hafw.config.attraction import group_interfaces
from hafw.config.load import load_cluster
from hafw.features.network.routing_rules import bypassed_rules
from hafw.kernel.rtnetlink import FIB_RULE_HDR, parse_rule

LAB = load_cluster(Path(hafw.lab.__file__).with_name("cluster.yaml"))
INTERFACES = group_interfaces(LAB, "gw1")


def rule(priority, iif, *, family=socket.AF_INET, table=100, **more):
    plain = parse_rule(FIB_RULE_HDR.pack(family, 0, 0, table, 1, 0))
    assert plain is not None
    return replace(plain, priority=priority, iif=iif, **more)


def reported(*rules, interfaces=INTERFACES):
    return [
        tuple(found.fields[name] for name in ("priority", "ipv6", "interfaces", "count"))
        for found in bypassed_rules(rules, interfaces)
    ]


def test_rules_are_reported_once_for_each_segment_and_family():
    rules = rule(10, "lan0"), rule(11, "lan0", table=5), rule(12, "wan0", family=socket.AF_INET6)
    assert reported(*rules) == [(10, False, ["hv1-lan"], 1), (12, True, ["hv1-wan"], 0)]


def test_other_interfaces_and_families_without_a_vip_are_left_alone():
    assert reported(rule(1, ""), rule(2, "wg0"), rule(3, "lo"), rule(4, "hv1-lan")) == []
    only_ipv4 = [dataclasses.replace(at, vips=at.vips[:1]) for at in INTERFACES]
    assert reported(rule(1, "lan0", family=socket.AF_INET6), interfaces=only_ipv4) == []


def test_a_second_rule_for_the_groups_interface_ends_the_report():
    assert reported(rule(10, "lan0"), rule(9, "hv1-lan", protocol=4)) == []


@pytest.mark.parametrize("other", [{"table": 101}, {"family": socket.AF_INET6}, {"mark": 1}])
def test_the_second_rule_must_do_the_same(other):
    assert reported(rule(10, "lan0"), rule(10, "hv1-lan", **other))


def test_an_inverted_rule_needs_an_earlier_rule_and_no_copy():
    inverted = rule(10, "lan0", inverted=True)
    assert reported(inverted, rule(9, "hv1-lan", inverted=True))
    assert reported(inverted, rule(11, "hv1-lan", table=254))
    assert not reported(rule(9, "hv1-lan", table=254), inverted)
