"""The state of the upstream checks, which ping one address behind a segment. Pure.

A check starts to fail after `count` consecutive pings without a reply, and recovers after `count`
consecutive replies.

Carrier shows that a cable is plugged in; this check shows that a host behind the switch is
reachable. A failing check only lowers a node's rank: if it fails on all nodes, no group moves.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from hafw.config.model import ClusterConfig

NS_PER_MS = 1_000_000


class UpstreamPlan(msgspec.Struct, frozen=True):
    """The settings of one upstream check, which pings `address` over `device`."""

    group: int
    segment: str
    device: str
    address: str
    interval_ns: int
    count: int


def plan_checks(config: ClusterConfig, node_name: str) -> list[UpstreamPlan]:
    """Return the upstream checks of the groups for which this node is a candidate."""
    node = config.nodes[node_name]
    return [
        UpstreamPlan(
            group.index,
            segment,
            node.segments[segment].device,
            str(check.address),
            check.interval_ms * NS_PER_MS,
            check.count,
        )
        for group in config.groups.values()
        if node_name in group.order
        for segment, check in sorted(group.upstream.items())
    ]


class _Check:
    """The state of one upstream check. `seq` is the sequence number of the outstanding ping."""

    def __init__(self, plan: UpstreamPlan, now_ns: int) -> None:
        self.plan = plan
        self.seq = 0
        self.at_ns = now_ns
        self.answered = False
        self.failing = False
        self._streak = 0
        """The number of consecutive results that contradict `failing`."""

    def next_ping(self, now_ns: int) -> int:
        """Count the result of the previous ping, and return the sequence number of the next
        one.
        """
        if self.seq:
            self._streak = self._streak + 1 if self.answered == self.failing else 0
            if self._streak >= self.plan.count:
                self.failing = not self.failing
                self._streak = 0
        self.seq += 1
        self.answered = False
        self.at_ns = now_ns + self.plan.interval_ns
        return self.seq


class UpstreamChecks:
    """The schedule and the results of all upstream checks of one node."""

    def __init__(self, plans: Iterable[UpstreamPlan], now_ns: int) -> None:
        self._checks = [_Check(plan, now_ns) for plan in plans]

    def replace(self, plans: Iterable[UpstreamPlan], now_ns: int) -> None:
        """Run these checks from now on. An unchanged check keeps its state."""
        old = {check.plan: (place, check) for place, check in enumerate(self._checks)}
        self._checks = []
        for place, plan in enumerate(plans):
            was_at, check = old.get(plan) or (place, _Check(plan, now_ns))
            if was_at != place:  # The reply to its last ping names the old place.
                check.answered = not check.failing
            self._checks.append(check)

    def deadlines(self) -> list[int]:
        """Return when the next ping of each check is due."""
        return [check.at_ns for check in self._checks]

    def due(self, now_ns: int) -> list[tuple[int, int]]:
        """Start the pings that are due, and return the plan's index and sequence number of
        each.
        """
        return [
            (place, check.next_ping(now_ns))
            for place, check in enumerate(self._checks)
            if now_ns >= check.at_ns
        ]

    def answered(self, place: int, seq: int) -> None:
        """Record a reply for the check with this index. A reply to an earlier ping is ignored."""
        check = self._checks[place]
        check.answered = check.answered or seq == check.seq

    def failing(self) -> frozenset[tuple[int, str]]:
        """Return the group and the segment of each failing check."""
        return frozenset((c.plan.group, c.plan.segment) for c in self._checks if c.failing)
