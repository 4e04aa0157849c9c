"""Decide when a condition counts as raised or cleared, and when to remind of it. Pure."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Sequence

import msgspec
from msgspec.structs import replace

from hafw.base.conditions.catalogue import DRAFTS
from hafw.base.conditions.fields import FIELD_TYPES, FieldType
from hafw.base.conditions.leased import UPSTREAM_CHECK_FAILS
from hafw.base.conditions.model import FAILURE, UNCLASSIFIED
from hafw.base.conditions.status import LINK_UNREACHABLE
from hafw.base.conditions.takeover import NO_SUCCESSOR
from hafw.features.notifications.message import Notice
from hafw.status.causes import find_causes
from hafw.status.condition_rows import condition_of, headline
from hafw.status.model import ProblemRow

RAISE_S = 15.0
"""How long a condition must be present in total. Restarts and policy loads take less."""
RAISE_UPSTREAM_S = 5.0
"""The same for a failed upstream check. It has counted lost pings already, and has moved traffic,
as a failover does.
"""
RAISE_MAINTENANCE_S = 900.0
"""The same for a group whose successor is in maintenance. Ordinary work is done by then."""
RAISE_DRAFT_S = 3600.0
"""The same for an edit that has not been applied."""
_RAISE_S: dict[str, float] = {
    UPSTREAM_CHECK_FAILS.code: RAISE_UPSTREAM_S,
    NO_SUCCESSOR.code: RAISE_MAINTENANCE_S,
    **dict.fromkeys(DRAFTS, RAISE_DRAFT_S),
}
CLEAR_S = 60.0
"""How long a condition must stay away. One that flaps is therefore reported once."""
REMIND_S = 86_400.0
ASSESS_S = 5.0
"""The time between two calls of `Episodes.update`."""


class ConditionEpisode(msgspec.Struct):
    """A condition, from its first appearance until it has been absent for `CLEAR_S`."""

    notice: Notice
    present_s: float = 0.0
    absent_s: float = 0.0

    @property
    def is_raised(self) -> bool:
        """True if the condition has lasted long enough to be reported."""
        return self.present_s > self.raise_s

    @property
    def raise_s(self) -> float:
        """How long the condition must be present to be reported."""
        return _RAISE_S.get(self.notice.code, RAISE_S)


class Episodes(msgspec.Struct):
    """The cluster's current conditions by topic, as one gateway sees them."""

    current: dict[str, ConditionEpisode] = {}
    remind_at: float = 0.0

    def update(
        self, problems: Sequence[ProblemRow], silent: Collection[str], *, now: float, time: str
    ) -> list[Notice]:
        """Return the events that are due, failures first. `time` is `now` for people.

        Only causes are raised. A raised condition whose cause shows later stands until it ends.
        The conditions of a `silent` node are unknown, so they do not count as cleared.
        """
        if problems and not self.standing():
            self.remind_at = now + REMIND_S
        causes = {_topic(row): row for row in find_causes(problems)}
        # A cut link is raised as one summary, which is not among the problems themselves.
        cuts = find_causes([row for row in problems if row.get("code") == LINK_UNREACHABLE.code])
        present = {*causes, *map(_topic, problems), *map(_topic, cuts)}
        events = []
        for topic, row in causes.items():
            condition = condition_of(row)
            notice = Notice(
                "raised", topic, time, row["scope"], headline(condition), condition.code,
                row["severity"], row["do"],
            )  # fmt: skip
            episode = self.current.setdefault(topic, ConditionEpisode(notice))
            was_raised = episode.is_raised
            episode.notice = notice
            episode.present_s = min(episode.present_s, episode.raise_s) + ASSESS_S
            if episode.is_raised and not was_raised:
                events.append(notice)
        for topic, episode in list(self.current.items()):
            if topic in present:
                episode.absent_s = 0.0
            elif episode.notice.scope not in silent:
                episode.absent_s += ASSESS_S
            if episode.absent_s > CLEAR_S:
                del self.current[topic]
                if episode.is_raised:
                    events.append(replace(episode.notice, event="cleared", time=time, do=""))
        if self.current and now >= self.remind_at:
            self.remind_at = now + REMIND_S
            events += [replace(notice, event="reminder", time=time) for notice in self.standing()]
        return sorted(
            events, key=lambda event: (event.event != "raised", event.severity != FAILURE)
        )

    def standing(self) -> list[Notice]:
        """Return the conditions that have been raised and not cleared."""
        return [episode.notice for episode in self.current.values() if episode.is_raised]


def _topic(row: ProblemRow) -> str:
    """Return a name for a condition without its counts and free text, which differ by observer."""
    condition = condition_of(row)
    details: object = [
        value
        for name, value in sorted(condition.fields.items())
        if FIELD_TYPES[name] not in (FieldType.TEXT, FieldType.MEASURE) or name == "directory"
    ]
    if condition.kind is UNCLASSIFIED:
        details = condition.identity
    return f"{row['scope']}/{condition.code}/{zlib.crc32(ascii(details).encode()):08x}"
