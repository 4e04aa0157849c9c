"""Test that the policy benchmarks run at a small size. Their figures are not checked."""

import pytest

from tests.bench.policy import measure_policy, render_policy
from tests.bench.zones import measure_zones, render_zones

pytestmark = [pytest.mark.integration, pytest.mark.long]


def test_all_three_take_every_ruleset():
    report = measure_policy(1, lambda _: None, shrunk=100)
    assert [len(load.seconds) for load in report.loads] == [3] * 6 + [2] * 2
    assert "a first packet past 100 host rules" in render_policy(report)


def test_every_gateway_with_zones_forwards_every_first_packet():
    assert render_zones(measure_zones(2, lambda _: None, count=100)).count("has its share") == 2
