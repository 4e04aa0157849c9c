"""Test which moves and conditions hafwd logs."""

import random

import pytest
from msgspec.structs import replace

from cluster.raft.state import MoveRecord, encode
from hafw.base.conditions import raftd, status
from hafw.base.conditions.leased import HELD_ALONE
from hafw.base.ipc.messages import CandidateStatus, TakeoverStatus
from hafw.base.process.logs import LogRateLimiter
from hafw.status.condition_rows import problem_row
from hafw.status.log_events import (
    FLAPS,
    REASON_WAIT_S,
    RESTART_S,
    ROUTINE_S,
    STABLE_S,
    ConditionLog,
    MoveLog,
)
from tests.support import node_facts
from tests.support.node_facts import ASSIGNMENT, CONFIG, EPOCH, IDS

UNREACHABLE = status.PEER_UNREACHABLE(peer="gw2")
RAISED, CLEARED = "condition_raised", "condition_cleared"


class Conditions:
    """A condition log that has been running for a long time."""

    def __init__(self, started_at=-1000.0):
        self.log = ConditionLog(now=started_at)

    def events(self, now, *conditions):
        return self.log.update([problem_row("gw1", one) for one in conditions], now=now)

    def at(self, now, *conditions):
        return [(one.level, one.event, one.facts["code"]) for one in self.events(now, *conditions)]


def test_a_condition_is_logged_once_at_each_end_with_its_severity():
    log, stale = Conditions(), [status.STALE_ENTRIES(group="main", count=n) for n in (1, 2)]
    assert log.at(0, UNREACHABLE) == [("error", RAISED, "peer_unreachable")]
    assert log.at(1, UNREACHABLE, stale[0]) == [("warning", RAISED, "stale_entries")]
    assert log.at(2, stale[1]) == [("info", CLEARED, "peer_unreachable")]
    assert log.at(3) == [("info", CLEARED, "stale_entries")]
    assert log.at(4) == log.at(1000) == []


def test_the_line_has_the_text_and_the_remedy():
    [event] = Conditions().events(0, UNREACHABLE)
    assert UNREACHABLE.text in event.facts["message"]
    assert UNREACHABLE.remedy("gw1") in event.facts["message"]


def test_the_steps_of_a_start_are_not_logged_but_what_remains_is():
    log = Conditions(started_at=0)
    assert log.at(1, UNREACHABLE, raftd.NO_LEADER(age_s=1)) == log.at(2, UNREACHABLE) == []
    assert log.at(ROUTINE_S, UNREACHABLE) == [("error", RAISED, "peer_unreachable")]


def test_a_gate_that_opens_between_two_readings_is_not_logged():
    log, opened = Conditions(), status.BACKUP_GATE_OPEN(peer="gw1", answers=True)
    assert log.at(0, opened) == log.at(1) == log.at(2, opened) == []
    assert log.at(3, opened) == [("error", RAISED, "backup_gate_open")]


def test_the_steps_of_a_move_or_a_load_are_logged_only_if_they_last():
    log, unsynced = Conditions(), status.NOT_SYNCED(group="main", reason="snapshot")
    assert log.at(0, unsynced, status.POLICY_LOADING(error="")) == log.at(1) == []
    assert log.at(5, unsynced) == log.at(4 + ROUTINE_S, unsynced) == []
    assert log.at(5 + ROUTINE_S, unsynced) == [("error", RAISED, "not_synced")]


@pytest.mark.parametrize(
    "absent",
    [
        UNREACHABLE,
        status.LINK_UNREACHABLE(peer="gw2", link="sync0"),
        HELD_ALONE(group="main", peer="gw2"),
    ],
    ids=lambda one: one.code,
)
def test_the_absence_for_a_rolling_restart_is_logged_only_if_it_lasts(absent):
    log = Conditions()
    log.log.expect_absence("gw2", now=0)
    assert log.at(1, absent) == log.at(20, absent) == log.at(21) == []
    log.log.expect_absence("gw2", now=30)
    assert log.at(31, absent) == log.at(30 + RESTART_S, absent) == []
    assert log.at(31 + RESTART_S, absent) == [("error", RAISED, absent.code)]


