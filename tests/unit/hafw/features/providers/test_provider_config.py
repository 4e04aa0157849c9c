"""Test the key `providers` of cluster.yaml, and the entries that it stands for."""

import json
from pathlib import Path

import pytest

from cluster.leased.plan import LeasedPlan
from hafw.base.errors import ConfigError
from hafw.config.inherited import decode_cluster, encode_cluster
from hafw.config.load import parse_new_cluster
from tests.support.provider_lab import CABLE, provider_cluster

DSL = {"segment": "wan", "pppoe": {"user": "office", "password_file": "/etc/hafw/dsl.secret"}}
FIXED = {"segment": "wan", "address": "198.51.100.254/24", "router": "198.51.100.1"}


def parsed(provider=CABLE, more=None):
    return parse_new_cluster(Path("cluster.yaml"), json.dumps(provider_cluster(provider, more)))


@pytest.mark.parametrize("provider", [CABLE, DSL, FIXED])
def test_a_dump_and_an_inherited_copy_are_the_same_configuration(provider):
    config = parsed(provider)
    assert parse_new_cluster(Path("dump"), config.model_dump_json(exclude_defaults=True)) == config
    assert decode_cluster(encode_cluster(config)) == config


def test_the_line_is_gated_announced_and_needed_for_fitness():
    plan = LeasedPlan.from_config(parsed(), "gw2")
    assert (1, "hp-cable") in plan.devices
    assert {frame[6:12].hex(":") for frame in plan.frames[1]["hp-cable"]} == {CABLE["mac"]}
    assert {"wan0", "hp-cable"} <= {port.device for port in plan.needs.ports}
    assert all(path.device != "wan0" for path in plan.paths)


def test_the_password_is_a_file_of_a_service():
    assert parsed(DSL).services["provider-cable"].files == ["/etc/hafw/dsl.secret"]


def test_a_mac_may_be_typed_as_on_a_routers_label():
    assert parsed(CABLE | {"mac": "3C-A6-2F-00-11-AB"}).line_mac("cable") == "3c:a6:2f:00:11:ab"


def test_a_delegated_segment_without_ipv6_gets_a_router_address():
    cluster = provider_cluster()
    cluster["groups"]["main"]["vips"]["lan"] = ["192.0.2.254"]
    config = parse_new_cluster(Path("cluster.yaml"), json.dumps(cluster))
    assert config.families_of(config.groups["main"]) == {4, 6}
    assert config.groups["main"].vips["lan"][1].is_link_local


@pytest.mark.parametrize(
    ("provider", "more", "words"),
    [
        ({"segment": "wan"}, {}, "needs `dhcp: true`"),
        (CABLE | DSL, {}, "cannot be combined"),
        (CABLE | {"router": "100.64.0.1"}, {}, "only for a fixed"),
        (FIXED | {"address": "192.0.2.77/24"}, {}, "overlaps 192.0.2.0/24"),
        (FIXED | {"router": "fe80::1"}, {}, "must be IPv4"),
        (CABLE | {"mac": "01:00:5e:00:00:01"}, {}, "one host"),
        (CABLE | {"segment": "modem"}, {}, "gw1 has no segment modem"),
        (CABLE | {"segment": "modem"}, {}, "needs `addresses`"),
        (CABLE | {"delegate": {"dmz": 1}}, {}, "dmz is not an Ethernet segment with a VIP: lan"),
        (CABLE | {"delegate": {"lan": 16}, "prefix_length": 60}, {}, "0 to 15"),
        (CABLE | {"group": "other"}, {}, "no group is named other"),
        (CABLE, {"providers": {"lan": DSL}}, "is a segment already"),
        (CABLE, {"providers": {"dsl": DSL}}, "cable uses it already"),
        (CABLE, {"devices": {"cable": {"device": "tun0"}}}, "in `devices` already"),
        (CABLE, {"groups": {"main": {"balance": "syn-owner"}}}, "remove the balance"),
        (DSL | {"pppoe": DSL["pppoe"] | {"user": "a\nplugin x"}}, {}, "control characters"),
        (DSL | {"pppoe": DSL["pppoe"] | {"password_file": "secret"}}, {}, "absolute path"),
    ],
)
def test_a_mistake_is_named(provider, more, words):
    with pytest.raises(ConfigError) as raised:
        parsed(provider, more)
    assert words in str(raised.value)
