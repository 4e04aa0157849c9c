"""Test the HTML page of a drill, the history of scheduled drills, and the parsing of dates."""

import re
import time
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.cli.drill import drill
from hafw.features.drills import charts
from hafw.features.drills.charts import Lag, Timeline
from hafw.features.drills.scheduled import moves, worker
from hafw.lab.config_files import default_config_file
from hafw.lab.drills.page import drill_page
from hafw.lab.drills.report import DrillReport, evaluate_drill, failed_to_start, to_json
from hafw.status import drill_store
from hafw.status.drill_store import DrillEntry, DrillStore
from hafw.status.drill_text import drill_lines, parse_when
from tests.bench.peers import (
    PeersReport,
    SessionOutcome,
    SetupResult,
    render_peers,
    render_peers_markdown,
)
from tests.support.drill_results import GOOD, PROBE, STEP
from tests.support.node_facts import CONFIG

NOW = datetime(2030, 3, 30, 12, tzinfo=UTC)
LINE = Timeline(
    "answers", [4] * 1600 + [0] * 100 + [4] * 1300, [1600],
    {"gw1": [(0, 1690)], "gw2": [(1700, 3000)]},
    {"gw1": [Lag(0, 0, True), Lag(1620, None, False), Lag(1720, 7, True)], "gw2": []},
)  # fmt: skip


def report_of(*results):
    passed = all(result.passed for result in results)
    return DrillReport(NOW.isoformat(), 20, 100, [], "6.1", 2, 9.0, list(results), passed)


def test_a_timeline_draws_each_thing_at_its_moment():
    """The chart spans 40 ms before the fault to 160 ms after it, at five units per millisecond."""
    drawn = charts.fault_timeline_chart(LINE, 1600, 100, "cut", "")
    assert set(re.findall(r'<path d="([^"]*)" class="(?!grid)(\w+)"', drawn)) == {
        ("M0 100V0H200V100H700V0H1000V100z", "count"),
        ("M200 0V100", "mark"),
        ("M0 100V0H650V100z", "active"),
        ("M700 100V0H1000V100z", "active"),
        ("M300 100V0H800V100z", "unsynced"),
        ("M0 92H300M800 8H1000", "lag"),
    }
    both = replace(LINE, active={"gw1": [(0, 1700.1)], "gw2": [(1700, 3000)]})
    assert "TWO ACTIVE" in charts.full_timeline_chart(both)


def test_failed_drills_are_on_the_page_and_text_stays_text():
    odd = '<i>"a" & b</i>'
    lost = replace(GOOD, probes=[replace(PROBE, lost=odd)], steps=[replace(STEP, what=odd)])
    empty = replace(GOOD, timeline=Timeline("answers", [], [], {}, {}))
    never = failed_to_start("kill", odd, 1.0, "no lab")
    results = evaluate_drill(replace(lost, timeline=LINE)), evaluate_drill(empty, ["broke"]), never
    page = drill_page(report_of(*results)).decode()
    for words in ("hafw drill: failed", "LOST: &lt;i&gt;", "could not begin: no lab", "broke"):
        assert words in page
    assert not re.search(r'<i>|<script|src=|url\(|href="[^#]', page)
    assert b"no lab" in drill_page(report_of(never))


def test_of_many_runs_all_are_counted_and_the_worst_is_drawn():
    runs = [
        evaluate_drill(replace(GOOD, steps=[replace(STEP, outage_ms=ms)], timeline=LINE))
        for ms in (90, 140, 100)
    ]
    page = drill_page(report_of(*runs)).decode()
    assert re.findall(r"run \d of 3", page) == ["run 2 of 3"]
    assert "3 measured: least 90 ms, median 100 ms, most 140 ms" in page
    assert b"timeline" not in to_json(report_of(GOOD))


@pytest.fixture
def before_summer_time():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "hours"),
    [
        ("now", 0), ("+30m", 0.5), ("+2d", 48), ("14:00", 1), ("4:00", 14),
        ("2030-03-31 4:00", 14), ("2030-03-31T04:00Z", 16), ("2030-03-31 04:00:00 UTC", 16),
    ],
)  # fmt: skip
def test_dates_are_the_machines_unless_they_have_a_zone(before_summer_time, text, hours):
    assert parse_when(text, NOW) == NOW + timedelta(hours=hours)