def test_a_rolling_restart_hides_no_other_peer_or_problem_and_no_later_absence():
    log, others = (
        Conditions(),
        [status.PEER_UNREACHABLE(peer="wit"), raftd.DUPLICATE_PEER(peer="gw2")],
    )
    log.log.expect_absence("gw2", now=0)
    assert log.at(1, UNREACHABLE, *others) == [("error", RAISED, one.code) for one in others]
    assert log.at(2, *others) == []
    assert log.at(ROUTINE_S, UNREACHABLE, *others) == [("error", RAISED, "peer_unreachable")]


def test_a_condition_that_flaps_for_a_day_leaves_a_few_lines_and_hides_no_other():
    log = Conditions()
    lines = [line for s in range(0, 86400, 20) for line in log.at(s, *[UNREACHABLE][: s % 40])]
    assert [event for _, event, _ in lines] == [RAISED, CLEARED] * (FLAPS - 1) + [RAISED]
    assert log.at(86400, raftd.NO_LEADER(age_s=1)) == [("error", RAISED, "raft_no_leader")]
    assert log.at(86400 + STABLE_S, raftd.NO_LEADER(age_s=2)) == [
        ("info", CLEARED, "peer_unreachable")
    ]


@pytest.mark.parametrize("seed", range(10))
def test_the_last_line_never_denies_a_present_condition(seed):
    draw, log, last, now = random.Random(seed), Conditions(), CLEARED, 0.0
    for _ in range(200):
        now, present = now + draw.choice([1, 1, 30, 70]), draw.random() < 0.5
        for _, event, _ in log.at(now, *[UNREACHABLE] * present):
            assert event != last
            last = event
        assert last == RAISED or not present


def test_conditions_of_one_kind_do_not_share_a_rate_limit():
    links = [status.LINK_UNREACHABLE(peer="gw2", link=f"vlan{n}") for n in range(30)]
    limiter, events = LogRateLimiter(), Conditions().events(0, *links)
    assert [limiter.admit({"event": one.event, **one.facts}, now=0) for one in events] == [0] * 30


# ---- moves -------------------------------------------------------------------------------------


def record(later, old, new, why="as recorded", *, planned=False):
    return MoveRecord("main", EPOCH + later, IDS[old], IDS[new], 0.0, why, planned)


class Moves:
    """The move log of a node that has seen gw1 as the holder."""

    def __init__(self, node):
        self.node, self.log = node, MoveLog(CONFIG, node)
        assert self.at(0, "gw1", 0, *ASSIGNMENT.history) == [("info", "holder_learnt", "gw1")]

    def events(self, now, holder, later, *history, silent=(), fault=""):
        leased = node_facts.leased(self.node, active=holder == self.node, holder=holder)
        peers = [
            replace(peer, alive=CONFIG.node_name(peer.node_id) not in silent, reasons={1: fault})
            for peer in leased.peers
        ]
        leased = replace(
            leased,
            groups=[replace(leased.groups[0], epoch=EPOCH + later, reason=fault)],
            peers=peers,
            candidates=[CandidateStatus(1, IDS["gw1"], 100, True, True)] if fault else [],
        )
        state = encode(replace(ASSIGNMENT, history=history))
        raft = replace(node_facts.raft(self.node), state=state) if history else None
        return self.log.update(leased, raft, now=now)

    def at(self, *arguments, **more):
        events = self.events(*arguments, **more)
        return [(one.level, one.event, one.facts.get("to")) for one in events]


def test_a_start_replays_no_history_even_if_raft_catches_up_later():
    moves, old = Moves("gw2"), [record(-2, "gw2", "gw1"), record(-1, "gw1", "gw2")]
    assert moves.at(1, "gw1", 0, *old) == moves.at(100, "gw1", 0, *old) == []
    new = record(1, "gw1", "gw2", planned=True)
    assert moves.at(101, "gw2", 1, *old, new) == [("info", "group_moved", "gw2")]


