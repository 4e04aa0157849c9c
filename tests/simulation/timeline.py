"""Shared parts of the simulations: an event queue with a clock, a faulty link, and check
failures.
"""

import heapq
from collections.abc import Callable
from random import Random

CALM_DELAY_S = 0.0002


class CheckFailed(AssertionError):  # noqa: N818 - it is a verdict, not an error
    """A failed check of the cores. The message names the seed."""


class Timeline:
    """A seeded clock and event queue. While `calm` is true, the network loses nothing."""

    def __init__(self, seed):
        self.seed = seed
        self.rng = Random(seed)
        self.now = 0.0
        self.calm = False
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def check(self, true, what):
        if not true:
            raise CheckFailed(f"seed {self.seed}, t={self.now:.4f}: {what}")

    def at(self, when, act):
        self._count += 1
        heapq.heappush(self._queue, (when, self._count, act))

    def next_due(self, end):
        """Return True if an event is due by `end`."""
        return bool(self._queue) and self._queue[0][0] <= end

    def pop(self):
        when, _, act = heapq.heappop(self._queue)
        return when, act

    def over_a_link(self, arrive, *, loss, duplicate, delay_s):
        """Schedule a datagram's arrival, with random loss, delay (and so reordering) and
        duplication.
        """
        rng = self.rng
        if self.calm:
            self.at(self.now + CALM_DELAY_S, arrive)
        elif rng.random() >= loss:
            for _ in range(2 if rng.random() < duplicate else 1):
                self.at(self.now + rng.uniform(0.0001, delay_s), arrive)
