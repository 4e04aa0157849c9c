"""Detect a lease clock that runs too fast or too slow. Pure.

The lease tolerates a rate error of DRIFT on every clock. A time daemon that slews changes the rate
of CLOCK_BOOTTIME (chrony by up to 8.3 % by default), but never that of CLOCK_MONOTONIC_RAW.
Comparing the two over `SPAN_NS` reveals the error well before the tolerance is used up.
"""

from __future__ import annotations

from hafw.conditions import Condition, leased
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

    def alarms(self) -> list[Condition]:
        """Return an alarm if the last measured rate error exceeds `RATE_ERROR_MAX`."""
        if abs(self._error) <= RATE_ERROR_MAX:
            return []
        percent = abs(self._error) * 100
        return [leased.CLOCK_RATE(percent=percent, fast=self._error > 0, limit=DRIFT * 100)]
