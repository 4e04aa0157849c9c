"""Test that the policy benchmark runs at a small size. Its figures are not checked."""

import pytest

from tests.bench.policy import measure_policy, render_policy

pytestmark = [pytest.mark.integration, pytest.mark.long]


def test_all_three_take_every_ruleset():
    report = measure_policy(1, lambda _: None, shrunk=100)
    assert [len(load.seconds) for load in report.loads] == [3] * 6 + [2] * 2
    assert "a first packet past 100 host rules" in render_policy(report)
