"""Test how stalls and distant voters appear in the history, the log, the status and `timers`."""

import asyncio
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from cluster.lease.fitting import fitting_lease_ms
from cluster.raft.state import encode as encode_state
from cluster.raft.state_machine import apply
from hafw.base.conditions.leased import VOTER_TOO_DISTANT
from hafw.base.ipc.messages import (
    DurationStats,
    StallStatus,
    TakeoverStatus,
)
from hafw.base.paths import NodePaths
from hafw.cli.timers import timers_document
from hafw.config.sections import LeaseConfig
from hafw.features.membership.components import RaftRelay, unrecorded_takeovers
from hafw.status.corrections_file import corrected_state
from hafw.status.document import merge
from hafw.status.facts import PeerReportFacts
from hafw.status.log_events import MoveLog
from hafw.status.overview import render_overview
from hafw.status.peer_report import accept_report
from hafw.status.raft_rows import history_rows, last_move_rows
from hafw.status.report import encode_report
from hafw.status.rows import build_tables
from hafw.status.takeovers import stall_corrections, stall_reason
from tests.support.node_facts import ASSIGNMENT, CONFIG, build_report, healthy, leased, raft
from tests.unit.hafw.status.test_raft_rows import NEXT, took

SILENT = took("gw2", NEXT, silent=1)
RESUMED = replace(took("gw2", NEXT), takeovers=[TakeoverStatus(1, NEXT, 1, stall_ms=6000)])
REASON = "gw1 stalled for 6000 ms; a lease_ms of 10000 outlasts that"


@pytest.mark.parametrize("node", ["gw1", "gw2", "wit"])
def test_each_node_learns_of_a_long_stall_without_writing_to_raft(node, tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path))
    paths = NodePaths(node)
    paths.lib.mkdir()
    [record] = unrecorded_takeovers(CONFIG, SILENT, raft("gw2"))
    state, _ = apply(ASSIGNMENT, record)
    assert not stall_corrections(CONFIG, SILENT, state)
    status = replace(raft(node), state=encode_state(state))
    resumed = replace(leased(node), takeovers=RESUMED.takeovers)
    client = AsyncMock()
    asyncio.run(RaftRelay(CONFIG, node, client, client, client)._record_stalls(resumed, status))
    assert not client.mock_calls
    history = history_rows(CONFIG, corrected_state(paths, status))
    assert [row["why"] for row in history][1:] == [REASON]
    assert [row["why"] for row in last_move_rows(CONFIG, node, status, resumed)] == [REASON]
    [file] = paths.lib.iterdir()
    file.write_bytes(b"\xff")
    assert corrected_state(paths, status) == state


@pytest.mark.parametrize(
    ("first", "expected"), [(SILENT, ["group_moved", "stall_learnt"]), (RESUMED, ["group_moved"])]
)
def test_the_log_names_a_stall_once(first, expected):
    log = MoveLog(CONFIG, "gw2")
    log.update(leased("gw2"), None, now=0)
    events = []
    for now, status in enumerate([first, *[RESUMED] * 6], 1):
        events += log.update(status, None, now=now)
    assert [event.event for event in events] == expected
    assert events[-1].facts["message"].endswith(REASON)


@pytest.mark.parametrize(
    ("lease_ms", "stall_ms", "lost", "fitting_ms", "advice"),
    [
        (100, 60, False, 100, ""),
        (100, 721, True, 1000, "remove lease.lease_ms"),
        (None, 721, True, 100, ""),
        (None, 1500, True, 2000, "lease_ms of 2000"),
    ],
)
def test_a_stall_is_a_note_with_advice_only_if_the_lease_does_not_adapt(
    lease_ms, stall_ms, lost, fitting_ms, advice
):
    config = CONFIG.model_copy(update={"lease": LeaseConfig(lease_ms=lease_ms)})
    facts = healthy()["gw2"]
    stalled = replace(facts.leased, stalls=[StallStatus(1, stall_ms, 9000.0, lost, 1)])
    status = merge("lab", [build_tables(config, replace(facts, leased=stalled))])
    assert status["healthy"]
    text = render_overview(status, width=200, now=datetime.now(UTC))
    assert (f"gw1 stalled for {stall_ms} ms" in text) == lost
    assert advice in text
    assert ("lease_ms" in text) == bool(advice)
    timers = timers_document(config, status)
    assert all(row["holds"] for row in timers["relations"]) != bool(advice)
    assert timers["fitting_lease_ms"] == fitting_ms


@pytest.mark.parametrize("asked", ["gw1", "wit"])
@pytest.mark.parametrize("trip_ms", [60.0, 150.0])
def test_timers_know_the_backups_round_trip_on_any_node(asked, trip_ms):
    nodes = healthy()
    peers = []
    for peer in nodes["gw2"].leased.peers:
        ms = trip_ms if peer.node_id == 9 else 1.0
        peers.append(replace(peer, round_trip=DurationStats(ms, ms, ms, ms, 100)))
    far = replace(nodes["gw2"].leased, peers=peers)
    if trip_ms > 100:
        late = VOTER_TOO_DISTANT(peer="wit", round_trip_ms=trip_ms, lease_ms=100, fitting_ms=500)
        far = replace(far, alarms=[str(late)], conditions=[late])
    packed = encode_report(build_report(CONFIG, replace(nodes["gw2"], leased=far)))
    heard = [PeerReportFacts(accept_report(CONFIG, 2, packed), 100.0)]
    timers = timers_document(CONFIG, build_tables(CONFIG, replace(nodes[asked], heard=heard)))
    assert (timers["farthest_voter"], timers["round_trip_ms"]) == ("wit", trip_ms)
    expected_ms = None if trip_ms > 100 else pytest.approx(281 + timers["loop_ms"])
    assert timers["worst_cases"][0]["worst_ms"] == expected_ms


def test_a_long_pause_leads_to_no_advice():
    facts = healthy()["gw2"]
    stalled = replace(facts.leased, stalls=[StallStatus(1, 45_000, 9.0, True, 1)])
    status = merge("lab", [build_tables(CONFIG, replace(facts, leased=stalled))])
    text = render_overview(status, width=200, now=datetime.now(UTC))
    assert "stalled for 45000 ms" in text
    assert "lease_ms" not in text
    assert timers_document(CONFIG, status)["fitting_lease_ms"] == 100
    takeover = TakeoverStatus(1, NEXT, 1, stall_ms=45_000)
    assert stall_reason(CONFIG, takeover) == "gw1 stalled for 45000 ms"


def test_no_lease_is_recommended_that_cluster_yaml_would_refuse():
    assert [*map(fitting_lease_ms, (170, 59_000, 61_000))] == [300, 60_000, 0]