@pytest.mark.parametrize(("node", "level"), [("gw2", "warning"), ("wit", "info")])
def test_a_failover_is_logged_at_once_and_without_raft(node, level):
    moves = Moves(node)
    assert moves.at(1, "-", 0, silent=["gw1"]) == []
    [event] = moves.events(2, "gw2", 1, silent=["gw1"])
    assert (event.level, event.event, event.facts["planned"]) == (level, "group_moved", False)
    assert (event.facts["from"], event.facts["to"]) == ("gw1", "gw2")
    assert event.facts["why"] in event.facts["message"]
    assert moves.at(9, "gw2", 1, record(1, "gw1", "gw2"), silent=["gw1"]) == []


@pytest.mark.parametrize("node", IDS)
def test_a_planned_move_leaves_one_line_although_it_is_first_recorded_as_a_takeover(node):
    moves, planned = Moves(node), record(1, "gw1", "gw2", "new disk", planned=True)
    assert moves.at(1, "gw2", 1, record(1, "gw1", "gw2")) == []
    [event] = moves.events(2, "gw2", 1, planned)
    assert (event.level, event.facts["planned"], event.facts["why"]) == ("info", True, "new disk")
    assert moves.at(9, "gw2", 1, planned) == []


@pytest.mark.parametrize("node", ["gw1", "gw2"])
def test_a_failover_from_a_reachable_gateway_names_its_fault(node):
    moves = Moves(node)
    assert moves.at(1, "gw2", 1, fault="no carrier") == []
    [event] = moves.events(1 + REASON_WAIT_S, "gw2", 1, fault="no carrier")
    assert (event.level, event.facts["why"].endswith("no carrier")) == ("warning", True)


@pytest.mark.parametrize("node", IDS)
@pytest.mark.parametrize(
    ("released", "fault", "read_only", "planned"),
    [
        (True, "", True, True),
        (True, "no carrier", True, False),
        (False, "", True, False),
        (True, "", False, False),
    ],
)
def test_a_node_without_raft_tells_a_handover_from_a_failover(
    node, released, fault, read_only, planned
):
    leased = node_facts.leased(node, active=node == "gw2", holder="gw2")
    leased = replace(
        leased,
        groups=[replace(leased.groups[0], epoch=EPOCH + 1)],
        takeovers=[TakeoverStatus(1, EPOCH + 1, IDS["gw1"], released, fault=fault)],
    )
    raft = replace(node_facts.raft(node), read_only=read_only)
    log = Moves(node).log
    assert log.update(leased, raft, now=1) == []
    [event] = log.update(leased, raft, now=1 + REASON_WAIT_S)
    assert event.facts["planned"] is planned


def test_moves_between_two_polls_come_from_the_history():
    there, back = record(1, "gw1", "gw2", planned=True), record(2, "gw2", "gw1", planned=True)
    assert [to for _, _, to in Moves("gw1").at(1, "gw1", 2, there, back)] == ["gw2", "gw1"]


def test_a_move_that_waits_for_its_reason_is_not_lost_to_the_next():
    moves = Moves("gw1")
    assert moves.at(1, "gw2", 1) == []
    assert [to for _, _, to in moves.at(2, "gw1", 2, silent=["gw2"])] == ["gw2", "gw1"]


def test_a_new_epoch_of_the_same_holder_is_no_move():
    moves = Moves("gw1")
    assert moves.at(1, "gw1", 1) == moves.at(9, "gw1", 1, record(1, "gw1", "gw1")) == []


@pytest.mark.parametrize(
    ("holder", "line"),
    [("gw1", ("info", "holder_learnt", "gw1")), ("gw2", ("warning", "group_moved", "gw2"))],
)
def test_an_isolated_gateway_logs_its_loss_and_later_the_holder(holder, line):
    moves, alone = Moves("gw1"), ["gw2", "wit"]
    assert moves.at(1, "-", 0, silent=alone) == []
    assert moves.at(1 + REASON_WAIT_S, "-", 0, silent=alone) == [("error", "group_lost", None)]
    assert moves.at(50, "-", 0, silent=alone) == []
    assert moves.at(60, holder, 1) == [line]
    assert moves.at(70, holder, 1) == []
