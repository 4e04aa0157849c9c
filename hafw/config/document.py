"""Parse a configuration file into plain values with line numbers, and validate it.

cluster.yaml and policy.yaml share this module. The text is parsed into plain dicts, lists,
strings, numbers and booleans, and duplicate keys are noted. The model validates those values as
strict JSON, so that ``id: true`` or ``id: "1"`` is not a number. `hafw.config.problems` rewords
its errors, and each gets the line of its path. All errors are reported at once, in file order.

The full YAML parser (`hafw.config.full_yaml`) takes ten seconds per megabyte, and generated
policies have tens of thousands of rules. So a text is first tried as JSON and as a simple subset
of YAML (`hafw.config.plain_yaml`), and line numbers are looked up only after an error.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError

from hafw.base.errors import ConfigError, ConfigProblem, KeyMessage
from hafw.config.parsed import DEPTH_MAX, NEGATION_HINT, IgnoredInput, Path_, SourcePosition
from hafw.config.plain_yaml import read_plain
from hafw.config.text_file import FILE_BYTES_MAX, UNREADABLE, read_text

PROBLEMS_MAX = 100
"""The most problems reported for one file. A generated file may repeat one mistake endlessly."""
SHORT_CHARACTERS = 1 << 16
"""A longer text must look like a mapping before it is given to the full YAML parser."""
LINES_CHARACTERS_MAX = 1 << 19
"""In a longer text that needs the full parser, problems are reported without line numbers."""

_KEY_LINE = re.compile(r"""^(?:[{?&!%]|---|["']?[\w.-]+["']?[ \t]*:(?:\s|$))""", re.MULTILINE)
_TOO_DEEP = re.compile(rf"(?:[\[{{]\s*(?:[\w\"'-]+\s*:\s*)?){{{DEPTH_MAX + 1}}}")
_TAB_AFTER_KEY = re.compile(r"^( *(?:- +)*[\w.-]+:) *\t[ \t]*", re.MULTILINE)

M = TypeVar("M", bound=BaseModel)


@dataclass(slots=True)
class Document:
    """A parsed configuration file: its text, its plain value, and problems found so far.

    `marks` has the line of each value, and is filled when it is first needed.
    """

    file: str
    text: str
    value: Any
    marks: dict[Path_, SourcePosition] = field(default_factory=dict)
    problems: list[ConfigProblem] = field(default_factory=list)
    is_installed: bool = False
    """True for a file that is in force already. It is valid in spite of `IgnoredInput`."""
    warnings: list[str] = field(default_factory=list)
    """What the conversion from an earlier release's form has to tell the file's author."""

    @property
    def ignored_lines(self) -> tuple[int, ...]:
        """The numbers of the lines that have `IgnoredInput`."""
        ignored = (problem for problem in self.problems if isinstance(problem, IgnoredInput))
        return tuple(sorted({problem.line or 1 for problem in ignored}))

    def mark(self, path: Path_) -> SourcePosition | None:
        """Return the source position of `path`, or of its nearest ancestor in the file."""
        if not self.marks:
            self.marks = _marks(self.file, self.text)
        for length in range(len(path), -1, -1):
            if path[:length] in self.marks:
                return self.marks[path[:length]]
        return None


def read_document(file: Path, *, bytes_max: int = FILE_BYTES_MAX) -> Document:
    """Read and parse a YAML or JSON file. Raises ConfigError unless it holds a mapping."""
    return parse_document(str(file), read_text(file, bytes_max=bytes_max))


def parse_installed(name: str, text: str) -> Document:
    """Parse the text of a file that is in force already. Raises ConfigError."""
    document = parse_document(name, text)
    document.is_installed = True
    return document


def parse_document(name: str, text: str) -> Document:
    """Parse YAML or JSON text with the fastest parser that accepts it. Raises ConfigError."""
    if text.lstrip().startswith("{") and (fast := _parse_json(name, text)) is not None:
        return fast
    if (plain := read_plain(text)) is not None:
        return Document(name, text, plain)
    if found := _TOO_DEEP.search(text):
        line = text.count("\n", 0, found.start()) + 1
        message = f"is nested deeper than {DEPTH_MAX} levels"
        raise ConfigError(name, [ConfigProblem("", message, line)])
    if len(text) > SHORT_CHARACTERS and not _KEY_LINE.search(text, 0, SHORT_CHARACTERS):
        raise ConfigError(name, [ConfigProblem("", "must be a mapping of keys to values", 1)])
    # YAML allows a tab after a key, but ruamel.yaml does not.
    return _parse_full_yaml(name, _TAB_AFTER_KEY.sub(r"\1 ", text) if "\t" in text else text)


def _parse_full_yaml(name: str, text: str) -> Document:
    """Parse the text with the full YAML parser."""
    from hafw.config.full_yaml import FullYamlParser  # Most files never need it.

    return Document(name, text, *FullYamlParser(name).compose(text))


def _marks(name: str, text: str) -> dict[Path_, SourcePosition]:
    """Parse the text again to find the line and source text of every value, by path."""
    marks: dict[Path_, SourcePosition] = {}

    def mark(path: Path_, line: int, words: str | None) -> None:
        """Record the position of one value."""
        marks[path] = SourcePosition(line, words)

    if read_plain(text, mark) is not None:
        return marks
    if len(text) > LINES_CHARACTERS_MAX:
        return {(): SourcePosition(1)}
    return _parse_full_yaml(name, text).marks


def _parse_json(name: str, text: str) -> Document | None:
    """Parse the text as JSON. Return None if the YAML parser should try it instead."""

    def pairs(items: list[tuple[str, Any]]) -> dict[str, Any]:
        """Build a JSON object, raising ValueError on a duplicate key."""
        mapping = dict(items)
        if len(mapping) != len(items):
            raise ValueError
        return mapping

    def refuse_constant(_: str) -> Any:
        """Reject NaN and Infinity, which are not JSON."""
        raise ValueError

    try:
        value = json.loads(text, object_pairs_hook=pairs, parse_constant=refuse_constant)
    except json.JSONDecodeError as error:
        if len(text) <= SHORT_CHARACTERS:
            return None
        message = f"is not valid JSON: {error.msg} (column {error.colno})"
        raise ConfigError(name, [ConfigProblem("", message, error.lineno)]) from None
    except (ValueError, RecursionError):
        return None
    return Document(name, text, value)


def validate(document: Document, model: type[M]) -> M:
    """Build `model` from the document. Raises ConfigError with all problems, in file order."""
    problems = [
        problem
        for problem in document.problems
        if not (document.is_installed and isinstance(problem, IgnoredInput))
    ][:PROBLEMS_MAX]
    if UNREADABLE in document.text and not document.is_installed:
        problems += _unreadable_values(document)
    validated: M | None = None
    try:
        validated = model.model_validate_json(json.dumps(document.value), strict=True)
    except ValidationError as error:
        from hafw.config.problems import problems_of

        found = problems_of(error, model, document.value)
        for path, message, hint in islice(found, PROBLEMS_MAX):
            problems.append(locate(document, path, message, hint))
        if next(found, None):
            problems.append(ConfigProblem("", f"has more than these {PROBLEMS_MAX} problems"))
    if problems or validated is None:
        raise ConfigError(document.file, in_file_order(problems))
    return validated


def _unreadable_values(document: Document) -> list[ConfigProblem]:
    """Return a problem for each value with a byte that is not UTF-8. A comment may have one."""
    document.mark(())
    return [
        locate(document, path, "is not UTF-8 text", "save the file as UTF-8")
        for path, position in document.marks.items()
        if UNREADABLE in (position.text or "")
    ][:PROBLEMS_MAX]


def locate(document: Document, path: Path_, message: str, hint: str | None) -> ConfigProblem:
    """Build a ConfigProblem with the line of `path`, and with its value if that is a scalar."""
    mark = document.mark(path)
    exact = document.marks.get(path)
    text = None if exact is None or isinstance(message, KeyMessage) else exact.text
    if text is not None and text.startswith('"!'):
        hint = f"{hint}; {NEGATION_HINT}" if hint else NEGATION_HINT
    if text is not None and ("://" in text or "webhook" in path):  # A URL may hold a secret.
        text = None
    if text is not None and len(text) > 60:
        text = text[:57] + "..."
    dotted = ".".join(str(part) for part in path)
    return ConfigProblem(dotted, message, mark.line if mark else None, text or None, hint)


def in_file_order(problems: list[ConfigProblem]) -> list[ConfigProblem]:
    """Sort configuration errors by their line in the file."""
    return sorted(problems, key=lambda problem: problem.line or 0)
