"""Reading of a keepalived.conf with its includes, or of a conntrackd.conf, into lines. Shell.

Files are opened with the caller's permissions, and nothing else on the host is accessed. An
unreadable include is only reported, because keepalived also continues without it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from glob import iglob
from itertools import islice
from pathlib import Path
from typing import Literal

from hafw.base.errors import ConfigError, ConfigProblem
from hafw.config.text_file import read_text

BYTES_MAX = 4 << 20
"""The size limit for a file with all its includes, enough for about 10,000 instances."""
FILES_MAX = 1000
"""The most files that one file may include, and that one pattern may match."""
DEPTH_MAX = 16
BRACES_MAX = 8
"""The most alternations such as ``{a,b}`` in one include pattern."""

SourceKind = Literal["keepalived", "conntrackd"]

_INCLUDE = re.compile(r"\s*include[a-z]?\s+(.+)")
_BRACES = re.compile(r"\{([^{}]*)\}")
_LINE_END = re.compile(r"\r\n?")
_COMMENT = re.compile(r"\s[#!].*")
_KEEPALIVED_WORDS = re.compile(
    r"^[ \t]*(?:@\S+[ \t]+)?(?:include[a-z]?\s|(?:global_defs|vrrp_\w+|virtual_server(?:_group)?"
    r"|static_\w+|bfd_instance|garp_group|track_\w+|net_namespace\w*)\b|\$\w+=|~(?:SEQ|LST))",
    re.MULTILINE,
)
_CONNTRACKD_WORDS = re.compile(r"^[ \t]*(?:Sync|General|Stats|Helper)\s*\{", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class LeftOutStatement:
    """A report entry for a statement that was not carried over to cluster.yaml.

    `what` is the keyword, with the name that it declares. It never holds a value, which could be a
    secret. `instead` is the replacement in hafw, and is empty if none is needed.
    """

    file: str
    line: int
    what: str
    why: str
    instead: str = ""


@dataclass(frozen=True, slots=True)
class SourceLine:
    """One line of a configuration file, with its file name and line number."""

    file: str
    line: int
    text: str


@dataclass(slots=True)
class ConfigSource:
    """The lines of one configuration file from the command line, with its includes resolved."""

    file: str
    kind: SourceKind
    lines: list[SourceLine] = field(default_factory=list)
    left_out: list[LeftOutStatement] = field(default_factory=list)


def read_source(file: Path) -> ConfigSource:
    """Read a configuration file with its includes, and detect which of the two programs it is for.

    Raises ConfigError if it is unreadable, of neither kind, too large, or includes itself.
    """
    text = _read(file)
    if not text.strip():
        raise ConfigError(str(file), [ConfigProblem("", "is empty")])
    if _CONNTRACKD_WORDS.search(text):
        kind: SourceKind = "conntrackd"
    elif _KEEPALIVED_WORDS.search(text):
        kind = "keepalived"
    else:
        hint = "expected vrrp_instance blocks or a Sync block"
        message = "is neither a keepalived.conf nor a conntrackd.conf"
        raise ConfigError(str(file), [ConfigProblem("", message, hint=hint)])
    source = ConfigSource(str(file), kind)
    _IncludeReader(source).add_file(file, text, ())
    return source


def _read(file: Path) -> str:
    """Return the text of a configuration file with normalized line endings."""
    return _LINE_END.sub("\n", read_text(file, bytes_max=BYTES_MAX))


class _IncludeReader:
    """A reader that collects a file's lines and follows its includes, within size limits."""

    def __init__(self, source: ConfigSource) -> None:
        self._source = source
        self._characters = 0
        self._files = 0

    def add_file(self, file: Path, text: str, above: tuple[str, ...]) -> None:
        """Append a file's lines to the source, following its includes.

        `above` lists the files that include this one, outermost first.
        """
        self._characters += len(text)
        if self._characters > BYTES_MAX:
            limit = f"{BYTES_MAX >> 20} MiB"
            raise self._error(f"is larger than {limit} with its includes, which is the limit")
        chain = (*above, os.path.realpath(file))
        for number, line in enumerate(text.split("\n"), 1):
            found = _INCLUDE.match(line) if self._source.kind == "keepalived" else None
            if found is None:
                self._source.lines.append(SourceLine(str(file), number, line))
            else:
                self._include(file, number, found[1], chain)

    def _include(self, file: Path, line: int, words: str, chain: tuple[str, ...]) -> None:
        """Read every file that one include directive matches."""
        pattern = _COMMENT.sub("", words).strip().strip("\"'")
        if len(chain) > DEPTH_MAX:
            raise self._error(f"includes files more than {DEPTH_MAX} deep: {file}:{line}")
        found = 0
        for path in _matching_files(file.parent, pattern):
            found += 1
            self._files += 1
            if self._files > FILES_MAX:
                raise self._error(f"includes more than {FILES_MAX} files: {file}:{line}")
            real = os.path.realpath(path)
            if real in chain:
                cycle = " -> ".join((*chain[chain.index(real) :], real))
                raise self._error(f"includes itself: {cycle} ({file}:{line})")
            try:
                text = _read(path)
            except ConfigError as error:
                self._report_unreadable(file, line, pattern, error.problems[0].message)
                continue
            self.add_file(path, text, chain)
        if not found and not re.search(r"[*?\[]", pattern):
            self._report_unreadable(file, line, pattern, "no such file")

    def _report_unreadable(self, file: Path, line: int, pattern: str, why: str) -> None:
        """Report an include that could not be read."""
        instead = "its content is missing from cluster.yaml: import again where it is readable"
        row = LeftOutStatement(str(file), line, f"include {pattern}", why, instead)
        self._source.left_out.append(row)

    def _error(self, message: str) -> ConfigError:
        """Return a ConfigError for the top-level file."""
        return ConfigError(self._source.file, [ConfigProblem("", message)])


def _matching_files(folder: Path, pattern: str) -> list[Path]:
    """Return the files that an include pattern matches, sorted by name, without directories."""
    found: list[Path] = []
    choices = _expand_braces(pattern) if pattern.count("{") <= BRACES_MAX else iter([pattern])
    for choice in islice(choices, FILES_MAX):
        if "\0" in choice:
            continue
        whole = str(folder / choice)
        names = sorted(islice(iglob(whole), FILES_MAX + 1))
        found += [path for path in map(Path, names) if not os.path.isdir(path)]
    return found


def _expand_braces(pattern: str) -> Iterator[str]:
    """Expand ``{a,b}.conf`` to ``a.conf`` and ``b.conf``, innermost braces first."""
    braces = _BRACES.search(pattern)
    if braces is None:
        yield pattern
        return
    for word in braces[1].split(","):
        yield from _expand_braces(pattern[: braces.start()] + word + pattern[braces.end() :])
