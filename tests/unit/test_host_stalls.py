"""Test that pytest repeats only a missed time bound, only after a stall, and only once."""

import os
import resource
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from hafw.lab import steal_time
from tests.support.paths import ROOT

TESTS = """
from pathlib import Path
import pytest
from msgspec.structs import replace
from hafw.lab import steal_time
from hafw.lab.drills.report import evaluate_drill
from hafw.lab.pause_watch import PauseWatch
from tests.support import time_bounds
from tests.support.drill_results import GATE, GOOD
from tests.support.time_bounds import *

stolen_ms = [0]
steal_time.read_stolen_ms = lambda _fd: list(stolen_ms)
pauses_ms = []
PauseWatch.take_ms = lambda _self: pauses_ms.pop() if pauses_ms else 0
PAUSED = replace(GATE, problem="it paused")
SPLIT = replace(PAUSED, dual_ms=1.0)

def result_with(gate):
    return evaluate_drill(replace(GOOD, gate=gate, stolen_ms=80))

def run_drill_with(*gates):
    results = map(result_with, gates)
    time_bounds.run_drill = lambda *_: next(results)
    assert time_bounds.drill_result(None, "", "").passed

@pytest.fixture(autouse=True)
def attempt(request):
    if "without_steal" not in request.node.name:
        stolen_ms[0] += 100_000
    with Path(request.node.name).open("a") as attempts:
        attempts.write("x")
        return attempts.tell()

def test_late_once(attempt):
    assert_in_time(attempt > 1, f"took {400 + attempt} ms")

def test_late_always():
    assert_in_time(False, "late")

def test_late_in_a_pause_without_steal(attempt):
    pauses_ms[:] = [70]
    assert_in_time(attempt > 1, "late")

def test_split_brain_in_a_pause_without_steal():
    pauses_ms[:] = [70]  # The next test must not profit from this pause.
    assert_gates_clean(SPLIT)

def test_late_without_steal():
    assert_in_time(False, "late")

def test_plain_assertion():
    assert b"sent" == b"received"

def test_lease_expired(attempt):
    assert_still_holder(["gw1"] if attempt > 1 else [], "gw1")

def test_two_holders():
    assert_still_holder(["gw1", "gw2"], "gw1")

def test_checker_paused(attempt):
    assert_gates_clean(GATE if attempt > 1 else PAUSED)

def test_checker_saw_split_brain():
    assert_gates_clean(SPLIT)

def test_own_drill_paused(attempt):
    assert_drill_passed(result_with(GATE if attempt > 1 else PAUSED))

def test_own_drill_saw_split_brain():
    assert_drill_passed(result_with(SPLIT))

def test_late_after_another_failure():
    try:
        assert_gates_clean(SPLIT)
    finally:
        assert_in_time(False, "late")

def test_late_and_teardown_fails(request):
    request.addfinalizer(lambda: assert_gates_clean(SPLIT))
    assert_in_time(False, "late")

def test_drill_paused():
    run_drill_with(PAUSED, GATE)

def test_drill_paused_twice():
    run_drill_with(PAUSED, PAUSED, GATE)

def test_drill_saw_split_brain():
    run_drill_with(SPLIT, GATE)

def test_drill_paused_then_late():
    run_drill_with(PAUSED, GATE)
    assert_in_time(False, "late")

def test_late_then_drill_paused(attempt):
    assert_in_time(attempt > 1, "late")
    run_drill_with(PAUSED, GATE)
"""
EXPECTED = {
    # The name of the test: its attempts, its excused failures, and whether it passes.
    "late_once": (2, 1, True),
    "late_always": (2, 1, False),
    "late_in_a_pause_without_steal": (2, 1, True),
    "split_brain_in_a_pause_without_steal": (1, 0, False),
    "late_without_steal": (1, 0, False),
    "plain_assertion": (1, 0, False),
    "lease_expired": (2, 1, True),
    "two_holders": (1, 0, False),
    "checker_paused": (2, 1, True),
    "checker_saw_split_brain": (1, 0, False),
    "own_drill_paused": (2, 1, True),
    "own_drill_saw_split_brain": (1, 0, False),
    "late_after_another_failure": (1, 0, False),
    "late_and_teardown_fails": (1, 0, False),
    "drill_paused": (1, 1, True),
    "drill_paused_twice": (1, 1, False),
    "drill_saw_split_brain": (1, 0, False),
    "drill_paused_then_late": (1, 1, False),
    "late_then_drill_paused": (2, 1, False),
}


