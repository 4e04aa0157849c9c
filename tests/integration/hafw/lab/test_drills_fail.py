"""Test that drills fail without replication or the gate, and that an interrupted drill cleans
up.
"""

import json
import os
import signal
import subprocess

import pytest

from hafw.lab.files import lab_directory
from hafw.lab.namespaces import namespace_path
from hafw.lab.timeouts import IdleTimeout
from tests.support.commands import HAFWCTL
from tests.support.own_lab import TOLERANT_TIMERS

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.drills,
    pytest.mark.usefixtures("lab_alone"),
]
WAIT_S = 600
"""On a busy machine, each step may use most of its timeout."""
TIMERS = [f"--{key.replace('_', '-')}={value}" for key, value in TOLERANT_TIMERS.items()]
NAMESPACES = ("hafw-sw", "hafw-gw1", "hafw-gw2", "hafw-wit", "hafw-client", "hafw-server")


def failed(tmp_path, *words):
    """Run a drill that must exit with 1 and remove its lab, and return its result and output."""
    file = tmp_path / "drill.json"
    done = subprocess.run(
        [HAFWCTL, "drill", "run", *words, *TIMERS, "--json", str(file)],
        capture_output=True, text=True, timeout=WAIT_S, check=False,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )  # fmt: skip
    assert done.returncode == 1, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    report = json.loads(file.read_text())
    assert not report["passed"]
    (result,) = report["drills"]
    assert result["reasons"]
    assert nothing_left()
    assert list(tmp_path.glob("hafw-drill-logs-*/*.log")), "the logs of a failure are kept"
    return result, done.stdout


def nothing_left():
    return not lab_directory().exists() and not any(
        namespace_path(name).exists() for name in NAMESPACES
    )


@pytest.mark.alone  # It waits for 10 s of idle CPU time, which takes minutes beside another lab.
def test_without_sync_tcp_flows_are_lost(tmp_path):
    result, words = failed(tmp_path, "power-cut", "--variant", "heal", "--without", "sync")
    lost = {(probe["name"], probe["family"]) for probe in result["probes"] if probe["lost"]}
    tcp = {(p["name"], p["family"]) for p in result["probes"] if "tcp" in p["name"]}
    assert lost >= tcp
    assert not any(probe["replica"] for probe in result["probes"])
    assert result["gate"]["dual_ms"] == 0
    assert "LOST: no answer within 10 s of the fault" in words
    assert "without sync" in words


def test_without_the_gate_both_judges_catch_it(tmp_path):
    result, words = failed(tmp_path, "freeze", "--without", "gate")
    assert result["gate"]["dual_ms"] > 1000
    assert result["frames"]["dual_ms"] > 1000
    assert "by the gates' deadlines" in words
    assert "by forwarded frames" in words


@pytest.mark.gate("faults")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_drill_leaves_nothing(number, tmp_path):
    process = subprocess.Popen(
        [HAFWCTL, "drill", "run", "power-cut", "--variant", "heal", "--verbose", *TIMERS],
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert process.stderr is not None
    try:
        patience = IdleTimeout(WAIT_S)
        for line in process.stderr:
            if "waiting until the cluster has recovered" in line:
                break
            assert not patience.is_over
        process.send_signal(number)
        words = process.stderr.read()
        assert process.wait(WAIT_S) == 1
    finally:
        process.kill()
        process.wait()
        process.stderr.close()
    assert "everything was cleaned up" in words
    assert "Traceback" not in words
    assert nothing_left()
