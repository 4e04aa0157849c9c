"""The result of parsing a YAML text, and the limits on its size. Pure.

This module is separate from the full YAML parser, which is slow to import and seldom needed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from hafw.base.errors import ConfigProblem

VALUES_MAX = 1_000_000
"""The most values that a document may have after its aliases are expanded."""
DEPTH_MAX = 64
NEGATION_HINT = (
    "`!` does not negate: a rule has except_from, except_to, except_source, except_destination "
    "and except_services"
)

Path_ = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class SourcePosition:
    """Where a value begins (1-based line of its key or list item), and its text if a scalar."""

    line: int
    text: str | None = None


class IgnoredInput(ConfigProblem):
    """A part of a file that has no effect on its values, such as an unknown YAML tag.

    A new file with such a part is refused. Earlier releases accepted these files, so one that is
    already installed still loads with the meaning that it had, and the status reports it.
    """

    __slots__ = ()


class ParsedYaml(NamedTuple):
    """A YAML text as plain Python values, with the position of each and the errors found."""

    value: Any
    marks: dict[Path_, SourcePosition]
    problems: list[ConfigProblem]
