"""Test when hafw-raftd sends status reports to peers, and passes theirs on to hafwd."""

import pytest

from cluster.raft.reports import PAUSE_S, REPEAT_S, REPLY_BYTES_MAX, SILENT_S, Reports
from cluster.raft.wire import REPORT, RaftWireError, decode_message
from hafw.base.ipc.messages import REPORT_BYTES_MAX


def sent(reports, *connected, now):
    return [peer for peer, _ in reports.due(connected, now=now)]


def test_a_peer_gets_it_when_it_is_heard_first_and_then_every_few_seconds():
    reports = Reports()
    assert sent(reports, 2, now=0.0) == []
    reports.post(b"one", 1, now=0.0)
    assert reports.due([2], now=0.0) == [(2, b"one")]
    reports.post(b"still one", 1, now=1.0)
    assert sent(reports, 2, 9, now=1.0) == [9]
    reports.post(b"still one", 1, now=REPEAT_S - 0.1)
    assert sent(reports, 2, 9, now=REPEAT_S - 0.1) == []
    assert sent(reports, 2, 9, now=REPEAT_S) == [2]


def test_a_change_is_told_at_once_but_not_without_a_pause():
    reports = Reports()
    reports.post(b"one", 1, now=0.0)
    assert sent(reports, 2, now=0.0) == [2]
    reports.post(b"two", 2, now=PAUSE_S / 2)
    assert sent(reports, 2, now=PAUSE_S / 2) == []
    assert reports.due([2], now=PAUSE_S) == [(2, b"two")]
    assert sent(reports, 2, now=2 * PAUSE_S) == []


def test_one_that_was_gone_is_told_anew_and_a_dead_hafwd_says_nothing():
    reports = Reports()
    reports.post(b"one", 1, now=0.0)
    assert sent(reports, 2, now=0.0) == [2]
    assert sent(reports, now=0.5) == []
    assert sent(reports, 2, now=1.0) == [2]
    assert sent(reports, 2, now=SILENT_S + REPEAT_S) == []


def test_hafwd_is_told_what_it_has_not_yet_and_how_old_all_are():
    reports = Reports()
    reports.heard(2, b"gw2", now=10.0)
    reports.heard(9, b"wit", now=10.0)
    first = reports.known({}, now=11.0)
    assert [(at.node_id, at.report, at.age_ms) for at in first] == [
        (2, b"gw2", 1000.0),
        (9, b"wit", 1000.0),
    ]
    have = {at.node_id: at.number for at in first}
    reports.heard(2, b"gw2 anew", now=12.0)
    assert [at.report for at in reports.known(have, now=13.0)] == [b"gw2 anew", b""]
    # A restarted hafw-raftd uses numbers that no client has seen.
    again = Reports()
    again.heard(9, b"wit anew", now=14.0)
    assert [at.report for at in again.known(have, now=14.0)] == [b"wit anew"]


def test_one_that_has_restarted_is_told_anew_and_what_it_said_is_void():
    reports = Reports()
    reports.post(b"one", 1, now=0.0)
    assert sent(reports, 2, 9, now=0.0) == [2, 9]
    reports.heard(2, b"gw2", now=0.5)
    [heard] = reports.known({}, now=1.0)
    reports.restarted(2, now=1.5)
    assert sent(reports, 2, 9, now=2.0) == [2]
    [void] = reports.known({2: heard.number}, now=2.0)
    assert (void.node_id, void.report, void.number != heard.number) == (2, b"", True)


def test_an_answer_has_a_bound_and_the_rest_comes_with_the_next():
    reports = Reports()
    for node in range(1, 63):
        reports.heard(node, bytes(REPORT_BYTES_MAX), now=1.0)
    have: dict[int, int] = {}
    for _ in range(11):
        answer = reports.known(have, now=2.0)
        assert sum(len(at.report) for at in answer) <= REPLY_BYTES_MAX
        have |= {at.node_id: at.number for at in answer}
    assert len(have) == 62


def test_a_release_without_reports_refuses_one_and_counts_it():
    """Such a release treats a report like any other unknown message."""
    with pytest.raises(RaftWireError, match="malformed_message"):
        decode_message(REPORT + b"anything")
