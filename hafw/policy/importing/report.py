"""What became of each rule of the original. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Literal, get_args

from hafw.errors import ConfigError, ConfigProblem

Outcome = Literal["more open", "left out", "differs", "mapped", "nft", "yaml", "not needed"]
OUTCOMES: tuple[Outcome, ...] = get_args(Outcome)
"""The gravest first."""


@dataclass(frozen=True, slots=True)
class Origin:
    """A rule as it was written. What nft has listed has no line."""

    file: str = ""
    line: int | None = None
    text: str = ""

    def error(self, message: str, hint: str | None = None) -> ConfigError:
        return ConfigError(self.file, [ConfigProblem("", message, self.line, None, hint)])


WHOLE = Origin()
"""Of what is about no single rule."""


def numbered_lines(file: str, text: str) -> list[Origin]:
    """Split a text at CR and LF alone: `splitlines` also ends a comment at a Windows ellipsis."""
    return [Origin(file, n, line) for n, line in enumerate(re.split(r"\r\n?|\n", text), 1)]


@dataclass(frozen=True, slots=True)
class Note:
    origin: Origin
    outcome: Outcome
    why: str


class Report:
    def __init__(self) -> None:
        self._notes: dict[Note, None] = {}

    def add(self, origin: Origin, outcome: Outcome, why: str = "") -> None:
        self._notes.setdefault(Note(origin, outcome, why))

    def leave_out(self, origin: Origin, why: str, *, harmless: bool) -> None:
        """`harmless`: without the rule nothing passes that did not pass with it."""
        if harmless:
            self.add(origin, "left out", why)
        else:
            self.add(origin, "more open", f"left out: {why}")

    def notes(self) -> list[Note]:
        return sorted(self._notes, key=lambda n: (OUTCOMES.index(n.outcome), n.origin.line or 0))
