"""The keys `hours`, `days` and `time_zone`, in the forms that people type."""

from __future__ import annotations

import re
from difflib import get_close_matches
from functools import cache
from itertools import groupby, product
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from hafw.config.pydantic_shim import PlainSerializer, PlainValidator, WithJsonSchema
from hafw.policy.schema.fields import merge_ranges
from hafw.policy.timetable import DAY_NAMES, DAY_S, WEEK_S, Times, clock_text

RANGES_MAX = 12
TIMED_RULES_MAX = 500
"""Each rule with hours has a set in the kernel, with one element for each range and day."""
_TEXT_MAX = 400
_TO = r"\s*(?:[-\u2010-\u2015\u2212]|\.\.|\bto\b)\s*"
_CLOCK = re.compile(
    r"(?P<hour>\d\d(?=\d\d)|\d\d?)(?:[:.]?(?P<minute>[0-5]\d)(?::(?P<second>[0-5]\d))?)?"
    r"\s*(?:(?P<half>[ap])\.?m\.?)?",
    re.ASCII,
)
_DAY_GROUPS = {"weekday": "Mon-Fri", "workday": "Mon-Fri", "weekend": "Sat-Sun"}
_ZONE = re.compile(r"UTC|Etc/UTC|(?!Etc/)[A-Z][A-Za-z]+(/[A-Z][A-Za-z_-]+){1,2}")
"""Abbreviations such as EST lack daylight saving time, and Etc/GMT+1 is an hour behind UTC."""

HourRanges = tuple[tuple[int, int], ...]
"""Each start and end in seconds of the day. An end before its start is on the next day."""


class _Clock(NamedTuple):
    """A time of day as it was typed. Without `is_plain`, a 12-hour clock may be meant."""

    second: int
    has_half: bool
    is_plain: bool


def _entries(value: Any, example: str) -> list[str]:
    """Return the entries of a list, or of a text with commas, in lower case. Raises ValueError."""
    entries = []
    for item in value if isinstance(value, list | tuple) else [value]:
        if not isinstance(item, str) or len(item) > _TEXT_MAX:
            raise ValueError(f"must be text, such as {example}")
        entries += [" ".join(part.split()) for part in item.lower().split(",") if part.strip()]
    if not entries:
        raise ValueError("needs at least 1 entry; remove the key for no condition")
    return entries


def _parse_clock(text: str) -> _Clock:
    """Parse a time of day, from 00:00 to 24:00. Raises ValueError."""
    found = _CLOCK.fullmatch(text)
    if found is None:
        raise ValueError("must be a range of times, such as 08:00-16:00")
    hour = int(found["hour"])
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(f"{text} is not a time: am and pm go with the hours 1 to 12")
        hour = hour % 12 + (12 if found["half"] == "p" else 0)
    second = 3600 * hour + 60 * int(found["minute"] or 0) + int(found["second"] or 0)
    if second > DAY_S:
        raise ValueError(f"{text} is not a time; for a range over midnight, write 22:00-06:00")
    is_padded = len(found["hour"]) == 2 and (hour < 10 or bool(found["minute"]))
    is_plain = bool(found["half"]) or is_padded or not 1 <= hour <= 12
    return _Clock(second, bool(found["half"]), is_plain)


