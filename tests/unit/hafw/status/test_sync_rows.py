"""Test the rows that `hafwctl sync` prints."""

import re
from datetime import UTC, datetime

import msgspec
import pytest
from click.testing import CliRunner

from hafw.base.conditions import syncd
from hafw.base.ipc.messages import ResyncReply, SyncVerdict, VerifyReply
from hafw.cli import sync as commands
from hafw.cli.scope import Scope
from hafw.config.load import parse_cluster
from hafw.features.metrics.catalogue import metric_tables, samples_of
from hafw.features.operations.gateways import GatewayTables
from hafw.node.restart.state import node_state
from hafw.status.document import merge
from hafw.status.facts import PeerReportFacts
from hafw.status.overview import node_rows
from hafw.status.report_rows import own_report, report_row
from hafw.status.rows import build_tables
from hafw.status.sync_rows import (
    SYNC_KEYS,
    VERIFY_KEYS,
    encode_resync_reply,
    encode_verify_reply,
    peer_sync_rows,
    sync_rows,
    unverified_row,
    verify_rows,
)
from tests.support.node_facts import CONFIG, build_report, facts
from tests.support.paths import ROOT

EQUAL = SyncVerdict(
    group=1, active=False, flows=7, entries=7, missing=0, stale=0, left_over=0, differing=0,
    seq=9, took_s=0.12345,
)  # fmt: skip


def test_every_counter_of_the_page_is_there():
    section = (ROOT / "docs/internals/counters.md").read_text().split("when it is normal")[1]
    named = re.findall(r"`([a-z_]+)`", "".join(re.findall(r"^\|[^|]*", section, re.MULTILINE)))
    assert len(named) > 20
    source = "".join(
        file.read_text()
        for folder in (
            "sync",
            "cluster",
            "hafw/node",
            "hafw/features",
            "hafw/revisions",
            "hafw/status",
        )
        for file in (ROOT / folder).rglob("*.py")
    )
    for name in named:
        # Some counter names are built from a reason, as in f"refused_{reason}".
        reason = name.removeprefix("refused_").removeprefix("snapshot_aborted_")
        reason = reason.removeprefix("merge_")
        assert f'"{reason}"' in source, name


def rows_of(*verdict):
    said = encode_verify_reply(CONFIG, VerifyReply(2, list(verdict)))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(said)) == said, "as it goes over the API"
    return verify_rows("gw2", said["groups"])


def test_a_verdict_is_equal_only_if_nothing_differs_and_all_was_compared():
    (row,) = rows_of(EQUAL)
    assert tuple(row) == VERIFY_KEYS
    assert (row["node"], row["group"], row["role"]) == ("gw2", "main", "BACKUP")
    assert (row["verdict"], row["took_s"]) == ("equal", 0.123)
    silent = msgspec.structs.replace(EQUAL, differing=None, error="no digest")
    assert rows_of(silent)[0]["verdict"] == "unknown"
    holder = msgspec.structs.replace(EQUAL, active=True, differing=None)
    assert (rows_of(holder)[0]["verdict"], rows_of(holder)[0]["role"]) == ("equal", "ACTIVE")


@pytest.mark.parametrize("fault", ["missing", "stale", "left_over", "differing"])
def test_each_fault_differs(fault):
    wrong = msgspec.structs.replace(EQUAL, **{fault: 1}, error="and no digest")
    assert rows_of(wrong)[0]["verdict"] == "differs"


def test_who_could_not_be_asked_is_unknown():
    row = unverified_row("gw2", "syncd is down")
    assert (row["verdict"], row["error"], row["missing"]) == ("unknown", "syncd is down", None)


def test_a_resync_names_its_groups():
    said = encode_resync_reply(CONFIG, ResyncReply([], {1: "this node holds it"}))
    assert said == {"groups": [], "refused": {"main": "this node holds it"}}


def test_each_gateway_has_a_row_and_the_witness_none():
    nodes = {name: facts(name, active=name == "gw1") for name in ("gw1", "gw2", "wit")}
    tables = {name: build_tables(CONFIG, one) for name, one in nodes.items()}
    tables["gw2"]["sync"] = []
    rows = sync_rows(merge("lab", list(tables.values())))
    assert [row["node"] for row in rows] == ["gw1", "gw2"]
    assert all(tuple(row) == SYNC_KEYS for row in rows)
    holder, silent = rows
    assert (holder["role"], holder["flows"], holder["lag_deltas"]) == ("ACTIVE", 7, None)
    assert (silent["in_sync"], silent["reason"]) == (False, "hafw-syncd did not answer")


def test_a_followers_lag_is_of_the_holders_stream():
    nodes = [facts("gw1", active=True), facts("gw2")]
    _, row = sync_rows(merge("lab", [build_tables(CONFIG, one) for one in nodes]))
    assert (row["role"], row["flows"], row["in_sync"]) == ("BACKUP", 8, True)
    assert (row["lag_deltas"], row["delay_p50_ms"]) == (2, 0.5)


