"""Test when a gateway that has started alone waits for a revision that it has missed."""

import pytest

from hafw.revisions.hold_back import SERVING_S, HoldBack


def observe(rule, now, *, raft_is_ahead=True, has_peer=False, is_active=False):
    rule.observe(raft_is_ahead=raft_is_ahead, has_peer=has_peer, is_active=is_active, now=now)
    return rule.is_held


def test_no_timer_releases_a_gateway_but_a_new_revision_does():
    rule = HoldBack(is_starting=True)
    assert not observe(rule, 0, raft_is_ahead=False)
    assert observe(rule, 1)
    assert observe(rule, 1e6)
    assert not observe(rule, 1e6 + 1, raft_is_ahead=False)


def test_a_gateway_that_has_met_another_is_never_held_again():
    rule = HoldBack(is_starting=True)
    assert observe(rule, 0)
    assert not observe(rule, 1, has_peer=True)
    assert not observe(rule, 2)


@pytest.mark.parametrize(("active_s", "is_held"), [(SERVING_S - 1, True), (SERVING_S, False)])
def test_a_late_witness_stops_only_a_gateway_that_has_just_taken_over(active_s, is_held):
    rule = HoldBack(is_starting=True)
    observe(rule, 0, raft_is_ahead=False)
    observe(rule, 100, raft_is_ahead=False, is_active=True)
    assert observe(rule, 100 + active_s, is_active=True) == is_held


def test_a_new_hafwd_does_not_stop_running_daemons():
    assert not observe(HoldBack(is_starting=False), 0)