@pytest.fixture
def book(tmp_path, monkeypatch):
    for root in ("LIB", "RUN"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setattr("hafw.cli.drill.require_root", lambda: None)
    NodePaths("gw1").lib.mkdir(parents=True)
    return DrillStore(NodePaths("gw1"))


def schedule(words):
    place = {"HAFW_NODE": "gw1", "HAFW_CONFIG": str(default_config_file())}
    return CliRunner().invoke(drill, f"schedule {words}", env=place)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("add soon", "+30m"), ("add 25:00", "is not a valid time"),
        ("add 2999-01-01", "is not a valid time"),
        ("add 2001-01-01 03:00", "has passed"), ("add now --group x", "there are main"),
        ("add now --node wit", "on gw1 or gw2"), ("add now --node gw2", "run this command there"),
        ("add now --check no-such", "no program"), ("add now --check 'true | true'", "sh -c"),
        ("add now --report /no/such/a.html", "not a directory"), ("cancel 1", "schedule list"),
    ],
)  # fmt: skip
def test_what_cannot_work_is_said_at_once(book, words, said):
    done = schedule(words)
    assert done.exit_code
    assert said in done.output + str(done.exception)
    assert book.entries("planned") == []


def test_a_drill_is_cancelled_or_begun_but_never_both(book):
    assert "hafwd is not running" in schedule("add +2h").output
    schedule("add +1h")
    (book.folder / "torn.planned").write_bytes(b'{"at": "\xff')
    first, second = book.entries("planned")
    assert re.findall(r"(?m)^\w+", schedule("list").output) == [first.id, second.id]
    assert schedule(f"cancel {first.id}").exit_code == 0
    assert [book.begin(entry) for entry in (first, second, second)] == [False, True, False]
    with pytest.raises(RefusedError, match="has begun"):
        book.cancel(second)


def test_status_has_the_newest_verdict_and_old_ones_go(book, monkeypatch):
    monkeypatch.setattr(drill_store, "KEPT", 2)
    for hours, state in ((9, "passed"), (7, "passed"), (5, "refused")):
        book.end(DrillEntry(NOW - timedelta(hours=hours), "main", state, why="wit is down"))
    assert len(book.entries("ended")) == 2
    rows = [{"of": "gw1", "drills": book.told()}, {"of": "of an older release"}]
    assert drill_lines(rows, NOW) == ["Last drill REFUSED 5 h ago (main): wit is down."]


def test_a_check_says_why_it_failed_and_cannot_hang(monkeypatch):
    assert moves.run_check(["true"]) == ""
    assert moves.run_check(["sh", "-c", r"printf 'no\033\nway'; exit 3"]) == "exit code 3: no way"
    monkeypatch.setattr(moves, "CHECK_S", 0.05)
    assert "did not end" in moves.run_check(["sleep", "600"])


def test_a_drill_waits_for_two_moves_and_is_refused_if_the_group_keeps_moving(monkeypatch):
    group = Mock(group=CONFIG.groups["main"].index, moves_counted_s=[150.0, 40.0])
    client = Mock(ask_leased=lambda _timeout_s: Mock(groups=[group]))
    monkeypatch.setattr(moves, "LocalClient", lambda _paths: client)
    monkeypatch.setattr(moves, "time", clock := Mock())
    drill = moves.ThereAndBack(CONFIG, "gw1", Mock(group="main"))
    with pytest.raises(RefusedError, match="keeps moving"):
        drill.prepare()
    clock.sleep.assert_called_once_with(40.0)


def test_the_table_of_peers_hides_nothing_and_a_loss_fails_hafw_alone():
    fates = [
        SessionOutcome("NAT: a", "reset"),
        SessionOutcome("NAT: b", "", "no answer"),
        SessionOutcome("FTP: c"),
    ]
    peer = SetupResult("peer-10ms", "keepalived", "10", sessions=fates)
    broken = SetupResult("hafw-default", "hafw", "tuned", problems=["no lab"])
    assert [at.failed for at in (peer, replace(peer, system="hafw"), broken)] == [0, 1, 1]
    report = PeersReport("", "6.1", 2, "", [broken, peer])
    assert "| NAT flows lost at takeover | - | 1 of 2 |" in render_peers_markdown(report)
    assert "NOT MEASURED, hafw-default: no lab" in render_peers_markdown(report)
    assert "peer-10ms lost 1 of NAT: b, at the return: no answer" in render_peers(report)


def test_a_report_does_not_follow_a_link_that_appeared_after_the_scheduling(tmp_path, monkeypatch):
    monkeypatch.setattr(worker, "DrillStore", Mock())
    other = tmp_path / "other"
    other.write_text("kept")
    report = tmp_path / "report.html"
    report.symlink_to(other)
    entry = DrillEntry(NOW, "a move", "refused", report=str(report))
    worker._end(CONFIG, "gw1", entry, Mock(problems=[], found=[], timeline=None))
    assert other.read_text() == "kept"
    assert "Nothing was moved" in report.read_text()
