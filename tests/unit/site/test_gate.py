"""Test that the site plans of the release gate leave out nothing but PPPoE."""

import pytest

from tests.site.features import FEATURES
from tests.site.gate import PLANS
from tests.site.plan import parse, states_of
from tests.site.steps import KINDS, Draft, Strike


@pytest.fixture(scope="module")
def course():
    """Each step of each plan, with the states before, during and after it."""
    found = []
    for text in PLANS.values():
        found += states_of(parse(text))
    return found


def test_the_plans_take_every_kind_of_step(course):
    assert {step[0] for step, *_ in course} == KINDS.keys() - {"redial"}


def test_the_plans_use_every_feature(course):
    used = set()
    for *_, after in course:
        used |= after.features
    assert used == FEATURES.keys() - {"provider-pppoe"}


def test_the_plans_interrupt_every_operation(course):
    struck = {step[step.index("during") + 1] for step, *_ in course if step[0] == "strike"}
    assert struck == dict(Strike.LINES_MAX).keys()


def test_the_plans_leave_every_kind_of_draft(course):
    edits = {step[2] for step, *_ in course if step[0] == "draft"}
    assert edits == {"unapplied", "half-typed", *Draft.TRIALS}