@pytest.mark.parametrize(
    ("changes", "is_alive", "reason"),
    [
        ({}, True, ""),
        ({"synced": False, "not_synced": {"main": "snapshot"}}, True, "snapshot"),
        ({"synced": None}, True, "hafw-syncd did not answer"),
        ({"age_ms": 60_000.0}, True, "unreachable"),
        ({"roles": {}}, True, "unreachable"),
        ({}, False, "unreachable"),
    ],
)
def test_a_peer_on_another_machine_is_judged_by_its_report(changes, is_alive, reason):
    document = merge("lab", [build_tables(CONFIG, facts("gw1", active=True))])
    report = own_report(CONFIG, facts("gw2"), build_tables(CONFIG, facts("gw2")), [])
    document["reports"].append(report_row("gw1", report, 10.0) | changes)
    for peer in document["peers"]:
        peer["alive"] = is_alive
    (row,) = peer_sync_rows(CONFIG, document)
    assert tuple(row) == SYNC_KEYS
    assert (row["node"], row["in_sync"]) == ("gw2", not reason)
    assert row["reason"].partition(",")[0] == reason


def status_on(asked, condition, holder="gw1", config=CONFIG):
    """Return one gateway's status while gw1 has a condition. The other gateway only reports."""
    nodes = {
        "gw1": msgspec.structs.replace(facts("gw1", active=True), conditions=[condition]),
        "gw2": facts("gw2"),
    }
    own = nodes.pop(asked)
    heard = [PeerReportFacts(build_report(config, peer), 5.0) for peer in nodes.values()]
    document = merge("lab", [build_tables(config, msgspec.structs.replace(own, heard=heard))])
    document["groups"][0]["holder"] = holder
    return document


@pytest.mark.parametrize("holder", ["gw1", None])
@pytest.mark.parametrize("asked", ["gw1", "gw2"])
def test_a_lagging_peer_is_not_in_sync(asked, holder):
    warning = syncd.REPLICATION_LAGS(peer="gw2", age_s=2)
    document = status_on(asked, warning, holder)
    rows = sync_rows(document) + peer_sync_rows(CONFIG, document)
    states = {row["node"]: (row["in_sync"], row["reason"]) for row in rows}
    assert states == {"gw1": (True, ""), "gw2": (False, warning.text)}
    cells = [row[3:5] for row in node_rows(document, datetime.now(UTC))]
    assert cells[:2] == [["yes", "-"], ["NO", "2 s"]]


@pytest.mark.parametrize("acknowledged", ["[]", "[{warning: replication_lags, reason: known}]"])
@pytest.mark.parametrize("lagging", ["gw2", "gw3"])
def test_all_readers_on_a_backup_agree_on_its_lag(monkeypatch, lagging, acknowledged):
    file = ROOT / "hafw/lab/cluster.yaml"
    config = parse_cluster(file, f"{file.read_text()}\nacknowledged: {acknowledged}\n")
    document = status_on("gw2", syncd.REPLICATION_LAGS(peer=lagging, age_s=2), config=config)
    monkeypatch.setattr("hafw.features.operations.gateways.collect", lambda scope: document)
    monkeypatch.setattr(Scope, "config", lambda scope: config)
    tables = GatewayTables(Scope(["gw2"], ROOT), print, print)
    metrics = {metric.name: series for metric, series in samples_of(metric_tables(document))}
    is_synced = lagging != "gw2"
    assert metrics["hafw_synced"] == [(["main"], int(is_synced))]
    assert sync_rows(document)[0]["in_sync"] == is_synced
    assert tables.is_synced("gw2", "main") == is_synced
    assert (not node_state(config, "gw2", document).not_ready) == is_synced


def test_a_lag_counts_only_for_the_groups_of_the_node_that_warns():
    document = status_on("gw2", syncd.REPLICATION_LAGS(peer="gw2", age_s=2), holder="gw2")
    assert sync_rows(document)[0]["in_sync"]


@pytest.mark.parametrize("command", ["status", "verify"])
@pytest.mark.parametrize(
    ("asked", "condition", "notes"),
    [
        ("gw1", syncd.UNANSWERED_FLOWS_POSTPONED(group="main", peer="gw2"), 1),
        ("gw2", syncd.YOUNG_FLOWS_POSTPONED(group="main", peer="gw2", age_s=3), 1),
        ("gw1", syncd.DIGESTS_DIFFER(group="main", count=2), 0),
    ],
)
def test_postponed_flows_are_mentioned_to_people(monkeypatch, command, asked, condition, notes):
    monkeypatch.setattr("hafw.cli.status.collect", lambda scope: status_on(asked, condition))
    monkeypatch.setattr(Scope, "config", lambda scope: CONFIG)
    monkeypatch.setattr(commands, "require_root", int)
    monkeypatch.setattr(commands, "find_scope", lambda *_: Scope([asked], ROOT))
    monkeypatch.setattr(commands, "_verify", lambda *_: rows_of(EQUAL))
    for options, expected in (([], notes), (["--json"], 0)):
        result = CliRunner().invoke(commands.sync, [command, *options], catch_exceptions=False)
        assert (result.exit_code, result.output.count("gw1 postpones")) == (0, expected)
