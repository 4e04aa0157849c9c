"""Test that rows of docs/internals/outages.md fail in labs that do not protect their flows.

These tests have their own module because `test_failures.py` uses the shared lab.
"""

import pytest

from hafw.lab.lab import Lab
from tests.support.own_lab import STARTING_TIMERS
from tests.support.time_bounds import drill_result

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.drills,
    pytest.mark.timeout(600),
    pytest.mark.gate("generations"),
]


@pytest.fixture(scope="module")
def lab_without_sync(lab_alone):
    lab = Lab()
    lab.down()
    lab.up(**STARTING_TIMERS, without=frozenset({"sync"}))
    lab.wait_ready(30)
    yield lab
    lab.down()


@pytest.mark.parametrize(
    ("drill", "variant"),
    [
        ("carrier", "wan"),
        # Each of these controls takes two minutes.
        pytest.param("one-way", "from-active", marks=pytest.mark.long),
        pytest.param("one-way", "to-active", marks=pytest.mark.long),
        pytest.param("witness", "slow", marks=pytest.mark.long),
        pytest.param("restart-all", "", marks=pytest.mark.long),
    ],
)
def test_without_sync_a_row_with_a_takeover_loses_flows(lab_without_sync, drill, variant):
    result = drill_result(lab_without_sync, drill, variant)
    assert not result.passed
    assert any("tcp" in probe.name for probe in result.probes if probe.lost)
    assert result.gate is not None
    assert result.gate.dual_ms == 0


def test_where_no_segment_may_carry_deltas_the_flows_of_a_cut_are_lost(lab_alone):
    lab = Lab()
    lab.down()
    lab.up(**STARTING_TIMERS, without=frozenset({"segments"}))
    try:
        lab.wait_ready(30)
        result = drill_result(lab, "sync-links-power", "")
    finally:
        lab.down()
    assert any("deltas ran over a segment" in reason for reason in result.reasons), result.reasons
    assert any("tcp" in probe.name for probe in result.probes if probe.lost)
    assert result.gate is not None
    assert result.gate.dual_ms == 0
