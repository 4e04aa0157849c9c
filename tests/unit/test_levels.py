"""Test that some target runs each test, and that CI keeps the tests that it must have."""

import json
import os
import re
import subprocess
import sys

import pytest

from hafw.config.sections import LeaseConfig
from tests.planted import MISTAKES
from tests.support.levels import CI, GATE_PARTS, PATTERNS, SOAK, pattern_of, read_patterns
from tests.support.paths import ROOT

pytestmark = pytest.mark.system
HAFW = "tests/integration/hafw"
PLANTED = {mistake.tests for mistake in MISTAKES}
WHOLLY_IN_CI = {
    f"{HAFW}/test_site.py",
    "tests/integration/cluster/lease/test_failover_time.py::test_a_failover_with_default_timers",
    f"{HAFW}/lab/test_drills_fail.py::test_without_sync",
    f"{HAFW}/lab/test_drills_fail.py::test_without_the_gate",
}
FEATURES = {
    "accounting": f"{HAFW}/accounting/test_accounting_lab.py",
    "AWS": f"{HAFW}/aws/test_aws_lab.py",
    "balancing": "tests/integration/sync/handoff/test_handoff.py",
    "BGP": f"{HAFW}/roles/test_bgp_lab.py",
    "checks": f"{HAFW}/checks/test_checks_lab.py",
    "classifiers": f"{HAFW}/classifier/test_classifier.py",
    "Debian package": "tests/packaging/test_deb.py",
    "doctor": f"{HAFW}/doctor/test_doctor_cluster.py",
    "fast path": "tests/integration/sync/fastpath/test_fast_path_lab.py",
    "generations": f"{HAFW}/node/test_generations.py",
    "helpers": "tests/integration/sync/test_helpers_survive.py",
    "import": f"{HAFW}/migrate/test_policy_import.py",
    "inspection": f"{HAFW}/node/test_inspection_lab.py",
    "key rotation": "tests/integration/sync/test_key_rotation.py",
    "last gateway": "tests/integration/cluster/lease/test_last_gateway.py",
    "lists": f"{HAFW}/node/test_refreshed_lists.py",
    "membership": f"{HAFW}/node/test_voters.py",
    "metrics and API": f"{HAFW}/metrics/test_metrics.py",
    "NAT": f"{HAFW}/policy/test_nat_lab.py",
    "notifications": f"{HAFW}/notifications/test_notifications_lab.py",
    "planned moves": f"{HAFW}/node/test_planned_moves.py",
    "provider networks": f"{HAFW}/node/test_provider_networks.py",
    "revisions": f"{HAFW}/node/test_revisions_lab.py",
    "roles": f"{HAFW}/roles/test_roles.py",
    "routed segments": f"{HAFW}/lab/test_drills_routed.py",
    "self-test": f"{HAFW}/selftest/test_self_test_lab.py",
    "setup": f"{HAFW}/setup/test_setup.py",
    "shards": "tests/integration/cluster/gate/test_relay_lab.py",
    "shared inspection": f"{HAFW}/node/test_shared_inspection_lab.py",
    "shared interface": f"{HAFW}/policy/test_shared_interface.py",
    "two nodes": "tests/integration/cluster/lease/test_two_nodes.py",
    "upgrade": f"{HAFW}/test_upgrade.py",
    "web page": "tests/browser/test_lab.py",
    "wheel": "tests/packaging/test_wheel.py",
}
"""For each feature, a file of real tests, of which CI must run at least one."""
OWN_TARGETS = ("tests/platforms", "tests/vm")
"""The directories that tests/tiers leaves out."""
COLLECT = """
import json, pathlib, sys, pytest

class Report:
    def pytest_collection_finish(self, session):
        from tests.support.levels import is_marked_long, part_of

        tests = [(item.nodeid, is_marked_long(item), part_of(item)) for item in session.items]
        pathlib.Path(sys.argv[1]).write_text(json.dumps(tests))

sys.exit(pytest.main(["--collect-only", "-qq", *sys.argv[2:]], [Report()]))
"""


