"""Track which problems of a node begin and end, for hafwd's log. Pure."""

from __future__ import annotations

from hafw.status.condition_rows import condition_of, headline
from hafw.status.model import ProblemRow

LogFields = dict[str, str]


class ProblemTracker:
    """The problems that a node had when it was last assessed."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, ...], LogFields] = {}

    def update(self, problems: list[ProblemRow]) -> tuple[list[LogFields], list[LogFields]]:
        """Return the log fields of the problems that have ended, and of those that are new.

        A problem in which only an age or a count has changed is not new.
        """
        before, self._known = self._known, {}
        for row in problems:
            condition = condition_of(row)
            self._known[row["scope"], *condition.identity] = {
                "code": condition.code,
                "scope": row["scope"],
                "severity": row["severity"],
                "text": headline(condition),
            }
        ended = [fields for key, fields in before.items() if key not in self._known]
        return ended, [fields for key, fields in self._known.items() if key not in before]