def _parse_range(text: str) -> tuple[int, int]:
    """Parse ``08:00-16:00`` into its start and end. Raises ValueError."""
    parts = re.split(_TO, text)
    if any(name[:3].lower() in text for name in DAY_NAMES):
        raise ValueError("must be only times, such as 08:00-16:00; name the days under `days`")
    if len(parts) == 1 and _CLOCK.fullmatch(text):
        raise ValueError("is a single time; write the start and the end, as in 08:00-16:00")
    if len(parts) != 2:
        raise ValueError("must be a range of times, such as 08:00-16:00, or a list of ranges")
    first, last = map(_parse_clock, parts)
    if first.has_half != last.has_half:
        raise ValueError("has am or pm at only one end; write it at both, or use 24-hour times")
    start = first.second % DAY_S
    end = last.second or DAY_S
    if first.second == DAY_S:
        raise ValueError("cannot begin at 24:00; write 00:00, and name the next day")
    if end >= DAY_S - 60 and (end == DAY_S - 1 or parts[1].count(":") < 2):
        end = DAY_S  # Whoever writes 23:59 means midnight, and wants no gap of a minute.
    if start == end or first.second == last.second:
        raise ValueError("begins and ends at the same time; for whole days, remove `hours`")
    if end < start < 13 * 3600 and not last.is_plain:
        same_day = _range_text((start, (end + DAY_S // 2 - 1) % DAY_S + 1))
        raise ValueError(
            f"may be meant in two ways: write {same_day}, or, if it ends on the next morning, "
            f"{_range_text((start, end))}"
        )
    return start, end


def _parse_hours(value: Any) -> HourRanges:
    """Parse one range of times, or several. Raises ValueError."""
    items = value if isinstance(value, list | tuple) else [value]
    if any(type(item) in (int, float) for item in items):
        # YAML 1.1, as in Ansible, reads 8:00 as the number 480.
        raise ValueError('is a number; write the start and the end as one text, as "08:00-16:00"')
    ranges = sorted(set(map(_parse_range, _entries(value, "08:00-16:00"))))
    if len(ranges) > RANGES_MAX:
        raise ValueError(f"can have at most {RANGES_MAX} ranges")
    return tuple(ranges)


def _range_text(span: tuple[int, int]) -> str:
    """Return a range of times in its usual form."""
    start, end = span
    return f"{clock_text(start)}-{'23:59:00' if end == DAY_S - 60 else clock_text(end)}"


def _parse_day(text: str) -> int:
    """Parse a day's name, or at least two letters of it. Monday is 0. Raises ValueError."""
    word = text.removesuffix(".")
    for number, name in enumerate(DAY_NAMES):
        if len(word) > 1 and f"{name.lower()}s".startswith(word):
            return number
    if days := _DAY_GROUPS.get(word.removesuffix("s")):
        raise ValueError(f"must name the days, which differ between countries; for example {days}")
    raise ValueError("must be days in English, such as Mon-Fri or [Sat, Sun]")


def _parse_days(value: Any) -> tuple[int, ...]:
    """Parse days and ranges of days. A range may go on into the next week. Raises ValueError."""
    days = set()
    for entry in _entries(value, "Mon-Fri or [Sat, Sun]"):
        for word in re.sub(_TO, "-", entry).split():
            start, dash, end = word.partition("-")
            first = _parse_day(start)
            last = _parse_day(end) if dash else first
            if dash and first == last:
                raise ValueError("begins and ends on the same day; name one day, or write Mon-Sun")
            days |= {(first + later) % 7 for later in range((last - first) % 7 + 1)}
    return tuple(sorted(days))


def _day_texts(days: tuple[int, ...]) -> list[str]:
    """Return sorted days in their usual form, with ranges for those that follow each other."""
    texts = []
    for _, run in groupby(enumerate(days), key=lambda pair: pair[1] - pair[0]):
        names = [DAY_NAMES[day][:3] for _, day in run]
        texts.append(names[0] if len(names) == 1 else f"{names[0]}-{names[-1]}")
    return texts


def _parse_zone(value: Any) -> str:
    """Validate the name of a time zone. Raises ValueError."""
    name = value if isinstance(value, str) and len(value) <= _TEXT_MAX else ""
    if _ZONE.fullmatch(name):
        try:
            return ZoneInfo(name).key
        except (ZoneInfoNotFoundError, OSError, ValueError):
            pass
    known = sorted(filter(_ZONE.fullmatch, available_timezones()))
    if not known:
        raise ValueError("needs the time zones of the package tzdata, which is not installed")
    spellings = {zone.lower(): zone for zone in known}
    spellings |= {zone.rpartition("/")[2].lower(): zone for zone in known}
    close = get_close_matches(name.lower().replace(" ", "_"), spellings, n=1, cutoff=0.8)
    hint = f"did you mean {spellings[close[0]]}?" if close else "see timedatectl list-timezones"
    raise ValueError(f"must be UTC or a place, such as Europe/Berlin; {hint}")


def _one_or_more(name: str) -> WithJsonSchema:
    """Return the JSON Schema for a text of some format, or a list of them."""
    text = {"type": "string", "format": name}
    return WithJsonSchema({"anyOf": [{"type": "array", "items": text, "minItems": 1}, text]})


Hours = Annotated[
    HourRanges,
    PlainValidator(_parse_hours),
    PlainSerializer(lambda ranges: list(map(_range_text, ranges))),
    _one_or_more("hours"),
]
Days = Annotated[
    tuple[int, ...], PlainValidator(_parse_days), PlainSerializer(_day_texts), _one_or_more("days")
]
TimeZone = Annotated[str, PlainValidator(_parse_zone), WithJsonSchema({"type": "string"})]


@cache
def times_of(hours: HourRanges | None, days: tuple[int, ...] | None) -> Times:
    """Return the times of the week for the two keys. A range belongs to the day of its start."""
    found = []
    for day, (start, end) in product(days or range(7), hours or [(0, DAY_S)]):
        last = day * DAY_S + (end if start < end else end + DAY_S) - 1
        found.append((day * DAY_S + start, min(last, WEEK_S - 1)))
        if last >= WEEK_S:
            found.append((0, last - WEEK_S))
    return tuple(merge_ranges(found))


def times_text(times: Times) -> str:
    """Return times of the week in the words of the two keys, such as ``Mon-Fri 08:00-16:00``."""
    spans = [(first, last + 1) for first, last in times]
    if len(spans) > 1 and spans[0][0] == 0 and spans[-1][1] == WEEK_S:
        spans = [*spans[1:-1], (spans[-1][0], WEEK_S + spans[0][1])]
    by_day: dict[int, list[tuple[int, int]]] = {}
    for start, end in spans:
        while start < end:
            day, second = divmod(start, DAY_S)
            stop = end if end - start < DAY_S else (day + 1) * DAY_S
            by_day.setdefault(day % 7, []).append((second, stop % DAY_S or DAY_S))
            start = stop
    by_hours: dict[HourRanges, list[int]] = {}
    for day, ranges in sorted(by_day.items()):
        by_hours.setdefault(tuple(sorted(ranges)), []).append(day)
    parts = []
    for hours, days in by_hours.items():
        words = [] if len(days) == 7 else [", ".join(_day_texts(tuple(days)))]
        if hours != ((0, DAY_S),):
            words.append(", ".join(map(_range_text, hours)))
        parts.append(" ".join(words) or "always")
    return "; ".join(parts)


def parse_time_of_week(text: str, today: int) -> int:
    """Parse ``Sat 23:00``, or ``23:00`` on the day `today`. Raises ValueError."""
    found = re.fullmatch(r"(?:([a-z.]+),? )?(\d.*)", " ".join(text.lower().split()))
    if found is None or not _CLOCK.fullmatch(found[2]):
        raise ValueError("must be a time, or a day and a time, such as 'Sat 23:00'")
    day = _parse_day(found[1]) if found[1] else today
    return (day * DAY_S + _parse_clock(found[2]).second) % WEEK_S
