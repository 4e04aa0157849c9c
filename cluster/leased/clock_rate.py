"""Detect a lease clock that runs too fast or too slow. Pure.

The lease tolerates a rate error of DRIFT on every clock. A time daemon that slews changes the rate
of CLOCK_BOOTTIME (chrony by up to 8.3 % by default), but never that of CLOCK_MONOTONIC_RAW.
Comparing the two over `SPAN_NS` reveals the error well before the tolerance is used up.
"""

from __future__ import annotations

from hafw.config.model import DRIFT

SPAN_NS = 10_000_000_000
RATE_ERROR_MAX = DRIFT / 2
_SUSPEND_ERROR = 0.2
"""A larger error is no slew: the machine was suspended, which only CLOCK_BOOTTIME counts."""


class ClockRate:
    """A monitor of the rate of CLOCK_BOOTTIME relative to CLOCK_MONOTONIC_RAW."""

    def __init__(self, boottime_ns: int, raw_ns: int) -> None:
        self._from = boottime_ns, raw_ns
        self._error = 0.0

    def observe(self, boottime_ns: int, raw_ns: int) -> None:
        """Take simultaneous readings of both clocks, and update the error every `SPAN_NS`."""
        boottime_from, raw_from = self._from
        if raw_ns - raw_from < SPAN_NS:
            return
        self._from = boottime_ns, raw_ns
        error = (boottime_ns - boottime_from) / (raw_ns - raw_from) - 1
        self._error = 0.0 if abs(error) > _SUSPEND_ERROR else error

    def alarms(self) -> list[str]:
        """Return an alarm if the last measured rate error exceeds `RATE_ERROR_MAX`."""
        if abs(self._error) <= RATE_ERROR_MAX:
            return []
        return [
            f"the clock runs {abs(self._error):.1%} too {'fast' if self._error > 0 else 'slow'}, "
            f"leases allow {DRIFT:.0%}: limit the slew of the time daemon (chrony: maxslewrate "
            f"5000)"
        ]
