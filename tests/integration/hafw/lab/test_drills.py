"""Test that drills in a running lab pass, restore the lab, and refuse to run when they should."""

import json
from pathlib import Path
from typing import Any

import pytest

from cluster.lease.stand_in import WAIT_VARIABLE
from hafw.base.errors import RefusedError
from hafw.base.human import epoch_era
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.lab import Lab
from hafw.lab.namespaces import call_in, namespace_of
from tests.support.commands import hafwctl
from tests.support.own_lab import TOLERANT_TIMERS
from tests.support.time_bounds import drill_result, excused
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.alone]
ALL_WAIT_S = 180
"""The timeout for all drills, not counting setup."""
TIMERS = [f"--{key.replace('_', '-')}={value}" for key, value in TOLERANT_TIMERS.items()]
CLASSIC = ("power-cut", "freeze", "kill", "there-and-back")
"""The drills of `make drill`."""


@pytest.fixture
def lab(shared_lab):
    """Return the lab without the faults that a drill leaves behind when its timeout kills it."""
    shared_lab.up(**TOLERANT_TIMERS)
    shared_lab.heal_all()
    shared_lab.wait_ready(30)
    return shared_lab


def read(file):
    document: dict[str, Any] = json.loads(file.read_text())
    return document


@pytest.fixture
def late_stand_in(shared_lab, monkeypatch):
    """Have the lab built with a stand-in that waits long enough for an outage to stand out."""
    monkeypatch.setenv(WAIT_VARIABLE, "100")
    shared_lab.down()
    yield
    monkeypatch.delenv(WAIT_VARIABLE)
    shared_lab.down()
    shared_lab.up(**TOLERANT_TIMERS)


@pytest.mark.gate("lossless")
def test_drills_pass_and_leave_the_lab_up(late_stand_in, lab, tmp_path):
    file = tmp_path / "drills.json"
    done = hafwctl("drill", "run", *CLASSIC, *TIMERS, "--json", str(file), timeout_s=ALL_WAIT_S)
    reasons = [line for line in done.stdout.splitlines() if "FAILED" in line]
    assert done.returncode == 0, "\n".join([*reasons, done.stdout, done.stderr])
    report = read(file)
    if report["unjudged"]:
        excused.append(done.stdout)
    assert report["passed"]
    assert [(d["drill"], d["variant"]) for d in report["drills"]] == [
        ("power-cut", "restart"), ("power-cut", "heal"), ("freeze", ""), ("kill", ""),
        ("there-and-back", ""),
    ]  # fmt: skip
    for drill in report["drills"]:
        assert len(drill["probes"]) == 16
        assert all(probe["established_s"] >= 1 for probe in drill["probes"])
        assert all(probe["before"] > 0 < probe["after"] for probe in drill["probes"])
        whens = {"at the beginning", "at the end"}
        for step in drill["steps"]:
            whens |= {f"{time} {step['what']}" for time in ("before", "after")}
            if step["ready_s"] is not None:
                whens.add(f"after the return from {step['what']}")
        assert drill["steps"][-1]["ready_s"] is not None
        assert {(reading["when"], reading["node"]) for reading in drill["strict"]} == {
            (when, node) for when in whens for node in ("gw1", "gw2")
        }
        assert drill["gate"]["samples"] > 1000
        assert drill["frames"]["injected"] > 1000
    cut, _, freeze, kill, moves = (drill["steps"] for drill in report["drills"])
    assert [len(steps) for steps in (cut, freeze)] == [1, 2], "frozen, thawed"
    for step in (cut[0], freeze[0]):
        assert step["holder_before"] != step["holder_after"]
        assert step["epoch_after"] > step["epoch_before"]
        assert step["takeover_ms"] > 0
    assert cut[0]["takeover_ms"] > 50, "a cut without a wait for the lease was none"
    assert cut[0]["outage_ms"] > 50, "a cut without an outage was none"
    assert freeze[1]["holder_before"] == freeze[1]["holder_after"] == freeze[0]["holder_after"]
    assert len(kill) == 11
    assert len(moves) == 4
    streams = [p for p in report["drills"][-1]["probes"] if p["unit"] == "bytes"]
    assert len(streams) == 4
    assert all(stream["after"] > 40_000_000 for stream in streams)
    assert "5 drills, all passed" in done.stdout
    assert len((done.stdout + done.stderr).splitlines()) <= 22, "it fits on one screen"
    assert {drill["lease_ms"] for drill in report["drills"]} == {TOLERANT_TIMERS["lease_ms"]}
    assert lab.exists()
    assert not lab.silenced()
    assert lab.problems() == []


def test_somebody_elses_fault_is_refused_and_left_alone(lab):
    lab.silence("wit")
    try:
        done = hafwctl("drill", "run", "freeze", *TIMERS, timeout_s=60)
        assert done.returncode == 1
        assert "wit: frames are dropped by an earlier fault" in done.stderr
        assert "Traceback" not in done.stderr
        assert lab.silenced() == {"wit"}
    finally:
        lab.heal("wit")
    lab.wait_ready(20)


def test_one_drill_a_lab(lab):
    def ignore(_text): ...

    with (
        lab_for_drills(Lab(), ignore, **TOLERANT_TIMERS),
        pytest.raises(RefusedError, match="a drill is running in this lab already"),
        lab_for_drills(Lab(), ignore, **TOLERANT_TIMERS),
    ):
        pass
    assert lab.exists()


@pytest.mark.parametrize("name", ["nf_conntrack_tcp_loose", "nf_conntrack_tcp_be_liberal"])
def test_lax_tcp_on_one_gateway_is_read(lab, name):
    path = Path("/proc/sys/net/netfilter") / name

    def write(value):
        call_in(namespace_of("gw2"), lambda: path.write_text(value))

    observer = ClusterObserver(lab)
    strict = {r.node: (r.tcp_loose, r.tcp_be_liberal) for r in observer.strict("before")}
    assert strict == {"gw1": (0, 0), "gw2": (0, 0)}
    write("1")
    try:
        lax = {r.node: r.tcp_loose + r.tcp_be_liberal for r in observer.strict("after")}
    finally:
        write("0")
    assert lax == {"gw1": 0, "gw2": 1}


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (("dance",), 1, "there is no drill dance; there are power-cut, freeze, small-loss, kill"),
        (("freeze", "--variant", "heal"), 1, "freeze has no variant heal: it has none"),
        (("freeze", "--repeat", "0"), 2, "0 is not in the range"),
        (("freeze", "--json", "/nowhere/at/all.json"), 2, "is not a directory"),
        (("freeze", "--heartbeat-ms", "90"), 1, "heartbeat_ms * 3 must be <= lease_ms"),
    ],
)
def test_what_cannot_be_done_is_said_in_a_line(lab, words, code, said):
    done = hafwctl("drill", "run", *words, timeout_s=60)
    assert done.returncode == code
    assert said in done.stderr
    assert "Traceback" not in done.stderr


def test_a_new_epoch_for_a_voter_that_restarted_earlier_is_not_a_lost_lease(lab):
    """The restarted BACKUP refuses the old epoch, which matters once the witness is silent."""
    observer = ClusterObserver(lab)
    before = observer.holder()
    backup = observer.others(before.node)[0]
    FaultInjector(lab).kill(backup, "leased")
    wait_for("the BACKUP votes again", lambda: observer.may_vote(backup), 30)
    result = drill_result(lab, "witness", "gone")
    assert result.reasons == []
    assert epoch_era(observer.holder().epoch) > epoch_era(before.epoch)
