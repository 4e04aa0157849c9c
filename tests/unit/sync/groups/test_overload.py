"""Test the control of postponing against a model of a peer that works through one queue."""

from collections import deque

import pytest

from sync.groups.overload import TRIAL_S_MIN, OverloadControl
from sync.groups.postponed import PostponeLevel
from sync.peers.backlog import MARKS_MAX, BacklogMeter, StreamMark
from sync.wire.control import Ack

NOTHING, UNANSWERED, YOUNG = PostponeLevel
BEACON_S = 0.02
LAG_S = 0.1
CAPACITIES = pytest.mark.parametrize("capacity", [4000, 68_000])


class Stream:
    """A holder and a peer that applies `capacity` flows a second. Each flow is one datagram."""

    def __init__(self, capacity):
        self.capacity = capacity
        self.meter = BacklogMeter(LAG_S)
        self.control = OverloadControl(LAG_S)
        self.beacons = 0
        self.published = 0
        self.postponed = 0
        self.left = 0
        self.applied = 0
        self.unread = deque()
        self.ack = Ack(1, 0, 0, 0)
        self.needs_snapshot = False
        self.worst_lag_s = 0.0

    def run(self, seconds, *, unanswered=0, short=0, is_stopped=False):
        """Offer these rates, as multiples of the capacity, and return the levels that occur."""
        levels = set()
        for _ in range(round(seconds / BEACON_S)):
            for share, level in ((unanswered, UNANSWERED), (short, YOUNG)):
                flows = round(share * self.capacity * BEACON_S)
                if self.control.level >= level:
                    self.postponed += flows
                else:
                    self.published += flows
            if not is_stopped:
                self._apply()
            self._send_beacon()
            levels.add(self.control.level)
        return levels

    def _apply(self):
        sent = self.unread[-1].position if self.unread else self.applied
        self.applied = min(sent, self.applied + round(self.capacity * BEACON_S))
        beacon = self.ack.beacon
        while self.unread and self.unread[0].position <= self.applied:
            beacon = self.unread.popleft().beacon
        self.ack = Ack(1, 0 if self.needs_snapshot else self.applied, beacon, 0)
        self.worst_lag_s = max(self.worst_lag_s, len(self.unread) * BEACON_S)

    def _send_beacon(self):
        self.beacons += 1
        now = self.beacons * BEACON_S
        mark = StreamMark(now, 1, self.beacons, self.published, self.published)
        self.unread.append(mark)
        backlogs = self.meter.on_beacon(mark, {2: self.ack})
        self.control.observe(backlogs, self.postponed, now=now)
        released = min(self.left, self.control.allowance(backlogs, self.published))
        self.left -= released
        self.published += released


@CAPACITIES
@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_nothing_is_postponed_while_the_peer_keeps_up(capacity, needs_snapshot):
    stream = Stream(capacity)
    stream.needs_snapshot = needs_snapshot
    assert stream.run(10, unanswered=0.45, short=0.5) == {NOTHING}


@CAPACITIES
@pytest.mark.parametrize("stall_s", [0.3, 3, 2 * MARKS_MAX * BEACON_S])
def test_a_dead_or_stalled_peer_is_no_overload(capacity, stall_s):
    stream = Stream(capacity)
    stream.run(1, short=0.5)
    assert stream.run(stall_s, short=0.5, is_stopped=True) == {NOTHING}
    assert stream.run(10, short=0.5) == {NOTHING}


@CAPACITIES
@pytest.mark.parametrize("needs_snapshot", [False, True])
@pytest.mark.parametrize(("flood", "level"), [("unanswered", UNANSWERED), ("short", YOUNG)])
def test_a_flood_gets_the_lowest_level_that_helps_until_it_ends(
    capacity, needs_snapshot, flood, level
):
    stream = Stream(capacity)
    stream.needs_snapshot = needs_snapshot
    usual = {"unanswered": 0.1, "short": 0.1}
    stream.run(1, **usual)
    stream.run(1, **usual | {flood: 3})
    assert stream.run(15, **usual | {flood: 3}) == {level}
    assert stream.worst_lag_s < {UNANSWERED: 1, YOUNG: 1.5}[level]
    stream.run(3.1, **usual)
    assert stream.run(5, **usual) == {NOTHING}


def test_a_trial_ends_the_postponing_after_a_mild_overload():
    stream = Stream(68_000)
    assert UNANSWERED in stream.run(5, unanswered=1.2)
    stream.run(TRIAL_S_MIN + 5, unanswered=0.9)
    assert stream.control.level is NOTHING


def test_a_slowly_growing_backlog_reaches_the_second_level():
    assert YOUNG in Stream(4000).run(20, short=1.05)


def test_trials_are_rare_in_a_heavy_flood():
    stream = Stream(68_000)
    stream.run(1, unanswered=10)
    assert stream.run(5 * TRIAL_S_MIN, unanswered=10) == {UNANSWERED}


@CAPACITIES
def test_catching_up_uses_the_spare_capacity_and_is_no_overload(capacity):
    stream = Stream(capacity)
    stream.run(1, short=0.2)
    stream.left = 8 * capacity
    assert stream.run(12, short=0.2) == {NOTHING}
    assert stream.left == 0
    assert stream.worst_lag_s <= 3 * LAG_S


def test_an_acknowledgement_of_an_earlier_session_is_ignored():
    meter = BacklogMeter(LAG_S)
    acks = {2: Ack(1, 5, 1, 0)}
    assert meter.on_beacon(StreamMark(0, 1, 1, 5, 5), acks)
    assert not meter.on_beacon(StreamMark(0.1, 2, 1, 0, 5), acks)
