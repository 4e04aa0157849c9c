"""Test the checks that ask the model, with chosen policies and with random mistakes."""

import json
import random
import subprocess
import sys

import pytest

from hafw.config.document import parse_document
from hafw.policy.lint import questions
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.relevance import UNUSED, relevant_policy
from hafw.policy.lint.warnings import lint
from hafw.policy.model import gateway, ruleset
from hafw.policy.model.space import RANGES_MAX
from hafw.policy.reader import validate_policy
from hafw.policy.testing.proof import prove_tests
from hafw.policy.testing.traffic import SiteTraffic
from tests.support.policy_mistakes import with_hole, with_useless_refusal
from tests.support.random_policies import CLUSTERS, Policies

pytestmark = pytest.mark.system
SITE = CLUSTERS["site"]
HEAD = """\
zones: {lan: [lan], guest: [guest], dmz: [dmz], wan: [wan, wan2], vpn: [branch]}
addresses: {banned: {live: true}}
"""
PC = "source: '02:00:5e:10:00:09'"
OUT = "from: lan, to: wan, action: accept"
PING = "to: self, services: ping, action: accept"
FORWARD = "nat: {dnat: [{from: wan, tcp: 443, to: 10.0.3.10}]}"
SSH = "ssh_from: [192.0.2.0/24]"
QUICK = 10
SEEDS = [*range(QUICK), *(pytest.param(n, marks=pytest.mark.long) for n in range(QUICK, 1000))]


def read(rules, more=""):
    text = f"{HEAD}rules: [{', '.join(f'{{{rule}}}' for rule in rules)}]\n{more}"
    return validate_policy(parse_document("policy.yaml", text), SITE)


def gaps(rules, more=""):
    return [found for found in lint(read(rules, more), SITE) if isinstance(found, Gap)]


@pytest.mark.parametrize(
    ("rules", "more", "advice"),
    [
        ([OUT, PING, f"from: lan, to: [any, self], {PC}, action: drop"], "", "before rules.0"),
        ([OUT, f"{PC}, action: reject"], "", "move rules.1 before rules.0"),
        ([OUT, f"to: [any, self], {PC}, action: drop", PING], "", "move rules.1 before"),
        ([f"{OUT}, tcp: 443", f"from: lan, {PC}, action: drop"], "", "move rules.1 before"),
        ([f"{OUT}, tcp: 443", f"to: [any, self], {PC}, action: drop", PING], "", "move rules.1"),
        ([OUT, "from: lan, source: banned, action: drop"], "", "move rules.1 before"),
        ([OUT, "tcp: 25, action: drop"], "", "move rules.1 before"),
        ([f"{OUT}, tcp: 443", "destination: 203.0.113.9, action: drop"], "", "move rules.1"),
        ([f"{OUT}, tcp: 80", f"{OUT}, tcp: 81", "from: lan, to: wan, tcp: 80-81, action: drop"],
         "", "move rules.2"),
        (["from: guest, action: accept", "from: guest, to: [lan, self], action: drop"], "",
         "(guest to lan)"),
        ([f"from: lan, to: [any, self], {PC}, action: drop", OUT], SSH, "`except_services: ssh`"),
        (["source: 203.0.113.9, action: drop", "from: wan, to: self, tcp: 443, action: accept"],
         "", "`to: [any, self]`"),
        ([OUT, "from: wan, action: drop"], FORWARD, "drops what nat.dnat.0 translates"),
        (["from: guest, destination: 10.0.3.10, action: drop", "from: guest, action: accept"], "",
         "protects 10.0.3.10 only in IPv4"),
        (["from: guest, except_destination: '2001:db8:1::9', action: accept"], "",
         "protects 2001:db8:1::9 only in IPv6"),
    ],
)  # fmt: skip
def test_a_refusal_without_its_effect_is_a_gap(rules, more, advice):
    [gap] = gaps(rules, more)
    assert advice in gap.text


