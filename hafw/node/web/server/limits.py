"""Limit the rate of each client's requests. Pure."""

from __future__ import annotations

from collections import OrderedDict

REQUESTS_PER_S = 20
BURST = 100
ADDRESSES_MAX = 4096
"""The most clients that are tracked. Beyond that, the least recently seen one is forgotten."""


class RateLimiter:
    """A token bucket for each client address."""

    def __init__(self, per_s: float = REQUESTS_PER_S, burst: int = BURST) -> None:
        self._per_s = per_s
        self._burst = burst
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def admit(self, address: str, *, now: float) -> bool:
        """Count one request of a client, and return False if it is over the limit."""
        left, updated_at = self._buckets.pop(address, (self._burst, now))
        left = min(self._burst, left + (now - updated_at) * self._per_s)
        self._buckets[address] = (left - 1 if left >= 1 else left), now
        if len(self._buckets) > ADDRESSES_MAX:
            self._buckets.popitem(last=False)
        return left >= 1
