"""Test when a holder sends from its virtual MAC between two announcements."""

from cluster.leased.mac_refresh import MacRefreshTimer
from hafw.config.sections import LeaseConfig

S = 1_000_000_000


def test_by_default_a_refresh_is_due_after_one_second():
    timer = MacRefreshTimer(int(LeaseConfig().announce_interval_s * S))
    timer.start(5 * S)
    timer.start(5 * S + S // 2)  # The announcement of another group postpones nothing.
    assert timer.deadline(99 * S) == 6 * S
    assert timer.deadline(5 * S) == 5 * S
    assert not timer.due(6 * S - 1)
    assert timer.due(6 * S)
    assert timer.deadline(99 * S) == 99 * S, "a node that no longer holds a group is not woken"


def test_a_longer_interval_than_the_default_turns_the_refresh_off():
    timer = MacRefreshTimer(11 * S)
    timer.start(0)
    assert timer.deadline(99 * S) == 99 * S
    assert not timer.due(99 * S)
