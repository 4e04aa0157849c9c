"""Test how the gateways' counts of ended connections are added up."""

import pytest

from hafw.ledger.decisions import FlowProgress, count_ended


def report(own, **groups):
    by_group = {int(name[1:]): count for name, count in groups.items()}
    return FlowProgress(ended=own + sum(groups.values()), ended_by_group=by_group)


@pytest.mark.parametrize(
    ("reports", "count"),
    [
        ([], 0),
        ([report(1, g1=5), report(2)], 8),
        ([report(0, g1=5), report(0, g2=3)], 8),
        ([report(1, g1=5), report(1, g1=5)], 7),
        ([report(0, g1=5), report(0, g1=2, g2=1)], 6),
        ([report(0, g1=5), FlowProgress(ended=4)], 9),
    ],
)
def test_a_flow_that_two_holders_have_ended_counts_once(reports, count):
    assert count_ended(reports) == count
