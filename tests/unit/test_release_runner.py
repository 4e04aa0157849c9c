"""Test the runner of `make test-release` against a toy Makefile."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.waiting import wait_for

RUNNER = [sys.executable, "-I", "-S", ROOT / "tests/release.py"]
"""With -S, only the standard library can be imported."""
MAKEFILE = """
good other: ; @echo $@ | tee -a build/ran
bad: ; @echo $@ >>build/ran; echo broken >&2; test -e build/fixed
slow: ; @echo $@ >>build/ran; test -e build/fixed || { echo $$$$ >build/pid; exec sleep 60; }
editing: ; @echo >>Makefile
"""


def commit():
    git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.org"]
    subprocess.run([*git, "add", "."], check=True)
    subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "Change"], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)[:8]


@pytest.fixture(autouse=True)
def head(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("Makefile").write_text(MAKEFILE)
    Path(".gitignore").write_text("build/\n")
    subprocess.run(["git", "init", "-q"], check=True)
    return commit()


def release(words, code):
    """Run the runner, and return each target's result, commit, time, log and note."""
    done = subprocess.run([*RUNNER, *words.split()], capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    rows = [re.split(r"  +", line) for line in done.stdout.splitlines()[1:-1]]
    return {row[0]: row[1:] for row in rows}


def ran():
    return Path("build/ran").read_text().split()


def test_it_goes_on_after_a_failure_and_keeps_a_log_of_each_target(head, monkeypatch):
    monkeypatch.setenv("MAKEFLAGS", "i")
    rows = release("bad unknown good", 1)
    assert [row[0] for row in rows.values()] == ["FAILED", "FAILED", "passed"]
    assert rows["good"][1] == head
    assert re.fullmatch(r"0m\d\ds", rows["good"][2])
    assert "broken" in Path(rows["bad"][3]).read_text()


def test_a_failure_is_repeated_only_on_request_and_stays_visible():
    log = release("bad good", 1)["bad"][3]
    Path("build/fixed").touch()
    release("bad good", 1)
    release("bad good --repeat typo", 2)
    assert release("bad good --repeat bad", 0)["bad"][-1] == "earlier failures: 1"
    assert ran() == ["bad", "good", "bad"]
    assert "Error 1" in Path(log).read_text()


def test_a_pass_at_an_older_commit_is_marked_and_does_not_count(head):
    assert release("good --table", 1)["good"][0] == "not run"
    release("good", 0)
    newer = commit()
    row = release("good --table", 1)["good"]
    assert (row[0], row[1], row[-1]) == ("passed", head, "older commit")
    assert ran() == ["good"]
    assert release("good", 0)["good"][1] == newer


@pytest.mark.parametrize("file", ["Makefile", "untracked file"])
def test_a_pass_in_a_dirty_tree_counts_only_for_the_same_changes(head, file):
    Path(file).write_text(MAKEFILE + "# first")
    assert release("good", 0)["good"][1] == f"{head}+dirty"
    Path(file).write_text(MAKEFILE + "# second")
    assert release("good --table", 1)["good"][-1] == "other uncommitted changes"


def test_a_target_does_not_pass_if_the_sources_change_while_it_runs():
    assert release("editing", 1)["editing"][0] == "sources changed"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_ends_its_target_and_continues_there(number):
    pid_file = Path("build/pid")
    with subprocess.Popen([*RUNNER, "good", "slow", "other"]) as runner:
        try:
            pid = wait_for("the target runs", lambda: pid_file.exists() and pid_file.read_text())
            assert release("other", 1) == {}, "a second runner is refused"
            assert release("slow --table", 1)["slow"][0] == "unfinished"
        finally:
            runner.send_signal(number)
    assert runner.returncode == 130
    assert not Path("/proc", pid.strip()).exists()
    with Path("build/release/results.jsonl").open("a") as journal:
        journal.write('\n{"target": "half a li')
    Path("build/fixed").touch()
    release("good slow other", 0)
    assert ran() == ["good", "slow", "slow", "other"]
