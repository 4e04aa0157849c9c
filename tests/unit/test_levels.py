"""Test that some target runs each test, and that CI keeps the tests that it must have."""

import json
import os
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from hafw.config.sections import LeaseConfig
from tests.planted import MISTAKES
from tests.support.markers import CI, SOAK, WITHOUT_LABS
from tests.support.paths import ROOT

pytestmark = pytest.mark.system
PLANTED = {mistake.tests for mistake in MISTAKES}
WHOLLY_IN_CI = {
    "test_site.py",
    "test_failover_time.py::test_a_failover_with_default_timers",
    "test_drills_fail.py::test_without_sync",
    "test_drills_fail.py::test_without_the_gate",
}
FEATURES = {
    "accounting": "test_accounting_lab.py",
    "AWS": "test_aws_lab.py",
    "balancing": "test_handoff.py",
    "BGP": "test_bgp_lab.py",
    "checks": "test_checks_lab.py",
    "classifiers": "test_classifier.py",
    "Debian package": "test_deb.py",
    "doctor": "test_doctor_cluster.py",
    "fast path": "test_fast_path_lab.py",
    "generations": "test_generations.py",
    "helpers": "test_helpers_survive.py",
    "import": "test_policy_import.py",
    "inspection": "test_inspection_lab.py",
    "key rotation": "test_key_rotation.py",
    "last gateway": "test_last_gateway.py",
    "lists": "test_refreshed_lists.py",
    "membership": "test_voters.py",
    "metrics and API": "test_metrics.py",
    "NAT": "test_nat_lab.py",
    "notifications": "test_notifications_lab.py",
    "planned moves": "test_planned_moves.py",
    "provider networks": "test_provider_networks.py",
    "revisions": "test_revisions_lab.py",
    "roles": "test_roles.py",
    "routed segments": "test_drills_routed.py",
    "self-test": "test_self_test_lab.py",
    "setup": "test_setup.py",
    "shards": "test_relay_lab.py",
    "shared inspection": "test_shared_inspection_lab.py",
    "shared interface": "test_shared_interface.py",
    "two nodes": "test_two_nodes.py",
    "upgrade": "test_upgrade.py",
    "web page": "test_lab.py",
    "wheel": "test_wheel.py",
}
"""For each feature, a file of real tests, of which CI must run at least one."""
MACHINES = ("tests/platforms/", "tests/vm/")
"""The directories that have targets of their own, because they need a release or a machine."""
COLLECT = """
import json, pathlib, sys, pytest

class Report:
    def pytest_collection_finish(self, session):
        tests = [
            {
                "name": item.nodeid,
                "markers": [marker.name for marker in item.iter_markers()],
                **item.get_closest_marker("runs").kwargs,
            }
            for item in session.items
        ]
        pathlib.Path(sys.argv[1]).write_text(json.dumps(tests))

sys.exit(pytest.main(["--collect-only", "-qq"], [Report()]))
"""


@pytest.fixture(scope="module")
def collected(tmp_path_factory):
    """Return all tests, each with its name, markers, part and tier."""
    file = tmp_path_factory.mktemp("levels") / "collected.json"
    subprocess.run([sys.executable, "-c", COLLECT, file], cwd=ROOT, check=True)
    return [SimpleNamespace(**test) for test in json.loads(file.read_text())]


def parts_of(collected, name):
    """Return the parts that run the real tests of a file or function, in whichever directory."""
    real = [test for test in collected if not test.name.startswith(WITHOUT_LABS)]
    return {test.part for test in real if f"/{name}" in test.name}


def make(*arguments):
    environment = {"PATH": os.environ["PATH"]}
    return subprocess.check_output(["make", *arguments], cwd=ROOT, env=environment, text=True)


def commands_of(variable):
    """Return the commands of the targets that a variable of the Makefile lists."""
    targets = make(f"--eval=show: ; @echo $({variable})", "show").split()
    # Even a dry run executes the lines that call make, so it gets no real shell.
    return make("--dry-run", "--always-make", "--eval=%: SHELL := /bin/true", *targets)


