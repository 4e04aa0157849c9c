"""Test the warnings about rules that let more traffic pass than they suggest.

tests/integration/hafw/policy/test_lint_advice.py follows their advice in a real kernel.
"""

import time

import pytest

from hafw.config.document import parse_document
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.warnings import lint, policy_warnings
from hafw.policy.reader import validate_policy
from hafw.revisions.validation import check_file
from tests.support.config_edits import edited
from tests.unit.hafw.policy.test_policy_warnings import LAB, LAB_FOLDER

HEAD = """zones: {lan: [lan], wan: [wan]}
addresses: {office: [203.0.113.7], now: {live: true}, private: [10.0.0.0/8, 192.0.2.0/24]}
"""
FORWARD = "on: wan, ports: 2222, to: '192.0.2.20:22'"


def warned(rules, forward=""):
    text = f"{HEAD}rules: [{rules}]\n"
    if forward:
        text += f"nat: {{dnat: [{{{forward}}}]}}"
    return policy_warnings(validate_policy(parse_document("p", text), LAB), LAB)


@pytest.mark.parametrize(
    "rule",
    [
        "source: office, services: ssh, action: accept",
        "source: office, destination: 192.0.2.20, action: accept",
        "source: now, tcp: 22, action: accept",
        "source: office, tcp: 2222, action: accept",
        "source: office, to: self, tcp: 2222, action: accept",
        "tcp: 22, nft: 'ip ttl 64', action: accept",
        "tcp: 2222, connections_per_source: 2, action: accept",
        "source: now, tcp: 2222, action: drop",
        "except_source: office, to: self, tcp: 2222, action: reject",
        "to: self, destination: 198.51.100.254, action: drop",
        "tcp: 22, limit: 5/minute, action: drop",
    ],
)
def test_a_rule_that_fails_to_limit_a_port_forward_is_reported(rule):
    rules = f"{{from: wan, source: private, action: drop}}, {{from: wan, {rule}}}"
    (warning,) = warned(rules, FORWARD)
    assert warning.startswith("rules.1 does not ")
    assert warned(rules, f"{FORWARD}, disabled: true") == []
    explicit = warned(f"{{from: wan, to: lan, tcp: 22, action: accept}}, {rules}", FORWARD)
    assert "nat.dnat.0" not in str(explicit)


@pytest.mark.parametrize(
    "rules",
    [
        "{from: wan, to: lan, source: office, action: accept}",
        "{from: wan, to: self, source: office, services: ssh, action: accept}",
        "{from: wan, to: self, source: now, action: drop}",
        "{from: wan, source: office, tcp: 22, sync: never, action: accept}",
        "{from: wan, source: 0.0.0.0/0, tcp: 22, action: accept}",
        "{from: wan, tcp: 22, limit_per_source: 5/minute, action: accept}",
        "{from: wan, except_source: office, tcp: 22, action: drop}",
        "{from: wan, source: office, tcp: 22, action: accept}, {from: wan, action: drop}",
        "{source: now, tcp: 2222, action: drop}, {source: now, tcp: 22, action: drop}",
        "{source: private, tcp: 22, action: accept}",
    ],
)
@pytest.mark.parametrize("forward", [FORWARD, "on: wan, ports: 22, to: 192.0.2.20"])
def test_working_limits_and_unrelated_rules_are_not_reported(rules, forward):
    assert warned(rules, forward) == []


def test_the_advice_spares_the_other_ports_of_a_port_forward():
    rule = "{from: wan, source: office, tcp: 22, action: accept}"
    assert "first move the ports" in warned(rule, "on: wan, ports: [22, 80], to: 192.0.2.20")[0]
    assert "first move the ports" not in warned(rule, FORWARD)[0]


def test_a_server_behind_a_router_is_taken_to_be_in_the_zone_of_the_rule():
    forward = "on: wan, ports: 22, to: 10.7.0.1"
    accept = "{from: wan, to: lan, source: office, tcp: 22, action: accept}"
    assert len(warned(accept, forward)) == 1
    assert warned(f"{accept}, {{to: lan, action: drop}}", forward) == []


