"""Test that each kind of failure fails a drill, and how the verdict is displayed."""

import json
from types import SimpleNamespace

import msgspec
import pytest

from hafw.base.errors import RefusedError
from hafw.lab.checkers.overlap import NO_SAMPLE, Span, evaluate_frames
from hafw.lab.drills import run as drills
from hafw.lab.drills.catalogue import plan_drills, rows
from hafw.lab.drills.page import drill_page
from hafw.lab.drills.report import (
    DrillReport,
    StrictReading,
    evaluate_drill,
    failed_to_start,
    is_inconclusive,
    render_brief,
    render_drill,
    render_report,
    to_json,
)
from hafw.status.layout import table
from tests.support.drill_results import FRAMES, GATE, GOOD, IDLE, PROBE, STEP, STREAM, STRICT


def changed(part, **changes):
    return msgspec.structs.replace(part, **changes)


def report(*results):
    return DrillReport(
        started="2026-11-22T11:00:00+00:00", heartbeat_ms=20, lease_ms=100, without=["sync"],
        kernel="6.18", cpus=2, seconds=7.4, drills=list(results),
        passed=all(result.passed for result in results),
    )  # fmt: skip


def test_a_drill_without_a_reason_to_fail_passed():
    result = evaluate_drill(GOOD)
    assert result.passed
    assert result.reasons == []


BAD = [
    ({"probes": [PROBE, changed(STREAM, lost="ECONNRESET")]},
     "flow lost: snat tcp-up IPv6: ECONNRESET"),
    ({"probes": []}, "no probe was running"),
    ({"steps": [changed(STEP, problem="nobody was ACTIVE within 10 s")]},
     "power cut of gw1: nobody was ACTIVE"),
    ({"steps": [changed(STEP, within_ms=90.0)], "agent_late_ms": 8.0},
     "too long: power cut of gw1: traffic was interrupted for 98 ms, the limit is 90 ms"),
    ({"steps": [changed(STEP, taken_within_ms=90.0)]},
     "the takeover came after 97 ms, the limit is 90"),
    ({"steps": [changed(STEP, outage_ms=900.0, within_ms=400.0)], "agent_late_ms": 5000.0},
     "interrupted for 900 ms, the limit is 400 ms"),
    ({"gate": changed(GATE, dual_ms=0.004, spans=[Span(1, 2)])},
     "dual-ACTIVE for 0.004 ms by the gates' deadlines"),
    ({"gate": changed(GATE, problem="nobody looked")},
     "checker (a) could not decide: nobody looked"),
    ({"gate": None}, "checker (a) gave no verdict"),
    ({"frames": changed(FRAMES, dual_ms=1.0)}, "dual-ACTIVE for 1 ms by forwarded frames"),
    ({"frames": changed(FRAMES, problem="blind")}, "checker (b) could not decide: blind"),
    ({"strict": [STRICT, StrictReading("at the end", "gw2", 1, 0)]},
     "TCP is not strict on gw2 (at the end): tcp_loose=1 tcp_be_liberal=0"),
    ({"strict": [StrictReading("at the end", "gw2", 0, 1)]}, "tcp_be_liberal=1"),
    ({"strict": []}, "strict TCP tracking was not checked"),
]  # fmt: skip


@pytest.mark.parametrize(("changes", "words"), BAD, ids=[words for _, words in BAD])
def test_each_of_these_alone_fails_a_drill(changes, words):
    result = evaluate_drill(changed(GOOD, **changes))
    assert not result.passed
    assert len(result.reasons) == 1
    assert words in result.reasons[0]
    assert f"FAILED: {result.reasons[0]}" in render_drill(result)


def test_a_probe_that_was_late_itself_has_not_seen_that_gap():
    late = changed(GOOD, steps=[changed(STEP, within_ms=90.0)], agent_late_ms=9.0)
    assert evaluate_drill(late).passed


def test_a_blind_judge_still_tells_what_it_saw():
    gate = changed(GATE, problem="blind", dual_ms=5.0)
    frames = changed(FRAMES, problem="blind", dual_ms=7.0)
    result = evaluate_drill(changed(GOOD, gate=gate, frames=frames))
    assert len(result.reasons) == 4
    assert "dual-ACTIVE for 5 ms by the gates' deadlines" in result.reasons
    assert "dual-ACTIVE for 7 ms by forwarded frames" in result.reasons