def test_ci_has_tests_against_each_planted_mistake(collected):
    in_ci = [test.name for test in collected if test.part == CI]
    assert [name for name in PLANTED if not any(test.startswith(name) for test in in_ci)] == []


def test_ci_keeps_the_site_plans_and_the_controls(collected):
    assert [name for name in WHOLLY_IN_CI if parts_of(collected, name) != {CI}] == []


def test_ci_keeps_a_real_test_of_each_feature(collected):
    assert [name for name, file in FEATURES.items() if CI not in parts_of(collected, file)] == []


def tiers_that_collect(test):
    """Return the tiers in which the Makefile looks for a test of this directory and part."""
    if test.name.startswith(WITHOUT_LABS):
        return {"quick", "system"} if test.part == CI else set()
    if test.part == CI:
        return {"quick", "smoke", "online", "system", "timed", "alone"}
    return {"system", "timed", "alone"}


def test_ci_and_the_gate_run_the_tier_of_each_of_their_tests(collected):
    for test in collected:
        if test.name.startswith(MACHINES):
            assert test.part != CI, test.name
        elif test.part != SOAK:
            assert test.tier in tiers_that_collect(test), test.name


def test_the_makefile_finds_the_file_of_each_test_in_a_lab(collected):
    """To save time, the small tiers collect only the files that name their marker."""
    directories = tuple(make("--eval=show: ; @echo $(LABS:=/)", "show").split())
    for test in collected:
        if test.part == SOAK or test.name.startswith(WITHOUT_LABS + MACHINES):
            continue
        assert test.name.startswith(directories), test.name
        if test.tier != "system":
            source = (ROOT / test.name.partition("::")[0]).read_text()
            assert f"pytest.mark.{test.tier}" in source, test.name


def test_a_test_that_needs_both_the_network_and_a_quiet_machine_runs_alone(collected):
    both = [test for test in collected if {"online", "timed"} <= set(test.markers)]
    assert [test.name for test in both if test.part != SOAK and test.tier != "alone"] == []


def test_the_gate_runs_each_part_once_and_one_drill_with_the_default_lease(collected):
    commands = commands_of("RELEASE_TARGETS")
    tiered = re.findall(r"PART=(\S+) tier-parallel tier-timed tier-alone\n", commands)
    direct = re.findall(r"""runs\(part='(\S+)'\)" (\S+)\n""", commands)
    gate = [test for test in collected if test.part not in (CI, SOAK)]
    assert sorted(tiered + [part for part, _ in direct]) == sorted({test.part for test in gate})
    for test in gate:
        if test.name.startswith(MACHINES):
            assert (test.part, test.name.partition("/test_")[0]) in direct, test.name
        else:
            assert test.part in tiered, test.name
    drills = re.findall(r"(?:hafwctl drill|tests.bench) .*", commands)
    default = LeaseConfig()
    timers = f"--heartbeat-ms {default.heartbeat_ms} --lease-ms {default.base_ms} "
    assert sum(timers in drill for drill in drills) == 1
    assert all("--lease-ms" in drill for drill in drills), "a pause could lengthen the lease"


def test_the_soak_runs_all_other_tests(collected):
    words = commands_of("SOAK_TARGETS").split()
    assert "tests.vm.vagrant_drill" in words
    for test in collected:
        file = test.name.partition("::")[0]
        if test.part == SOAK:
            is_listed = file in words or file.rpartition("/")[0] in words
            assert f"'{test.name}'" in words or is_listed, test.name


SHARING = """
import pytest

@pytest.fixture(scope="module")
def seen():
    return []

@pytest.mark.parametrize("number", range(8))
def test_in_order(seen, number):
    seen.append(number)
    assert seen == list(range(number + 1))
"""


def test_tests_that_share_a_fixture_run_in_one_worker(tmp_path):
    (tmp_path / "test_sharing.py").write_text(SHARING)
    workers = ["--tx", "2*popen", "--dist", "loadgroup", "-p", "tests.support.markers"]
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}/base", *workers]
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)
