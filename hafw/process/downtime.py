"""Measure for how long no hafw-leased of this node has voted for another node. Shell.

hafwd checks the daemon's lock from its own start on, and passes the result to the first
hafw-leased that it spawns. That daemon makes the last check by taking the lock. ADR 0083 shows why
such checks are enough, and `cluster.lease.early_vote` uses the result.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping

from hafw.errors import StateError
from hafw.paths import NodePaths
from hafw.process.instance import running_pid

VARIABLE = "HAFW_LEASED_DOWN"
"""The times of the first and the latest check, in nanoseconds of CLOCK_BOOTTIME."""
GAP_NS_MAX = 2_000_000_000
"""The shortest restart wait of any release. No process starts and votes within a shorter gap."""


class DowntimeWatch:
    """hafwd's series of checks that hafw-leased does not run. Creating it makes the first one."""

    def __init__(self, paths: NodePaths) -> None:
        self._paths = paths
        self._since_ns: int | None = None
        self._checked_ns = 0
        self._has_ended = False
        self.check()

    def check(self) -> None:
        """Continue the series, or begin it again after a gap. A running daemon ends it."""
        if self._has_ended:
            return
        before_ns = _now_ns()
        try:
            self._has_ended = running_pid(self._paths, "leased") is not None
        except (OSError, StateError):
            self._has_ended = True
        after_ns = _now_ns()
        if self._since_ns is None or after_ns - self._checked_ns >= GAP_NS_MAX:
            self._since_ns = after_ns
        self._checked_ns = before_ns

    def finish(self) -> dict[str, str]:
        """End the series, and return the variables for a hafw-leased that starts now."""
        self.check()
        value = "" if self._has_ended else f"{self._since_ns} {self._checked_ns}"
        self._has_ended = True
        return {VARIABLE: value}


def proven_downtime_ns(environment: Mapping[str, str], now_ns: int) -> int:
    """Return the downtime until `now_ns`, or 0. Read that time after taking the daemon's lock."""
    times = re.fullmatch(r"([0-9]{1,20}) ([0-9]{1,20})", environment.get(VARIABLE, ""))
    if times is None:
        return 0
    since_ns, checked_ns = map(int, times.groups())
    if not 0 <= now_ns - checked_ns < GAP_NS_MAX:
        return 0
    return max(0, now_ns - since_ns)


def _now_ns() -> int:
    """Return CLOCK_BOOTTIME, the clock of all lease deadlines."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)
