"""Test that a policy's tests, and the checks of an apply, know the rules' hours exactly."""

import re

import pytest

from hafw.config.load import load_cluster
from hafw.policy.model import space
from hafw.policy.reader import load_policy
from hafw.policy.testing.proof import prove_tests
from hafw.revisions.validation import check_file
from tests.integration.hafw.policy.test_policy_tests import CLUSTER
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
