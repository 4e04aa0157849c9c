"""The preprocessor of keepalived.conf, which yields the lines as one node reads them. Pure.

It follows keepalived.conf(5), "Advanced configuration". Comments are removed first, then lines for
other nodes (``@node``). Definitions (``$NAME=value``) are recorded, repetitions (``~SEQ``,
``~LST``) are unrolled, and names are replaced by their values. A multi-line value is processed
line by line, so definitions inside it apply from there on.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from hafw.base.errors import ConfigError, ConfigProblem
from hafw.tools.migrate.keepalived.sources import ConfigSource, SourceLine

LINES_MAX = 200_000
"""The most lines that a file may expand to."""
CHARACTERS_MAX = 32 << 20
"""The most characters that substitution may process, since definitions can multiply each other."""

_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_UP_TO_COMMENT = re.compile(
    r"""(?:"(?:[^"\\]|\\.)*+(?:"|\\?$)|'(?:[^'\\]|\\.)*+(?:'|\\?$)|\\.|[^#!"'\\]++|\\$)*+""",
    re.DOTALL,
)
_CONDITION = re.compile(r"@(\^?)(\S*)\s*")
_CONTINUED_DEFINITION = re.compile(rf"(?:@\S*\s+)*\${_NAME}=.*\\$")
_DEFINITION = re.compile(rf"\$({_NAME})=(.*)", re.DOTALL)
_USE = re.compile(rf"\$(?:\{{({_NAME})\}}|({_NAME})(?=\s|$))")
_SEQUENCE = re.compile(rf"~SEQ(x?)\(\s*({_NAME})\s*,([^()]*)\)\s*(.*)", re.DOTALL)
_LIST = re.compile(r"~LST\(((?:[^(){}]|\{[^(){}]*\})*)\)\s*(.*)", re.DOTALL)
_LIST_ITEM = re.compile(r"\{([^{}]*)\}|([^,{}]+)")


def node_ids(source: ConfigSource) -> list[str]:
    """Return the node names used in ``@name`` and ``@^name`` conditions, in order of
    appearance.
    """
    found: dict[str, None] = {}
    for line in source.lines:
        if "@" in line.text:
            for word in re.findall(r"(?:^|=)\s*@\^?([^\s\\]+)", strip_comment(line.text)):
                found.setdefault(word)
    return list(found)


def strip_comment(text: str) -> str:
    """Strip the comment from a line. Outside quotes, both ``#`` and ``!`` start one."""
    found = _UP_TO_COMMENT.match(text)
    return text if found is None else found[0]


def preprocess(source: ConfigSource, node_id: str | None) -> Iterator[SourceLine]:
    """Yield the preprocessed lines of a keepalived.conf as the node `node_id` reads them.

    None stands for a node that no condition names. Raises ConfigError if the expansion is too
    large.
    """
    return _Preprocessor(source, node_id).lines()


class _Preprocessor:
    """The state of preprocessing one keepalived.conf for one node."""

    def __init__(self, source: ConfigSource, node_id: str | None) -> None:
        self._file = source.file
        self._node_id = node_id
        self._remaining = iter(source.lines)
        self._characters = 0
        self._values = {"_HASH": "#", "_BANG": "!", "_INSTANCE": node_id or ""}

    def lines(self) -> Iterator[SourceLine]:
        """Yield the fully expanded lines, each with the position of the line it came from."""
        count = 0
        for line in self._remaining:
            waiting = [self._logical_line(line)]
            while waiting:
                text = self._expand_once(waiting.pop(), waiting)
                if text is None:
                    continue
                count += 1
                if count > LINES_MAX:
                    raise self._error(f"expands to more than {LINES_MAX} lines", line)
                yield SourceLine(line.file, line.line, text)

    def _logical_line(self, line: SourceLine) -> str:
        """Return a line without its comment, joining the continuation lines of a definition."""
        text = strip_comment(line.text).strip()
        if not text.endswith("\\") or not _CONTINUED_DEFINITION.match(text):
            return text
        parts = [text[:-1]]
        for following in self._remaining:
            part = strip_comment(following.text).strip()
            parts.append(part.removesuffix("\\"))
            if not part.endswith("\\"):
                break
        return "\n".join(parts)

    def _expand_once(self, text: str, waiting: list[str]) -> str | None:
        """Apply one preprocessing step to a line, and return the line if it is final.

        Otherwise return None. Any lines that it expands to are pushed onto the stack `waiting`.
        """
        text = text.strip()
        while found := _CONDITION.match(text):
            if (found[2] == self._node_id) == bool(found[1]):
                return None
            text = text[found.end() :]
        if found := _DEFINITION.match(text):
            self._values[found[1]] = found[2].strip()
            return None
        if (repeated := _unroll_repetition(text)) is not None:
            self._count_characters(sum(map(len, repeated)))
            waiting.extend(reversed(repeated))
            return None
        for use in _USE.finditer(text):
            value = self._values.get(use[1] or use[2])
            if value is not None:
                self._count_characters(len(text) + len(value))
                whole = text[: use.start()] + value + text[use.end() :]
                waiting.extend(reversed(whole.split("\n")))
                return None
        return text or None

    def _count_characters(self, characters: int) -> None:
        """Count processed characters, and raise ConfigError once the limit is exceeded."""
        self._characters += characters + 64
        if self._characters > CHARACTERS_MAX:
            raise self._error("has definitions that are circular or expand to too much text")

    def _error(self, message: str, line: SourceLine | None = None) -> ConfigError:
        """Return a ConfigError for this file."""
        return ConfigError(
            self._file, [ConfigProblem("", message, None if line is None else line.line)]
        )


def _unroll_repetition(text: str) -> list[str] | None:
    """Unroll a leading ``~SEQ`` or ``~LST`` into alternating definitions and copies of the line.

    Return None if the line does not start with a valid repetition.
    """
    if not text.startswith("~"):
        return None
    lines: list[str] = []
    if found := _SEQUENCE.match(text):
        for number in _sequence_range(found[3].split(",")):
            lines += [f"${found[2]}={number:x}" if found[1] else f"${found[2]}={number}", found[4]]
    elif found := _LIST.match(text):
        items = [item[1] if item[2] is None else item[2] for item in _LIST_ITEM.finditer(found[1])]
        names = [name.strip() for name in items[0].split(",")] if items else []
        for item in items[1:]:
            values = item.split(",") if len(names) > 1 else [item]
            lines += [
                f"${name}={value.strip()}" for name, value in zip(names, values, strict=False)
            ]
            lines.append(found[2])
    return lines or None


def _sequence_range(words: list[str]) -> range:
    """Parse the ``[start, [step,]] end`` of ``~SEQ`` as an inclusive range, empty if invalid."""
    try:
        numbers = [int(word, 0) for word in words]
    except ValueError:
        return range(0)
    end = numbers[-1]
    start = numbers[0] if len(numbers) > 1 else (1 if end > 0 else -1)
    step = numbers[1] if len(numbers) == 3 else (1 if end >= start else -1)
    if not step or len(numbers) > 3 or abs(end - start) // abs(step) >= LINES_MAX:
        return range(0)
    return range(start, end + (1 if step > 0 else -1), step)
