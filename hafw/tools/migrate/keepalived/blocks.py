"""The parser for the block syntax of keepalived.conf and conntrackd.conf. Pure.

It tolerates what keepalived and conntrackd tolerate. Unbalanced braces are only reported, and a
keyword that is valid only at the top level closes all blocks that were left open.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field

from hafw.base.errors import ConfigError, ConfigProblem
from hafw.tools.migrate.keepalived.sources import LeftOutStatement, SourceLine

DEPTH_MAX = 32

_TOKEN = re.compile(
    r"""[{}]|(?:\$\{\w*\}|"(?:[^"\\]|\\.)*+"?|'(?:[^'\\]|\\.)*+'?|\\.?|[^\s{}"'\\])++""", re.DOTALL
)
_QUOTED = re.compile(r""""((?:[^"\\]|\\.)*+)"?|'((?:[^'\\]|\\.)*+)'?""", re.DOTALL)
_ESCAPE = re.compile(r"\\(x[0-9a-fA-F]{1,2}|[0-7]{1,3}|.)", re.DOTALL)
_ESCAPED_LETTERS = {
    "a": "\a",
    "b": "\b",
    "E": "\x1b",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "v": "\v",
}


@dataclass(slots=True)
class Statement:
    """One configuration statement: its words, and its block in braces (None without braces)."""

    file: str
    line: int
    words: tuple[str, ...]
    block: list[Statement] | None = None

    @property
    def keyword(self) -> str:
        """The first word of the statement, or an empty string."""
        return self.words[0] if self.words else ""

    @property
    def value(self) -> str:
        """The first word after the keyword, or an empty string."""
        return self.words[1] if len(self.words) > 1 else ""

    @property
    def inner(self) -> list[Statement]:
        """The statements in the block, or an empty list if there is no block."""
        return self.block or []


@dataclass(slots=True)
class BlockParser:
    """A parser that turns configuration lines into a tree of statements.

    `top` collects the top-level statements. `top_words` are the keywords that are valid only at
    the top level. `leaf_words` start a new statement even in the middle of a line.
    """

    left_out: list[LeftOutStatement]
    top_words: frozenset[str] = frozenset()
    leaf_words: frozenset[str] = frozenset()
    top: list[Statement] = field(default_factory=list)
    _open: list[Statement] = field(default_factory=list)

    def read(self, lines: Iterable[SourceLine]) -> list[Statement]:
        """Parse the lines and return the top-level statements.

        Raises ConfigError if blocks are nested more than `DEPTH_MAX` deep.
        """
        for line in lines:
            words: list[str] = []
            for token in _TOKEN.findall(line.text):
                if token == "{":
                    self._open_block(line, words)
                elif token == "}":
                    self._add_statements(line, words)
                    self._close_block(line)
                else:
                    words.append(unquote(token))
                    continue
                words = []
            self._add_statements(line, words)
        for statement in self._open:
            self._report_unclosed(statement)
        return self.top

    def _current_block(self) -> list[Statement]:
        """Return the statement list of the innermost open block, or of the top level."""
        block = self._open[-1].block if self._open else self.top
        assert block is not None
        return block

    def _add_statements(self, line: SourceLine, words: list[str]) -> None:
        """Append the words to the current block, as one statement or as several."""
        if not words:
            return
        if words[0] in self.top_words:
            while self._open:
                self._report_unclosed(self._open.pop())
        starts = [0, *(i for i, word in enumerate(words) if i and word in self.leaf_words)]
        for start, end in zip(starts, [*starts[1:], len(words)], strict=True):
            self._current_block().append(Statement(line.file, line.line, tuple(words[start:end])))

    def _open_block(self, line: SourceLine, words: list[str]) -> None:
        """Handle an opening brace: start a block that belongs to the preceding statement."""
        self._add_statements(line, words)
        statements = self._current_block()
        # The brace may be on a line of its own, after its keyword.
        if not statements or statements[-1].block is not None:
            statements.append(Statement(line.file, line.line, ()))
        statements[-1].block = []
        self._open.append(statements[-1])
        if len(self._open) > DEPTH_MAX:
            message = f"is nested deeper than {DEPTH_MAX} levels"
            raise ConfigError(line.file, [ConfigProblem("", message, line.line)])

    def _close_block(self, line: SourceLine) -> None:
        """Handle a closing brace: close the innermost block, or report the brace as unmatched."""
        if self._open:
            self._open.pop()
        else:
            self.left_out.append(
                LeftOutStatement(line.file, line.line, "}", "it has no matching {")
            )

    def _report_unclosed(self, statement: Statement) -> None:
        """Report that a statement's block has no closing brace."""
        why = "its } is missing: check that the whole block is in cluster.yaml"
        row = LeftOutStatement(statement.file, statement.line, f"{statement.keyword} {{", why)
        self.left_out.append(row)


def unquote(word: str) -> str:
    """Remove the quotes from a word, wherever they are, and resolve its backslash escapes."""
    if not any(mark in word for mark in "\"'\\"):
        return word
    return _ESCAPE.sub(
        _resolve_escape, _QUOTED.sub(lambda found: found[1] or found[2] or "", word)
    )


def _resolve_escape(found: re.Match[str]) -> str:
    """Return the character that a matched backslash escape stands for."""
    text = found[1]
    if text[0] == "x" and len(text) > 1:
        return chr(int(text[1:], 16))
    if text[0] in "01234567":
        return chr(int(text, 8))
    return _ESCAPED_LETTERS.get(text, text)
