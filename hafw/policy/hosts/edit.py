"""Change entries of hosts.yaml, and keep the comments and the layout of the rest. Pure.

A round trip through ruamel.yaml takes ten seconds per megabyte, so only the lines of the changed
entry make it. The whole text goes through ruamel.yaml only if its layout hides those lines.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from io import StringIO
from typing import Any, NamedTuple

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq
from ruamel.yaml.error import YAMLError
from ruamel.yaml.scalarstring import DoubleQuotedScalarString

from hafw.policy.hosts.document import has_settings

_PLAIN = re.compile(r"[a-z][a-z0-9-]*|[0-9]+(\.[0-9]+){3}(/[0-9]+)?")
"""Names and IPv4 addresses. Other text is quoted, because YAML 1.1 takes some MACs for numbers."""
_TAB_AFTER_KEY = re.compile(r"(?m)^( *[\w.-]+:) *\t[ \t]*")
"""YAML allows this, but ruamel.yaml does not."""
_WIDTH = 1 << 16


class EntryEdit(NamedTuple):
    """The new keys of one entry, or None to remove it. With `new_name`, it is renamed too."""

    section: str
    name: str
    value: dict[str, Any] | None
    new_name: str = ""


def edited(text: str, edits: Iterable[EntryEdit]) -> str:
    """Return a valid hosts.yaml with some entries added, changed or removed."""
    has_crlf = "\r\n" in text
    text = text.replace("\r\n", "\n")
    text = _TAB_AFTER_KEY.sub(r"\1 ", text) if "\t" in text else text
    if text and not text.endswith("\n"):
        text += "\n"
    for edit in edits:
        text = _with_edit(text, edit)
    return text.replace("\n", "\r\n") if has_crlf else text


def _with_edit(text: str, edit: EntryEdit) -> str:
    """Make one edit in a text whose lines end with a line feed."""
    if not has_settings(text):
        text += f"{edit.section}:\n"
    with suppress(YAMLError):
        if (spliced := _spliced(text, edit)) is not None:
            return spliced
    document = _yaml().load(text)
    if not document.get(edit.section):
        document[edit.section] = CommentedMap()
    _change(document[edit.section], edit)
    return _dumped(document)


def _spliced(text: str, edit: EntryEdit) -> str | None:
    """Replace only the lines of an entry; return None unless each entry has lines of its own."""
    settings = re.sub(r"#.*", "", text)
    if re.search(r"""(?m)^(?!---$)[^\sa-z]|^ *["'?]|[&*!\t]""", settings):
        return None  # JSON, quoted keys, anchors, tags and the like.
    heading = re.search(rf"(?m)^{edit.section} *:(.*)\n", text)
    if heading is None:
        return _spliced(f"{text}{edit.section}:\n", edit)
    if heading[1].partition("#")[0].strip():
        return None
    body = re.compile(r"(?:(?:[ #].*)?\n)*").match(text, heading.end())
    assert body is not None
    first = re.search(r"(?m)^( +)([^\s#])", body[0])
    if first and not first[2].isalpha():
        return None
    indent = first[1] if first else "  "
    lines = rf"(?m)^{indent}{re.escape(edit.name)} *:.*\n(?:(?: *(?:#.*)?\n)*{indent}[ \]}}].*\n)*"
    if entry := re.compile(lines).search(text, body.start(), body.end()):
        start, end = entry.span()
        entries = _yaml().load(re.sub(rf"(?m)^{indent}", "", entry[0]))
    else:
        indented = list(re.finditer(r"(?m)^ +\S.*\n", body[0]))
        start = end = body.start() + (indented[-1].end() if indented else 0)
        entries = CommentedMap()
    _change(entries, edit)
    new = re.sub(r"(?m)^(?=.)", indent, _dumped(entries)) if entries else ""
    return text[:start] + new + text[end:]


def _change(entries: CommentedMap, edit: EntryEdit) -> None:
    """Make an edit in a section, and leave alone the keys that keep their values."""
    if edit.value is None:
        entries.pop(edit.name, None)
        return
    if edit.name not in entries:
        entries[edit.name] = CommentedMap()
        entries[edit.name].fa.set_flow_style()
    entry = entries[edit.name]
    for key in entry.keys() - edit.value.keys():
        del entry[key]
    for key, value in edit.value.items():
        if entry.get(key) != value:
            entry[key] = _styled(value)
    if edit.new_name not in ("", edit.name):
        position = list(entries).index(edit.name)
        if comments := entries.ca.items.pop(edit.name, None):
            entries.ca.items[edit.new_name] = comments
        entries.insert(position, edit.new_name, entries.pop(edit.name))


def _styled(value: Any) -> Any:
    """Return a value in the style that `hafw.config.plain_yaml` reads quickly."""
    if isinstance(value, list):
        items = CommentedSeq(map(_styled, value))
        items.fa.set_flow_style()
        return items
    if isinstance(value, str) and not _PLAIN.fullmatch(value):
        return DoubleQuotedScalarString(value)
    return value


def _yaml() -> YAML:
    """Return a parser and emitter that keeps comments and quotes, and breaks no line."""
    yaml = YAML()
    yaml.preserve_quotes = True
    yaml.width = _WIDTH
    yaml.indent(mapping=2, sequence=4, offset=2)
    return yaml


def _dumped(value: CommentedMap) -> str:
    """Return the YAML text of a mapping."""
    stream = StringIO()
    _yaml().dump(value, stream)
    return stream.getvalue()
