"""The import report, which says what became of each rule of the original. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Literal, get_args

from hafw.base.errors import ConfigError, ConfigProblem

ImportOutcome = Literal[
    "more open",
    "unequal",
    "unproven",
    "equal",
    "left out",
    "differs",
    "mapped",
    "nft",
    "yaml",
    "not needed",
]
OUTCOMES: tuple[ImportOutcome, ...] = get_args(ImportOutcome)
"""All outcomes, most serious first. `unequal`, `unproven` and `equal` judge the whole policy."""


@dataclass(frozen=True, slots=True)
class RuleOrigin:
    """The file, line number and text of an original rule. A rule listed by nft has no line."""

    file: str = ""
    line: int | None = None
    text: str = ""

    def error(self, message: str, hint: str | None = None) -> ConfigError:
        """Return a ConfigError that points to this file and line."""
        return ConfigError(self.file, [ConfigProblem("", message, self.line, None, hint)])


NO_ORIGIN = RuleOrigin()
"""The origin of a note or rule that does not come from one particular rule."""


def numbered_lines(file: str, text: str) -> list[RuleOrigin]:
    """Split a text into numbered lines at CR and LF only.

    `splitlines` would also end a comment at a Windows ellipsis (0x85).
    """
    return [RuleOrigin(file, n, line) for n, line in enumerate(re.split(r"\r\n?|\n", text), 1)]


@dataclass(frozen=True, slots=True)
class ImportNote:
    """One entry of the import report: an original rule, what became of it, and why."""

    origin: RuleOrigin
    outcome: ImportOutcome
    why: str


class ImportReport:
    """A collector of notes, without duplicates, about what the import did with each rule."""

    def __init__(self) -> None:
        self._notes: dict[ImportNote, None] = {}
        self.unread: set[RuleOrigin] = set()
        """The rules that were omitted before the original could be compared."""

    def add(self, origin: RuleOrigin, outcome: ImportOutcome, why: str = "") -> None:
        """Record the outcome for a rule, unless the same note already exists."""
        self._notes.setdefault(ImportNote(origin, outcome, why))

    def take_back(self, origin: RuleOrigin, outcome: ImportOutcome) -> None:
        """Forget an outcome that was recorded for a rule without a reason."""
        self._notes.pop(ImportNote(origin, outcome, ""), None)

    def leave_out(self, origin: RuleOrigin, why: str, *, harmless: bool) -> None:
        """Record that a rule was omitted: as "left out" if harmless, or else as "more open".

        An omission is `harmless` if it lets no additional packets pass.
        """
        self.unread.add(origin)
        if harmless:
            self.add(origin, "left out", why)
        else:
            self.add(origin, "more open", f"left out: {why}")

    def notes(self) -> list[ImportNote]:
        """Return all notes, most serious outcome first and then by line number."""
        return sorted(self._notes, key=lambda n: (OUTCOMES.index(n.outcome), n.origin.line or 0))
