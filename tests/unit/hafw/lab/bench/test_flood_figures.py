"""Test the options of bench-flood, and how it counts the surviving connections."""

import pytest
from click.testing import CliRunner

from hafw.base.errors import RefusedError
from tests.bench.flood import FLOOD_SYSTEMS, flood_spec, main, survival_figure

AGES_S = {1: 8.0, 2: 5.1, 3: 1.1, 4: 0.9}


@pytest.mark.parametrize(
    ("kind", "lost", "survivors", "counted"),
    [
        ("unanswered", [], 3, 3),
        ("unanswered", [4], 3, 3),
        ("unanswered", [3, 4], 2, 3),
        ("answered", [3, 4], 2, 2),
        ("answered", [2], 1, 2),
    ],
)
def test_only_connections_that_were_old_enough_count(kind, lost, survivors, counted):
    figure = survival_figure("hafw", kind, AGES_S, lost)
    assert (figure.value, figure.floor) == (survivors, counted)


@pytest.mark.parametrize("lease_ms", [100, 400, 1000])
def test_all_systems_wait_about_one_lease(lease_ms):
    for system in FLOOD_SYSTEMS:
        assert flood_spec(system, lease_ms).floor_ms == pytest.approx(lease_ms, rel=0.1)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [("--systems pf", "unknown system pf"), ("--rows 1", "unknown row 1"), ("--rows ,", "no row")],
)
def test_bad_options_are_refused_before_a_lab_is_built(arguments, cause):
    with pytest.raises(RefusedError, match=cause):
        CliRunner().invoke(main, arguments, catch_exceptions=False)
