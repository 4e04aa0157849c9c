"""Test how `make test-release` and `make soak` resume, with toy targets."""

import os
import subprocess

import pytest

from tests.support.paths import ROOT

TARGETS = f"""
include {ROOT}/Makefile
good other: ; @echo $@ >>ran
bad: ; @echo $@ >>ran; test -e repaired
slow: ; @echo $@ >>ran; test -e repaired || sleep 60
"""


@pytest.fixture(autouse=True)
def _checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "Makefile").write_text(TARGETS)
    (tmp_path / "tests").symlink_to(ROOT / "tests")
    for name in (".venv", "hafw"):
        (tmp_path / name).symlink_to(ROOT / name)
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
    subprocess.run(["git", "init", "-q"], check=True)
    subprocess.run(["git", *identity, "commit", "-q", "--allow-empty", "-m", "test"], check=True)


def make(*arguments):
    return subprocess.run(
        ["make", "--old-file=install-system", *arguments],
        env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, check=False,
    )  # fmt: skip


@pytest.mark.parametrize("level", ["test-release", "soak"])
def test_a_failure_stops_nothing_and_stands_until_it_is_repeated(level, tmp_path):
    targets = "TARGETS=bad good"
    assert make(level, targets).returncode != 0
    (tmp_path / "repaired").touch()
    again = make(level, targets)
    assert again.returncode != 0
    assert "1 of 2 passed" in again.stdout
    assert (tmp_path / "ran").read_text().split() == ["bad", "good"]
    assert make(level, targets, "REPEAT=bad").returncode == 0
    assert (tmp_path / "ran").read_text().split() == ["bad", "good", "bad"]


@pytest.mark.system
def test_the_soak_stops_in_time_and_continues_there(tmp_path):
    targets = "TARGETS=good slow other"
    assert make("soak", targets, "MINUTES=0.05").returncode == 0
    assert (tmp_path / "ran").read_text().split() == ["good", "slow"]
    (tmp_path / "repaired").touch()
    assert "3 of 3 passed" in make("soak", targets).stdout
    assert (tmp_path / "ran").read_text().split() == ["good", "slow", "slow", "other"]