@pytest.mark.parametrize(
    ("drop", "accept", "count"),
    [
        ("destination: private", "from: wan, tcp: 80", 1),
        ("source: 198.51.100.0/24, destination: private", "from: wan", 1),
        ("source: private, to: self", "from: lan, to: self", 1),
        ("destination: private, tcp: 22", "from: wan, tcp: 80", 0),
        ("destination: private", "from: lan", 0),
        ("destination: private, source: office", "from: wan", 0),
        ("from: wan, source: private", "from: [lan, wan]", 0),
        ("source: [203.0.113.0/24, 198.51.100.66]", "from: wan", 0),
        ("source: '::/0'", "from: lan", 0),
        ("source: now", "from: lan", 0),
    ],
)
def test_a_drop_of_one_family_is_reported_if_a_segment_passes_in_the_other(drop, accept, count):
    rules = f"{{{drop}, action: drop}}, {{{accept}, action: accept}}"
    assert len(warned(rules)) == count
    assert warned(f"{{to: [any, self], source: '::/0', action: drop}}, {rules}") == []


@pytest.mark.parametrize(
    ("drop", "accept", "count"),
    [
        ("from: wan", "tcp: 80", 1),
        ("to: lan", "tcp: 80", 1),
        ("from: wan, source: now", "tcp: 80", 1),
        ("from: wan, to: lan", "tcp: 80", 0),
        ("from: wan, tcp: 22", "tcp: 80", 0),
        ("from: wan", "destination: 192.0.2.20", 0),
        ("to: self", "to: any", 0),
    ],
)
def test_a_refusal_of_any_is_reported_if_an_accept_reaches_further(drop, accept, count):
    assert len(warned(f"{{{drop}, action: drop}}, {{{accept}, action: accept}}")) == count


@pytest.mark.parametrize(
    ("own", "port", "count"),
    [("tcp: 443", 443, 1), ("", 22, 1), ("", 443, 0), ("destination: 192.0.2.1", 22, 0)],
)
def test_a_hairpin_forward_is_reported_if_the_gateway_serves_its_port(own, port, count):
    rule = f"{{from: lan, to: self, action: accept, {own}}}"
    assert len(warned(rule, f"on: [lan, wan], ports: {port}, to: 192.0.2.20")) == count
    assert warned(rule, f"on: lan, ports: {port}, to: 192.0.2.20") == []


@pytest.mark.system
@pytest.mark.parametrize(
    ("offset_s", "condition", "count"),
    [
        (-28800, "meta day Friday", 1),
        (3600, "day != { Saturday, Sunday }", 1),
        (0, "meta day Friday", 0),
        (3600, "limit rate 5/day", 0),
    ],
)
def test_check_reports_weekdays_outside_utc_with_their_line(
    tmp_path, monkeypatch, offset_s, condition, count
):
    monkeypatch.setattr(time, "timezone", offset_s)
    monkeypatch.setattr(time, "daylight", 0)
    file = tmp_path / "policy.yaml"
    file.write_text(f"{HEAD}rules:\n- {{nft: '{condition}', action: accept}}\n")
    warnings = check_file(file, LAB_FOLDER / "cluster.yaml").warnings
    assert len(warnings) == count
    assert all(warning.endswith("in UTC (rules.0 is on line 4)") for warning in warnings)


@pytest.mark.parametrize(
    ("rules", "is_open"),
    [
        ("{from: wan, to: self, services: dns, action: accept}", True),
        ("{from: any, to: self, action: accept}", True),
        ("{from: lan, to: self, services: dns, action: accept}", False),
        ("{from: wan, to: self, source: office, services: dns, action: accept}", False),
        ("{from: wan, to: self, action: drop}, {from: any, to: self, action: accept}", False),
    ],
)
def test_a_rule_that_opens_dnsmasq_to_the_internet_is_a_gap(rules, is_open):
    cluster = edited({"services.dns": {"unit": "dnsmasq"}})
    policy = validate_policy(parse_document("p", f"{HEAD}rules: [{rules}]\n"), cluster)
    gaps = [found.text for found in lint(policy, cluster) if isinstance(found, Gap)]
    assert [text.split()[0] for text in gaps if "dnsmasq" in text] == ["rules.0"] * is_open
    assert not any("dnsmasq" in warning for warning in warned(rules))


def test_the_log_group_of_hafwctl_log_is_reported():
    (warning,) = warned("{from: lan, to: wan, action: accept, log: {group: 26726}}")
    assert warning.startswith("rules.0: NFLOG group 26726")
    assert warned("{from: lan, to: wan, action: accept, log: {group: 2}}") == []
