"""Test how bench-bad-days selects trials, merges runs and compares the systems."""

import random

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hafw.base.errors import RefusedError
from hafw.config.load import load_cluster
from tests.bench.bad_days import main
from tests.bench.bad_days_report import (
    EVENTS,
    FAULTS,
    SYSTEM_NAMES,
    BadDaysReport,
    BadDaysSetup,
    Trial,
    TrialOutcome,
    TrialResult,
    better_system,
    render_bad_days,
    select_trials,
)
from tests.bench.bad_days_sites import cluster_text
from tests.bench.harness import to_json

SETUP = BadDaysSetup("6.12", 2, "hafw 1", 10, 20, 100, 100)
GOOD = TrialOutcome(100.0, False, 12, 0, 0, 0)
LASTING = replace(GOOD, outage_ms=11_000.0, lasting=True, lost=12)
SLOW = replace(GOOD, outage_ms=5000.0)
LOSSY = replace(GOOD, lost=3)
SPLIT = replace(GOOD, split_brain_ms=40)


def result(trial, outcome, problem=""):
    return TrialResult(Trial(*trial.split()), "today", 1.0, outcome, problem)


def test_pairs_that_are_identical_for_the_peer_are_measured_once():
    trials = select_trials("none, witness-off,disks-full", "active-dies,late-repair", "peer")
    assert trials == [Trial("peer", "none", "active-dies")]


def test_hafw_is_measured_in_every_possible_pair():
    trials = select_trials(None, None, "hafw")
    assert len(trials) == 40
    assert Trial("hafw", "backup-off", "late-repair") in trials
    assert Trial("hafw", "backup-off", "backup-reboot") not in trials


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--faults flood", "unknown fault flood"),
        ("--events ,", "names no event"),
        ("--faults none --events late-repair", "nothing to measure"),
        ("--resume", "need --json"),
        ("--resume --merge", "not both"),
    ],
)
def test_bad_options_are_refused_before_a_lab_is_built(arguments, cause):
    with pytest.raises(RefusedError, match=cause):
        CliRunner().invoke(main, arguments, catch_exceptions=False)


def test_the_help_lists_every_name():
    helps = {option.name: option.help for option in main.params}
    for option, names in (("faults", FAULTS), ("events", EVENTS), ("systems", SYSTEM_NAMES)):
        assert ", ".join(names) in helps[option]


@pytest.mark.parametrize(
    ("hafw", "peer", "better"),
    [
        (GOOD, replace(GOOD, outage_ms=300.0), "equal"),
        (LASTING, replace(LASTING, outage_ms=20_000.0), "equal"),
        (LASTING, replace(SLOW, lost=12), "peer"),
        (SLOW, GOOD, "peer"),
        (GOOD, LOSSY, "hafw"),
        (GOOD, SPLIT, "hafw"),
        (SLOW, LOSSY, "mixed"),
        (LASTING, SPLIT, "mixed"),
    ],
)
def test_both_systems_are_judged_alike(hafw, peer, better):
    assert better_system(hafw, peer) == better
    assert better_system(peer, hafw) == {"hafw": "peer", "peer": "hafw"}.get(better, better)


def test_only_a_missing_outcome_or_two_active_hafw_gateways_fail_the_run():
    assert result("peer none active-dies", None).failed
    assert result("hafw none active-dies", SPLIT).failed
    assert result("hafw-strict backup-off late-repair", replace(GOOD, cut_off_dual_ms=1)).failed
    assert not result("peer none active-dies", SPLIT).failed
    assert not result("hafw none active-dies", LASTING).failed


@pytest.mark.parametrize("pair", ["witness-off active-cut-off", "sync-cut active-cut-off"])
def test_no_pair_excuses_an_overlap(pair):
    assert result(f"hafw {pair}", replace(GOOD, cut_off_dual_ms=1)).failed
    assert result(f"hafw {pair}", replace(GOOD, split_brain_ms=1)).failed


def test_resuming_repeats_failed_measurements_but_keeps_bad_outcomes():
    earlier = [result("hafw none active-dies", SPLIT), result("peer none active-dies", None)]
    report = BadDaysReport(SETUP)
    report.take_results(to_json(BadDaysReport(SETUP, earlier)))
    assert report.missing(select_trials("none", "active-dies", None)) == [earlier[1].trial]
    report.add(result("peer none active-dies", GOOD))
    assert [entry.outcome for entry in report.results] == [SPLIT, GOOD]


def test_runs_with_other_timers_are_not_merged():
    document = to_json(BadDaysReport(replace(SETUP, lease_ms=1000)))
    with pytest.raises(RefusedError, match="lease_ms 1000"):
        BadDaysReport(SETUP).take_results(document)


def test_a_damaged_file_is_refused_or_can_be_shown():
    document = to_json(BadDaysReport(SETUP, [result("hafw none active-dies", GOOD)]))
    rng = random.Random(1)
    refusals = 0
    for _ in range(300):
        damaged = bytearray(document)
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        report = BadDaysReport(SETUP)
        try:
            report.take_results(bytes(damaged))
        except RefusedError:
            refusals += 1
        else:
            assert render_bad_days(report)
    assert 0 < refusals < 300


def test_the_table_shows_losses_shared_results_and_failures():
    results = [
        result("hafw witness-off late-repair", LASTING),
        result("hafw-strict witness-off late-repair", SLOW),
        result("peer none active-dies", LOSSY),
        result("hafw none active-cut-off", SPLIT),
        result("hafw sync-cut active-dies", None, "no lab"),
    ]
    lines = render_bad_days(BadDaysReport(SETUP, results), markdown=True).splitlines()
    assert {
        "| witness-off | late-repair | lasting outage | 0.10 s, 3 of 12 lost | peer |",
        "| none | active-cut-off | 0.10 s, split brain 40 ms | - | - |",
        "Better: hafw 0, peer 1, mixed 0, equal 0.",
        "hafw-strict, witness-off, late-repair: 5.00 s.",
        "TWO ACTIVE GATEWAYS, hafw, none, active-cut-off",
        "NOT MEASURED, hafw, sync-cut, active-dies: no lab",
    } <= set(lines)


@pytest.mark.parametrize(("fault", "alone_after_s"), [("backup-off", 1), ("sync-cut", 60)])
def test_the_delay_is_shortened_only_for_a_node_that_is_off(tmp_path, fault, alone_after_s):
    file = tmp_path / "cluster.yaml"
    file.write_text(cluster_text(Trial("hafw", fault, "active-dies")))
    assert load_cluster(file).lease.alone_after_s == alone_after_s
    assert load_cluster(file).quorum == "majority"
