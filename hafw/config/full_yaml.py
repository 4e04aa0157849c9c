"""Parse any YAML 1.2 into plain values with line numbers, using ruamel.yaml. Pure.

The text is composed into nodes, which know their lines. These are converted to plain dicts, lists,
strings, numbers and booleans, and duplicate keys and ignored tags are noted.
"""

from __future__ import annotations

import re
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.composer import Composer
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode
from ruamel.yaml.reader import ReaderError

from hafw.base.errors import ConfigError, ConfigProblem
from hafw.config.parsed import (
    DEPTH_MAX,
    NEGATION_HINT,
    VALUES_MAX,
    IgnoredInput,
    ParsedYaml,
    Path_,
    SourcePosition,
)

_STANDARD = "tag:yaml.org,2002:"
_TAG_TYPES = {
    f"{_STANDARD}null": type(None),
    f"{_STANDARD}bool": bool,
    f"{_STANDARD}int": int,
    f"{_STANDARD}float": float,
    f"{_STANDARD}str": str,
    f"{_STANDARD}timestamp": str,
    f"{_STANDARD}seq": list,
    f"{_STANDARD}map": dict,
}
_KEY_WITH_NO_BREAK_SPACE = re.compile(r"^[ -]*\w[\w.-]*:\u00a0", re.MULTILINE)
_NULLS = ("", "~", "null", "Null", "NULL")


class _TagComposer(Composer):
    """A composer that records the tags in the text. A node does not show that it had a bare !."""

    def __init__(self, loader: Any = None) -> None:
        super().__init__(loader)
        self.written_tags: dict[Node, str] = {}

    def compose_node(self, parent: Any, index: Any) -> Any:
        """Compose the next node, and record its tag if it has one."""
        tag = getattr(self.parser.peek_event(), "tag", None)
        node = super().compose_node(parent, index)
        if tag is not None:
            self.written_tags[node] = str(tag)
        return node