def test_steal_time_is_read_for_each_cpu(tmp_path):
    stat = tmp_path / "stat"
    stat.write_text(
        "cpu  2 4 6 8 10 12 14 50 0 0\ncpu0 1 2 3 4 5 6 7 20 0 0\n"
        "cpu1 1 2 3 4 5 6 7 30 0 0\nctxt 1\n"
    )
    with stat.open() as file:
        assert steal_time.read_stolen_ms(file.fileno()) == [200, 300]


def test_only_a_large_share_of_stolen_time_is_a_stall():
    assert steal_time.stall_ms([0, 1000], [0, 1250], 300) == 250
    assert steal_time.stall_ms([0, 1000], [0, 1250], 5000) == 0


@pytest.mark.parametrize(("stolen_ms", "expected"), [(40, 0), (50, 50)])
def test_a_stall_counts_from_half_a_lease(monkeypatch, stolen_ms, expected):
    samples = iter([[0]])
    monkeypatch.setattr(steal_time, "read_stolen_ms", lambda _fd: next(samples, [stolen_ms]))
    monkeypatch.setattr(steal_time, "monotonic", lambda: 0)
    with steal_time.StallWatch(lease_ms=100) as watch:
        pass
    assert watch.longest_ms == expected


@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        pytest.param([(0.2, 70)], 70, id="the-sampler-is-late"),
        pytest.param([(0.05, 40), (0.1, 80)], 80, id="the-stall-spans-two-samples"),
        pytest.param([(0.05 * step, 10 * step) for step in range(1, 40)], 0, id="steady-loss"),
    ],
)
def test_a_stall_is_found_wherever_the_samples_fall(monkeypatch, samples, expected):
    times, totals = map(iter, zip((0, 0), *samples, samples[-1], strict=True))
    monkeypatch.setattr(steal_time, "read_stolen_ms", lambda _fd: [next(totals)])
    monkeypatch.setattr(steal_time, "monotonic", lambda: next(times))
    watch = steal_time.StallWatch(lease_ms=100)
    ended = iter([*(False for _ in samples), True])
    monkeypatch.setattr(watch._done, "wait", lambda _seconds: next(ended))
    with watch:
        pass
    assert watch.longest_ms == expected


def test_sampling_needs_no_free_descriptor(monkeypatch):
    """Some tests use up all descriptors of the process in which the plugin's thread runs."""
    monkeypatch.setattr(steal_time, "stall_ms", lambda _before, after, _ms: 100 * len(after))
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        with steal_time.StallWatch(lease_ms=100) as watch:
            resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert watch.longest_ms == 100 * os.cpu_count()


@pytest.mark.system
def test_a_stall_excuses_one_missed_time_bound_and_nothing_else(tmp_path):
    file = tmp_path / "tests/integration/test_it.py"
    file.parent.mkdir(parents=True)
    file.write_text(TESTS)
    argv = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "tests.support.host_stalls"]
    argv += ["--import-mode=importlib", "-n1", "--junitxml=results.xml", "--rootdir", tmp_path]
    done = subprocess.run(
        [*argv, file], cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 1, done.stdout + done.stderr
    found = {}
    for case in ElementTree.parse(tmp_path / "results.xml").iter("testcase"):
        name = case.get("name")
        attempts = len((tmp_path / name).read_text())
        excused = done.stdout.count(f"and repeated: tests/integration/test_it.py::{name} ")
        passed = not {"failure", "error"} & {child.tag for child in case}
        found[name.removeprefix("test_")] = (attempts, excused, passed)
    assert found == EXPECTED, done.stdout
    assert "took 401 ms" in done.stdout
    assert "steal time: 100000 ms" in done.stdout
    assert "pause: 70 ms" in done.stdout
