"""The result of parsing a YAML text, and the limits on its size. Pure.

This module is separate from the full YAML parser, which is slow to import and seldom needed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from hafw.errors import ConfigProblem

VALUES_MAX = 1_000_000
"""The most values that a document may have after its aliases are expanded."""
DEPTH_MAX = 64

Path_ = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class SourcePosition:
    """Where a value begins (1-based line of its key or list item), and its text if a scalar."""

    line: int
    text: str | None = None


class ParsedYaml(NamedTuple):
    """A YAML text as plain Python values, with the position of each and the errors found."""

    value: Any
    marks: dict[Path_, SourcePosition]
    problems: list[ConfigProblem]
