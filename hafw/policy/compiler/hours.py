"""Compile the `hours` and `days` of rules (ADR 0087). Pure, except that it reads the zone's file.

The kernel gets the times in seconds since 1970. Its `meta hour` is always UTC, and its `meta day`
follows an offset that any program may have set (nft_meta_weekday in nft_meta.c).
"""

from __future__ import annotations

from collections.abc import Iterable
from zoneinfo import ZoneInfo

from hafw.policy.compiler.expressions import Expression, meta
from hafw.policy.schema.model import Policy, Rule
from hafw.policy.timetable import (
    WEEK_S,
    Calendar,
    Time,
    Timetable,
    When,
    calendar_around,
    includes,
    time_of_week,
    timetable_of,
)

WEEK_SECOND = "week_second"
"""The key of `meta` that stands for the time of the week in a ruleset for the model."""
_END_OF_TIME_S = 1 << 33


def policy_timetable(policy: Policy, now_s: int) -> Timetable | None:
    """Return the timetable of the ruleset that is compiled at a time, or None without hours."""
    if not (schedules := {rule.times for rule in policy.timed_rules}):
        return None
    assert policy.time_zone, "the schema requires it"
    calendar = calendar_around(ZoneInfo(policy.time_zone), now_s)
    return timetable_of(policy.time_zone, calendar, schedules)


class RuleHours:
    """The time for which a policy is compiled."""

    def __init__(self, policy: Policy, when: When, now_s: int) -> None:
        self._time: Calendar | int | None = None
        if isinstance(when, int):
            self._time = when
        elif policy.time_zone and when is Time.NOW:
            self._time = time_of_week(ZoneInfo(policy.time_zone), now_s)
        elif policy.time_zone and when is Time.CLOCK:
            self._time = calendar_around(ZoneInfo(policy.time_zone), now_s)

    def outside(self, rule: Rule) -> list[Expression] | None:
        """Return the matches for the times at which a rule does not apply, or None if it does."""
        time = self._time
        if isinstance(time, int):
            return None if includes(rule.times, time) else []
        if time is None:
            gaps = _gaps(((first, last + 1) for first, last in rule.times), 0, WEEK_S)
            ranges = [{"range": [start, end - 1]} for start, end in gaps]
            return [meta(WEEK_SECOND, {"set": ranges})] if gaps else None
        # Beyond the calendar, a rule that refuses always applies, and any other rule never.
        if rule.action in ("drop", "reject"):
            gaps = _gaps(time.spans(rule.times), time.bounds_s[0], time.bounds_s[-1])
        else:
            gaps = _gaps(time.spans(rule.times), 0, _END_OF_TIME_S)
        # nft multiplies by 10^9, so a range that includes its end is a nanosecond too long.
        ranges = [{"range": [start, end]} for start, end in gaps]
        return [meta("time", {"set": ranges})] if gaps else None


def _gaps(spans: Iterable[tuple[int, int]], start: int, end: int) -> list[tuple[int, int]]:
    """Return what some sorted spans leave of the time from `start` to `end`."""
    gaps = []
    for first, after in (*spans, (end, end)):
        if start < first:
            gaps.append((start, first))
        start = after
    return gaps
