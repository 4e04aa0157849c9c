"""Test the site test's count of moves, with planted mistakes."""

import pytest

from tests.site.model import State
from tests.site.moves import MoveLog, chosen_moves

SOUND = State(frozenset({"checks"}))
ONE_OFF = SOUND.with_fault("off", "gw2")


def log_of(*times):
    """Return the log of a group that leaves gw1 at the first of these times, and then bounces."""
    log = MoveLog(180)
    log.sample({"main": "gw1"}, -1000)
    for number, now in enumerate(times):
        log.sample({}, now)
        log.sample({"main": ("gw2", "gw1")[number % 2]}, now)
    return log


def rules(log, step, state, count):
    """Return the broken rules if the last `count` moves belong to a step."""
    return [finding.rule for finding in log.check(chosen_moves(step, state, log.moves[-count:]))]


@pytest.mark.parametrize(
    ("step", "state", "count"),
    [(("flap",), SOUND, 5), (("restart", "gw1"), SOUND, 1), (("undo", "off", "gw2"), ONE_OFF, 1)],
)
def test_a_fifth_move_that_hafw_has_chosen_is_caught(step, state, count):
    assert rules(log_of(0, 10, 20, 30, 170), step, state, count) == ["move-budget"]
    assert rules(log_of(0, 10, 20, 30, 181), step, state, count) == []


@pytest.mark.parametrize("step", [("off", "gw1"), ("move", "main", "gw2"), ("flap",)])
def test_a_failover_or_a_command_may_be_the_fifth_move(step):
    assert rules(log_of(0, 10, 20, 30, 40), step, SOUND, 1) == []


def test_only_four_recent_moves_excuse_a_wait():
    assert log_of(0, 10, 20).pause_s(40) == 0
    assert log_of(0, 10, 20, 30).pause_s(40) == 140