def collect(directory, *arguments):
    """Return the name of each selected test, whether it is long, and its part."""
    file = directory / "collected.json"
    subprocess.run([sys.executable, "-c", COLLECT, file, *arguments], cwd=ROOT, check=True)
    return json.loads(file.read_text())


@pytest.fixture(scope="module")
def collected(tmp_path_factory):
    files = {pattern.file for pattern in PATTERNS if not pattern.file.startswith(OWN_TARGETS)}
    files.update(name.partition("::")[0] for name in PLANTED | WHOLLY_IN_CI)
    files.update(FEATURES.values(), OWN_TARGETS)
    return collect(tmp_path_factory.mktemp("levels"), *sorted(files))


def parts_of(collected, prefix):
    return {part for name, _, part in collected if name.startswith(prefix)}


def make(*arguments):
    environment = {"PATH": os.environ["PATH"]}
    return subprocess.check_output(["make", *arguments], cwd=ROOT, env=environment, text=True)


def commands_of(variable):
    """Return the commands of the targets that a variable of the Makefile lists."""
    targets = make(f"--eval=show: ; @echo $({variable})", "show").replace("+", " ").split()
    # Even a dry run executes the lines that call make, so it gets no real shell.
    return make("--dry-run", "--always-make", "--eval=%: SHELL := /bin/true", *targets)


def test_every_pattern_decides_a_test(collected):
    used = {pattern_of(name, is_long) for name, is_long, _ in collected}
    assert [pattern for pattern in PATTERNS if pattern not in used] == []


def test_a_misspelt_key_is_refused():
    with pytest.raises(ValueError, match="shrot"):
        read_patterns('[lab]\nshrot = ["test_a.py"]')


def test_ci_keeps_all_tests_that_run_against_planted_mistakes(collected):
    short = [test for test in collected if not test[1]]  # tests/planted.py runs no long test.
    assert [name for name in PLANTED if parts_of(short, name) != {CI}] == []


def test_ci_keeps_the_site_plans_and_the_controls(collected):
    assert [name for name in WHOLLY_IN_CI if parts_of(collected, name) != {CI}] == []


def test_ci_keeps_a_real_test_of_each_feature(collected):
    assert [name for name, file in FEATURES.items() if CI not in parts_of(collected, file)] == []


def test_a_part_selects_its_tests_and_no_others(collected, tmp_path):
    expected = [test for test in collected if test[2] == "faults"]
    assert sorted(collect(tmp_path, "--part=faults")) == sorted(expected)


def test_the_gate_runs_each_part_once_and_one_drill_with_the_default_lease(collected):
    commands = commands_of("RELEASE_TARGETS")
    assert sorted(re.findall(r"--part (\S+)", commands)) == GATE_PARTS
    tiered = re.findall(r"tests/tiers --part (\S+) parallel timed alone\n", commands)
    for name, _, part in collected:
        if name.startswith(OWN_TARGETS) and part != SOAK:
            assert f"--part {part} {name.partition('/test_')[0]}\n" in commands, name
        else:
            assert part in (CI, SOAK, *tiered), name
    drills = re.findall(r"hafwctl drill .*", commands)
    default = LeaseConfig()
    timers = f"--heartbeat-ms {default.heartbeat_ms} --lease-ms {default.lease_ms} "
    assert sum(timers in drill for drill in drills) == 1
    assert all("--lease-ms" in drill for drill in drills), "a pause could lengthen the lease"


def test_the_soak_runs_all_other_tests(collected):
    words = commands_of("SOAK_TARGETS").split()
    assert "tests.vm.vagrant_drill" in words
    for name, _, part in collected:
        file = name.partition("::")[0]
        if part == SOAK:
            assert file in words or file.rpartition("/")[0] in words, name
