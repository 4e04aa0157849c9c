"""Test how status and `hafwctl cluster` show Raft, and what a node adds to the history."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import structs

from cluster.lease.damping import NO_UPSTREAM
from cluster.leased.placement_file import read_placement
from cluster.raft.state import (
    DampedNode,
    MoveRecord,
    RecordDamped,
    RecordMove,
    SetGroup,
    SetMemberState,
    decode_command,
    encode,
)
from cluster.raft.state_machine import apply
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import (
    CandidateStatus,
    DampedStatus,
    MoveReply,
    ProposeReply,
    TakeoverStatus,
    Tenure,
)
from hafw.base.paths import NodePaths
from hafw.features.membership.components import (
    RaftRelay,
    newly_damped,
    planned_move,
    unrecorded_takeovers,
)
from hafw.features.membership.seen_takeovers import read_takeovers
from hafw.status.raft_rows import assigned_node, history_rows, member_rows, raft_row
from tests.support.node_facts import ASSIGNMENT, CONFIG, EPOCH, leased, raft

NEXT = make_epoch(3, 18, 2)


def with_state(node, state, *, read_only=False):
    return structs.replace(raft(node), state=encode(state), read_only=read_only)


def took(node, epoch, *, silent=0):
    status = leased(node, active=True, holder=node)
    return structs.replace(
        status,
        groups=[structs.replace(status.groups[0], epoch=epoch)],
        peers=[structs.replace(p, alive=p.node_id != silent) for p in status.peers],
    )


def test_the_row_says_who_leads_and_whether_anything_can_be_changed():
    row = raft_row(CONFIG, "gw1", raft("gw1"))
    assert (row["leader"], row["role"], row["read_only"]) == ("gw2", "follower", False)
    assert (row["connected"], row["peers"], row["moves"]) == (2, 2, 1)
    nobody = structs.replace(raft("gw1"), leader_id=0, read_only=True)
    row = raft_row(CONFIG, "gw1", nobody)
    assert (row["leader"], row["read_only"]) == ("-", True)


def test_the_assigned_node_stands_beside_the_holder():
    """Without preemption the assigned node is the last holder, and with it the first in order.

    A drained node is never assigned.
    """
    assert assigned_node(None, "main") is None
    moved, refusal = apply(ASSIGNMENT, RecordMove(MoveRecord("main", NEXT, 1, 2, 1.0, "why")))
    assert refusal == ""
    assert assigned_node(with_state("gw1", moved), "main") == "gw2"
    preempting, _ = apply(moved, SetGroup("main", True))
    assert assigned_node(with_state("gw1", preempting), "main") == "gw1"
    drained, _ = apply(moved, SetMemberState("gw2", "draining"))
    assert assigned_node(with_state("gw1", drained), "main") == "gw1"


def test_a_take_is_reported_once_by_the_node_that_took_it():
    assert unrecorded_takeovers(CONFIG, leased("gw1", active=True), raft("gw1")) == []
    assert unrecorded_takeovers(CONFIG, leased("gw2"), raft("gw2")) == []
    (report,) = unrecorded_takeovers(CONFIG, took("gw2", NEXT, silent=1), raft("gw2"), now_s=5.0)
    assert report.move == MoveRecord(
        "main", NEXT, 1, 2, 5.0, "gw1 is silent on every link and segment"
    )
    state, refusal = apply(ASSIGNMENT, report)
    assert refusal == ""
    assert unrecorded_takeovers(CONFIG, took("gw2", NEXT), with_state("gw2", state)) == []


def test_the_history_names_the_fault_of_the_old_holder():
    def why(**told):
        status = took("gw2", NEXT)
        peers = [structs.replace(peer, **told) for peer in status.peers]
        faulty = [CandidateStatus(1, 1, 100, True, True)]
        status = structs.replace(status, peers=peers, candidates=faulty)
        return unrecorded_takeovers(CONFIG, status, raft("gw2"))[0].move.why

    assert why(reasons={1: "no carrier"}).endswith("; gw1 reports: no carrier")
    assert why(reasons={}, upstream={1: False}).endswith(
        "; gw1 reports: it has a fault that lowers its rank"
    )
    assert len(why(reasons={1: "x" * 80})) == 120


def test_the_history_does_not_blame_the_old_holders_snapshot():
    def why(fault, obstacle=""):
        status = took("gw2", NEXT)
        status = structs.replace(
            status,
            peers=[structs.replace(peer, reasons={1: "no snapshot"}) for peer in status.peers],
            candidates=[CandidateStatus(1, 1, 100, True, False)],
            takeovers=[TakeoverStatus(1, NEXT, 1, released=True, fault=fault)],
        )
        obstacles = {("main", "gw1"): obstacle}
        return unrecorded_takeovers(CONFIG, status, raft("gw2"), obstacles=obstacles)[0].move.why

    assert why(NO_UPSTREAM, "gw1 refuses the MAC") == "gw1 refuses the MAC"

    assert why(NO_UPSTREAM).endswith(f"; gw1 reports: {NO_UPSTREAM}")
    assert why("no carrier", "gw1 refuses the MAC").endswith("; gw1 reports: no carrier")


def test_why_is_what_this_node_hears():
    (alive,) = unrecorded_takeovers(CONFIG, took("gw2", NEXT), raft("gw2"))
    assert alive.move.why == "gw1 has released or lost its lease"
    (anew,) = unrecorded_takeovers(CONFIG, took("gw1", NEXT), raft("gw1"))
    assert anew.move.why == "the same gateway won a new lease"
    empty = with_state("gw1", structs.replace(ASSIGNMENT, history=()))
    (first,) = unrecorded_takeovers(CONFIG, took("gw1", NEXT), empty)
    assert (first.move.from_id, first.move.why) == (0, "no previous holder is known")


@pytest.mark.parametrize(
    ("node", "first_epoch", "predecessor", "expected"),
    [
        ("gw2", NEXT, 1, (940.0, 1, "gw1 has released or lost its lease")),
        ("gw1", EPOCH, 2, (990.0, 1, "the same gateway won a new lease")),
        ("gw1", make_epoch(3, 19, 1), 2, (940.0, 2, "gw2 has released or lost its lease")),
        (
            "gw1",
            make_epoch(3, 19, 1),
            0,
            (940.0, 1, "the gateway has restarted; any holder in between is unknown"),
        ),
    ],
)
def test_a_late_record_has_the_true_time_and_predecessor(node, first_epoch, predecessor, expected):
    own = CONFIG.nodes[node].id
    epoch = make_epoch(4, 1, own)
    tenure = Tenure(first_epoch, predecessor, first_ns=40 * 10**9, latest_ns=90 * 10**9)
    takeovers = [TakeoverStatus(1, epoch, own, tenure=tenure)]
    status = structs.replace(took(node, epoch), now_ns=100 * 10**9, takeovers=takeovers)
    (report,) = unrecorded_takeovers(CONFIG, status, raft(node), now_s=1000.0)
    assert (report.move.at_s, report.move.from_id, report.move.why) == expected


class Recorder:
    """The hafwd of gw2, beside a Raft that applies its commands."""

    def __init__(self):
        self.state = ASSIGNMENT
        self.reply = None
        self.restart()

    def restart(self):
        client: Any = SimpleNamespace(tell_standing=lambda _: True)
        raft_client: Any = self
        nobody: Any = None
        self.relay = RaftRelay(CONFIG, "gw2", client, raft_client, nobody)

    async def propose_async(self, command):
        if self.reply:
            return self.reply
        self.state, refusal = apply(self.state, decode_command(encode(command)))
        return ProposeReply(not refusal, refusal)

    def poll(self, status, *, read_only=False):
        answer = with_state("gw2", self.state, read_only=read_only)
        asyncio.run(self.relay.on_daemons_polled(status, answer))

    def rows(self):
        return [
            (move.epoch, move.from_id, move.to_id, move.why) for move in self.state.history[1:]
        ]


@pytest.fixture
def recorder(tmp_path, monkeypatch):
    monkeypatch.setattr(NodePaths, "lib", tmp_path)
    return Recorder()


SILENT = "gw1 is silent on every link and segment"


def holding(epoch, *, first_epoch=NEXT, age_s=1, silent=0, fault=""):
    """Return the status of gw2, which has taken over from gw1 some seconds ago."""
    now_ns = 1000 * 10**9
    began_ns = now_ns - age_s * 10**9
    tenure = Tenure(first_epoch, 1, began_ns, began_ns if epoch == first_epoch else now_ns)
    return structs.replace(
        took("gw2", epoch, silent=silent),
        now_ns=now_ns,
        candidates=[CandidateStatus(1, 1, 100, True, True)] if fault else [],
        takeovers=[TakeoverStatus(1, epoch, 1, fault=fault, tenure=tenure)],
    )


@pytest.mark.parametrize("obstacle", ["no majority", "no hafw-raftd", "election"])
def test_takeovers_that_have_ended_are_recorded_in_their_place_after_a_restart(recorder, obstacle):
    back, again, last = (make_epoch(3, count, node) for count, node in ((19, 1), (20, 2), (21, 1)))
    recorder.reply = ProposeReply(False, again=True)
    for status in (holding(NEXT, age_s=5, silent=1), holding(again, first_epoch=again)):
        if obstacle == "no hafw-raftd":
            asyncio.run(recorder.relay.on_leased_polled(status))
        else:
            recorder.poll(status, read_only=obstacle == "no majority")
    recorder.reply = None
    for epoch in (back, last):
        recorder.state, _ = apply(
            recorder.state, RecordMove(MoveRecord("main", epoch, 2, 1, 0, ""))
        )
    began_s = time.time() - 5
    for _ in range(2):
        recorder.restart()
        recorder.poll(leased("gw2"))
        assert recorder.rows() == [
            (NEXT, 1, 2, SILENT),
            (back, 2, 1, ""),
            (again, 1, 2, "gw1 did not renew its lease in time"),
            (last, 2, 1, ""),
        ]
    assert recorder.state.history[1].at_s <= began_s + 0.001
    assert (NodePaths("gw2").lib / "unrecorded-takeovers").read_text() == "[]"


def test_a_late_record_has_the_reason_of_its_time_and_the_latest_epoch(recorder):
    later = make_epoch(4, 1, 2)
    recorder.poll(holding(NEXT, silent=1), read_only=True)
    recorder.poll(holding(later, age_s=60, silent=1), read_only=True)
    recorder.restart()
    for _ in range(2):
        recorder.poll(holding(later, age_s=90, fault="no carrier"))
    assert recorder.rows() == [(later, 1, 2, SILENT)]


@pytest.mark.parametrize("content", [b"", b"\xff", b'[{"group": 1}]'])
def test_a_takeover_that_is_seen_late_does_not_describe_the_old_holder(recorder, content):
    (NodePaths("gw2").lib / "unrecorded-takeovers").write_bytes(content)
    recorder.restart()
    recorder.poll(holding(NEXT, age_s=60, fault="no carrier"))
    assert recorder.rows() == [(NEXT, 1, 2, "gw1 has released or lost its lease")]


def test_a_takeover_that_an_older_release_has_recorded_meanwhile_is_not_repeated(recorder):
    recorder.poll(holding(NEXT), read_only=True)
    [seen] = read_takeovers(NodePaths("gw2").lib / "unrecorded-takeovers")
    move = MoveRecord("main", make_epoch(4, 1, 2), 1, 2, seen.first_s + 0.002, "older")
    recorder.state, _ = apply(recorder.state, RecordMove(move))
    recorder.restart()
    recorder.poll(leased("gw2"))
    assert recorder.rows() == [(move.epoch, 1, 2, "older")]


def test_nothing_is_reported_while_raft_is_read_only():
    read_only = with_state("gw2", ASSIGNMENT, read_only=True)
    assert unrecorded_takeovers(CONFIG, took("gw2", NEXT), read_only) == []


def test_a_planned_move_replaces_the_guess_and_says_who_asked():
    (guess,) = unrecorded_takeovers(CONFIG, took("gw2", NEXT), raft("gw2"))
    state, _ = apply(ASSIGNMENT, guess)
    planned = planned_move(
        CONFIG, state, MoveReply(True, True, NEXT, ""), group="main", target="gw2",
        why="planned: hafwctl group move on gw1", now_s=6.0,
    )  # fmt: skip
    state, refusal = apply(state, planned)
    assert refusal == ""
    rows = history_rows(CONFIG, state)
    assert [(row["from"], row["to"], row["planned"]) for row in rows] == [
        ("gw2", "gw1", False), ("gw1", "gw2", True),
    ]  # fmt: skip
    assert rows[-1]["why"] == "planned: hafwctl group move on gw1"
    assert rows[-1]["when"] == "1970-01-01T00:00:06+00:00"
    assert apply(state, guess)[1] != "", "a guess never replaces what was planned"
    assert EPOCH < NEXT


def test_what_was_agreed_on_is_kept_though_somebody_removes_it(tmp_path, monkeypatch):
    monkeypatch.setattr(NodePaths, "lib", tmp_path)
    client: Any = SimpleNamespace(tell_standing=lambda _: True)
    nobody: Any = None
    relay = RaftRelay(CONFIG, "gw2", client, nobody, nobody)
    drained, _ = apply(ASSIGNMENT, SetMemberState("gw2", "draining"))
    for _ in range(2):
        asyncio.run(
            relay.on_daemons_polled(leased("gw2"), with_state("gw2", drained, read_only=True))
        )
        assert read_placement(tmp_path / "standing").last == [2]
        (tmp_path / "standing").unlink()


def test_members_say_how_they_are_heard():
    rows = member_rows(raft("gw1"), leased("gw1"))
    assert [(row["member"], row["raft"]) for row in rows] == [
        ("gw1", "follower"), ("gw2", "leader"), ("wit", "-"),
    ]  # fmt: skip
    assert all(row["in_raft"] and row["in_lease"] for row in rows)
    assert [row["in_lease"] for row in member_rows(raft("gw1"), None)] == [None] * 3


def test_the_holder_reports_who_is_damped_once_for_each_loss():
    at = DampedStatus(1, 2, 3, "silent", 60.0, [])
    holder = structs.replace(leased("gw1", active=True, holder="gw1"), damped=[at])
    [report] = newly_damped(CONFIG, holder, [], now_s=5.0)
    assert report == RecordDamped(DampedNode("main", 2, 3, 5.0, "silent"))
    assert newly_damped(CONFIG, holder, [at]) == []
    assert newly_damped(CONFIG, holder, [structs.replace(at, losses=2)]) != []
    assert newly_damped(CONFIG, structs.replace(leased("gw1"), damped=[at]), []) == []
    told = structs.replace(at, losses=0, told_by=[2])
    assert newly_damped(CONFIG, structs.replace(holder, damped=[told]), []) == []
    state, refusal = apply(ASSIGNMENT, RecordDamped(DampedNode("main", 2, 3, 2e9, "silent")))
    assert refusal == ""
    row = history_rows(CONFIG, state)[-1]
    assert (row["group"], row["from"], row["to"]) == ("main", "gw2", "-")
    assert row["why"] == "damped after 3 losses: silent"


@pytest.fixture
def poll_damped(tmp_path, monkeypatch):
    """Return a function that polls gw1 while gw2 is damped, and lists the losses proposed."""
    monkeypatch.setattr(NodePaths, "lib", tmp_path)
    raft_client = SimpleNamespace()
    client = SimpleNamespace(tell_standing=lambda _: True)
    relay = RaftRelay(CONFIG, "gw1", client, raft_client, None)

    def poll(*, active=True, losses=2, state=ASSIGNMENT, read_only=False, reply=None):
        proposed = []

        async def propose(command):
            proposed.append(command.damped.losses)
            return reply or ProposeReply(True)

        raft_client.propose_async = propose
        damped = [DampedStatus(1, 2, losses, "silent", 60.0, [])]
        status = structs.replace(leased("gw1", active=active), damped=damped)
        asyncio.run(relay.on_daemons_polled(status, with_state("gw1", state, read_only=read_only)))
        return proposed

    return poll


def test_a_damping_seen_just_before_the_takeover_is_recorded_after_it(poll_damped):
    assert poll_damped(active=False) == []
    assert poll_damped() == [2]
    assert poll_damped() == []


def test_dampings_are_proposed_until_raft_decides(poll_damped):
    assert poll_damped(read_only=True) == []
    assert poll_damped(losses=3, reply=ProposeReply(False, again=True)) == [2]
    assert poll_damped(losses=3, reply=ProposeReply(False, known=False)) == [2]
    assert poll_damped(losses=3, reply=ProposeReply(False, "refused")) == [2, 3]
    assert poll_damped(losses=3) == []


def test_a_new_holder_does_not_repeat_a_recorded_or_old_damping(poll_damped, monkeypatch):
    now_s = time.time()
    state, _ = apply(ASSIGNMENT, RecordDamped(DampedNode("main", 2, 2, now_s, "silent")))
    assert poll_damped(active=False) == []
    assert poll_damped(state=state) == []
    assert poll_damped(active=False, losses=3) == []
    monkeypatch.setattr(time, "time", lambda: now_s + 600)
    assert poll_damped(active=False, losses=3) == []
    assert poll_damped(losses=3) == []


def test_a_restarted_hafwd_does_not_record_a_lasting_damping_again(poll_damped):
    state, _ = apply(ASSIGNMENT, RecordDamped(DampedNode("main", 2, 2, 5.0, "silent")))
    assert poll_damped(state=state) == []
    assert poll_damped(state=state, losses=3) == [3]
