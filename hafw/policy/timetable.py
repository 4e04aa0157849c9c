"""Translate times of the week into times since 1970, by the rules of a time zone (ADR 0087). Pure.

A time of the week is what the zone's clocks show, in seconds since Monday 00:00. The hour that
daylight saving time skips therefore never comes, and the one that it repeats comes twice.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from datetime import datetime, tzinfo
from enum import Enum, auto
from itertools import pairwise

import msgspec

DAY_S = 24 * 3600
WEEK_S = 7 * DAY_S
DAY_NAMES = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
RENEWAL_S = 4 * WEEK_S
"""How often a calendar moves on. It also reaches at least this far into the past."""
AHEAD_S = 12 * WEEK_S
"""How far a current calendar reaches into the future, at least."""
_THURSDAY_S = 3 * DAY_S
"""The time of the week at which 1970 began."""

Times = tuple[tuple[int, int], ...]
"""Sorted, disjoint ranges of times of the week, each with its first and its last second."""
ALWAYS: Times = ((0, WEEK_S - 1),)


class Time(Enum):
    """What a compiled ruleset compares the rules' hours with."""

    CLOCK = auto()
    """The kernel's clock, as on a gateway."""
    NOW = auto()
    """The time of the compilation, which stands still."""
    WEEK = auto()
    """The model's variable for the time of the week. No kernel loads such a ruleset."""


When = Time | int
"""A number is a time of the week that stands still."""


def time_of_week(zone: tzinfo, at_s: int) -> int:
    """Return the time of the week in a zone, at a time since 1970."""
    return (at_s + _offset_s(zone, at_s) + _THURSDAY_S) % WEEK_S


def includes(times: Times, second: int) -> bool:
    """Return True if a time of the week is in some ranges."""
    return any(first <= second <= last for first, last in times)


def edges_of(schedules: Iterable[Times]) -> list[int]:
    """Return the times of the week at which one of some schedules begins or ends, in order."""
    edges: set[int] = set()
    for times in schedules:
        starts = {first for first, _ in times}
        ends = {(last + 1) % WEEK_S for _, last in times}
        edges |= starts ^ ends  # A range that goes on into the next week has no edge there.
    return sorted(edges)


def clock_text(second: int) -> str:
    """Return a time of day as ``08:00``, with seconds only if it has some."""
    text = f"{second // 3600:02}:{second // 60 % 60:02}:{second % 60:02}"
    return text.removesuffix(":00")


def time_text(second: int) -> str:
    """Return a time of the week as ``Mon 08:00``."""
    day, rest = divmod(second, DAY_S)
    return f"{DAY_NAMES[day][:3]} {clock_text(rest)}"


def _offset_s(zone: tzinfo, at_s: int) -> int:
    """Return how far a zone's clocks are ahead of UTC."""
    offset = datetime.fromtimestamp(at_s, zone).utcoffset()
    assert offset is not None, "the time has a zone"
    return int(offset.total_seconds())


class Calendar(msgspec.Struct, frozen=True):
    """The offsets of a time zone for some months. Each holds from one bound to the next."""

    bounds_s: tuple[int, ...]
    offsets_s: tuple[int, ...]

    def spans(self, times: Times) -> Iterator[tuple[int, int]]:
        """Yield in order when the clocks show these times: each start, and the end after it."""
        for (start_s, end_s), offset_s in zip(
            pairwise(self.bounds_s), self.offsets_s, strict=True
        ):
            first_monday_s = start_s - (start_s + offset_s + _THURSDAY_S) % WEEK_S
            for monday_s in range(first_monday_s, end_s, WEEK_S):
                for first, last in times:
                    span = max(start_s, monday_s + first), min(end_s, monday_s + last + 1)
                    if span[0] < span[1]:
                        yield span


def calendar_around(zone: tzinfo, now_s: int) -> Calendar:
    """Return the calendar for a present time. It stays the same until the next renewal."""
    renewed_s = now_s - now_s % RENEWAL_S
    start_s = max(0, renewed_s - RENEWAL_S)
    end_s = renewed_s + RENEWAL_S + AHEAD_S
    bounds = [start_s]
    offsets = [_offset_s(zone, start_s)]
    for day_s in range(start_s, end_s, DAY_S):
        if _offset_s(zone, day_s + DAY_S - 1) != offsets[-1]:
            seconds = range(day_s, day_s + DAY_S)
            change = bisect_left(seconds, True, key=lambda at: _offset_s(zone, at) != offsets[-1])
            bounds.append(seconds[change])
            offsets.append(_offset_s(zone, seconds[change]))
    return Calendar((*bounds, end_s), tuple(offsets))


class Timetable(msgspec.Struct, frozen=True):
    """When the verdicts of a loaded ruleset can change. `changes_s` are times since 1970."""

    zone: str
    calendar: Calendar
    changes_s: tuple[int, ...]

    def changes_between(self, one_s: int, other_s: int) -> bool:
        """Return True if some hours begin or end between two times, which may be in any order."""
        return bisect_right(self.changes_s, one_s) != bisect_right(self.changes_s, other_s)


def timetable_of(zone: str, calendar: Calendar, schedules: Iterable[Times]) -> Timetable:
    """Return the timetable of some schedules. A change of the offset may skip an edge."""
    edges = tuple((edge, edge) for edge in edges_of(schedules))
    changes = {start_s for start_s, _ in calendar.spans(edges)}.union(calendar.bounds_s)
    return Timetable(zone, calendar, tuple(sorted(changes)))
