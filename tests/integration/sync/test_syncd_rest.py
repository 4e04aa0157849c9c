"""Test that hafw-syncd sends fewer beacons at rest, and still repairs what is lost."""

import statistics
from itertools import pairwise

import pytest

from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import mixed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
BETWEEN_S = 0.05
"""Longer than the interval between beacons, and shorter than the interval at rest."""


def wait_for_pace(gateway, *, is_resting):
    def has_pace():
        gaps = [later - earlier for earlier, later in pairwise(gateway.heard_at[-20:])]
        return len(gaps) == 19 and (statistics.median(gaps) > BETWEEN_S) == is_resting

    gateway.heard_at.clear()
    wait_for(f"{gateway.name} rests: {is_resting}", has_pace)


@pytest.fixture
def resting(tmp_path):
    with syncd_world(tmp_path) as world:
        world.start()
        world.lead(1, 1)
        for number in (1, 2):
            wait_for_pace(world[number], is_resting=True)
        yield world


def test_a_node_rests_only_while_leased_allows_it(resting):
    resting[2].allows_rest = False
    wait_for_pace(resting[2], is_resting=False)


def test_a_lost_last_delta_ends_the_rest_until_it_is_repaired(resting):
    for link in (0, 1):
        resting.drop(link, "@th,104,8 1")  # The type DELTAS.
    resting[1].put(mixed(1))
    wait_for_pace(resting[1], is_resting=False)
    assert not resting[2].table()
    for link in (0, 1):
        resting.heal(link)
    resting.wait_equal(1, 2)
    wait_for_pace(resting[1], is_resting=True)
