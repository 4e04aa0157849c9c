"""Test the runners of `make test-release` and `make soak` against a toy Makefile."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.waiting import wait_for

RUNNER = [sys.executable, "-S", "-m", "tests.release"]
"""With -S, only the standard library can be imported."""
SOAK = [sys.executable, "-S", "-m", "tests.soak"]
MAKEFILE = """
good other: ; @echo $@ | tee -a build/ran
bad: ; @echo $@ >>build/ran; echo broken >&2; test -e build/fixed
slow: ; @echo $@ >>build/ran; test -e build/fixed || { echo $$$$ >build/pid; exec sleep 60; }
editing: ; @echo >>Makefile
left right:
\t@touch build/$@
\t@timeout 30 sh -c 'until ls build/left build/right; do sleep .1; done'
\t@chrt -p $$$$
rounds: ; @echo $(ROUND) >>build/ran; test $(ROUND) != 2 || test -e build/fixed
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
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    Path("hafw").mkdir()
    Path("hafw/VERSION").write_text("1.0.0.dev\n")
    Path(".gitignore").write_text("build/\n")
    subprocess.run(["git", "init", "-q"], check=True)
    return commit()


def release(words, code, runner=RUNNER):
    """Run the runner, and return each target's result, commit, time, log and note."""
    done = subprocess.run([*runner, *words.split()], capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    rows = [re.split(r"  +", line) for line in done.stdout.splitlines()[1:-1]]
    return {row[0]: row[1:] for row in rows}


def soak(words, code):
    return release(words, code, SOAK)


def ran():
    return Path("build/ran").read_text().split()


def test_it_goes_on_after_a_failure_and_keeps_a_log_of_each_target(head, monkeypatch):
    monkeypatch.setenv("MAKEFLAGS", "i")
    rows = release("bad unknown good", 1)
    assert [row[0] for row in rows.values()] == ["FAILED", "FAILED", "passed"]
    assert rows["good"][1] == head
    assert re.fullmatch(r"0m\d\ds", rows["good"][2])
    assert "broken" in Path(rows["bad"][3]).read_text()


def test_a_failure_is_repeated_only_on_request_and_stays_visible(head):
    log = release("bad good", 1)["bad"][3]
    Path("build/fixed").touch()
    release("bad good", 1)
    release("bad good --repeat typo", 2)
    assert release("bad good --repeat bad", 0)["bad"][-1] == f"failed earlier at {head}"
    assert ran() == ["bad", "good", "bad"]
    assert "Error 1" in Path(log).read_text()


def test_results_survive_a_commit_and_each_shows_its_own(head):
    assert release("good --table", 1)["good"][0] == "not run"
    release("good bad", 1)
    Path("build/fixed").touch()
    newer = commit()
    release("good bad", 1)
    rows = release("good+bad --repeat bad", 0)
    assert (rows["good"][1], rows["bad"][1]) == (head, newer)
    assert ran() == ["good", "bad", "bad"]


def test_results_count_for_one_version():
    release("good", 0)
    Path("hafw/VERSION").write_text("1.0.0\n")
    release("good --table", 0)
    Path("hafw/VERSION").write_text("1.0.1.dev\n")
    assert release("good --table", 1)["good"][0] == "not run"


@pytest.mark.parametrize("file", ["Makefile", "untracked file"])
def test_a_run_in_a_dirty_tree_is_marked(head, file):
    Path(file).write_text(MAKEFILE + "# changed")
    assert release("good", 0)["good"][1] == f"{head}+dirty"


def test_a_change_of_the_sources_during_a_run_is_noted():
    assert release("editing", 0)["editing"][-1] == "the sources changed during the run"


def test_joined_targets_run_side_by_side():
    release("left+ right", 2)
    release("left+right", 0)


def test_a_background_target_runs_at_idle_priority_beside_the_later_ones():
    rows = release("left right --background left", 0)
    assert "SCHED_IDLE" in Path(rows["left"][3]).read_text()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_ends_its_target_and_continues_there(number):
    pid_file = Path("build/pid")
    with subprocess.Popen([*RUNNER, "good", "slow", "other"]) as runner:
        try:
            pid = wait_for("the target runs", lambda: pid_file.exists() and pid_file.read_text())
            rows = release("slow other", 1)  # A second runner leaves the running target alone.
            assert (rows["slow"][0], rows["other"][0]) == ("unfinished", "passed")
        finally:
            runner.send_signal(number)
    assert runner.returncode == 130
    assert not Path("/proc", pid.strip()).exists()
    with Path("build/release/1.0.0/slow.jsonl").open("a") as journal:
        journal.write('\n{"target": "half a li')
    Path("build/fixed").touch()
    release("good slow other", 0)
    assert ran() == ["good", "slow", "other", "slow"]


def test_the_soak_stops_in_time_and_continues_there():
    soak("good --repeat good --minutes 5", 0)
    assert soak("good slow other --minutes 0.02", 0)["slow"][0] == "out of time"
    assert not Path("/proc", Path("build/pid").read_text().strip()).exists()
    assert ran() == ["good", "slow"]
    # Failures end the next soak after one round.
    Path("Makefile").write_text("good slow other: ; @echo $@ >>build/ran; false")
    commit()
    soak("good slow other --minutes 5", 1)
    assert ran()[2:] == ["slow", "other", "good"]


def test_a_target_that_outlasts_a_whole_soak_does_not_block_the_others():
    soak("slow bad --minutes 0.03", 0)
    done = subprocess.run([*SOAK, "slow", "bad", "--minutes=0.02"], capture_output=True, text=True)
    assert "skipping slow" in done.stderr
    assert ran() == ["slow", "bad"]


def test_a_failure_of_the_soak_stands_until_its_round_is_repeated():
    assert soak("rounds --minutes 5", 1)["rounds"][0] == "FAILED"
    Path("build/fixed").touch()
    soak("rounds --minutes 5", 1)
    soak("rounds --table", 1)
    soak("rounds --minutes 5 --repeat rounds", 0)
    assert ran() == ["0", "1", "2", "2"]


@pytest.mark.parametrize(
    "options", ["", "--minutes -1", "--minutes nan", "--minutes 1h", "--minutes 1 --repeat typo"]
)
def test_the_soak_refuses_bad_options(options):
    soak(f"good {options}", 2)
    assert not Path("build").exists()
