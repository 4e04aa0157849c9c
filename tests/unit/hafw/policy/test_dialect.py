"""Test that port forwards speak the dialect of rules, and that unambiguous spellings pass."""

import pytest

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy, policy_hash
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.reader import validate_policy
from tests.support.paths import ROOT
from tests.support.provider_site import CLUSTER

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
ZONES = "zones: {lan: [lan], internet: [wan]}\n"


def policy(text, zones=ZONES):
    return validate_policy(parse_document("p", zones + text), LAB)


def forwards(*entries, key="dnat"):
    listed = ", ".join(f"{{{entry}, to: 192.0.2.20}}" for entry in entries)
    return policy(f"nat: {{{key}: [{listed}]}}")


def expressions(loaded):
    commands = compile_policy(loaded, LAB, "gw1")["nftables"]
    return sorted(str(c["add"]["rule"]["expr"]) for c in commands if "rule" in c.get("add", {}))


@pytest.mark.parametrize("key", ["dnat", "redirect"])
@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("from: internet, tcp: 443", ["ports: 443"]),
        ("on: internet, udp: 5000:5010", ["protocol: udp, ports: 5000-5010"]),
        ("from: internet, services: HTTPS", ["protocol: [TCP, udp], ports: 443"]),
        ("from: internet, services: ssh, tcp: 80", ["ports: [22, 80]"]),
        ("from: internet, tcp: 80, udp: 53", ["ports: 80", "protocol: udp, ports: 53"]),
        ("from: internet, services: gre, tcp: 1723", ["ports: 1723", "protocol: gre"]),
    ],
)
def test_a_port_forward_takes_zones_and_services(key, written, meant):
    loaded = forwards(written, key=key)
    by_segment = forwards(*(f"on: wan, {entry}" for entry in meant), key=key)
    assert expressions(loaded) == expressions(by_segment)
    assert policy_warnings(loaded, LAB) == policy_warnings(by_segment, LAB) == []


def test_a_segment_wins_over_a_zone_of_its_name():
    loaded = policy("nat: {dnat: [{on: wan, tcp: 80, to: 192.0.2.20}]}", "zones: {wan: [lan]}\n")
    assert loaded.nat.dnat[0].on == ["wan"]


def test_a_port_forward_keeps_the_hash_that_0_11_0_gave_it():
    assert policy_hash(forwards("on: wan, ports: 443")) == "ac0900613c720f2a"


@pytest.mark.parametrize(
    ("entry", "words"),
    [
        ("tcp: 80", "either `from`"),
        ("from: internet, on: wan, tcp: 80", "either `from`"),
        ("from: internet", "which ports"),
        ("from: internet, tcp: 80, protocol: any", "cannot stand beside"),
        ("from: internet, services: ping", "write icmp"),
        ("from: internet, services: htps", "did you mean https"),
        ("from: self, tcp: 80", "no zone is named self"),
        ("from: wan, tcp: 80", "write internet"),
    ],
)
def test_an_unclear_port_forward_is_refused(entry, words):
    with pytest.raises(ConfigError, match=words):
        forwards(entry)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (
            "rules: [{action: ACCEPT, services: HTTPS}]",
            "rules: [{action: accept, services: https}]",
        ),
        ("rules: [{action: drop, tcp: 1000:2000}]", "rules: [{action: drop, tcp: 1000-2000}]"),
        (
            "rules: [{action: drop, disabled: yes, log: On, counter: no}]",
            "rules: [{action: drop, disabled: true, log: true, counter: false}]",
        ),
        ("addresses: {a: {live: yes}}", "addresses: {a: {live: true}}"),
        ("rules:\n#  - {action: accept}\nnat:\n  dnat:\n", ""),
    ],
)
def test_a_spelling_with_one_meaning_is_the_same_policy(written, meant):
    assert policy_hash(policy(written)) == policy_hash(policy(meant))


@pytest.mark.parametrize(
    ("zones", "words"),
    [(ZONES, "it is in zone internet"), ("zones: {lan: [lan]}\n", "there are any, lan, self")],
)
def test_a_hint_never_leads_to_the_other_side(zones, words):
    with pytest.raises(ConfigError, match=words):
        policy("rules: [{from: wan, action: accept}]", zones)


@pytest.mark.parametrize("entry", ["from: wan, tcp: 443", "on: wan, ports: 443"])
def test_the_first_port_forward_of_the_manual_works_behind_a_provider(tmp_path, entry):
    (tmp_path / "cluster.yaml").write_text(CLUSTER)
    cluster = load_cluster(tmp_path / "cluster.yaml")
    text = f"zones: {{lan: [lan], wan: [cable]}}\nnat: {{dnat: [{{{entry}, to: 192.0.2.20}}]}}"
    assert validate_policy(parse_document("p", text), cluster).nat.dnat[0].on == ["cable"]
