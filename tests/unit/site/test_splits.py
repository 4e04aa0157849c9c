"""Test the stories of the step `split`, and how the site test judges a split brain."""

import pytest

from tests.site import excuses, splits
from tests.site.model import State
from tests.site.overlaps import Overlaps

BOTH = {"gw1", "gw2"}


@pytest.mark.parametrize(
    ("name", "order", "holders"),
    [
        ("majority-apart", "third-first", "gw2, gw2, gw2, gw1 gw2"),
        ("majority-apart", "gateway-first", "gw2, gw2, gw1 gw2, gw1 gw2"),
        ("sole-voter-apart", "third-first", "gw1 gw2, none, none, gw1 gw2"),
        ("stale-pledge", "together", "gw1 gw2, gw1, gw1, gw1 gw2"),
    ],
)
def test_who_may_hold_the_group_in_each_scene_if_gw2_was_active(name, order, holders):
    roles = splits.roles_of(State(), "gw2")
    states = splits.parting(State(), splits.STORIES[name], roles)
    states += splits.returning(states[-1], order, roles, states[0])
    assert ", ".join(" ".join(state.holders("main")) or "none" for state in states) == holders
    assert states[-1] == State()


@pytest.mark.parametrize("name", ["all-apart", "majority-apart", "sole-voter-apart"])
def test_a_pledge_excuses_no_second_holder(name):
    assert not excuses.may_forward_on_both_sides(State(), splits.STORIES[name])


@pytest.mark.parametrize(
    ("answers", "caught"), [([{"gw1"}, BOTH, {"gw2"}, BOTH], set()), ([BOTH, BOTH], {"main"})]
)
def test_a_split_brain_on_the_wire_is_told_from_a_switchover(answers, caught):
    overlaps = Overlaps()
    overlaps.rivals = {"gw1"}
    for gateways in answers:
        overlaps.add_answers({("main", "lan"): gateways})
    assert overlaps.on_wire == caught


@pytest.mark.parametrize(
    ("rivals", "caught"),
    [(set(), {"main"}), ({"gw1"}, set()), ({"gw3"}, {"main"}), (BOTH, {"main"})],
)
def test_each_side_may_have_one_open_gate(rivals, caught):
    overlaps = Overlaps()
    overlaps.rivals = rivals
    overlaps.add_gates("main", BOTH)
    assert overlaps.of_gates == caught


def test_an_overlap_must_end_in_time_after_a_return():
    overlaps = Overlaps()
    overlaps.healing_s = 2.5
    for caught in (set(), set(), {"main"}):
        overlaps.pass_time(1)
        overlaps.add_gates("main", BOTH)
        overlaps.add_answers({("main", "lan"): BOTH})
        assert overlaps.of_gates == overlaps.on_wire == caught
