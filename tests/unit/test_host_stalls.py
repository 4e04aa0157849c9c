"""Test that only a measured stall of the hypervisor makes pytest repeat a failed test."""

import os
import resource
import subprocess
import sys

import pytest

from tests.support.host_stalls import stall_s, stolen_s
from tests.support.paths import ROOT

TEST = """
import time
import pytest
from tests.support import host_stalls

runs, samples = [], []

def stolen_s():
    samples.append(len(runs))
    return [samples[-1] * {stolen_s}]

host_stalls.stolen_s = stolen_s

def wait_for_sample():
    count = len(samples)
    while len(runs) not in samples[count:]:
        time.sleep(0.01)

@pytest.fixture
def fresh():
    return []

def test_it(fresh, tmp_path):
    assert not fresh
    fresh.append(1)
    wait_for_sample()
    runs.append(1)
    wait_for_sample()
    assert len(runs) > {failures}
"""


def test_only_a_large_share_of_stolen_time_is_a_stall():
    assert len(stolen_s()) == os.cpu_count()
    assert stall_s([0, 1], [0, 1.25], 0.3) == 0.25
    assert stall_s([0, 1], [0.04, 1.04], 0.05) == 0
    assert stall_s([0, 1], [0, 1.25], 5.0) == 0


def test_sampling_needs_no_free_descriptor():
    """Some tests use up all descriptors of the process in which the plugin's thread runs."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        samples = stolen_s()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert len(samples) == os.cpu_count()


@pytest.mark.parametrize(
    ("stolen", "failures", "summary"),
    [
        (0, 1, "1 failed in"),
        (100, 1, "1 passed, 1 stalled in"),
        (100, 9, "1 failed, 2 stalled in"),
    ],
)
def test_a_failure_is_repeated_only_after_a_stall_and_only_twice(
    tmp_path, stolen, failures, summary
):
    file = tmp_path / "tests/integration/test_it.py"
    file.parent.mkdir(parents=True)
    file.write_text(TEST.format(stolen_s=stolen, failures=failures))
    argv = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "tests.support.host_stalls"]
    done = subprocess.run(
        [*argv, "--import-mode=importlib", "-n1", "--rootdir", tmp_path, file],
        env=os.environ | {"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.stdout.splitlines()[-1].startswith(summary), done.stdout + done.stderr
    assert done.returncode == ("failed" in summary)
