"""Test rows of docs/internals/outages.md in a running cluster, and that a row can fail.

The rows run one after another in one lab. `make drill-all` and the release gate run every row.
"""

import os
import subprocess
import sys
import time

import pytest

from hafw.config.cpus import lease_cpu, usable_cpus
from hafw.lab import steal_time
from hafw.lab.drills.run import run_with_retry
from tests.support.time_bounds import drill_result

pytestmark = [
    pytest.mark.integration,
    pytest.mark.alone,
    pytest.mark.timeout(600),
]

ROWS = (
    ("freeze", ""),
    ("carrier", "lan"),
    ("sync-links-power", ""),
    ("one-way", "to-active"),
    ("unfit", "policy"),
    ("small-loss", ""),
)
HELD_UP_S = 2.5


@pytest.fixture(scope="module")
def lab(shared_lab):
    yield shared_lab
    if any(os.path.ismount(shared_lab.paths(node).lib) for node in shared_lab.config.nodes):
        shared_lab.down()  # A small test disk stays mounted until the lab is down.


@pytest.mark.parametrize(("drill", "variant"), ROWS)
def test_row(lab, drill, variant):
    result = drill_result(lab, drill, variant)
    assert result.reasons == []
    assert len(result.probes) == 16
    assert [probe.lost for probe in result.probes] == [""] * 16
    assert result.gate is not None
    assert result.frames is not None
    assert (result.gate.dual_ms, result.frames.dual_ms) == (0, 0)
    assert result.steps
    assert lab.silenced() == frozenset(), "every fault was undone"


def nothing(*_, **__):
    return 0


@pytest.mark.parametrize(
    ("drill", "variant", "place", "words"),
    [
        # A row must fail if its fault does nothing, or more than it claims.
        pytest.param(
            "sync-links", "active", ("Faults", "cut", "silence"), "the group left",
            id="more-than-links", marks=pytest.mark.gate("lab"),
        ),
        pytest.param(
            "one-way", "from-active", ("Faults", "silence", ""), "no other node was ACTIVE",
            id="no-silence", marks=pytest.mark.long,
        ),
        pytest.param(
            "carrier", "lan", ("Faults", "unplug", ""), "no other node was ACTIVE",
            id="no-unplugging", marks=pytest.mark.long,
        ),
        pytest.param(
            "unfit", "address", ("Faults", "run", ""), "no other node was ACTIVE",
            id="nothing-lost", marks=pytest.mark.long,
        ),
        pytest.param(
            "unfit-backup", "address", ("Faults", "run", ""), "it reports the reason",
            id="nothing-lost-on-the-backup", marks=pytest.mark.long,
        ),
        pytest.param(
            "differs", "sysctl", ("Faults", "run", ""), "warns of it",
            id="nothing-differs", marks=pytest.mark.long,
        ),
        pytest.param(
            "raft", "leader", ("Faults", "kill", ""), "another Raft leader",
            id="no-kill", marks=pytest.mark.long,
        ),
        pytest.param(
            "disk", "", ("MachineFaults", "fill_disk", ""), "has no free block",
            id="no-full-disk", marks=pytest.mark.long,
        ),
        pytest.param(
            "witness", "slow", ("Faults", "slow_down", ""), "wit is heard, 40 ms late",
            id="no-slow-witness", marks=pytest.mark.long,
        ),
        pytest.param(
            "sync-link", "sync0", ("Faults", "cut", ""), "over all but sync0",
            id="no-cut", marks=pytest.mark.long,
        ),
        pytest.param(
            "one-way", "from-backup", ("Faults", "silence", ""), "which hears it",
            id="no-silence-of-the-backup", marks=pytest.mark.long,
        ),
        pytest.param(
            "one-way", "to-backup", ("Faults", "silence", ""), "which hears it",
            id="no-deafness-of-the-backup", marks=pytest.mark.long,
        ),
        pytest.param(
            "witness", "gone", ("Faults", "silence", ""), "no gateway hears wit",
            id="no-silence-of-the-witness",
        ),
        pytest.param(
            "witness", "paused", ("Faults", "freeze", ""), "no gateway hears wit",
            id="no-pause", marks=pytest.mark.long,
        ),
        pytest.param(
            "cpu", "", ("MachineFaults", "overload_cpus", ""), "all of the busy loops ran",
            id="no-busy-loops", marks=pytest.mark.long,
        ),
        pytest.param(
            "clock", "ahead", ("MachineFaults", "step_clock", ""), "+3600 s off",
            id="no-step", marks=pytest.mark.long,
        ),
        pytest.param(
            "return", "", ("Faults", "power_off", ""), "nothing runs on",
            id="never-off", marks=pytest.mark.long,
        ),
    ],
)  # fmt: skip
def test_a_row_can_fail(
    lab, monkeypatch, drill, variant,
    place, words
):  # fmt: skip
    from hafw.lab.drills import faults, machine_faults
    from hafw.lab.probes.loop import now_ns

    owner, name, instead = place
    where = {"Faults": faults.FaultInjector, "MachineFaults": machine_faults.MachineFaults}[owner]

    def act(self, *words):
        if instead:
            return int(getattr(self, instead)(words[0]))
        return now_ns()

    monkeypatch.setattr(where, name, act)
    if name == "slow_down":
        monkeypatch.setattr(where, "speed_up", nothing)
    result = drill_result(lab, drill, variant)
    assert not result.passed
    assert any(words in reason for reason in result.reasons), result.reasons
    monkeypatch.undo()
    lab.wait_ready(30)


