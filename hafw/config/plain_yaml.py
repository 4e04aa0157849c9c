"""A fast parser for the subset of YAML that policies normally use. Pure.

It is thirty times faster than the full parser, which needs ten seconds per megabyte. It reads
block mappings and lists with one entry per line, flow collections (also over several lines),
quoted text without escapes, and plain scalars. `read_plain` returns None for anything else, for
anything ambiguous and for every error, and `hafw.config.document` then uses the full parser. A
test checks that both parsers agree on whatever this one accepts.
"""

from __future__ import annotations

import re
from bisect import bisect
from collections.abc import Callable
from functools import lru_cache
from typing import Any

Path_ = tuple[str | int, ...]
Mark = Callable[[Path_, int, str | None], None]
DEPTH_MAX = 32
Line = tuple[int, str, int]
"""A logical line: its column, its text without a comment, and its number in the file."""

_UNSUPPORTED = re.compile(r"[\0-\t\x0b-\x1f\x7f-\xa0\u2028-\u202f\ud800-\U0010ffff]")
"""Unusual line breaks, tabs and characters that YAML forbids, which are refused even in
comments.
"""
_KEY = r"[A-Za-z_][A-Za-z0-9_.-]*"
_ENTRY = re.compile(rf"({_KEY}):(?: +(.+))?", re.DOTALL)
_FIRST = r"(?:[A-Za-z0-9_/]|::|-(?=[0-9]))"
_WORDS = re.compile(rf"{_FIRST}[A-Za-z0-9_./:+(),=;%@-]*(?<!:)(?: +[A-Za-z0-9_./+(),=;%@-]+)*")
_PLAIN = rf"{_FIRST}[A-Za-z0-9_./:+-]*(?<!:)(?: [A-Za-z0-9_/(][A-Za-z0-9_./+()-]*)*"
_TOKEN = re.compile(
    rf"[ \n]*(?:(?P<mark>[\[\]{{}},])|(?P<key>{_KEY}): +"
    rf"|(?P<quoted>\"[^\"\\\n]*\"|'[^'\n]*')"
    rf"|(?P<plain>{_PLAIN}))[ \n]*"
)
_SIMPLE_PAIR = re.compile(rf" *({_KEY}): (?:({_PLAIN})|\[({_PLAIN})\])(?:,|(?=\}}))")
"""A whole ``key: value,`` or ``key: [value],`` in a flow mapping, which saves several tokens."""
_QUOTED = re.compile(r"\"[^\"\\\n]*\"|'[^'\n]*'")
_COMMENT = re.compile(r" +#.*")
_INT = re.compile(r"0|-?[1-9][0-9]{0,17}")
_FLOAT = re.compile(r"-?(?:0|[1-9][0-9]*)\.[0-9]+")
_TEXT = re.compile(r"[0-9]+(?:-[0-9]+)+|[0-9]+(?:\.[0-9]+){2,}|.*[/:].*|[A-Za-z_].*|.* .*")
_WORD_VALUES = {
    **dict.fromkeys(("null", "Null", "NULL"), None),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}


class _NotPlainError(Exception):
    """The text is outside the supported subset, and needs the full YAML parser."""


def read_plain(text: str, mark: Mark | None = None) -> dict[str, Any] | None:
    """Parse a simple YAML mapping. Return None if the text needs the full parser.

    `mark` is called for every value with its path, the line of its key or list item, and its text
    if it is a scalar.
    """
    try:
        lines = _lines(text)
        value, end = _BlockParser(lines, mark).value(0, (), lines[0][2])
    except (_NotPlainError, RecursionError):
        return None
    return value if isinstance(value, dict) and end == len(lines) else None


def _lines(text: str) -> list[Line]:
    """Split the text into logical lines, dropping comments and joining flow collections."""
    lines: list[Line] = []
    text = text.replace("\r\n", "\n")
    if _UNSUPPORTED.search(text):
        raise _NotPlainError
    flow: list[str] = []
    depth = 0
    for number, raw in enumerate(text.split("\n"), 1):
        words = raw.strip(" ")
        if not words or words[0] == "#":
            if flow:
                flow.append("")
            continue
        if "#" in words:
            words = _COMMENT.sub("", words)
            if "#" in words or not set(_QUOTED.sub("", words)).isdisjoint("\"'"):
                raise _NotPlainError  # The sign may be inside of quotes.
        if not flow:
            lines.append((len(raw) - len(raw.lstrip(" ")), words, number))
        if flow or "[" in words or "{" in words:
            bare = _QUOTED.sub("", words) if '"' in words or "'" in words else words
            depth += bare.count("[") + bare.count("{") - bare.count("]") - bare.count("}")
            if flow or depth > 0:
                flow.append(words)
            if flow and depth <= 0:
                lines[-1] = (lines[-1][0], "\n".join(flow), lines[-1][2])
                flow = []
            depth = max(depth, 0)
    if flow or not lines or lines[0][0] != 0:
        raise _NotPlainError
    return lines