def test_what_the_conductor_could_not_do_fails_a_drill():
    result = evaluate_drill(GOOD, ["the drill was aborted: gw1 vanished"])
    assert result.reasons == ["the drill was aborted: gw1 vanished"]
    assert not failed_to_start("freeze", "", 1.0, "no lab").passed


def test_overlap_in_a_commanded_move_is_shown_and_no_reason():
    result = evaluate_drill(changed(GOOD, gate=changed(GATE, allowed_ms=81.234)))
    assert result.passed
    assert "accept overlap in commanded moves 81 ms (allowed)" in render_drill(result)


def test_what_a_person_sees_of_a_drill():
    text = render_drill(evaluate_drill(GOOD))
    assert text.splitlines() == [
        "power-cut (restart): passed in 7.4 s",
        "  probe          IP  outage ms  before    after  missing  replica  flow",
        "  snat udp       v4         98    1219     5068       84  yes      alive",
        "  snat tcp-up    v6        <49  2.6 MB  10.9 MB        0  no       alive",
        "  snat tcp-idle  v4          -    1219     5068       84  ?        alive",
        "  fault             at s  ACTIVE      epoch           lease ms  takeover ms  outage ms"
        "  ready again s",
        "  power cut of gw1   1.6  gw1 -> gw2  1.1.1 -> 1.2.2       100           97         98"
        "            4.5",
        "  dual-ACTIVE (a) gates' deadlines: 0 ms (+ 0 ms within resolution; 6521 samples, "
        "gap p99 1.28 ms, max 4.00 ms; devices at least every 101 ms)",
        "  dual-ACTIVE (b) forwarded frames: 0 ms (3343 injected into each; forwarded by "
        "gw1 1926, gw2 1413)",
        "  agents' ticks were at most 4.5 ms late",
        "  strict TCP: tcp_loose=0, be_liberal=0 on every gateway (1 readings)",
    ]


def test_the_last_lines_count_the_failed():
    good = evaluate_drill(GOOD)
    bad = evaluate_drill(changed(GOOD, probes=[changed(PROBE, lost="gone")]))
    text = render_report(report(good, bad))
    assert "2 drills, 1 of 2 FAILED, in 7 s (heartbeat 20 ms, lease 100 ms, without sync)" in text
    assert "\n1 drill, all passed, in " in render_report(report(good))
    assert text.splitlines()[1].split()[:4] == ["power-cut", "(restart)", "2", "1"]
    failed = render_report(report(bad)).splitlines()[1]
    assert failed.split()[:9] == [
        "power-cut", "(restart)", "1", "FAILED", "1", "98", "6371", "84", "1"
    ]  # fmt: skip


def test_repeated_rows_are_one_line_each_with_all_their_packets():
    udp6 = changed(PROBE, family=6, missing=0)
    other = changed(GOOD, drill="drain", variant="", probes=[PROBE, udp6, IDLE, STREAM])
    slow = changed(other, steps=[changed(STEP, outage_ms=20.0), changed(STEP, holder_after="gw1")])
    text = render_report(report(*map(evaluate_drill, (GOOD, other, slow, GOOD, other))))
    head, cut, drain, last = text.splitlines()
    assert head.split("  ")[0] == "drill"
    assert cut.split() == [
        "power-cut", "(restart)", "2", "passed", "2", "98", "median,", "98", "max", "12742",
        "168", "0", "0", "ms", "0", "ms", "14.8",
    ]  # fmt: skip
    assert drain.split() == [
        "drain", "3", "passed", "3", "98", "median,", "98", "max", str(3 * (2 * 6287 + 84)),
        "252", "0", "0", "ms", "0", "ms", "22.2",
    ]  # fmt: skip
    assert last.startswith("5 drills, all passed")


PAUSED = changed(GATE, problem=f"{NO_SAMPLE} for 80.0 ms", stalled=True, lease_cpu_stalled=True)
MOVED = changed(STEP, problem="the group left gw1", only_lease_lost=True)
STALLED = changed(GOOD, gate=PAUSED, steps=[MOVED], stolen_ms=80, paused_ms=70)


def sparse_frames(**findings):
    """Return the verdict of a frame checker that saw almost none of its frames forwarded."""
    return evaluate_frames(
        [], interval_ns=1, injected=100, forwarded={"gw1": 1}, moves=[], faults_ns=[], **findings
    )