@pytest.mark.parametrize(
    ("drill", "variant", "what"),
    [
        pytest.param("witness", "gone", "silence", id="nothing-moves"),
        pytest.param("carrier", "lan", "unplug", id="a-move", marks=pytest.mark.long),
    ],
)
def test_a_row_fails_if_packets_are_held_up(lab, monkeypatch, drill, variant, what):
    from hafw.lab.drills.faults import FaultInjector

    act = getattr(FaultInjector, what)

    def nft(words):  # Run on the server, because on a gateway this would cause a handover.
        assert lab.spawn("server", ["nft", words]).wait(60) == 0

    def act_and_hold_up(self, node, *words):
        at_ns = int(act(self, node, *words))
        nft("table inet held { chain f { type filter hook input priority -300; policy drop; }; }")
        try:
            time.sleep(HELD_UP_S)
        finally:
            nft("delete table inet held")
        return at_ns

    monkeypatch.setattr(FaultInjector, what, act_and_hold_up)
    result = drill_result(lab, drill, variant)
    assert [r.split(":")[0] for r in result.reasons] == ["too long"], result.reasons
    assert max(step.outage_ms for step in result.steps) >= HELD_UP_S * 1000
    monkeypatch.undo()
    lab.wait_ready(30)


OCCUPY_CPU = """
import os, sys, time
os.sched_setaffinity(0, {int(sys.argv[1])})
os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(int(sys.argv[2])))
end = time.monotonic() + 0.3
while time.monotonic() < end:
    pass
"""


@pytest.mark.long  # It would make the leases of any other lab on the machine expire.
@pytest.mark.parametrize("evidence", ["steal", "pause", None])
def test_a_row_is_repeated_only_if_the_hypervisor_took_the_lease_cpu(lab, monkeypatch, evidence):
    from hafw.lab.drills.faults import FaultInjector

    cut = FaultInjector.cut
    stolen_ms = [0]
    monkeypatch.setattr(steal_time, "read_stolen_ms", lambda _fd: list(stolen_ms))

    def cut_and_stall_once(self, *words):
        monkeypatch.setattr(FaultInjector, "cut", cut)
        at_ns = cut(self, *words)
        cpu = lease_cpu(lab.config.cpus, usable_cpus())
        priority = "99" if evidence == "pause" else "98"  # Only 99 holds up the pause sampler.
        subprocess.run([sys.executable, "-c", OCCUPY_CPU, str(cpu), priority], check=True)
        stolen_ms[0] = 300 if evidence == "steal" else 0
        return at_ns

    monkeypatch.setattr(FaultInjector, "cut", cut_and_stall_once)
    first, *others = run_with_retry(lab, "sync-links", "active", lambda _text: None)
    assert first.steps[0].epoch_after > first.steps[0].epoch_before
    assert not first.passed
    assert [result.reasons for result in others] == ([[]] if evidence else []), first.reasons