class FullYamlParser:
    """A YAML parser that records lines. Raises ConfigError if there is nothing to validate."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._yaml = YAML(typ="safe", pure=True)
        self._yaml.Composer = _TagComposer
        self._tags: dict[Node, str] = self._yaml.composer.written_tags
        self._marks: dict[Path_, SourcePosition] = {}
        self._problems: list[ConfigProblem] = []
        self._open: set[int] = set()

    def compose(self, text: str) -> ParsedYaml:
        """Parse a YAML mapping into plain values, their positions, and problems with keys."""
        root = self._nodes(text)
        if root is None:
            raise self._error("is empty")
        if not isinstance(root, MappingNode):
            line = root.start_mark.line + 1
            raise self._error("must be a mapping of keys to values", line)
        if self._count(root, {}) > VALUES_MAX:
            raise self._error(f"has more than {VALUES_MAX} values, with its aliases")
        value = self._value(root, (), root.start_mark.line + 1)
        return ParsedYaml(value, self._marks, self._problems)

    def _error(self, message: str, line: int | None = None) -> ConfigError:
        """Build a ConfigError about the file as a whole."""
        return ConfigError(self._file, [ConfigProblem("", message, line)])

    def _nodes(self, text: str) -> Node | None:
        """Compose the text into a YAML node tree, turning syntax errors into ConfigError."""
        try:
            node: Node | None = self._yaml.compose(text)
        except MarkedYAMLError as error:
            mark = error.problem_mark or error.context_mark
            line = None if mark is None else mark.line + 1
            words = " ".join(part for part in (error.problem, error.context) if part)
            # Such a key runs on into the next lines, so the parser fails later.
            if found := _KEY_WITH_NO_BREAK_SPACE.search(text, 0, mark.index + 2 if mark else 0):
                line = text.count("\n", 0, found.start()) + 1
            words += _whitespace_hint(text, line) or _negation_hint(text, line)
            raise self._error(f"is not valid YAML: {words}", line) from None
        except ReaderError as error:
            line = text.count("\n", 0, error.position) + 1
            message = f"has a character that YAML does not allow (U+{_code(error.character):04X})"
            raise self._error(message, line) from None
        except (YAMLError, ValueError) as error:
            raise self._error(f"is not valid YAML: {error}") from None
        except RecursionError:
            raise self._error("is nested too deeply") from None
        return node

    def _count(self, node: Node, known: dict[int, int]) -> int:
        """Count the values under a node with aliases expanded. Cycles are detected later."""
        if isinstance(node, ScalarNode):
            return 1
        if id(node) not in known:
            known[id(node)] = 1
            pairs = isinstance(node, MappingNode)
            inner = [pair[1] for pair in node.value] if pairs else node.value
            known[id(node)] += sum(self._count(item, known) for item in inner)
        return known[id(node)]

    def _value(self, node: Node, path: Path_, line: int) -> Any:
        """Convert a YAML node to plain Python, recording the line of every value."""
        if len(path) > DEPTH_MAX:
            raise self._error(f"is nested deeper than {DEPTH_MAX} levels", line)
        if isinstance(node, ScalarNode):
            scalar = self._scalar(node, path, line)
            self._check_tag(node, scalar, path)
            return scalar
        self._marks[path] = SourcePosition(line)
        if id(node) in self._open:
            raise self._error("has a recursive alias", line)
        self._open.add(id(node))
        if isinstance(node, SequenceNode):
            value: Any = [
                self._value(item, (*path, index), item.start_mark.line + 1)
                for index, item in enumerate(node.value)
            ]
        else:
            value = self._mapping(node, path)
        self._open.discard(id(node))
        self._check_tag(node, value, path)
        return value

    def _check_tag(self, node: Node, value: object, path: Path_) -> None:
        """Note a problem if the conversion of a node to `value` has ignored its tag or text."""
        tag = self._tags.pop(node, None)
        if tag is None:
            return
        hint = None
        if tag not in _TAG_TYPES:
            # The tag is not quoted, because it may be a password that begins with the mark.
            message = "begins with `!`, which YAML reads as a tag"
            hint = f"{NEGATION_HINT}; a comment or password that begins with `!` needs quotes"
        elif type(value) is not _TAG_TYPES[tag] or (value is None and node.value not in _NULLS):
            message = f"does not fit its tag !!{tag.removeprefix(_STANDARD)}"
        else:
            return
        dotted = ".".join(str(part) for part in path)
        self._problems.append(IgnoredInput(dotted, message, node.start_mark.line + 1, hint=hint))

    def _mapping(self, node: Node, path: Path_) -> dict[str, Any]:
        """Convert a mapping node to a dict, noting duplicate and non-scalar keys as problems."""
        mapping: dict[str, Any] = {}
        for key_node, value_node in node.value:
            line = key_node.start_mark.line + 1
            if not isinstance(key_node, ScalarNode):
                self._problem(path, "a key must be a plain word", line)
                continue
            key = str(key_node.value)
            self._check_tag(key_node, key, (*path, key))
            if key in mapping:
                first = self._marks[(*path, key)].line
                self._problem((*path, key), f"is given twice; first in line {first}", line)
                continue
            mapping[key] = self._value(value_node, (*path, key), line)
        return mapping

    def _scalar(self, node: ScalarNode, path: Path_, line: int) -> Any:
        """Convert a scalar node to None, bool, int, float or str, and record its position."""
        text = str(node.value)
        quoted = node.style in ("'", '"')
        self._marks[path] = SourcePosition(line, f'"{text}"' if quoted else text)
        construct = self._yaml.constructor
        try:
            match str(node.tag).removeprefix(_STANDARD):
                case "null":
                    return None
                case "bool":
                    return bool(construct.construct_yaml_bool(node))
                case "int":
                    return int(construct.construct_yaml_int(node))
                case "float":
                    return float(construct.construct_yaml_float(node))
        except (ValueError, LookupError, OverflowError):
            pass  # The text does not fit its tag, so the model validates it as text.
        return text

    def _problem(self, path: Path_, message: str, line: int) -> None:
        """Record a problem at `path`, and let parsing continue."""
        dotted = ".".join(str(part) for part in path)
        self._problems.append(ConfigProblem(dotted, message, line))


def _whitespace_hint(text: str, line: int | None) -> str:
    """Return a hint if the faulty line, or the one before, has a tab or a no-break space."""
    nearby_text = "" if line is None else "".join(text.split("\n", line)[max(0, line - 2) : line])
    if "\u00a0" in nearby_text:
        return "; there is a no-break space: write a plain one"
    return "; there is a tab: indent with spaces" if "\t" in nearby_text else ""


def _negation_hint(text: str, line: int | None) -> str:
    """Return a hint if the faulty line has an exclamation mark at the start of a word."""
    line_text = "" if line is None else "".join(text.split("\n", line)[line - 1 : line])
    return f"; {NEGATION_HINT}" if re.search(r"(?:^|[\s\[{,])!(?!!)", line_text) else ""


def _code(character: str | int) -> int:
    """Return the code point of a character, which may already be a number."""
    return character if isinstance(character, int) else ord(character)
