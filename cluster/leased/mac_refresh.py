"""Decide when a holder sends from its virtual MACs between two announcements. Pure.

A switch can learn a wrong port for a virtual MAC without any failover: after a guest has migrated,
or from the last frame of a paused holder that has resumed. One RARP frame on each segment corrects
that. A full announcement has several frames for each VIP, which is too much for every second.
"""

from __future__ import annotations

REFRESH_NS = 1_000_000_000
ANNOUNCE_INTERVAL_NS_MAX = 10_000_000_000
"""An administrator who sets a longer `announce_interval_s` wants silence in between."""


class MacRefreshTimer:
    """The timer of the refreshes. All groups share it, so that they wake the loop only once."""

    def __init__(self, announce_interval_ns: int) -> None:
        self._is_enabled = announce_interval_ns <= ANNOUNCE_INTERVAL_NS_MAX
        self._at_ns: int | None = None

    def start(self, now_ns: int) -> None:
        """Schedule the next refresh, unless one is scheduled."""
        if self._is_enabled and self._at_ns is None:
            self._at_ns = now_ns + REFRESH_NS

    def deadline(self, first_ns: int) -> int:
        """Return when the next refresh is due, or `first_ns` if that is earlier."""
        return min(first_ns, self._at_ns or first_ns)

    def due(self, now_ns: int) -> bool:
        """Return True, and stop the timer, if a refresh is due."""
        if self._at_ns is None or now_ns < self._at_ns:
            return False
        self._at_ns = None
        return True
