"""Test that repeated log lines are suppressed after the first few and reported as a count."""

import io
import json
import sys

import structlog

from hafw.base.process.logs import AGAIN_S, BURST, KINDS_MAX, LogRateLimiter, configure_logs


def line(event="raft_role_changed", **facts):
    return {"event": event, "level": "info", **facts}


def test_a_line_a_second_for_a_day_is_one_a_minute():
    repeats = LogRateLimiter()
    written, said = 0, 0
    for second in range(86_400):
        left_out = repeats.admit(line(term=second), now=float(second))
        if left_out is not None:
            written += 1
            said += left_out
    assert written <= BURST + 86_400 / AGAIN_S
    assert written + said >= 86_400 - 60, "every line is written or counted"


def test_another_kind_is_not_hidden_and_a_quiet_one_begins_anew():
    repeats = LogRateLimiter()
    for _ in range(BURST):
        assert repeats.admit(line("child_exited", child="syncd"), now=0.0) == 0
    assert repeats.admit(line("child_exited", child="syncd"), now=0.0) is None
    assert repeats.admit(line("child_exited", child="leased"), now=0.0) == 0
    assert repeats.admit(line("child_exited", child="syncd"), now=AGAIN_S) == 1
    quiet = AGAIN_S * (BURST + 2)
    for _ in range(BURST):
        assert repeats.admit(line("child_exited", child="syncd"), now=quiet) == 0


def test_kinds_have_a_bound():
    repeats = LogRateLimiter()
    for number in range(3 * KINDS_MAX):
        assert repeats.admit(line(reason=f"r{number}"), now=0.0) == 0
    assert len(repeats._kinds) == KINDS_MAX


def test_a_daemons_log_leaves_them_out(monkeypatch):
    written = io.StringIO()
    monkeypatch.setattr(sys, "stderr", written)
    try:
        log = configure_logs("raftd", "gw1")
        for term in range(100):
            log.info("raft_leader_changed", leader=1, term=term)
        log.info("raftd_stopped")
    finally:
        structlog.reset_defaults()
    events = [json.loads(text)["event"] for text in written.getvalue().splitlines()]
    assert events == ["raft_leader_changed"] * BURST + ["raftd_stopped"]
