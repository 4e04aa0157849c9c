"""Test the shortcuts that keep the compilation of many rules quick and small."""

import gc
import weakref
from ipaddress import ip_network

import pytest

from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import validate_policy
from tests.bench.forward import LAB_CLUSTER


def policy_with(rules):
    lines = ["zones: {lan: [lan], wan: [wan]}", "rules:"]
    lines += [f"- {{{rule}, action: drop}}" for rule in rules]
    return validate_policy(parse_document("policy.yaml", "\n".join(lines)))


def compiled_rules(rules):
    document = compile_policy(policy_with(rules), load_cluster(LAB_CLUSTER), "gw1")
    added = (command.get("add", {}).get("rule", {}) for command in document["nftables"])
    return [rule["expr"] for rule in added if rule.get("comment", "").startswith("rules.")]


def test_equal_zones_and_services_are_compiled_once():
    rules = compiled_rules(["from: lan, to: wan, services: ssh"] * 10)
    assert len(rules) == 10
    assert len({id(part) for rule in rules for part in rule if "match" in part}) == 3


def test_similar_rules_keep_their_own_conditions():
    rules = ["from: lan", "to: lan", "from: lan, to: wan", "tcp: 22", "udp: 22"]
    rules += ["tcp: 22, source_ports: 7", "source_ports: 7"]
    assert compiled_rules(rules) == [found for rule in rules for found in compiled_rules([rule])]


def test_a_compiled_policy_is_freed_without_the_garbage_collector():
    policy = policy_with(["from: lan"])
    reference = weakref.ref(policy)
    gc.disable()
    try:
        compile_policy(policy, load_cluster(LAB_CLUSTER), "gw1")
        del policy
        assert reference() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("text", ["10.0.0.1", "0.0.0.0/0", "::102:304", "2001:db8::/32"])
def test_addresses_are_hashed_in_the_form_of_earlier_releases(text):
    [rule] = policy_with([f"source: '{text}'"]).rules
    assert rule.model_dump(mode="json")["source"] == [str(ip_network(text))]
