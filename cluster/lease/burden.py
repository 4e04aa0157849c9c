"""Weigh a node's faults, and compare the candidates of a group by them. Pure.

A node's *burden* is the cost of its faults. Each fault adds to the cost, so a node whose faults
are a strict subset of another's is always lighter, and a fault that all nodes share changes no
comparison. Heartbeats therefore carry costs and no lists, however many segments there are.

The cost is ordered by weight first. A segment adds its weight once, however many faults it has.
Between equal weights the *extent* decides, but only if the same segments are broken, which a
digest shows. The extent is the number of faults, in which a dead segment counts for more than any
faults of a live one. Of equal weights in different segments, neither is lighter.

A failing check is *soft*: it lowers a node's rank, but an operator may still move a group
there. All other faults are *hard*. A node is *outdone* by one that has lighter hard faults and is
no heavier in total. A synced candidate that no other synced candidate outdoes is *ready*. Outdoing
has no cycles, so a fault never leaves a group without a ready candidate.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated

import msgspec

from hafw.base.conditions import Condition

WEIGHT_BITS = 26
EXTENT_BITS = 12
DIGEST_BITS = 21
_NAME_BITS = 8
"""The low bits of a digest stand for the faults' names, and the others for their segments."""
WHOLE_GROUP = 1 << 22
"""The weight of a fault that stops the whole group. It exceeds 400 segments of the top weight."""
DEAD_EXTENT = 16


class WeighedFault(msgspec.Struct, frozen=True):
    """One fault of this node in one group, with what it costs."""

    name: str
    """The fault's identity within its segment, which is equal on all nodes."""
    condition: Condition
    weight: int
    """0 for a fault of an optional segment."""
    segment: str = ""
    dead: bool = False
    """True if the segment has no carrier or no interface, which includes its other faults."""
    soft: bool = False
    settle_ns: int = 0
    """How much later another node may notice that the same fault began or ended."""

    @property
    def identity(self) -> str:
        """The segment and the name, which together are unique."""
        return f"{self.segment}/{self.name}"


class Cost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The cost of a set of faults, and a digest that tells sets of equal cost apart."""

    amount: Annotated[int, msgspec.Meta(ge=0, lt=1 << WEIGHT_BITS + EXTENT_BITS)] = 0
    digest: Annotated[int, msgspec.Meta(ge=0, lt=1 << DIGEST_BITS)] = 0

    @property
    def weight(self) -> int:
        """The amount without the extent."""
        return self.amount >> EXTENT_BITS

    def is_lighter(self, other: Cost) -> bool:
        """Return True if this weighs less, or has lesser faults in the same segments."""
        if self.digest >> _NAME_BITS == other.digest >> _NAME_BITS:
            return self.amount < other.amount
        return self.weight < other.weight


class Burden(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The cost of all faults of a node in one group, and that of its hard faults alone."""

    total: Cost = Cost()
    hard: Cost = Cost()

    def outdoes(self, other: Burden) -> bool:
        """Return True if this has lighter hard faults than `other`, and is no heavier in total."""
        return self.hard.is_lighter(other.hard) and not other.total.is_lighter(self.total)

    def may_replace(self, holder: Burden) -> bool:
        """Return True if a planned move from a node with the burden `holder` may come here.

        It may not if it would only exchange one broken segment for another.
        """
        own = self.hard
        held = holder.hard
        if own == held or own.is_lighter(held) or held.is_lighter(own):
            return not holder.outdoes(self)
        return self.total.weight < holder.total.weight

    def is_as_good_as(self, other: Burden) -> bool:
        """Return True if this is lighter than `other`, or has the same faults."""
        return self.total.is_lighter(other.total) or self.total == other.total


NO_BURDEN = Burden()


def cost_of(faults: Iterable[WeighedFault]) -> Cost:
    """Return the cost of a set of faults. Those of optional segments must be left out."""
    distinct = {fault.identity: fault for fault in faults}
    dead = {fault.segment for fault in distinct.values() if fault.dead}
    counted = {
        name: fault for name, fault in distinct.items() if fault.dead or fault.segment not in dead
    }
    weights = {fault.segment or name: fault.weight for name, fault in counted.items()}
    counts = Counter(fault.segment or name for name, fault in counted.items())
    extent = sum(
        DEAD_EXTENT if subject in dead else min(n, DEAD_EXTENT - 1)
        for subject, n in counts.items()
    )
    weight = min(sum(weights.values()), (1 << WEIGHT_BITS) - 1)
    digest = _digest(weights, DIGEST_BITS - _NAME_BITS) << _NAME_BITS
    digest |= _digest(counted, _NAME_BITS)
    return Cost(weight << EXTENT_BITS | min(extent, (1 << EXTENT_BITS) - 1), digest)


def _digest(names: Iterable[str], bits: int) -> int:
    """Return a digest of a set of names."""
    return zlib.crc32("\n".join(sorted(names)).encode()) % (1 << bits)


def burden_of(faults: Collection[WeighedFault]) -> Burden:
    """Return the burden of a node with these faults."""
    return Burden(cost_of(faults), cost_of(fault for fault in faults if not fault.soft))


class Comparison(msgspec.Struct, frozen=True):
    """The burdens of a group's candidates at one moment, as one node knows them.

    `burdens` has all candidates, the unreachable ones with what they last reported. `synced` are
    the reachable ones that may hold groups and have the group's flows and the cluster's policy.
    """

    burdens: Mapping[int, Burden]
    synced: Collection[int]

    def is_outdone(self, node: int) -> bool:
        """Return True if a synced candidate outdoes the node."""
        burden = self.burdens[node]
        return any(self.burdens[other].outdoes(burden) for other in self.synced)

    def is_ready(self, node: int) -> bool:
        """Return True if the node is synced, and no synced candidate outdoes it."""
        return node in self.synced and not self.is_outdone(node)

    def is_lightest(self, node: int) -> bool:
        """Return True if no candidate, synced or not, is lighter than the node."""
        total = self.burdens[node].total
        return not any(other.total.is_lighter(total) for other in self.burdens.values())

    def is_shared(self, node: int) -> bool:
        """Return True if another candidate has the node's faults, and none has lighter ones."""
        total = self.burdens[node].total
        alike = [other for other in self.burdens.values() if other.total == total]
        return len(alike) > 1 and self.is_lightest(node)