@pytest.mark.parametrize(
    ("changes", "expiry_losses"),
    [
        ({"gate": PAUSED}, []),
        ({"frames": sparse_frames()}, []),
        ({"steps": [changed(STEP, within_ms=9.0)]}, []),
        ({"gate": PAUSED, "steps": [MOVED]}, ["90 packets lost"]),
    ],
)
def test_a_missed_time_bound_is_excused_only_by_a_stall(changes, expiry_losses):
    result = evaluate_drill(changed(GOOD, **changes), [], expiry_losses)
    assert not result.passed
    assert not is_inconclusive(result)
    assert is_inconclusive(changed(result, stolen_ms=80))
    assert is_inconclusive(changed(result, paused_ms=80))


def test_a_delay_that_the_drill_measured_is_a_missed_time_bound():
    result = evaluate_drill(GOOD, delays=["too long: the outage of the load"])
    assert not result.passed
    assert is_inconclusive(changed(result, paused_ms=80))


def test_a_stall_that_the_gate_checker_did_not_notice_explains_a_lost_lease():
    assert is_inconclusive(evaluate_drill(changed(STALLED, gate=GATE)))


def test_a_stall_under_half_a_lease_explains_only_an_undecided_gate_checker():
    short = changed(GOOD, shortest_lease_ms=1000, paused_ms=250)
    assert is_inconclusive(evaluate_drill(changed(short, gate=PAUSED)))
    assert not is_inconclusive(evaluate_drill(changed(short, steps=[MOVED])))
    assert not is_inconclusive(evaluate_drill(changed(short, gate=PAUSED, steps=[MOVED])))


@pytest.mark.parametrize(
    ("changes", "problems"),
    [
        ({"gate": changed(PAUSED, dual_ms=0.1)}, []),
        ({"frames": changed(FRAMES, dual_ms=1.0)}, []),
        ({"probes": [changed(PROBE, lost="gone")]}, []),
        ({"steps": [changed(STEP, problem="requirement not met: no flow lost")]}, []),
        ({"strict": []}, []),
        ({"frames": sparse_frames(unnoted=1)}, []),
        ({"frames": sparse_frames(problem="a frame left by the wrong gateway")}, []),
        ({}, ["unexpected traffic at the server"]),
        ({}, ["1 packet lost"]),
    ],
)
def test_no_stall_excuses_anything_else(changes, problems):
    assert is_inconclusive(evaluate_drill(STALLED))
    assert not is_inconclusive(evaluate_drill(changed(STALLED, **changes), problems))


def test_a_stall_and_the_repeats_are_shown():
    assert "the CPU of the lease loops stalled" in render_drill(STALLED)
    assert "80 ms (steal time)" in render_drill(STALLED)
    assert "70 ms (pause sampler)" in render_drill(STALLED)
    shown = render_report(changed(report(evaluate_drill(GOOD)), unjudged=2))
    assert "2 more had no verdict" in shown


def paused(paused_ms, **changes):
    return changed(STALLED, paused_ms=paused_ms, **changes)


@pytest.mark.parametrize(
    ("results", "is_tuned", "expected"),
    [
        ([changed(GOOD, stolen_ms=80), changed(GOOD, strict=[])], False, [True]),
        ([changed(GOOD, strict=[]), GOOD], True, [False]),
        ([paused(200), GOOD], False, [False, True]),
        ([paused(200)] * 9, False, [False] * 2),
        ([paused(200), paused(600), GOOD], True, [False, False, True]),
        ([paused(9000)] * 9, True, [False] * 5),
        ([paused(200, probes=[changed(PROBE, lost="gone")]), GOOD], True, [False]),
        ([paused(200, gate=changed(PAUSED, dual_ms=0.1)), GOOD], True, [False]),
    ],
)
def test_only_a_run_without_a_verdict_is_repeated(monkeypatch, results, is_tuned, expected):
    coming = iter(results)
    monkeypatch.setattr(drills, "run_drill", lambda *_: evaluate_drill(next(coming)))
    lab = SimpleNamespace(config=SimpleNamespace(tunes_lease=is_tuned))
    told = []
    attempts = drills.run_with_retry(lab, "kill", "", told.append)
    assert [result.passed for result in attempts] == expected
    assert sum(line.endswith("so the drill runs again.") for line in told) == len(expected) - 1


