"""Test the constraints of routed segments, routed links and shards."""

import pytest

from hafw.base.errors import ConfigError
from hafw.config.changes import Effect, compare_configs, overall_effect
from hafw.config.inherited import decode_cluster, encode_cluster
from tests.support.commands import hafwctl
from tests.support.config_edits import DMZ, edited
from tests.support.routed_config import routed_config


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("links: [sync]", "links: []", "sync.device: eth0 is already the device of"),
        ("links: [sync]", "links: [sync, snyc]", "routed.links.1: no link is named snyc"),
        ("links: [sync]", "links: [sync]\n  relay_port: 7410", "7410 is already lease.port"),
        ("wan: {}", "wan:", "write {} for a segment without networks"),
        ("wan: {}", "wna: {}", "routed.segments.wna: no segment is named wna"),
        ("    wan: {}\n", "", "groups.a.vrid: is required, because segment wan"),
        ("wan: {}", "wan: {networks: [11.0.0.0/8]}", "all but one of them need `networks`"),
        ("wan: {}", "wan: {networks: [10.3.0.0/16]}", "10.3.0.0/16 overlaps 10.0.0.0/8"),
        ("10.2.2.10/32", "10.1.1.10/32", "10.1.1.10 is already an address of gw1"),
        ("10.9.2.10/32", "10.1.2.10/32", "10.1.2.10 is already an address of gw2"),
        ("index: 2,", "index: 2, vrid: 1,", "groups.a.vrid: all segments of the group are routed"),
        ("index: 2,", "index: 2, balance: syn-owner,", "use `shards` instead"),
        ("index: 2,", "index: 2, own_next_hop: [lan],", "this key is for shared Ethernet"),
        ("index: 2,", "index: 2, networks: [10.7.7.7],", "10.7.7.7/32 overlaps 10.7.0.0/16"),
        ("index: 7,", "index: 7, health_port: 7420,", "is already groups.a.health_port"),
        ("lan: [], ", 'lan: ["fe80::1"], ', "a link-local VIP cannot be routed"),
        ("lan: [], ", "", "b and a have different segments"),
        ("[a, b, c]", "[x, b, c]", "no group is named x"),
        ("[a, b, c]", "[a, b, a]", "a is listed twice"),
        ("vip: 203.0.113.1", "vip: 203.0.113.9", "203.0.113.9 is no VIP on wan"),
        ("address: 10.1.1.20", "address: 10.1.1.10", "use a secondary address"),
        ("name: routed", "name: routed\nvrf: true", "cannot be combined with routed segments"),
    ],
)
def test_a_mistake_is_named(tmp_path, old, new, message):
    with pytest.raises(ConfigError, match=message):
        routed_config(tmp_path, (old, new))


@pytest.mark.system
def test_check_notes_a_vip_or_segment_that_gets_no_traffic(tmp_path):
    def checked(*replacements):
        routed_config(tmp_path, ("links: [sync]", "links: [sync]\n  daemon: frr"), *replacements)
        done = hafwctl("check", str(tmp_path / "cluster.yaml"))
        return done.stdout + done.stderr

    (tmp_path / "policy.yaml").write_text("zones: {lan: [lan], wan: [wan]}\n")
    assert "routed.daemon does nothing" in checked()
    assert "add `lan: []`" in checked(*[("lan: [], ", "")] * 3)
    for prefix, is_noted in (("203.0.113.11", True), ("203.0.113.0/31", False)):
        output = checked(("index: 2,", f"index: 2, announce: {{wan: [{prefix}]}},"))
        assert ("203.0.113.1 is in no prefix" in output) == is_noted


def test_the_daemons_inherit_the_keys(tmp_path):
    config = routed_config(tmp_path)
    assert decode_cluster(encode_cluster(config)) == config


def test_a_new_routed_segment_is_live_and_a_converted_one_needs_a_restart():
    routed = edited(DMZ, {"routed.segments.dmz": {}})
    assert overall_effect(compare_configs(edited(), routed)) is Effect.LIVE
    assert overall_effect(compare_configs(edited(DMZ), routed)) is Effect.RESTART