@pytest.mark.parametrize(
    ("rules", "more"),
    [
        ([OUT, PING, "to: [any, self], action: drop, log: true"], SSH),
        ([OUT, PING, "from: lan, action: reject"], SSH),
        ([PING, "from: wan, to: self, action: drop"], "ssh_from: [203.0.113.7]"),
        ([f"{OUT}, source: 192.0.2.25, tcp: 25", "from: lan, tcp: 25, action: drop", OUT], ""),
        ([f"{OUT}, tcp: 443", f"from: lan, to: wan, {PC}, action: drop", OUT], ""),
        (["from: lan, to: self, services: [dns, dhcp], action: accept",
          f"from: lan, to: [any, self], {PC}, action: drop", OUT], ""),
        ([f"{OUT}, tcp: 22, limit: 3/minute", "from: lan, to: wan, tcp: 22, action: drop"], ""),
        (["from: lan, action: accept", "to: dmz, tcp: 22, action: drop",
          "from: guest, action: accept"], ""),
        (["from: lan, to: self, action: accept", "to: self, tcp: 22, action: reject"], ""),
        ([OUT, "source: 203.0.113.66, to: [any, self], action: drop"], FORWARD),
        (["source: 203.0.113.7, tcp: 443, action: accept", "from: wan, action: drop"], FORWARD),
        ([OUT, "source: [10.0.0.0/8, 192.0.2.0/24, 'fc00::/7', '2001:db8::/47'], action: drop"],
         ""),
        ([f"from: lan, to: [any, self], {PC}, action: drop", OUT], "ssh_from: [192.0.2.10]"),
        ([f"to: [any, self], {PC}, except_services: ssh, action: drop", OUT], SSH),
        (["from: lan, to: [any, self], source: banned, action: drop", OUT], SSH),
        ([f"from: lan, {PC}, action: drop", OUT, PING,
          "from: lan, to: self, services: [dns, dhcp], action: accept"], SSH),
        (["source: 203.0.113.9, to: any, action: drop", "to: self, tcp: 443, action: accept"], ""),
        (["from: wan, to: dmz, tcp: 443, action: accept", "from: wan, action: drop"], FORWARD),
        (["from: guest, destination: [10.0.3.10, '2001:db8:0:3::10'], action: drop",
          "from: guest, action: accept"], ""),
        (["from: guest, destination: 10.0.3.10, action: drop",
          "from: guest, destination: '2001:db8:0:3::10', action: drop",
          "from: guest, action: accept"], ""),
        (["from: guest, source: 0.0.0.0/0, destination: 10.0.3.10, action: drop",
          "from: guest, action: accept"], ""),
    ],
)  # fmt: skip
def test_ordinary_exceptions_are_no_gap(rules, more):
    assert gaps(rules, more) == []


def test_a_segment_in_the_block_list_is_a_gap():
    text = "zones: {lan: [lan]}\naddresses: {blocked: [192.0.2.0/24]}"
    [gap] = lint(validate_policy(parse_document("policy.yaml", text), SITE), SITE)
    assert isinstance(gap, Gap)


def test_an_accept_rule_that_several_refusals_shadow_gets_a_warning():
    rules = ["tcp: 80, action: drop", "tcp: 81, action: drop", f"{OUT}, tcp: 80-81"]
    [warning] = lint(read(rules), SITE)
    assert warning.startswith("rules.2 does nothing")


@pytest.mark.parametrize(
    ("ports", "takers"),
    [
        (["80-89", 85], "nat.dnat.0"),
        ([80, 81, "80-81"], "nat.dnat.0, nat.dnat.1"),
        ([80, "80-81"], ""),
    ],
)
def test_a_port_forward_that_earlier_ones_leave_nothing_is_reported(ports, takers):
    forwards = [f"{{from: wan, tcp: {port}, to: 10.0.3.1{n}}}" for n, port in enumerate(ports)]
    warnings = lint(read([], f"nat: {{dnat: [{', '.join(forwards)}]}}"), SITE)
    assert [text.partition(" is taken by ")[2] for text in warnings] == [takers] * bool(takers)


@pytest.mark.parametrize("seed", SEEDS[:4] + SEEDS[QUICK:200])
def test_the_rules_that_the_checks_leave_out_change_no_finding(seed, tmp_path, monkeypatch):
    policies = Policies(random.Random(seed), SITE, tmp_path)
    written, _ = with_useless_refusal(policies)
    for rule in written["rules"]:
        rule.pop("except_from", None)
        if rule["action"] != "accept" or {"except_source", "except_destination"} & rule.keys():
            rule["from"] = ["lan", "guest"]
    zones = list(policies.zones)
    written["rules"] += [{"from": zone, "to": "dmz", "action": "accept"} for zone in zones]
    written["rules"].insert(0, {"source": "198.18.7.0/24", "to": "any", "action": "drop"})
    policy = policies.read(written)[1]
    assert UNUSED in relevant_policy(policy, SiteTraffic(policy, SITE)).rules
    found = lint(policy, SITE)
    monkeypatch.setattr(questions, "relevant_policy", lambda whole, _: whole)
    assert found == lint(policy, SITE)


