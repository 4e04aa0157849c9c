"""Test in a real lab that a stall excuses a paused checker, and never a split brain."""

import json
import os
import signal
import time
from contextlib import closing
from dataclasses import replace

import pytest
from click.testing import CliRunner

from cluster.gate.deadlines import GateWriter
from hafw.cli.main import cli
from hafw.lab import steal_time
from hafw.lab.drills.catalogue import DRILLS_BY_NAME
from hafw.lab.drills.run import run_with_retry
from tests.support.own_lab import own_lab
from tests.support.site import GROUP, boottime_ns

pytestmark = [pytest.mark.integration, pytest.mark.drills, pytest.mark.gate("lab")]
STALL_MS = 700


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    timers = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
    with own_lab(tmp_path_factory.mktemp("lab"), timers) as lab:
        yield lab


def attempts(lab, monkeypatch, *, stolen, paused=False, split_brain=False):
    """Run a drill whose gate checker is stopped in the first attempt, and return all results."""
    stolen_ms = [0]
    monkeypatch.setattr(steal_time, "read_stolen_ms", lambda _fd: list(stolen_ms))
    conductors = []

    def stall_once(conductor, _variant):
        conductors.append(conductor)
        if len(conductors) > 1:
            return
        pids = conductor.gate_checker.pids
        if paused:
            pids.append(conductor.pauses.sampler.pid)
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        stolen_ms[0] = STALL_MS if stolen else 0
        time.sleep(STALL_MS / 1000)
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
        if split_brain:
            (backup,) = conductor.observer.others(conductor.observer.holder().node)
            with closing(GateWriter.open(lab.paths(backup))) as gate:
                until_ns = boottime_ns() + 300_000_000
                gate.store(GROUP, announce_ns=until_ns, accept_ns=until_ns)
        time.sleep(0.3)

    drills = {"stall": replace(DRILLS_BY_NAME["freeze"], script=stall_once)}
    return list(run_with_retry(lab, "stall", "", print, drills))


@pytest.mark.usefixtures("lab_alone")
def test_a_drill_is_repeated_with_the_lease_that_a_pause_has_lengthened(monkeypatch, tmp_path):
    """This test comes first, because it builds a lab of its own."""
    leases_ms = []

    def pause_holder(conductor, _variant):
        time.sleep(2.5)  # The tuning ignores the delays of a daemon that has just started.
        holder = conductor.observer.holder().node
        leases_ms.append(conductor.observer.lease_ms(holder))
        pids = [conductor.pauses.sampler.pid, conductor.lab.pids(holder)["leased"]]

        def pause(_active):
            before_ns = boottime_ns()
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            time.sleep(0.25)
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
            return before_ns

        conductor.fault("a pause", pause, takeover="never")
        conductor.await_recovery()

    drill = replace(DRILLS_BY_NAME["freeze"], script=pause_holder)
    monkeypatch.setitem(DRILLS_BY_NAME, "freeze", drill)
    file = tmp_path / "drills.json"
    words = ["drill", "run", "freeze", "--json", str(file)]
    done = CliRunner().invoke(cli, words)
    assert done.exit_code == 0, done.output
    report = json.loads(file.read_text())
    [result] = report["drills"]
    assert report["unjudged"] == len(leases_ms) - 1 > 0
    assert result["lease_ms"] == leases_ms[-1] > 250
    assert result["steps"][0]["within_ms"] == 2 * leases_ms[-1]


def test_a_pause_with_steal_time_is_repeated(lab, monkeypatch):
    first, second = attempts(lab, monkeypatch, stolen=True)
    assert first.gate.stalled
    assert second.reasons == []


def test_a_pause_without_steal_time_fails(lab, monkeypatch):
    (result,) = attempts(lab, monkeypatch, stolen=False)
    assert result.gate.stalled
    assert not result.passed


def test_a_split_brain_in_a_stalled_drill_fails(lab, monkeypatch):
    (result,) = attempts(lab, monkeypatch, stolen=True, paused=True, split_brain=True)
    assert result.gate.stalled
    assert result.stolen_ms == STALL_MS
    assert result.paused_ms > 0
    assert result.gate.dual_ms > 0
    assert not result.passed