class _BlockParser:
    """A recursive-descent parser for block YAML, over logical lines."""

    def __init__(self, lines: list[Line], mark: Mark | None) -> None:
        self._lines = lines
        self._mark = mark
        self._depth = 0
        self._first = 0
        """The line on which the current flow collection starts."""
        self._breaks: list[int] = []
        """The offsets of the line breaks in the current flow collection."""

    def value(self, at: int, path: Path_, number: int) -> tuple[Any, int]:
        """Parse the block list or mapping at line index `at`. Return it and the next index."""
        column, words, _ = self._lines[at]
        self._begin(path, number)
        found = (self._list if words[:2] == "- " else self._mapping)(at, column, path)
        self._depth -= 1
        return found

    def _begin(self, path: Path_, number: int) -> None:
        """Enter a collection: check the nesting depth and report its position."""
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise _NotPlainError
        if self._mark:
            self._mark(path, number, None)

    def _mapping(self, index: int, column: int, path: Path_) -> tuple[dict[str, Any], int]:
        """Parse a block mapping at `column`. Return it and the index of the next line."""
        mapping: dict[str, Any] = {}
        lines = self._lines
        while index < len(lines) and lines[index][0] >= column:
            indent, words, number = lines[index]
            match = _ENTRY.fullmatch(words)
            if indent != column or match is None or match[1] in mapping:
                raise _NotPlainError
            key, rest = match.groups()
            inner = (*path, key) if self._mark else path
            index += 1
            if rest is not None:
                mapping[key] = self._inline_value(rest, inner, number)
            elif index < len(lines) and (
                lines[index][0] > column
                or (lines[index][0] == column and lines[index][1][:2] == "- ")
            ):
                mapping[key], index = self.value(index, inner, number)
            else:
                mapping[key] = None
                if self._mark:
                    self._mark(inner, number, "")
        return mapping, index

    def _list(self, index: int, column: int, path: Path_) -> tuple[list[Any], int]:
        """Parse a block list at `column`. Return it and the index of the next line."""
        items: list[Any] = []
        lines = self._lines
        while index < len(lines) and lines[index][0] >= column:
            indent, words, number = lines[index]
            if indent != column:
                raise _NotPlainError
            if words[:2] != "- ":
                break  # The next key of the enclosing mapping.
            rest = words[2:].lstrip(" ")
            inner = (*path, len(items)) if self._mark else path
            if rest[:2] == "- " or _ENTRY.fullmatch(rest):
                lines[index] = (column + len(words) - len(rest), rest, number)
                value, index = self.value(index, inner, number)
            else:
                value = self._inline_value(rest, inner, number)
                index = index + 1
            items.append(value)
        return items, index

    def _inline_value(self, words: str, path: Path_, number: int) -> Any:
        """Parse a scalar or a flow collection that fills the rest of a logical line."""
        if words[0] in "[{":
            self._first = number
            self._breaks = [match.start() for match in re.finditer("\n", words)]
            value, end = self._flow(words, 0, path, number)
            if end != len(words):
                raise _NotPlainError
            return value
        if self._mark:
            self._mark(path, number, words if words[0] != "'" else f'"{words[1:-1]}"')
        if _QUOTED.fullmatch(words):
            return words[1:-1]
        if not _WORDS.fullmatch(words):
            raise _NotPlainError
        return _scalar(words)

    def _flow(self, words: str, offset: int, path: Path_, number: int) -> tuple[Any, int]:
        """Parse the ``[...]`` or ``{...}`` at `offset`. Return it and its end offset."""
        self._begin(path, number)
        is_list = words[offset] == "["
        collection: Any = [] if is_list else {}
        offset += 1
        takes_pairs = not is_list and not self._mark and self._depth < DEPTH_MAX
        while True:
            while takes_pairs and (pair := _SIMPLE_PAIR.match(words, offset)):
                name, scalar, item = pair.groups()
                if name in collection:
                    raise _NotPlainError
                collection[name] = _scalar(scalar) if scalar else [_scalar(item)]
                offset = pair.end()
            token = _TOKEN.match(words, offset)
            if token is None:
                raise _NotPlainError
            if token["mark"] == ("]" if is_list else "}"):
                self._depth -= 1
                return collection, token.end()
            line = self._first + bisect(self._breaks, token.start(token.lastgroup or 0))
            key: str | int = len(collection)
            if not is_list:
                key = token["key"]
                if key is None or key in collection:
                    raise _NotPlainError
                offset = token.end()
                token = _TOKEN.match(words, offset)
                if token is None:
                    raise _NotPlainError
            inner = (*path, key) if self._mark else path
            if token["mark"]:
                if token["mark"] not in "[{":
                    raise _NotPlainError
                value, offset = self._flow(words, token.start("mark"), inner, line)
            else:
                value = self._flow_scalar(token, inner, line)
                offset = token.end()
            if is_list:
                collection.append(value)
            else:
                collection[key] = value
            token = _TOKEN.match(words, offset)
            if token is None or token["mark"] not in (",", "]", "}"):
                raise _NotPlainError
            offset = token.end() if token["mark"] == "," else token.start("mark")

    def _flow_scalar(self, token: re.Match[str], path: Path_, number: int) -> Any:
        """Return the value of a quoted or plain scalar token inside a flow collection."""
        quoted = token["quoted"]
        plain = token["plain"]
        if token["key"]:
            raise _NotPlainError
        if self._mark:
            self._mark(path, number, plain or f'"{quoted[1:-1]}"')
        if quoted:
            return quoted[1:-1]
        return _scalar(plain)


@lru_cache(maxsize=65536)
def _scalar(words: str) -> Any:
    """Resolve a plain scalar to null, bool, number or text, by YAML 1.2 section 10.3.2.

    Unusual number formats are left to the full parser.
    """
    if words in _WORD_VALUES:
        return _WORD_VALUES[words]
    if _INT.fullmatch(words):
        return int(words)
    if _TEXT.fullmatch(words):
        return words
    if _FLOAT.fullmatch(words):
        return float(words)
    raise _NotPlainError
