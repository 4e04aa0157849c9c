"""Decide when a voter has been absent for so long that a gateway should ask for a pledge. Pure.

Each voter has an allowance of `lease.alone_after_s`. Absence uses it up, and presence refills it
at the same rate. A voter whose allowance has run out is *unreliable* until it is full again.
Nobody is waited for meanwhile, because that voter may be about to vanish once more.

Safety does not depend on these timers (`cluster.lease.pledges`).
"""

from __future__ import annotations

from collections.abc import Set


class AbsenceTimers:
    """One node's record of how long the other voters have been absent."""

    def __init__(self, allowance_ns: int, now_ns: int) -> None:
        self.absent: Set[int] = frozenset()
        """The voters that were absent at the last update."""
        self._allowance_ns = allowance_ns
        self._updated_ns = now_ns
        self._left_ns: dict[int, int] = {}
        self._unreliable: set[int] = set()
        self._not_awaited: set[int] = set()

    def update(self, voters: Set[int], present: Set[int], now_ns: int) -> None:
        """Count the time since the last update, and forget the nodes that are no longer voters."""
        elapsed_ns = now_ns - self._updated_ns
        self._updated_ns = now_ns
        self.absent = voters - present
        self._not_awaited &= self.absent
        self._unreliable &= voters
        before = self._left_ns
        self._left_ns = {}
        for node in voters:
            left_ns = before.get(node, self._allowance_ns)
            if node in present:
                left_ns = min(left_ns + elapsed_ns, self._allowance_ns)
            else:
                left_ns = max(left_ns - elapsed_ns, 0)
            self._left_ns[node] = left_ns
            if not left_ns:
                self._unreliable.add(node)
            elif node in present and left_ns == self._allowance_ns:
                self._unreliable.discard(node)

    def allow(self, node: int, allowance_ns: int) -> None:
        """Give a voter another allowance for its present absence."""
        self._left_ns[node] = allowance_ns

    def stop_waiting(self) -> None:
        """End the wait for the voters that are absent now, because another gateway has waited."""
        self._not_awaited = set(self.absent)

    def wait_is_over(self) -> bool:
        """Return True if an absent voter should no longer be waited for."""
        return bool(self._unreliable or self._not_awaited)

    def is_overdue(self, node: int) -> bool:
        """Return True if the voter is both absent and unreliable."""
        return node in self.absent and node in self._unreliable
