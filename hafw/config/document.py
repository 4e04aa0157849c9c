"""A configuration file as plain values with the line of each, and a model made from it.

Shared by cluster.yaml and policy.yaml. Theory of operation: the text is composed to YAML 1.2
nodes, which know their lines; the nodes are turned into plain dicts, lists, strings, numbers and
booleans (no type of the YAML library gets out), duplicate keys being noted on the way. The model
validates those values as strict JSON, so that ``id: true`` or ``id: "1"`` is not a number. What it
says is worded again by `hafw.config.problems` and given the line of its path. Everything wrong is
reported at once, in file order.

The whole YAML reader (`hafw.config.whole_yaml`) takes ten seconds for a megabyte, and generated
policies have tens of thousands of rules. So a text is first tried as JSON and as plain YAML
(`hafw.config.plain_yaml`), and its lines are looked up only on error.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError

from hafw.config.parsed import DEPTH_MAX, Mark, Path_
from hafw.config.plain_yaml import read_plain
from hafw.config.text_file import FILE_BYTES_MAX, read_text
from hafw.errors import ConfigError, ConfigProblem

PROBLEMS_MAX = 100
"""Told of one file: a script that writes one thing wrong writes it ten thousand times."""
SHORT_CHARACTERS = 1 << 16
"""A longer text must look like a mapping before the whole YAML reader gets it."""
LINES_CHARACTERS_MAX = 1 << 19
"""In a longer one that is not plain, problems are named by their paths alone."""

_KEY_LINE = re.compile(r"""^(?:[{?&!%]|---|["']?[\w.-]+["']?[ \t]*:(?:\s|$))""", re.MULTILINE)
_TOO_DEEP = re.compile(rf"(?:[\[{{]\s*(?:[\w\"'-]+\s*:\s*)?){{{DEPTH_MAX + 1}}}")
_TAB_AFTER_KEY = re.compile(r"^( *(?:- +)*[\w.-]+:) *\t[ \t]*", re.MULTILINE)

M = TypeVar("M", bound=BaseModel)


@dataclass(slots=True)
class Document:
    """`value` is plain Python; `marks` is empty until lines are needed."""

    file: str
    text: str
    value: Any
    marks: dict[Path_, Mark] = field(default_factory=dict)
    problems: list[ConfigProblem] = field(default_factory=list)

    def mark(self, path: Path_) -> Mark | None:
        """The mark of a path or of its nearest ancestor that is in the file."""
        if not self.marks:
            self.marks = _marks(self.file, self.text)
        for length in range(len(path), -1, -1):
            if path[:length] in self.marks:
                return self.marks[path[:length]]
        return None


def read_document(file: Path, *, bytes_max: int = FILE_BYTES_MAX) -> Document:
    """Raises ConfigError: missing, unreadable, empty, not UTF-8, not YAML, not a mapping."""
    return parse_document(str(file), read_text(file, bytes_max=bytes_max))


def parse_document(name: str, text: str) -> Document:
    """`read_document` for text at hand."""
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
    # YAML allows a tab there, ruamel.yaml does not.
    return _read_whole(name, _TAB_AFTER_KEY.sub(r"\1 ", text) if "\t" in text else text)


def _read_whole(name: str, text: str) -> Document:
    from hafw.config.whole_yaml import Composer  # Most files never need it.

    return Document(name, text, *Composer(name).compose(text))


def _marks(name: str, text: str) -> dict[Path_, Mark]:
    marks: dict[Path_, Mark] = {}

    def mark(path: Path_, line: int, words: str | None) -> None:
        marks[path] = Mark(line, words)

    if read_plain(text, mark) is not None:
        return marks
    if len(text) > LINES_CHARACTERS_MAX:
        return {(): Mark(1)}
    return _read_whole(name, text).marks


def _parse_json(name: str, text: str) -> Document | None:
    """None if the text is not plain JSON or repeats a key: then the YAML path judges it."""

    def pairs(items: list[tuple[str, Any]]) -> dict[str, Any]:
        made = dict(items)
        if len(made) != len(items):
            raise ValueError
        return made

    def refuse_constant(_: str) -> Any:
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
    """Raises ConfigError with every problem of the document, in file order."""
    problems = list(document.problems)
    made: M | None = None
    try:
        made = model.model_validate_json(json.dumps(document.value), strict=True)
    except ValidationError as error:
        from hafw.config.problems import problems_of

        found = problems_of(error, model, document.value)
        for path, message, hint in islice(found, PROBLEMS_MAX):
            problems.append(locate(document, path, message, hint))
        if next(found, None):
            problems.append(ConfigProblem("", f"has more than these {PROBLEMS_MAX} problems"))
    if problems or made is None:
        raise ConfigError(document.file, in_file_order(problems))
    return made


def locate(document: Document, path: Path_, message: str, hint: str | None) -> ConfigProblem:
    """A problem with the line of its path, and the value there if it is a scalar."""
    mark = document.mark(path)
    exact = document.marks.get(path)
    text = None if exact is None or message.startswith("the key ") else exact.text
    if text is not None and len(text) > 60:
        text = text[:57] + "..."
    dotted = ".".join(str(part) for part in path)
    return ConfigProblem(dotted, message, mark.line if mark else None, text or None, hint)


def in_file_order(problems: list[ConfigProblem]) -> list[ConfigProblem]:
    return sorted(problems, key=lambda problem: problem.line or 0)
