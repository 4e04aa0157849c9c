"""Test that bench-failover measures hafw and keepalived in the same way, and cleans up."""

import json
import os
import signal
import subprocess
import sys

import pytest

from cluster.lease.stand_in import WAIT_VARIABLE
from hafw.lab.checkers.overlap import NO_SAMPLE
from hafw.lab.lab import Lab
from tests.bench.failover import busy_loops
from tests.support.own_lab import TOLERANT_TIMERS
from tests.support.time_bounds import assert_in_time

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.drills,
    pytest.mark.gate("revisions"),
]
PROGRAM = f"""
from tests.bench.failover import main
from tests.bench.systems import SYSTEMS, SystemSpec

SYSTEMS["hafw-tolerant"] = SystemSpec("hafw-tolerant", timers={tuple(TOLERANT_TIMERS.values())})
main()
"""
BENCH = [sys.executable, "-c", PROGRAM, "--loads", "idle"]
WAIT_S = 90
CHECKER_PAUSES = (NO_SAMPLE, "the interfaces were not checked for", "an overlap is possible")


def test_both_systems_are_measured_by_the_same_judge(lab_alone, tmp_path, monkeypatch):
    monkeypatch.setenv(WAIT_VARIABLE, "100")
    file = tmp_path / "bench.json"
    words = ["--systems", "hafw-tolerant,keepalived-100ms", "--faults", "3", "--json", str(file)]
    done = subprocess.run(
        [*BENCH, *words], capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert file.exists(), done.stdout + done.stderr
    ours, rival = sorted(json.loads(file.read_text())["parts"], key=lambda part: part["system"])
    assert ours["own_dual_ms"] == sum(fault["dual_ms"] for fault in ours["faults"]) == 0
    for part in (ours, rival):
        assert part["flows_lost"] == []
        assert all(problem.startswith(CHECKER_PAUSES) for problem in part["problems"]), part
        assert len(part["faults"]) == 3
    for part, most_ms in ((ours, 1_000), (rival, 3_000)):
        assert_in_time(not part["problems"], part["problems"])
        assert_in_time(all(50 < fault["outage_ms"] < most_ms for fault in part["faults"]), part)
    assert done.returncode == 0, done.stdout + done.stderr
    assert {fault["node"] for fault in ours["faults"]} == {"gw1", "gw2"}
    # A reconnected node still believes that it is MASTER, because nothing fences it.
    assert sum(fault["dual_ms"] for fault in rival["faults"]) > 0
    assert not Lab().exists()


def test_an_interrupted_bench_shows_what_it_has_and_cleans_up(lab_alone, tmp_path):
    file = tmp_path / "bench.json"
    bench = subprocess.Popen(
        [*BENCH, "--systems", "keepalived-10ms", "--json", str(file)],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        assert bench.stderr is not None
        for line in bench.stderr:
            if "fault 3 of 300" in line:
                break
        bench.send_signal(signal.SIGTERM)
        out, err = bench.communicate(timeout=WAIT_S)
    finally:
        bench.kill()
    assert bench.returncode == 1, out + err
    (part,) = json.loads(file.read_text())["parts"]
    assert part["interrupted"]
    assert 2 <= len(part["faults"]) < 300
    assert f"{len(part['faults'])}/300" in out
    assert "interrupted: everything was cleaned up" in err
    assert not Lab().exists()


def test_busy_loops_end_with_their_block():
    with busy_loops(2) as pids:
        assert len(pids) == 2
        for pid in pids:
            os.kill(pid, 0)
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
