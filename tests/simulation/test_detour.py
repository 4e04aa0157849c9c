"""The stream over a segment when the links stay dead, and the planted mistakes that this
catches.
"""

import pytest

from sync.peers.detour import Detour
from tests.simulation.detour_world import DetourWorld
from tests.simulation.timeline import CheckFailed

SEEDS = 60
SEEDS_TO_CATCH = 20


@pytest.mark.system
@pytest.mark.parametrize("seed", range(SEEDS))
def test_every_receiver_gets_all_over_the_segment(seed):
    DetourWorld(seed).run()


class LinksAlone(Detour):
    """A faulty detour that never uses the segment."""

    @property
    def away(self):
        return {}


class DeafnessUnsaid(Detour):
    """A faulty detour that does not tell a peer that its messages fail to arrive."""

    @property
    def deaf(self):
        return []


class QuestionsByLinks(Detour):
    """A faulty detour that uses the segment only for peers already heard on it."""

    @property
    def away(self):
        return {peer: over for peer, over in super().away.items() if over}


@pytest.mark.system
@pytest.mark.parametrize("mistake", [LinksAlone, DeafnessUnsaid, QuestionsByLinks])
def test_a_planted_mistake_is_caught(mistake):
    for seed in range(SEEDS_TO_CATCH):
        try:
            DetourWorld(seed, detour=mistake).run()
        except CheckFailed:
            DetourWorld(seed).run()
            return
    pytest.fail("the planted mistake was not caught")
