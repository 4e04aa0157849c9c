"""Decides when the holder begins and ends postponing flows (ADR 0010). Pure.

The level rises by one whenever a peer lags and its backlog keeps growing. A peer that has only
stalled raises nothing, because its backlog shrinks from the moment at which it runs again.

Postponing ends when the flood has fallen to half of its peak, and the peers have caught up. A mild
overload may never fall that far, so postponing also ends on trial. The worse the lag has been, the
rarer these trials are.
"""

from __future__ import annotations

from collections.abc import Mapping

from sync.groups.postponed import PostponeLevel
from sync.peers.backlog import Backlog

GROWTH_FLOWS = 1000
"""A backlog keeps growing if it exceeds its minimum by half, and by at least this many flows."""
CALM_SECONDS = 2
CALM_FLOWS_PER_S = 200
"""A rate of postponed flows that is no flood, whatever the peak was."""
TRIAL_LAGS = 100
"""A trial comes after this many times the worst lag, so trials cause a lag for 1% of the time."""
TRIAL_S_MIN = 20.0
TRIAL_S_MAX = 300.0
WINDOW_FLOWS_MIN = 800
"""About two chunks of a dump, so that a slow peer has work while its acknowledgement travels."""
TRICKLE_FLOWS = 20
"""The allowance for a peer whose window is filled by other flows."""
UNLIMITED_FLOWS = 1 << 20


class OverloadControl:
    """The state machine that chooses the level from the peers' backlogs and the flood's rate."""

    def __init__(self, lag_s: float) -> None:
        """A peer keeps up while it lags by less than `lag_s`."""
        self._lag_s = lag_s
        self.level = PostponeLevel.NOTHING
        self.peer_id = 0
        """The peer that has last raised the level."""
        self._least: dict[int, int] = {}
        """Each lagging peer's smallest backlog since it began to lag, or since the level rose."""
        self._worst_lag_s = 0.0
        self._begin_level(0, 0.0)

    def observe(self, backlogs: Mapping[int, Backlog], postponed: int, *, now: float) -> None:
        """Update `level`. `postponed` is the number of flows that were ever postponed."""
        lagging = {peer: late for peer, late in backlogs.items() if late.lag_s >= self._lag_s}
        self._least = {
            peer_id: min(backlog.flows, self._least.get(peer_id, backlog.flows))
            for peer_id, backlog in lagging.items()
        }
        for peer_id, backlog in lagging.items():
            self._worst_lag_s = max(self._worst_lag_s, backlog.lag_s)
            least = self._least[peer_id]
            is_growing = backlog.flows - least >= max(least // 2, GROWTH_FLOWS)
            if is_growing and self.level < PostponeLevel.YOUNG:
                self.level = PostponeLevel(self.level + 1)
                self.peer_id = peer_id
                self._least = {peer: late.flows for peer, late in lagging.items()}
                self._begin_level(postponed, now)
                return
        is_behind = any(backlog.flows >= GROWTH_FLOWS for backlog in lagging.values())
        if self.level and self._has_ended(postponed, now, is_behind=is_behind):
            self.level = PostponeLevel.NOTHING

    def allowance(self, backlogs: Mapping[int, Backlog], published: int) -> int:
        """Return how many postponed flows may be published before the next beacon.

        No more flows are to wait for a peer than it has recently applied in the tolerated lag.
        """
        room = UNLIMITED_FLOWS
        for backlog in backlogs.values():
            pace = backlog.pace if backlog.lag_s < self._lag_s else 0
            window = max(pace, WINDOW_FLOWS_MIN)
            # Progress is measured from beacon to beacon, so one burst must not fill the window.
            room = min(room, window // 2, backlog.confirmed + window - published)
        return max(room, TRICKLE_FLOWS)

    def _begin_level(self, postponed: int, now: float) -> None:
        """Start measuring the flood and the lag again."""
        self._raised_at = now
        self._counted_at = now
        self._counted = postponed
        self._peak_per_s = 0.0
        self._calm_seconds = 0
        self._worst_lag_s = 0.0

    def _has_ended(self, postponed: int, now: float, *, is_behind: bool) -> bool:
        """Measure the flood once a second. Return True if it is over, or a trial is due."""
        if now - self._counted_at < 1.0:
            return False
        per_s = (postponed - self._counted) / (now - self._counted_at)
        self._counted_at = now
        self._counted = postponed
        # The peak is smoothed, so that one burst does not make a steady flood look calm.
        self._peak_per_s += max(per_s - self._peak_per_s, 0.0) / 2
        if per_s <= max(self._peak_per_s / 2, CALM_FLOWS_PER_S):
            self._calm_seconds += 1
        else:
            self._calm_seconds = 0
        trial_s = min(max(TRIAL_LAGS * self._worst_lag_s, TRIAL_S_MIN), TRIAL_S_MAX)
        is_over = self._calm_seconds >= CALM_SECONDS and not is_behind
        return is_over or now - self._raised_at >= trial_s
