"""The ground on which a node may hold a lease, and the votes that it needs for one. Pure.

Every node has exactly one `Ground` at a time, which `ground_of` computes. Counting votes, the
look, the status and its prediction all start from that value. `cluster.lease.pledges` makes the
transitions between grounds, and docs/internals/lease.md has a table of them.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum
from functools import lru_cache

import msgspec

from cluster.lease.wire import PledgeReport
from hafw.base.conditions import leased


class Ground(Enum):
    """What entitles a gateway to a lease."""

    MAJORITY = "majority"
    """Most voters grant the lease."""
    PLEDGE = "pledge"
    """A voter has pledged its vote to this gateway, so every majority includes it (ADR 0014)."""
    SILENCE = "silence"
    """The other of two gateways grants the lease, or is silent (`cluster.lease.two_node`)."""
    OPERATOR = "operator"
    """An operator has told this gateway to run alone (ADR 0014)."""
    WIRE = "wire"
    """The other gateway was silent, and a look found a neighbour but no VIP (ADR 0073)."""


OWN_VOTE_SUFFICES = (Ground.PLEDGE, Ground.OPERATOR, Ground.WIRE)
"""The grounds of a *sole voter*, which needs no other vote whether or not its peers are silent."""
WITHOUT_CONSENT = (Ground.OPERATOR, Ground.WIRE)
"""The grounds to which no other voter has agreed. They end as soon as a majority is reachable."""
GROUND_CONDITIONS = {
    Ground.PLEDGE: leased.SOLE_VOTER,
    Ground.OPERATOR: leased.RUNS_ALONE,
    Ground.WIRE: leased.TOOK_OVER_ALONE,
}
"""The conditions by which hafw-leased reports the ground of a sole voter."""


def ground_of(report: PledgeReport, *, two_node: bool = False) -> Ground:
    """Return the ground of a node with this part in pledges. `two_node` is `quorum: two-node`."""
    if not report.sole:
        return Ground.SILENCE if two_node else Ground.MAJORITY
    if report.to:
        return Ground.SILENCE  # The gateways are paired: each counts the other's pledge.
    if report.by_wire:
        return Ground.WIRE
    return Ground.OPERATOR if report.forced else Ground.PLEDGE


class Quorum(msgspec.Struct, frozen=True):
    """The votes that `node` needs for a lease. Its own vote may be `pledged_to` a gateway."""

    ground: Ground
    node: int
    voters: frozenset[int]
    pledged_to: int = 0

    def is_met(self, granted: Collection[int], *, is_alone: bool = False) -> bool:
        """Return True if the votes of these nodes are enough.

        `is_alone` says that the other of two gateways has been silent for long enough.
        """
        is_unopposed = is_alone and self.ground is Ground.SILENCE
        if self.node in granted and (is_unopposed or self.ground in OWN_VOTE_SUFFICES):
            return True
        if self.ground is Ground.SILENCE and self.pledged_to:
            # The partner may act alone whatever the witness grants.
            return self.node in granted and self.pledged_to in granted
        counted = self.voters.intersection(granted)
        if self.pledged_to and self.pledged_to not in granted:
            counted -= {self.node}
        return 2 * len(counted) > len(self.voters)


@lru_cache(maxsize=64)
def quorum_of(
    node: int, voters: tuple[int, ...], report: PledgeReport, *, two_node: bool
) -> Quorum:
    """Return the quorum of a node with this part in pledges."""
    return Quorum(ground_of(report, two_node=two_node), node, frozenset(voters), report.to)
