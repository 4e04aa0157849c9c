"""Test the keys `owner`, `handoff`, `ask` and `classifiers` of policy.yaml."""

import msgspec
import pytest

from hafw.base.errors import ConfigError
from hafw.base.flow import HANDOFF_STEPS, INSPECT_HINTS, hint_after_packets
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy, policy_hash
from hafw.policy.compiler.handoff_hints import min_handoff_packets
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.loader.client import PolicyRecord
from hafw.policy.reader import load_policy
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab"
DECLARED = "classifiers: {dns: {file: dns.py}}\n"


def rule(keys, action="accept"):
    return f"rules: [{{action: {action}, {keys}}}]\n"


def dnat(keys):
    return f"nat: {{dnat: [{{on: wan, ports: 80, {keys}}}]}}\n"


@pytest.fixture
def load(tmp_path):
    def loaded(text, balance="syn-owner", code="def classify(packet): ..."):
        cluster = (LAB / "cluster.yaml").read_text().replace("id: 2", "id: 33")
        (tmp_path / "cluster.yaml").write_text(f"{cluster}    balance: {balance}\n")
        (tmp_path / "policy.yaml").write_text("zones: {lan: [lan], wan: [wan]}\n" + text)
        (tmp_path / "dns.py").write_text(code)
        cluster = load_cluster(tmp_path / "cluster.yaml")
        return load_policy(tmp_path / "policy.yaml", cluster), cluster

    return loaded


def test_a_handoff_as_people_type_it(load):
    typed = ("{after: 10}", "{after: 10 packets}", "after 10 packets", "after 10", "10")
    assert len({policy_hash(load(rule(f"handoff: {each}"))[0]) for each in typed}) == 1


@pytest.mark.parametrize(
    ("text", "least"),
    [
        (rule("from: lan"), None),
        (rule("owner: director, handoff: never"), None),
        (rule("owner: gw1, handoff: at-once"), 1),
        (rule("owner: gw1"), 1),
        (rule("handoff: 900") + dnat("to: 192.0.2.20, handoff: 30"), 50),
        (DECLARED + rule("ask: dns"), 1),
        (DECLARED + rule("ask: dns, sync: never"), None),
    ],
)
def test_the_fewest_packets(load, text, least):
    assert min_handoff_packets(*load(text)) == least
    assert policy_warnings(*load(text)) == []


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (rule("owner: gw1, handoff: 10"), "rules.0.handoff.*at once"),
        (rule("owner: gw1, handoff: never"), "at once"),
        (rule("owner: director, handoff: at-once"), "never handed off"),
        (rule("owner: gw2"), "up to 32"),
        (rule("owner: wit"), "rules.0.owner.*not a candidate"),
        (rule("owner: gw1, sync: delayed"), "sync: delayed"),
        (rule("owner: gw1", "drop"), "does not accept"),
        (rule("handoff: 5, to: self"), "node itself"),
        *((rule(f"handoff: {h}"), "must be at-once") for h in (0, "true", "10 s", [1], 10**10)),
        (dnat("to: 192.0.2.20, handoff: 5, sync: never"), "sync: never"),
        (dnat("to: 192.0.2.254, handoff: 5"), "node itself"),
        (rule("ask: dns"), "declare it"),
        (rule("ask: null"), "is empty"),
        (DECLARED + rule("ask: dnss"), "did you mean dns"),
        (DECLARED + rule("ask: dns", "drop"), "only a rule that accepts"),
        (DECLARED + rule("ask: dns, to: [wan, self]"), "only forwarded"),
        ("classifiers: {a: {file: none.py}}", "cannot be read"),
        ("classifiers: {a: {file: cluster.yaml}}", "is not valid Python"),
        ("classifiers: {a: {file: dns.py, function: other}}", "no function other"),
        ("classifiers: {c299: {file: dns.py}, c4040: {file: dns.py}}", "same queue"),
    ],
)
def test_what_cannot_be_said(load, text, words):
    with pytest.raises(ConfigError, match=words):
        load(text)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (rule("owner: gw1"), "no group has balance"),
        (DECLARED, "no rule has ask"),
        (DECLARED + "rules: [{action: accept}, {action: accept, ask: dns}]", "comes first"),
    ],
)
def test_what_does_nothing(load, text, words):
    (warning,) = policy_warnings(*load(text, balance="off"))
    assert words in warning


def test_a_group_that_is_not_balanced_gets_no_wish(load):
    for balance in ("off", "syn-owner"):
        document = compile_policy(*load(rule("owner: gw1"), balance), "gw1")
        assert ("'chain': 'wish_" in str(document)) == (balance != "off")


def test_the_code_counts_in_the_hash(load):
    assert policy_hash(load(DECLARED)[0]) != policy_hash(load(DECLARED, code="classify = id")[0])


def test_without_these_keys_hash_and_record_are_those_of_older_releases(tmp_path):
    file = tmp_path / "policy.yaml"
    file.write_text((LAB / "policy.yaml").read_text() + "  sip: [5060]\n")  # As in those releases.
    assert policy_hash(load_policy(file)) == "d388375c6fb12dd9"
    record = PolicyRecord("", "", "", 0, 0.0, 0, "")
    assert msgspec.json.encode(record).endswith(b'"loaded_at":"","warnings":[]}')


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (rule("inspect: true", "drop"), "inspect: only a rule that accepts"),
        (rule("inspect: true, to: [wan, self]"), "inspect: only forwarded flows"),
        (rule("inspect: true, sync: never"), "sync: cannot be combined with inspect"),
        (rule("inspect: true, synproxy: true"), "synproxy: cannot be combined with inspect"),
        (dnat("inspect: true, to: 192.0.2.20, owner: gw1"), "owner: cannot be combined"),
        (dnat("inspect: true, to: 192.0.2.254"), "whose flows are not inspected"),
        ("inspection: {queue: 32768}", "inspection.queue"),
    ],
)
def test_flows_that_cannot_be_inspected_are_refused(load, text, error):
    with pytest.raises(ConfigError, match=error):
        load(text)


def test_an_engine_without_a_rule_is_a_warning_and_adds_no_rules(load):
    policy, cluster = load("inspection: {queues: 2}\n" + rule("inspect: true, disabled: true"))
    assert "inspection does nothing" in str(list(policy_warnings(policy, cluster)))
    assert "inspect" not in str(compile_policy(policy, cluster, "gw1"))


def test_no_packet_count_is_taken_for_inspection():
    assert set(map(hint_after_packets, HANDOFF_STEPS)).isdisjoint(INSPECT_HINTS)


@pytest.mark.parametrize(
    ("uplinks", "bits"), [("", 16), ("uplinks: {wan: {via: [198.51.100.10]}}\n", 8)]
)
def test_a_classifiers_mark_cannot_change_the_uplink(load, uplinks, bits):
    made = compile_policy(*load(DECLARED + uplinks + rule("ask: dns"), balance="off"), "gw1")
    added = [
        command["add"]["rule"] for command in made["nftables"] if "rule" in command.get("add", {})
    ]
    assert len([found for found in added if found["chain"] == "answer"]) == bits + 1
