"""Text for scheduled drills: parse the time that a user types, and format the lines in
`status`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, time, timedelta
from typing import Any

from hafw.base.human import format_ago_s

_UNITS_S = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}


def parse_when(text: str, now: datetime) -> datetime:
    """Parse a drill's start time: "now", "+30m", a time of day, or a date and time.

    The default time zone is the machine's. Raises ValueError for invalid or past times.
    """
    text = text.strip()
    if text.lower() == "now":
        return now
    if found := re.fullmatch(r"\+(\d{1,5}) ?(s|m|min|h|d)", text):
        return now + timedelta(seconds=int(found[1]) * _UNITS_S[found[2]])
    try:
        moment = _moment(re.sub(r"(^|[ T])(\d:)", r"\g<1>0\2", text), now).astimezone(UTC)
    except (ValueError, OverflowError):
        raise ValueError(
            f"{text!r} is not a valid time; use '{now + timedelta(days=1):%Y-%m-%d} 03:00', "
            "03:00, +30m or now"
        ) from None
    if moment < now:
        raise ValueError(f"{format_local_time(moment)} has passed: it is {format_local_time(now)}")
    return moment


def _moment(text: str, now: datetime) -> datetime:
    """Parse an ISO date and time, or a time of day, which means its next occurrence."""
    if re.fullmatch(r"\d\d:\d\d(:\d\d)?", text):
        today = datetime.combine(now.astimezone().date(), time.fromisoformat(text))
        return today if today.astimezone() > now else today + timedelta(days=1)
    if ":" not in text:
        raise ValueError("a day alone would mean midnight")
    return datetime.fromisoformat(re.sub(r" ?UTC$", "Z", text))


def format_local_time(at: datetime) -> str:
    """Format a time in the machine's time zone."""
    return f"{at.astimezone():%Y-%m-%d %H:%M:%S %Z}"


def drill_lines(reports: Iterable[Mapping[str, Any]], now: datetime) -> list[str]:
    """Return the `hafwctl status` lines about the cluster's last drill and its next one."""
    drills = sorted(
        (drill | {"node": row["of"]} for row in reports for drill in row.get("drills", ())),
        key=lambda drill: datetime.fromisoformat(drill["at"]),
    )
    coming = [drill for drill in drills if drill["state"] in ("planned", "running")]
    lines = []
    for drill in [drill for drill in drills if drill not in coming][-1:]:
        ago = format_ago_s((now - datetime.fromisoformat(drill["at"])).total_seconds())
        verdict = "passed" if drill["state"] == "passed" else drill["state"].upper()
        why = f": {drill['why']}" if drill["why"] else ""
        report = f" Report on {drill['node']}: {drill['report']}" if drill["report"] else ""
        lines.append(f"Last drill {verdict} {ago} ({drill['what']}){why}.{report}")
    for drill in coming[:1]:
        local_time = format_local_time(datetime.fromisoformat(drill["at"]))
        when = (
            "A drill is running" if drill["state"] == "running" else f"Next drill at {local_time}"
        )
        lines.append(f"{when} ({drill['what']}), scheduled on {drill['node']}.")
    return lines
