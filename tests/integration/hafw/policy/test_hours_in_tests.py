"""Test that a policy's tests, and the checks of an apply, know the rules' hours exactly."""

import re

import pytest

from hafw.base.errors import RefusedError
from hafw.config.load import load_cluster
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.warnings import lint
from hafw.policy.model import space
from hafw.policy.model.meaning import changed_passages
from hafw.policy.reader import load_policy
from hafw.policy.testing.proof import prove_tests
from hafw.revisions.validation import check_file
from tests.integration.hafw.policy.test_policy_tests import CLUSTER, FORWARD, nat
from tests.integration.hafw.policy.test_policy_tests import check as check
from tests.support.paths import ROOT

pytestmark = pytest.mark.integration
ZONE = "time_zone: Europe/Berlin\n"
WAY = "from: guest, to: dmz, tcp: 80"
LESSONS = "days: Mon-Fri, hours: 8:00-16:00"


@pytest.fixture(params=["proofs", "samples"])
def errors(request, check, monkeypatch, tmp_path):
    """Return the errors of a policy. One without any must be proven, if it has a model."""
    if request.param == "samples":
        monkeypatch.setattr(space, "CPU_S_MAX", -1)

    def find(tests, rules):
        found = check([f"{WAY}, {test}" for test in tests], [f"{WAY}, {r}" for r in rules], ZONE)
        cluster = load_cluster(CLUSTER)
        proofs = prove_tests(load_policy(tmp_path / "policy.yaml", cluster), cluster)
        assert all(p.is_proven for p in proofs) == (request.param == "proofs" and not found)
        return found

    return find


def test_a_test_with_hours_is_an_exception_to_one_without(errors):
    tests = ["expect: refused", f"{LESSONS}, expect: accepted"]
    assert errors(tests, [f"{LESSONS}, action: accept"]) == ""
    found = errors(tests, ["days: Mon-Fri, hours: 8:00-16:00:01, action: accept"])
    assert "tests.0: expected refused" in found
    assert "on Mon 16:00 is forwarded" in found


def test_a_test_without_hours_is_about_all_times(errors):
    rules = ["hours: 8-20, action: accept", "hours: 20-8, days: Mon-Sat, action: accept"]
    assert "on Sun 20:00 is dropped" in errors(["expect: accepted"], rules)
    assert errors(["expect: accepted"], [*rules, "days: Sun-Mon, action: accept"]) == ""


def test_two_rules_see_the_same_time(errors):
    rules = ["hours: 8-17, action: drop", "hours: 9-12, action: accept"]
    assert errors(["expect: refused"], rules) == ""


def test_the_manuals_example_passes_its_tests(tmp_path):
    page = (ROOT / "docs/operating/hours.md").read_text()
    rules, tests = re.findall(r"(?ms)^```yaml\n(.*?)^```", page)
    rest = "  - {from: lan, to: wan, action: accept}\nzones: {lan: lan, wan: wan}\n"
    rest += "nat: {masquerade: [{from: lan, to: wan}]}\n"
    (tmp_path / "policy.yaml").write_text(rules + rest + tests)
    report = check_file(tmp_path / "policy.yaml", ROOT / "hafw/lab/cluster.yaml")
    assert (report.lines, report.warnings) == ([], [])
    assert dict(report.facts)["tests"] == "2 proven"


def site(tmp_path, *rules, zone="Europe/Berlin", more=""):
    """Return a policy with these rules from the LAN, and its cluster."""
    text = f"zones: {{lan: lan, wan: wan}}\ntime_zone: {zone}\n{more}"
    (tmp_path / "policy.yaml").write_text(f"{text}rules: [{{{'}, {'.join(rules)}}}]\n")
    cluster = load_cluster(ROOT / "hafw/lab/cluster.yaml")
    return load_policy(tmp_path / "policy.yaml", cluster), cluster


def test_the_meaning_of_a_change_names_its_hours(tmp_path):
    web, ssh = (f"from: lan, to: wan, tcp: {port}, action: accept" for port in (80, 22))
    old = site(tmp_path, f"{web}, {LESSONS}", ssh)
    new = site(tmp_path, f"{web}, days: Mon-Fri, hours: 7-15", f"{ssh}, hours: 6-22")
    assert sorted(passage.text for passage in changed_passages(old, new)) == [
        "lan to wan, tcp 22, 22:00-06:00, is now refused (no rule accepts it)",
        "lan to wan, tcp 80, Mon-Fri 07:00-08:00, is now accepted (rules.0)",
        "lan to wan, tcp 80, Mon-Fri 15:00-16:00, is now refused (no rule accepts it)",
    ]
    with pytest.raises(RefusedError, match="from the time zone Europe/Berlin to UTC"):
        changed_passages(old, site(tmp_path, f"{web}, {LESSONS}", ssh, zone="UTC"))


@pytest.mark.parametrize(
    ("first", "second", "is_useless"),
    [
        ("action: accept", "hours: 22-6, action: drop", True),
        ("hours: 8-17, action: accept", "hours: 9-12, action: drop", True),
        ("hours: 8-17, action: accept", "hours: 12-20, action: drop", False),
        ("hours: 8-17, action: accept", "action: drop", False),
        ("hours: 22-6, action: drop", "action: accept", False),
    ],
)
def test_a_refusal_is_useless_if_its_hours_are_accepted(tmp_path, first, second, is_useless):
    rules = (f"from: lan, to: wan, {rule}" for rule in (first, second))
    findings = lint(*site(tmp_path, *rules))
    gaps = [found.paths for found in findings if isinstance(found, Gap)]
    assert (("rules.1",) in gaps) == is_useless


def test_a_port_forward_can_be_closed_at_night(check):
    rule = "from: wan, to: lan, destination: 192.0.2.10, hours: 22-6, action: drop"
    way = "from: wan, to: self, source: 0.0.0.0/0, tcp: 2222"
    tests = [f"{way}, hours: 22-6, expect: refused", f"{way}, hours: 6-22, expect: accepted"]
    assert check(tests, [rule], ZONE + nat(FORWARD)) == ""
