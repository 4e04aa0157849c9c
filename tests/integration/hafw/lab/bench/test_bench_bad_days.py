"""Test that bench-bad-days sees survival, lasting outages, lost connections and split brain."""

import msgspec
import pytest
from click.testing import CliRunner

from hafw.lab.lab import Lab
from tests.bench.bad_days import main
from tests.bench.bad_days_report import BadDaysReport, Trial
from tests.support.paths import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.long]


def test_each_kind_of_outcome_is_seen_across_resumed_runs(lab_alone, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    command = "--slow-timers --lasting-s 5 --resume --json b.json --markdown b.md"
    for selection in (
        "--faults witness-off --events active-reboot,late-repair",
        "--faults backup-off --events active-dies --systems peer",
        "--faults sync-cut --events active-dies --systems peer",
        "--faults none --events active-cut-off,active-dies --systems peer",
    ):
        done = CliRunner().invoke(main, f"{command} {selection}")
        assert done.exit_code == 0, done.output
    assert "1 of 1: peer, none, active-cut-off" in done.output
    report = msgspec.json.decode((tmp_path / "b.json").read_bytes(), type=BadDaysReport)

    for trial in (
        Trial("hafw", "witness-off", "active-reboot"),
        Trial("hafw-strict", "witness-off", "late-repair"),
        Trial("peer", "none", "active-reboot"),
        Trial("peer", "none", "active-dies"),
    ):
        assert report.outcome(trial).lost == 0, trial
    # The price of the default quorum: the dead gateway has the pledged vote.
    assert report.outcome(Trial("hafw", "witness-off", "late-repair")).lasting
    assert report.outcome(Trial("peer", "none", "active-cut-off")).cut_off_dual_ms > 0
    # The control: without replication, traffic returns but no connection survives.
    control = report.outcome(Trial("peer", "sync-cut", "active-dies"))
    assert (control.lasting, control.lost) == (False, 12)
    assert "| backup-off | active-dies | - | lasting outage |" in (tmp_path / "b.md").read_text()
    assert not Lab().exists()
