"""Compare two revisions without showing their secrets. Pure.

The comparison is between parsed settings, because the text can hold a secret where no key marks
it, such as in a comment (ADR 0030).
"""

from __future__ import annotations

from collections.abc import Iterator
from difflib import unified_diff
from itertools import islice
from typing import NamedTuple

from hafw.base.ipc.untrusted import one_line
from hafw.config.document import parse_installed
from hafw.node.web.model import FileDifference
from hafw.node.web.redaction import Redactor, without_nft_comments
from hafw.policy.schema.list_files import read_list
from hafw.policy.sources import is_pattern

LINES_MAX = 2000
"""The most lines in the differences of all files together."""
INLINE_ITEMS_MAX = 8
SUMMARY_LINES_MAX = 4
SUMMARY_LINE_CHARS_MAX = 100
SUMMARY_INPUT_CHARS_MAX = 100_000
"""A history summarizes many revisions, so above this size it only names the changed files."""


class RevisionTexts(NamedTuple):
    """The text of a revision's cluster.yaml, and the unpacked files of its policy."""

    cluster: str
    policy: dict[str, str]


class _File(NamedTuple):
    """A file's text, and which of "yaml", "list", "code" and "nft" it is."""

    kind: str
    text: str


def compare_revisions(old: RevisionTexts, new: RevisionTexts) -> list[FileDifference]:
    """Return the differences of each file whose text has changed. Raises ConfigError."""
    redactor = Redactor()
    old_files = _files(old)
    new_files = _files(new)
    room = LINES_MAX
    differences: list[FileDifference] = []
    for name in new_files | old_files:
        if old_files.get(name) == new_files.get(name):
            continue
        before = _lines(old_files.get(name), redactor)
        after = _lines(new_files.get(name), redactor)
        if (new_files.get(name) or old_files[name]).kind == "list":
            changes = _set_difference(before, after)
        else:
            changes = _line_difference(before, after)
        lines = list(islice(changes, room + 1))
        differences.append({"file": name, "lines": lines[:room], "truncated": len(lines) > room})
        room = max(0, room - len(lines))
    return differences


def summarize_revision(old: RevisionTexts, new: RevisionTexts) -> list[str]:
    """Return the first few settings that were removed (-) or added (+). Raises ConfigError."""
    before = _texts(old)
    after = _texts(new)
    changed = [name for name in after | before if before.get(name) != after.get(name)]
    parsed = {"policy.yaml", *changed}
    size = max(sum(len(texts.get(name, "")) for name in parsed) for texts in (before, after))
    lines = changed if size > SUMMARY_INPUT_CHARS_MAX else list(_changed_settings(old, new))
    shown = []
    for line in lines[:SUMMARY_LINES_MAX]:
        ending = "..." if len(line) > SUMMARY_LINE_CHARS_MAX else ""
        shown.append(one_line(line, SUMMARY_LINE_CHARS_MAX) + ending)
    return [*shown, "and more"] if len(lines) > len(shown) else shown


def _texts(revision: RevisionTexts) -> dict[str, str]:
    """Return a revision's texts by name, without parsing any."""
    (_, policy), *others = revision.policy.items()
    return {**dict(others), "cluster.yaml": revision.cluster, "policy.yaml": policy}


def _changed_settings(old: RevisionTexts, new: RevisionTexts) -> Iterator[str]:
    """Yield the differences without their context. Only the two main files go unnamed."""
    for difference in compare_revisions(old, new):
        name = difference["file"]
        prefix = "" if name in ("cluster.yaml", "policy.yaml") else f"{name}: "
        yield from (prefix + line for line in difference["lines"] if line[0] in "+-")


def _files(revision: RevisionTexts) -> dict[str, _File]:
    """Return a revision's files by name. The policy is policy.yaml, whatever it was applied as."""
    (main, policy_text), *others = revision.policy.items()
    files = {
        "cluster.yaml": _File("yaml", revision.cluster),
        "policy.yaml": _File("yaml", policy_text),
    }
    policy = parse_installed(main, policy_text).value if others else {}
    kinds = {}
    for section, kind in (("addresses", "list"), ("classifiers", "code")):
        for settings in (policy.get(section) or {}).values():
            if isinstance(settings, dict):
                kinds[settings.get("file")] = kind
    for name, text in others:
        if name in kinds or not is_pattern(name):
            files[f"./{name}" if name in files else name] = _File(kinds.get(name, "nft"), text)
    return files


def _lines(file: _File | None, redactor: Redactor) -> list[str]:
    """Return what may be shown of a file."""
    if file is None:
        return []
    if file.kind == "yaml":
        return list(_settings((), parse_installed("the revision", file.text).value, redactor))
    if file.kind == "list":
        return list(read_list(file.text).addresses.texts())
    if file.kind == "code":
        return [redactor.hidden(file.text)]
    lines = without_nft_comments(file.text).splitlines()
    return [line.rstrip().expandtabs(2) for line in lines if line.strip()]


def _settings(path: tuple[str, ...], value: object, redactor: Redactor) -> Iterator[str]:
    """Yield a line for each setting. Items have no index, so that a new rule is one new line."""
    if isinstance(value, dict) and (value or not path):
        for key, item in value.items():
            yield from _settings((*path, str(key)), item, redactor)
    elif isinstance(value, list) and (
        len(value) > INLINE_ITEMS_MAX or any(isinstance(item, dict) for item in value)
    ):
        for item in value:
            yield f"{'.'.join(path)}[]: {redactor.format(path[-1], item)}"
    else:
        yield f"{'.'.join(path)}: {redactor.format(path[-1], value)}"


def _line_difference(before: list[str], after: list[str]) -> Iterator[str]:
    """Yield a unified diff without headers and line numbers, which would not be the file's."""
    for line in islice(unified_diff(before, after, n=2, lineterm=""), 3, None):
        yield "@@" if line.startswith("@@") else line


def _set_difference(before: list[str], after: list[str]) -> Iterator[str]:
    """Yield the removed and added entries of a list, which can be too long for difflib."""
    common = set(before) & set(after)
    yield from (f"-{entry}" for entry in before if entry not in common)
    yield from (f"+{entry}" for entry in after if entry not in common)
