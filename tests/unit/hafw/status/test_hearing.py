"""Test status when heartbeats or reports pass in one direction only."""

from msgspec.structs import replace

from hafw.status.document import merge
from hafw.status.facts import DaemonFacts, PeerReportFacts
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, IDS, build_report, facts


def report(node, *, misses=(), age_ms=5.0):
    own = facts(node)
    missed = {IDS[name] for name in misses}
    peers = [replace(peer, alive=peer.node_id not in missed) for peer in own.leased.peers]
    own = replace(own, leased=replace(own.leased, peers=peers))
    return PeerReportFacts(build_report(CONFIG, own), age_ms)


def on_gw1(*heard, connected=("gw2", "wit"), **changes):
    own = facts("gw1", active=True)
    ids = {IDS[name] for name in connected}
    peers = [replace(peer, connected=peer.node_id in ids) for peer in own.raft.peers]
    own = replace(own, heard=[*heard], raft=replace(own.raft, peers=peers))
    return merge("lab", [build_tables(CONFIG, replace(own, **changes))])


def fatal_losses(status):
    rows = [row for row in status["survival"] if row["kind"] == "node" and not row["survives"]]
    return {row["losing"]: "maybe" if row["unconfirmed"] else "surely" for row in rows}


def blamed(status):
    return [(row["scope"], row["code"]) for row in status["problems"]]


def test_a_deaf_backup_is_neither_a_successor_nor_a_voter():
    assert fatal_losses(on_gw1(report("gw2"), report("wit"))) == {}
    status = on_gw1(report("gw2", misses=["gw1", "wit"]), report("wit"))
    assert fatal_losses(status) == {"gw1": "surely", "wit": "surely"}


def test_a_witness_cannot_elect_a_backup_that_it_does_not_hear():
    assert fatal_losses(on_gw1(report("gw2"), report("wit", misses=["gw2"]))) == {"gw1": "surely"}


def test_a_peer_without_a_current_report_is_not_counted():
    stale = on_gw1(report("gw2", age_ms=20e3), report("wit"))
    never = on_gw1(report("wit"), connected=["wit"])
    for status in (stale, never):
        assert fatal_losses(status) == {"gw1": "maybe", "wit": "maybe"}
        assert blamed(status) == [("gw2", "reports_missing")]


def test_a_release_without_reports_is_no_problem():
    status = on_gw1(report("wit"))
    assert (fatal_losses(status), blamed(status)) == ({}, [])


def test_a_node_that_cannot_receive_reports_does_not_blame_its_peers():
    stale = [report(node, age_ms=60e3) for node in ("gw2", "wit")]
    assert blamed(on_gw1(*stale, connected=[])) == [("gw1", "no_reports_arrive")]
    down = on_gw1(*stale, raft=None, daemons=[DaemonFacts("raftd", "down")])
    assert blamed(down) == [("gw1", "daemon_down")]
