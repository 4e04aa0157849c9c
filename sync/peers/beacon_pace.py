"""Decides whether hafw-syncd is at rest, and may send its beacons less often. Pure.

Beacons reveal a lost last delta, carry acknowledgements, and prove that the links work. While
nothing is sent or in doubt, only the last purpose remains, and a longer interval is enough for
it. The interval is still short enough for the peers of every release to see no silence.

A node leaves its rest with the first new delta, so a loss is noticed as early as without a rest.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

ALLOWED_S = 2.5
"""How long hafw-leased's permission lasts. It repeats the permission every second."""
GONE_S = 3.0
"""A peer that is silent for this long no longer keeps the node from resting."""
OVERDUE_INTERVALS = 1.1


class BeaconPace:
    """The interval until the next beacon. `news` stands for anything that the peers must learn."""

    def __init__(self, beacon_s: float, rest_s: float) -> None:
        self._beacon_s = beacon_s
        self._rest_s = rest_s
        self._allowed_until = 0.0
        self._news: object = None
        self.is_resting = False

    @property
    def interval_s(self) -> float:
        """The time from one beacon to the next."""
        return self._rest_s if self.is_resting else self._beacon_s

    def allow_rest(self, *, now: float) -> None:
        """Note that hafw-leased does not take the longer interval for a hung hafw-syncd."""
        self._allowed_until = now + ALLOWED_S

    def wakes(self, news: object) -> bool:
        """End the rest if there is news. Return True if it has ended now."""
        was_resting = self.is_resting
        self.is_resting &= news == self._news
        return was_resting and not self.is_resting

    def on_beacon(
        self,
        news: object,
        *,
        is_synced: bool,
        heard_at: Mapping[int, float],
        has_acknowledged: Callable[[int], bool],
        detoured: Collection[int],
        now: float,
    ) -> None:
        """Choose the interval after a beacon. `heard_at` has the time of each peer's last one."""
        is_in_doubt = any(
            now - last_heard_at > OVERDUE_INTERVALS * self._rest_s
            or peer_id in detoured
            or not has_acknowledged(peer_id)
            for peer_id, last_heard_at in heard_at.items()
            if now - last_heard_at < GONE_S
        )
        is_quiet = is_synced and news == self._news and not is_in_doubt
        self.is_resting = is_quiet and now < self._allowed_until
        self._news = news
