"""Test that the kernel judges the packets which the checks get from the model."""

import pytest

from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.lint import excerpt, questions
from hafw.policy.lint.gap import Gap
from hafw.policy.loader.admission import all_findings
from hafw.policy.model import gateway, ruleset
from hafw.policy.reader import validate_policy
from tests.support.paths import ROOT

pytestmark = pytest.mark.integration
LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
OUT = "from: lan, to: wan, action: accept"
LATE = "from: lan, to: [any, self], source: '02:00:5e:10:00:09', tcp: 25, action: drop"
ONE_FAMILY = "from: lan, to: wan, source: 192.0.2.9, action: drop"
OFFICE = "from: wan, source: 198.18.0.9, tcp: 22, action: accept"
FORWARD = "nat: {dnat: [{from: wan, tcp: 22, to: 192.0.2.20}]}"


def read(*rules, more=""):
    listed = ", ".join(f"{{{rule}}}" for rule in rules)
    text = f"zones: {{lan: [lan], wan: [wan]}}\nrules: [{listed}]\n{more}"
    return validate_policy(parse_document("policy.yaml", text), LAB)


def gaps_and_warnings(policy):
    found = all_findings(policy, LAB)
    return [f.paths for f in found if isinstance(f, Gap)], [f for f in found if isinstance(f, str)]


@pytest.fixture
def fates(monkeypatch):
    seen = {}
    example_fates = questions.example_fates

    def recorded(*arguments):
        seen.update(example_fates(*arguments))
        return seen

    monkeypatch.setattr(questions, "example_fates", recorded)
    return seen


def test_the_packet_of_a_message_has_passed_the_kernel(fates):
    [gap] = all_findings(read(OUT, LATE), LAB)
    [(sample, left)] = fates.items()
    assert sample.describe("lan to wan") in gap.text
    assert left


def test_a_mistake_of_the_model_refuses_no_apply(monkeypatch):
    compile_policy = ruleset.compile_policy
    mistaken = read(OUT, LATE)
    monkeypatch.setattr(
        ruleset, "compile_policy", lambda _, *rest, **keys: compile_policy(mistaken, *rest, **keys)
    )
    gaps, [warning] = gaps_and_warnings(read(f"{OUT}, tcp: 80", LATE.replace("25", "25-80")))
    assert gaps == []
    assert warning.endswith("please report this bug")


def test_without_a_sandbox_the_model_s_word_stands(monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(questions, "example_fates", refuse)
    assert gaps_and_warnings(read(OUT, LATE)) == ([("rules.1",)], [])


@pytest.mark.parametrize("limit", ["RULES_MAX", "ADDRESSES_MAX"])
def test_beyond_the_budget_an_excerpt_suggests_the_packets(limit, fates, monkeypatch):
    monkeypatch.setattr(gateway, limit, 2)
    monkeypatch.setattr(excerpt, "RULES_MAX", 4)
    monkeypatch.setattr(excerpt, "RANGES_MAX", 1)
    servers = [f"from: lan, to: wan, destination: 198.18.1.{n}, action: accept" for n in range(9)]
    rules = [*servers, "from: lan, to: wan, source: long, action: drop", OUT, OFFICE]
    more = f"{FORWARD}\naddresses: {{long: [20.0.0.1, 20.0.0.3, 20.0.0.5, 192.0.2.9]}}"
    gaps, [warning] = gaps_and_warnings(read(*rules, more=more))
    assert gaps == [("rules.11", "nat.dnat.0"), ("rules.9",)]
    assert "only in part and with packets" in warning
    assert [bool(left) for left in fates.values()] == [True, True]


def test_a_rule_outside_the_excerpt_closes_a_gap(monkeypatch):
    monkeypatch.setattr(gateway, "RULES_MAX", 2)
    monkeypatch.setattr(excerpt, "RULES_MAX", 2)
    closing = "destination: '::/0', action: drop"
    assert gaps_and_warnings(read(ONE_FAMILY, f"{closing}, udp: 9", OUT))[0] == [("rules.0",)]
    gaps, [_] = gaps_and_warnings(read(ONE_FAMILY, closing, OUT))
    assert gaps == []
