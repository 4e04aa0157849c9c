"""The unexpected exits of one daemon, and the conditions that they cause. Pure."""

from __future__ import annotations

from itertools import pairwise

import msgspec

from hafw.base.conditions import Condition, aws, hafwd, self_test

CRASH_ALARM_S = 60.0
"""How long a single exit is reported, if it has cost something."""
REPEATED = 3
REPEATED_WITHIN_S = 600.0
STABLE_S_MIN = 10.0

COSTLY = {
    "acctd": hafwd.ACCTD_CRASHED,
    "awsd": aws.AWSD_CRASHED,
    "classd": hafwd.CLASSD_CRASHED,
    "probed": self_test.PROBED_CRASHED,
    "webd": hafwd.WEBD_CRASHED,
}
"""The daemons whose work no other gateway takes over, so that even one exit is reported."""


class Exits(msgspec.Struct):
    """How often a daemon has exited or failed to start, while it should have been running."""

    count: int = 0
    reason: str = ""
    """How the last exit happened."""
    times: list[float] = []
    """The times of the last `REPEATED` exits."""

    def record(self, reason: str, *, now: float) -> None:
        """Count an exit."""
        self.count += 1
        self.reason = reason
        self.times = [*self.times, now][-REPEATED:]

    def conditions(self, daemon: str, stable_s_max: float, *, now: float) -> list[Condition]:
        """Return a failure while a daemon keeps exiting, and one after a costly exit.

        A daemon has stopped exiting when it has run for twice as long as between those exits, or
        for `stable_s_max`.
        """
        if not self.times:
            return []
        found = []
        since_s = now - self.times[-1]
        if len(self.times) == REPEATED and self.times[-1] - self.times[0] <= REPEATED_WITHIN_S:
            longest_run_s = max(later - earlier for earlier, later in pairwise(self.times))
            if since_s < min(max(STABLE_S_MIN, 2 * longest_run_s), stable_s_max):
                program = daemon if daemon == "hafwd" else f"hafw-{daemon}"
                found.append(
                    hafwd.DAEMON_KEEPS_EXITING(
                        daemon=daemon, program=program, count=self.count, reason=self.reason
                    )
                )
        if daemon in COSTLY and since_s < CRASH_ALARM_S:
            found.append(COSTLY[daemon](reason=self.reason))
        return found