def test_the_brief_result_and_the_page_name_each_lease():
    first = changed(GOOD, lease_ms=100)
    split = changed(
        GOOD, drill="kill", variant="", heartbeat_ms=100, lease_ms=1000,
        probes=[changed(PROBE, lost="gone")], frames=changed(FRAMES, dual_ms=12.0),
    )  # fmt: skip
    blind = changed(GOOD, drill="freeze", variant="", lease_ms=1000, gate=PAUSED)
    whole = changed(report(*map(evaluate_drill, (first, split, blind))), is_tuned=True)
    assert render_brief(whole).splitlines() == [
        "fault                result  outage ms  lost connections  split brain  lease ms",
        "power-cut (restart)  passed         98  0 of 3            none              100",
        "kill                 FAILED         98  1 of 1            12 ms            1000",
        "freeze               FAILED         98  0 of 3            unknown          1000",
        "3 drills, 2 of 3 FAILED, in 7 s (heartbeat 20 ms, self-tuning lease, without sync)",
    ]
    assert b"Heartbeat 100 ms, lease 1000 ms" in drill_page(whole)


def test_the_json_keys_are_a_contract():
    document = json.loads(to_json(report(evaluate_drill(GOOD))))
    assert set(document) == {
        "started", "heartbeat_ms", "lease_ms", "without", "kernel", "cpus", "seconds", "drills",
        "passed", "unjudged", "is_tuned",
    }  # fmt: skip
    (drill,) = document["drills"]
    assert set(drill) == {
        "drill", "variant", "seconds", "probes", "steps", "gate", "frames", "strict",
        "agent_late_ms", "passed", "reasons", "timing_reasons", "stolen_ms", "paused_ms",
        "heartbeat_ms", "lease_ms", "shortest_lease_ms",
    }  # fmt: skip
    assert set(drill["probes"][0]) == {
        "name", "family", "outage_ms", "resolution_ms", "before", "after", "unit", "missing",
        "wrong", "established_s", "replica", "lost",
    }  # fmt: skip
    assert set(drill["steps"][0]) == {
        "what", "at_s", "holder_before", "holder_after", "epoch_before", "epoch_after",
        "takeover_ms", "outage_ms", "ready_s", "problem", "note",
        "within_ms", "taken_within_ms", "only_lease_lost", "lease_ms",
    }  # fmt: skip
    assert set(drill["gate"]) == {
        "dual_ms", "possible_ms", "allowed_ms", "unguarded_ms", "samples", "sample_gap_p99_ms",
        "sample_gap_max_ms", "possible_max_ms", "look_gap_max_ms", "spans", "problem", "stalled",
        "lease_cpu_stalled",
    }  # fmt: skip
    assert set(drill["frames"]) == {
        "dual_ms", "allowed_ms", "apart", "injected", "forwarded", "problem", "too_few"
    }  # fmt: skip
    assert document["passed"] is drill["passed"] is True


def test_a_table_is_aligned():
    assert table(("name", "n"), [("a", "10"), ("long name", "9")]) == [
        "name        n",
        "a          10",
        "long name   9",
    ]


@pytest.mark.parametrize(
    ("drills", "variant", "repeat", "expected"),
    [
        (["freeze"], None, 2, [("freeze", ""), ("freeze", "")]),
        (["power-cut"], None, 1, [("power-cut", "restart"), ("power-cut", "heal")]),
        (["power-cut"], "heal", 1, [("power-cut", "heal")]),
        (["freeze", "raft"], None, 1, [("freeze", ""), ("raft", "leader"), ("raft", "quorum")]),
        (["all"], None, 1, [(drill.name, row.variant) for drill, row in rows()]),
    ],
)
def test_what_is_run(drills, variant, repeat, expected):
    assert plan_drills(drills, variant, repeat) == expected


@pytest.mark.parametrize(
    ("drills", "variant", "words"),
    [
        (["freeze", "dance"], None, "there is no drill dance; there are power-cut, freeze"),
        (["freeze"], "heal", "freeze has no variant heal: it has none"),
        (["raft"], "heal", "raft has no variant heal: its variants are leader, quorum"),
    ],
)
def test_what_cannot_be_run_is_refused(drills, variant, words):
    with pytest.raises(RefusedError, match=words):
        plan_drills(drills, variant, 1)
