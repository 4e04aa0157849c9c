"""The released functions that take violated constraints as text, ``dotted.path: message``."""

from __future__ import annotations

import re
from collections.abc import Iterator

from pydantic import BaseModel

from hafw.config.fields import raise_problems
from hafw.config.problems import Path_, Problem, constraint_problems
from hafw.errors import Violation

_LINE = re.compile(r"([A-Za-z0-9_-]+(?:\.[A-Za-z0-9_-]+)*): (.+)")


def _violations(text: str) -> list[Violation]:
    """Return the violation that each line of the text describes."""
    matches = ((line, _LINE.fullmatch(line)) for line in text.split("\n"))
    return [
        Violation(match[1], match[2]) if match else Violation("", line) for line, match in matches
    ]


def refuse(problems: list[str]) -> None:
    """Raise one ValueError for all violated constraints, if there are any."""
    raise_problems([found for problem in problems for found in _violations(problem)])


def relation_problems(message: str, path: Path_, model: type[BaseModel]) -> Iterator[Problem]:
    """Yield a problem for each line of the message. Its paths are relative to `path`."""
    return constraint_problems(_violations(message), path, model)
