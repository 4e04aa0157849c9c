"""Decide whether this gateway knows all flows that another one has ended. Pure.

A gateway fetches another one's record whenever their links begin to work. From then on it is told
of each flow before that is ended. After their last contact it may miss some, but not at once: a
gateway that cannot tell it of a connection waits until `TRUSTED_S` have passed.
"""

from __future__ import annotations

import math

TRUSTED_S = 7.0
"""Longer than an unsynced gateway needs to take over, which is six leases of at most 1 s."""
MARGIN_S = 1.0
"""The two gateways do not lose each other at the same moment."""
POLL_GAP_S_MAX = 3.0
"""After a longer pause, hafwd may have missed a request, or a failure of the links."""


class Contact:
    """The contact with one other gateway."""

    def __init__(self) -> None:
        self.is_linked = False
        self.is_current = False
        """True if its record was fetched, and the links have worked since."""
        self.breaks = 0
        """How often the contact has been broken, which tells whether a fetch is still valid."""
        self._heard_at = -math.inf
        self._known_until = -math.inf
        self._polled_at = -math.inf

    def on_poll(self, silent_s: float, *, now: float) -> None:
        """Note for how long no link has brought a heartbeat, which is 0 while one works."""
        has_paused = now - self._polled_at > POLL_GAP_S_MAX
        self._polled_at = now
        self._heard_at = max(self._heard_at, now - silent_s)
        self.is_linked = not silent_s
        if self.is_current and not has_paused:
            self._known_until = max(self._known_until, self._heard_at)
        if has_paused or not self.is_linked:
            self.is_current = False
            self.breaks += 1

    def on_fetched(self, breaks: int, *, asked_at: float) -> None:
        """Note that the record has arrived. `breaks` is the value from before the request."""
        self._known_until = max(self._known_until, asked_at)
        self.is_current = breaks == self.breaks

    def knows_endings(self, *, until: float) -> bool:
        """Return True if all connections that the gateway has ended before a time are known."""
        return until <= self._known_until + TRUSTED_S

    def trusts_until(self) -> float:
        """Return until when the other gateway may believe that it knows this one's endings."""
        return self._heard_at + TRUSTED_S + MARGIN_S
