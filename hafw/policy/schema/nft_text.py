"""The text of a policy's nft files, with the origin of each line for error messages. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from hafw.base.errors import ConfigError, ConfigProblem

_NO_CODE = re.compile(r'"[^"]*"|#.*')


class Line(NamedTuple):
    """One line of an nft file, with its file name and line number."""

    file: str
    number: int
    text: str

    @property
    def code(self) -> str:
        """The line with comments and quoted strings replaced by spaces."""
        return _NO_CODE.sub(lambda found: " " * len(found[0]), self.text)

    def error(self, column: int, message: str, hint: str | None = None) -> ConfigError:
        """Return a ConfigError located at this line and a column, counted from 1."""
        problem = ConfigProblem(f"column {column}", message, self.number, hint=hint)
        return ConfigError(self.file, [problem])


@dataclass(frozen=True)
class NftText:
    """The lines of all nft files of a policy, with each `include` expanded."""

    lines: tuple[Line, ...] = ()

    @cached_property
    def code(self) -> str:
        """The whole text with comments and quoted strings replaced by spaces."""
        return "\n".join(line.code for line in self.lines)

    def says(self, words: str) -> bool:
        """Return True if the code contains one of the words, which are separated by ``|``."""
        return re.search(rf"\b(?:{words})\b", self.code) is not None

    def find(self, pattern: str) -> tuple[Line, int] | None:
        """Return the line and column of the first match of a regular expression in the code, or
        None.
        """
        if (found := re.search(pattern, self.code, re.MULTILINE)) is None:
            return None
        offset = found.start()
        return self.lines[self.code.count("\n", 0, offset)], offset - self.code.rfind(
            "\n", 0, offset
        )
