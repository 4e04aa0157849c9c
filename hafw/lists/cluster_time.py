"""Cluster time, by which list entries expire and updates are ordered (ADR 0041). Pure.

Cluster time starts at the system clock, and from then on advances with the time since the boot.
After a boot it resumes at the last stored value, so it may be behind but is never ahead. Of two
gateways that meet, the one that is behind therefore takes the other's time. It also moves the
updates that it has made meanwhile, so that they keep their age and their remaining time.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from hafw.lists.spans import FOREVER, FORMER, Lists, UpdateStamp

TOLERANCE_MS = 1000
"""Two readings that differ by at most this much count as equal."""
Time = Annotated[int, msgspec.Meta(ge=0, lt=1 << 60)]
"""Milliseconds since 1970."""


class ClockReading(msgspec.Struct, frozen=True):
    """A gateway's cluster time and system clock at one moment."""

    now_ms: Time
    system_ms: Time
    since_ms: Time = 0
    """The time from which this clock has run without losing any. Clocks with the same value have
    been set to each other, and differ only by drift.
    """
    is_new: bool = False
    """True until the gateway first meets another one. Its time is only that of its system clock,
    and may be ahead.
    """
    has_met: bool = False
    """True if the gateway has met another one since `since_ms` was set."""
    has_gap: bool = False
    """True if the time for which the gateways were off has not been counted."""
    lead_ms: Annotated[int, msgspec.Meta(gt=-1 << 60, lt=1 << 60)] | None = None
    """How far a synchronized system clock was ahead of cluster time, before the gap."""

    def later(self, by_ms: int) -> ClockReading:
        """Return the reading after some time has passed."""
        return replace(self, now_ms=self.now_ms + by_ms, system_ms=self.system_ms + by_ms)


class Shift(NamedTuple):
    """A correction by `by_ms` of the updates that were made from `first_ms` to `last_ms`."""

    first_ms: int
    last_ms: int
    by_ms: int

    def moved(self, lists: Lists) -> Lists:
        """Return the lists with the corrected times."""
        return {
            name: [(start, end, self._stamp(stamp)) for start, end, stamp in spans]
            for name, spans in lists.items()
        }

    def _stamp(self, stamp: UpdateStamp) -> UpdateStamp:
        """Correct one stamp. An update never gets older, or what it has replaced would win."""
        at_ms, until_ms = stamp
        if not self.first_ms <= at_ms <= self.last_ms:
            return stamp
        if FORMER < until_ms < FOREVER:
            until_ms = max(1, until_ms + self.by_ms)
        return at_ms + max(0, self.by_ms), until_ms


class Correction(NamedTuple):
    """A gateway's next reading, and the shift of its updates that must go with it."""

    reading: ClockReading
    shift: Shift | None = None


def first_reading(system_ms: int, stored_ms: int) -> ClockReading:
    """Start a clock. `stored_ms` is when a release without cluster time last wrote the lists."""
    return ClockReading(max(system_ms, stored_ms), system_ms, is_new=True, has_gap=True, lead_ms=0)


def after_boot(stored: ClockReading) -> ClockReading:
    """Resume a clock, later than all stored updates."""
    now_ms = stored.now_ms + TOLERANCE_MS
    since_ms = now_ms if stored.has_met else stored.since_ms
    # The first lead is only assumed, until the system clock has been synchronized once.
    lead_ms = None if stored.has_gap and not stored.since_ms else stored.lead_ms
    return replace(
        stored, now_ms=now_ms, since_ms=since_ms, has_met=False, has_gap=True, lead_ms=lead_ms
    )


def meet(own: ClockReading, other: ClockReading) -> Correction:
    """Return what becomes of a gateway's clock when it learns another gateway's."""
    behind_ms = other.now_ms - own.now_ms
    met = replace(own, is_new=False, has_met=True)
    if abs(behind_ms) <= TOLERANCE_MS:
        if own.is_new and not other.is_new:
            return Correction(_taken(met, other))
        since_ms = own.since_ms if other.is_new else min(own.since_ms, other.since_ms)
        return Correction(replace(met, since_ms=since_ms, has_gap=own.has_gap and other.has_gap))
    gives_way = behind_ms > 0 if own.is_new == other.is_new else own.is_new
    if not gives_way:
        return Correction(met)
    has_drifted = own.since_ms == other.since_ms and not own.is_new
    return Correction(_taken(met, other), None if has_drifted else _shift(own, behind_ms))


def synchronize(own: ClockReading) -> Correction:
    """Count the gap by a system clock that is synchronized, or else note that clock's lead."""
    lead_ms = own.system_ms - own.now_ms
    if own.lead_ms is None:
        return Correction(replace(own, has_gap=False, lead_ms=lead_ms))
    gap_ms = lead_ms - own.lead_ms
    if abs(gap_ms) <= TOLERANCE_MS:
        return Correction(replace(own, has_gap=False))
    if gap_ms < 0 or not own.has_gap:
        return Correction(replace(own, has_gap=False, lead_ms=lead_ms))
    now_ms = own.now_ms + gap_ms
    # A gateway that shares the gap must shift its updates too.
    since_ms = now_ms if own.has_met else own.since_ms
    caught_up = replace(own, now_ms=now_ms, since_ms=since_ms, has_gap=False)
    return Correction(caught_up, _shift(own, gap_ms))


def _taken(own: ClockReading, other: ClockReading) -> ClockReading:
    """Return a reading with another gateway's cluster time."""
    return replace(
        own,
        now_ms=other.now_ms,
        since_ms=other.since_ms,
        has_gap=other.has_gap,
        lead_ms=other.lead_ms,
    )


def _shift(own: ClockReading, by_ms: int) -> Shift:
    """Return the shift of all updates that were made by this clock."""
    return Shift(own.since_ms, own.now_ms + TOLERANCE_MS, by_ms)