@pytest.mark.parametrize(
    ("ban", "accept", "count"),
    [
        ("source: banned, to: [any, self]", "from: wan, to: lan, tcp: 443", 0),
        ("source: banned", "from: wan, to: self, tcp: 443", 1),
        ("source: banned, from: wan, to: any", "tcp: 443", 1),
        ("source: 198.18.0.0/24, to: any", "from: wan, source: 198.18.0.7", 1),
    ],
)
def test_a_ban_at_the_top_needs_the_model_only_if_a_rule_meets_it(ban, accept, count, monkeypatch):
    if not count:
        monkeypatch.delattr(questions, "model_findings")
    assert len(lint(read([f"{ban}, action: drop", f"{accept}, action: accept"]), SITE)) == count


def test_a_policy_beyond_the_budget_gets_the_quick_checks_and_says_so(monkeypatch):
    monkeypatch.setattr(gateway, "RULES_MAX", 1)
    gap, warning = lint(read([OUT, "from: lan, to: wan, action: drop"]), SITE)
    assert isinstance(gap, Gap)
    assert "more than 1 rules" in warning


def test_a_very_long_list_hides_no_mistake_and_proves_nothing_false():
    listed = [f"20.{n // 128}.{n % 128 * 2}.0/24" for n in range(RANGES_MAX + 1)]
    rules = [
        {"source": "long", "to": "any", "action": "drop"},
        {"from": ["lan", "wan"], "action": "accept"},
        {"source": "02:00:5e:10:00:09", "action": "drop"},
    ]
    written = {"zones": {"lan": ["lan"], "wan": ["wan"]}, "addresses": {"long": listed}}
    tests = [{"from": "wan", "to": "lan", "expect": "accepted"}]
    text = json.dumps(written | {"rules": rules, "tests": tests})
    policy = validate_policy(parse_document("policy.yaml", text), SITE)
    assert [gap.paths for gap in lint(policy, SITE)] == [("rules.2",)]
    assert prove_tests(policy, SITE)[0].reason.endswith("because of rules.0")


@pytest.mark.parametrize(
    "statement",
    [
        {"a statement of the future": None},
        "a statement that nft lists as text",
        {"vmap": {"of": "another shape"}},
        {"mangle": {"key": {"payload": {"base": "nh", "offset": 128, "len": 32}}, "value": 1}},
        {"dnat": {"family": "ip", "addr": {"range": ["192.0.2.8", "192.0.2.9"]}}},
    ],
)
def test_what_the_model_does_not_know_is_neither_proven_nor_broken(statement, monkeypatch):
    policy = read([], "tests: [{from: guest, to: lan, expect: refused}]")
    assert prove_tests(policy, SITE)[0].is_proven
    compile_policy = ruleset.compile_policy

    def with_statement(*arguments, **keys):
        chain = {"family": "inet", "table": "hafw_policy", "chain": "forward"}
        rule = {"add": {"rule": chain | {"expr": [statement], "comment": "rules.7"}}}
        return {"nftables": [*compile_policy(*arguments, **keys)["nftables"], rule]}

    monkeypatch.setattr(ruleset, "compile_policy", with_statement)
    [proof] = prove_tests(policy, SITE)
    assert (proof.is_proven, proof.is_broken) == (False, False)
    assert proof.reason.endswith("because of rules.7")


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_hole_is_found(seed, tmp_path):
    policies = Policies(random.Random(seed), SITE, tmp_path)
    sound, holed = with_hole(policies)
    assert prove_tests(policies.read(sound)[1], SITE)[0].is_proven, sound
    assert prove_tests(policies.read(holed)[1], SITE)[0].is_broken, holed


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_useless_refusal_is_found(seed, tmp_path):
    policies = Policies(random.Random(seed), SITE, tmp_path)
    policy, path = with_useless_refusal(policies)
    found = lint(policies.read(policy)[1], SITE)
    assert (path,) in [gap.paths for gap in found if isinstance(gap, Gap)], policy


def test_neither_hafwd_nor_a_load_imports_the_library():
    modules = "hafw.node.daemon, hafw.node.gateway_features, hafw.policy.loader.install, hafw.api"
    code = f"import sys, {modules}; sys.exit('oxidd' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0
