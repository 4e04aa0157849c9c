"""Test how a policy names hosts by MAC: spellings, refusals, and the ruleset without MACs."""

import json

import pytest

from hafw.base.errors import ConfigError, RefusedError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy, policy_hash
from hafw.policy.fetch.feed import parse_feed
from hafw.policy.reader import validate_policy
from hafw.policy.schema.addresses import AddressList
from hafw.policy.schema.list_files import read_list
from tests.support.paths import ROOT

SITE = load_cluster(ROOT / "examples/site/cluster.yaml")
ZONES = "zones: {lan: [lan], guest: [guest], dmz: [dmz], wan: [wan], vpn: [branch]}\n"
PRINTER = "02:ab:00:00:00:09"


def read(text, cluster=SITE, zones=ZONES):
    return validate_policy(parse_document("policy.yaml", zones + text), cluster)


@pytest.mark.parametrize(
    "typed",
    ["02:AB:00:00:00:09", "02-AB-00-00-00-09", "02ab.0000.0009", "2:ab:0:0:0:9", "02ab00-000009"],
)
def test_every_spelling_is_the_same_mac(typed):
    text = "addresses: {{a: [{0}]}}\nrules: [{{source: [{0}, a], action: drop}}]"
    assert policy_hash(read(text.format(typed))) == policy_hash(read(text.format(PRINTER)))
    assert read_list(f"mac,name\n{typed},printer\n").addresses.texts() == [PRINTER]


def test_a_mac_of_digits_or_one_that_looks_like_a_name_is_a_mac():
    policy = read("rules: [{source: [12:34:56:12:34:56, aa-bb-cc-dd-ee-ff], action: drop}]")
    assert policy.macs_in(policy.rules[0].source) == {0x123456123456, 0xAABBCCDDEEFF}


def test_a_list_whose_name_looks_like_a_mac_stays_a_list():
    name = "aa-bb-cc-dd-ee-ff"
    policy = read(f"addresses: {{{name}: [192.0.2.9]}}\nrules: [{{source: {name}, action: drop}}]")
    assert not policy.macs_in(policy.rules[0].source)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f"rules: [{{destination: {PRINTER}, action: drop}}]", "a MAC cannot be a destination"),
        (
            f"addresses: {{a: [{PRINTER}, 192.0.2.9]}}\n"
            "rules: [{except_destination: a, action: drop}]",
            "the list a has a MAC: a MAC cannot be a destination",
        ),
        (f"tests: [{{destination: {PRINTER}, expect: refused}}]", "cannot be a destination"),
        (f"notrack: [{{from: lan, to: wan, source: {PRINTER}}}]", "the replies do not have it"),
        (f"rules: [{{from: vpn, source: {PRINTER}, action: drop}}]", "branch is not an Ethernet"),
        (f"rules: [{{from: self, source: {PRINTER}, action: drop}}]", "own packets have no"),
        ("rules: [{source: 01:00:5e:00:00:01, action: drop}]", "is not the MAC of a host"),
    ],
)
def test_a_mac_that_cannot_match_is_refused_with_the_cause(text, cause):
    with pytest.raises(ConfigError, match=cause):
        read(text)


def test_a_mac_on_a_routed_segment_is_refused():
    cluster = load_cluster(ROOT / "examples/aws/cluster.yaml")
    segment = next(iter(cluster.routed.segments))
    with pytest.raises(ConfigError, match=f"segment {segment} is routed"):
        read(
            f"rules: [{{from: a, source: {PRINTER}, action: drop}}]",
            cluster,
            f"zones: {{a: [{segment}]}}\n",
        )


def test_a_feed_cannot_name_a_mac():
    with pytest.raises(RefusedError, match="has a MAC address"):
        parse_feed(f"198.18.0.1\n{PRINTER}\n".encode(), AddressList())


def test_a_policy_without_macs_leads_no_packet_to_a_new_comparison():
    policy = read("addresses: {a: [192.0.2.9]}\nrules: [{source: a, action: drop}]")
    commands = compile_policy(policy, SITE, "gw1")["nftables"]
    rules = [command["add"]["rule"] for command in commands if "rule" in command.get("add", {})]
    assert {rule["chain"] for rule in rules if '"ether"' in json.dumps(rule)} == {
        "blocked_macs",
        "to_own_mac",
        "lost_reply",
    }
    assert not any("blocked_macs" in json.dumps(rule["expr"]) for rule in rules)
