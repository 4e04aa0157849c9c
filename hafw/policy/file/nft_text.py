"""The nft files of a policy as one text whose lines know where they stand. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from hafw.errors import ConfigError, ConfigProblem

_NO_CODE = re.compile(r'"[^"]*"|#.*')


class Line(NamedTuple):
    file: str
    number: int
    text: str

    @property
    def code(self) -> str:
        """With spaces in the place of comments and quoted text."""
        return _NO_CODE.sub(lambda found: " " * len(found[0]), self.text)

    def error(self, column: int, message: str, hint: str | None = None) -> ConfigError:
        """Columns count from 1."""
        problem = ConfigProblem(f"column {column}", message, self.number, hint=hint)
        return ConfigError(self.file, [problem])


@dataclass(frozen=True)
class NftText:
    """What `include` names stands in its place."""

    lines: tuple[Line, ...] = ()

    @cached_property
    def code(self) -> str:
        return "\n".join(line.code for line in self.lines)

    def says(self, words: str) -> bool:
        """Whether the code has one of these words, given with | between them."""
        return re.search(rf"\b(?:{words})\b", self.code) is not None

    def find(self, pattern: str) -> tuple[Line, int] | None:
        """The first line whose code has it, and the column."""
        if (found := re.search(pattern, self.code, re.MULTILINE)) is None:
            return None
        at = found.start()
        return self.lines[self.code.count("\n", 0, at)], at - self.code.rfind("\n", 0, at)
