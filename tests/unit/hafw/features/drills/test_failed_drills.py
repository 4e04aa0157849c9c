"""Test how long a failed drill is a problem, and what it means for the cluster."""

import asyncio
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner

from hafw.base.conditions.takeover import DRILL_FAILED
from hafw.base.paths import NodePaths
from hafw.cli.drill import drill
from hafw.features.drills.components import DrillScheduler
from hafw.features.drills.scheduled.moves import reasons_not_to_drill
from hafw.features.metrics.catalogue import metric_tables
from hafw.lab.config_files import default_config_file
from hafw.node.restart.state import node_state
from hafw.runtime.component import LeasedPolled
from hafw.status import drill_store
from hafw.status.departure import drain_refusal, move_refusal
from hafw.status.drill_store import DrillEntry, DrillStore
from hafw.status.facts import PeerReportFacts
from hafw.status.report import NodeReport
from tests.support.node_facts import CONFIG
from tests.support.status_faults import Cluster

START = datetime(2030, 1, 1, tzinfo=UTC)


def entry(state, day, **fields):
    usual = {"group": "main", "home": "gw1", "away": "gw2", "check": ("/check",)}
    return DrillEntry(START + timedelta(days=day), "drill", state, **usual | fields)


@pytest.fixture
def store(tmp_path, monkeypatch):
    for root in ("LIB", "RUN"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setattr("hafw.cli.drill.require_root", lambda: None)
    NodePaths("gw1").lib.mkdir(parents=True)
    return DrillStore(NodePaths("gw1"))


def started(heard=()):
    """Return the scheduler of a hafwd that has just started."""
    scheduler = DrillScheduler(CONFIG, NodePaths("gw1"), frozenset(), [], lambda: heard, Mock())
    asyncio.run(scheduler.reconcile())
    return scheduler


@pytest.mark.parametrize("where", ["here", "on the peer"])
@pytest.mark.parametrize(
    ("other", "lasts"),
    [
        (entry("passed", 1), False),
        (entry("passed", 1, home="gw2", away="gw1"), False),
        (entry("passed", -1), True),
        (entry("passed", 1, check=()), True),
        (entry("passed", 1, group="other"), True),
        (entry("passed", 1, away="gw3"), True),
        (entry("refused", 1), True),
        (entry("missed", 1), True),
    ],
)
def test_a_failure_lasts_until_the_same_test_passes(store, where, other, lasts):
    store.end(entry("failed", 0))
    heard = []
    scheduler = started(heard)
    assert [found.kind for found in scheduler.conditions()] == [DRILL_FAILED]
    if where == "here":
        asyncio.run(scheduler.reload(msgspec.json.encode(other)))
    else:
        heard.append(PeerReportFacts(NodeReport("gw2", "gateway", drills=[other.summary()]), 5.0))
        scheduler.wake = lambda: scheduler._read_log()
        scheduler.on_event(LeasedPolled(None))
    assert bool(scheduler.conditions()) == lasts
    assert bool(started().conditions()) == lasts


def test_the_witness_cannot_end_a_failure(store):
    store.end(entry("failed", 0))
    report = NodeReport("wit", "witness", drills=[entry("passed", 1).summary()])
    assert started([PeerReportFacts(report, 5.0)]).conditions()


def test_later_drills_do_not_push_a_failure_out_of_the_log(store, monkeypatch):
    monkeypatch.setattr(drill_store, "KEPT", 2)
    for day, state in enumerate(["failed", "refused", "refused", "missed"]):
        store.end(entry(state, day))
    assert [found.state for found in store.entries("ended")] == ["failed", "refused", "missed"]


def test_a_failure_that_an_earlier_release_has_stored_counts(store):
    store.folder.mkdir()
    stored = {"at": START.isoformat(), "what": "drill", "state": "failed", "group": "main"}
    (store.folder / "0a1b2c.ended").write_bytes(msgspec.json.encode(stored))
    assert started().conditions() == [DRILL_FAILED(group="main", peer="", drill="0a1b2c")]
    store.end(entry("passed", 1))
    assert not started().conditions()


def test_the_operator_dismisses_a_failure_with_its_repetitions(store):
    def dismiss(*words):
        place = {"HAFW_NODE": "gw1", "HAFW_CONFIG": str(default_config_file())}
        return CliRunner().invoke(drill, ["schedule", "dismiss", *words], env=place).exit_code

    elsewhere = entry("failed", 0, home="gw2", away="gw1")
    latest = entry("failed", 2)
    passed = entry("passed", -1)
    for ended in (elsewhere, entry("failed", 1), latest, passed):
        store.end(ended)
    assert {found.fields["drill"] for found in started().conditions()} == {elsewhere.id, latest.id}
    assert dismiss(passed.id)
    dismiss(latest.id, "--dry-run")
    assert len(store.failures()) == 3
    assert not dismiss(latest.id)
    assert [found.fields["drill"] for found in started().conditions()] == [elsewhere.id]


@pytest.mark.parametrize("node", ["gw1", "gw2"])
@pytest.mark.parametrize(("failed_on", "may_drain"), [("gw2", False), ("gw1", True), ("", True)])
def test_a_failure_withdraws_the_promise_but_allows_the_next_drill(node, failed_on, may_drain):
    failure = DRILL_FAILED(group="main", peer=failed_on, drill="0a1b2c")
    cluster = Cluster().group("gw2", synced=True).alarm(node, "hafwd", failure)
    for asked in cluster.nodes:
        status = cluster.status_on(asked)
        assert (status["healthy"], status["survives_any_loss"]) == (False, False)
        assert not reasons_not_to_drill(status)
        assert not move_refusal(CONFIG, status, "main", "gw2")
        assert bool(drain_refusal(CONFIG, status, "gw1")) != may_drain
    own = cluster.status_on(node)
    assert {"severity": "failure", "count": 1} in metric_tables(own)["problems"]
    assert not node_state(CONFIG, node, own).failures
