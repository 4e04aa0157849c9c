"""What `status` predicts is what then happens, and situations can be told in words."""

import pytest

from tests.simulation.configurations import CONFIGURATIONS, STRICT
from tests.simulation.situations import MISTAKES, PREDICTIONS, describe

CAUGHT_AT = {"dead_voters_count": 17, "ground_unreported": 21}
"""The seed that catches each mistake: one less than `--table` prints."""


@pytest.mark.parametrize("seed", range(len(CONFIGURATIONS)))
def test_one_prediction(seed):
    PREDICTIONS.run_seed(seed)


@pytest.mark.parametrize(
    ("mistake", "outcome"),
    [("dead_voters_count", "is not survived"), ("ground_unreported", "is survived")],
)
def test_a_wrong_prediction_is_caught_in_either_direction(mistake, outcome):
    took, said = PREDICTIONS.first_caught(mistake, 100, CAUGHT_AT[mistake])
    assert outcome in said, MISTAKES[mistake]
    PREDICTIONS.run_seed(took - 1)


def test_a_situation_is_told_without_its_answer():
    text, answer = describe(0, STRICT)
    assert text.endswith("Who forwards twenty seconds after that?")
    assert answer in ("gw1", "gw2", "gw3", "nobody")


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_more_predictions():
    assert sum(len(world.takeovers) for world in PREDICTIONS.run_many(range(5000))) > 5000
