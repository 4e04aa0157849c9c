"""The ground for a lease, and the votes that each ground needs."""

from itertools import combinations

import pytest

from cluster.lease.ground import Ground, ground_of, quorum_of
from cluster.lease.wire import NO_PLEDGE, PledgeReport

GW1, GW2, WITNESS = VOTERS = (1, 2, 9)
COUNTS_PLEDGE = PledgeReport(sole=True)
PLEDGED = PledgeReport(to=GW2)
PAIRED = PledgeReport(sole=True, to=GW2)
TOLD = PledgeReport(sole=True, forced=True)
LOOKED = PledgeReport(sole=True, forced=True, by_wire=True)


def smallest_quorums(report, *, voters=VOTERS, two_node=False, is_alone=False):
    """Return the smallest sets of nodes whose votes give gw1 a lease."""
    quorum = quorum_of(GW1, voters, report, two_node=two_node)
    found = []
    for size in range(len(VOTERS) + 1):
        for nodes in map(set, combinations(VOTERS, size)):
            is_smallest = not any(smaller < nodes for smaller in found)
            if is_smallest and quorum.is_met(nodes, is_alone=is_alone):
                found.append(nodes)
    return found


@pytest.mark.parametrize(
    ("report", "ground", "quorums"),
    [
        (NO_PLEDGE, Ground.MAJORITY, [{GW1, GW2}, {GW1, WITNESS}, {GW2, WITNESS}]),
        (PLEDGED, Ground.MAJORITY, [{GW1, GW2}, {GW2, WITNESS}]),
        (COUNTS_PLEDGE, Ground.PLEDGE, [{GW1}, {GW2, WITNESS}]),
        (PAIRED, Ground.SILENCE, [{GW1, GW2}]),
        (TOLD, Ground.OPERATOR, [{GW1}, {GW2, WITNESS}]),
        (LOOKED, Ground.WIRE, [{GW1}, {GW2, WITNESS}]),
    ],
)
def test_each_ground_needs_its_votes(report, ground, quorums):
    assert ground_of(report) is ground
    assert smallest_quorums(report) == quorums


def test_silence_counts_only_under_the_two_node_rules():
    assert smallest_quorums(PAIRED, is_alone=True) == [{GW1}]
    assert smallest_quorums(NO_PLEDGE, voters=(GW1, GW2), two_node=True, is_alone=True) == [{GW1}]
    assert smallest_quorums(NO_PLEDGE, voters=(GW1, GW2), two_node=True) == [{GW1, GW2}]
    for report in (NO_PLEDGE, PLEDGED):
        assert smallest_quorums(report, is_alone=True) == smallest_quorums(report)


def test_a_node_outside_the_voter_set_has_no_vote():
    assert smallest_quorums(NO_PLEDGE, voters=(GW2, WITNESS)) == [{GW2, WITNESS}]
