"""Map the rules in the kernel back to the file and line where they were written. Pure.

A rule compiled from policy.yaml has its key path as its comment. A rule from an nft file has no
such label, but the n-th rule of a chain is the n-th that the text adds to that chain.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from hafw.base.human import first_few
from hafw.config.document import Document
from hafw.kernel.nft.tables import FAMILIES, FILE_TABLE_PREFIX
from hafw.policy.schema.nft_text import Line, NftText

Chain = tuple[str, str, str]
"""A chain's family, table name as written in the nft file, and name."""

_TABLE = rf"(?:({'|'.join(FAMILIES.values())}) )?(\S+)"
_MAKE = r"(?:add |create )?"
_NO_RULE = re.compile(r"(?:type|policy|comment|flags|devices?|(?:re|un)?define)\b")
_LISTED = re.compile(r'(\t\t+)(.*?)(?: comment "(.*)")? # handle (\d+)')
_PATH = re.compile(r"[a-z_]+(?:\.[\w-]+)*(?=:|$)")


class RuleLocation(NamedTuple):
    """A kernel rule as nft lists it, and where it was written.

    `key` is its path in policy.yaml and `text` its source text. hafw's built-in rules have no
    `file`.
    """

    rule: str
    comment: str = ""
    key: str | None = None
    file: str | None = None
    line: int | None = None
    text: str | None = None

    @property
    def name(self) -> str:
        """The location for display: the policy key, if any, with file and line."""
        where = ":".join(str(part) for part in (self.file, self.line) if part)
        return f"{self.key} ({where})" if self.key else where


class RuleLocations:
    """An index from the rule handles in an nft listing to their origin in policy.yaml or nft
    files.
    """

    def __init__(self, listing: str, document: Document, files: NftText) -> None:
        self._document = document
        self._declarations: dict[Chain, Line] = {}
        self._written: dict[Chain, list[Line]] = defaultdict(list)
        self._read(files)
        self._counts: dict[Chain, int] = {}
        self._listed: dict[tuple[str, str, int], tuple[Chain, int, RuleLocation]] = {}
        chain = ("", "", "")
        for line in listing.split("\n"):  # A comment may have other line separators.
            if found := _LISTED.fullmatch(line):
                position = self._counts.get(chain, 0)
                comment = found[3] or ""
                self._listed[*chain[:2], int(found[4])] = (
                    chain,
                    position,
                    RuleLocation(found[2], comment),
                )
                # Deeper lines are in an anonymous chain, and share the location of its rule.
                self._counts[chain] = position + (len(found[1]) == 2 and comment != "hafw")
            elif line.startswith("table "):
                chain = (line.split()[1], line.split()[2].removeprefix(FILE_TABLE_PREFIX), "")
            elif line.startswith("\tchain "):
                chain = (*chain[:2], line.split()[1])

    def of_rule(self, family: str, table: str, handle: int) -> RuleLocation:
        """Return the origin of the kernel rule with this handle."""
        if (family, table, handle) not in self._listed:
            return RuleLocation(f"handle {handle}")
        chain, position, place = self._listed[family, table, handle]
        if place.comment == "hafw":
            return place
        if lines := self._written.get(chain):
            if len(lines) != self._counts[chain]:  # Rules were inserted or deleted by handle.
                return place._replace(file=lines[0].file, text=place.rule)
            return _at(place, lines[position])
        key = _PATH.match(place.comment)
        if key is None or key[0].split(".")[0] not in self._document.value:
            return place
        path = tuple(int(part) if part.isdecimal() else part for part in key[0].split("."))
        mark = self._document.mark(path)
        text = _in_one_line(self._document.value, path)
        return place._replace(
            key=key[0], file=self._document.file, line=mark.line if mark else None, text=text
        )

    def of_nft_files(self) -> Iterator[tuple[Chain, RuleLocation]]:
        """Yield the chain and the origin of each listed rule that comes from an nft file."""
        for handle, (chain, _, _) in self._listed.items():
            if self._written.get(chain) and (place := self.of_rule(*handle)).file:
                yield chain, place

    def of_policy(self, chain: Chain, verdict: str) -> RuleLocation:
        """Return the location of the declaration that sets a chain's policy."""
        place = RuleLocation(f"policy {verdict}")
        return _at(place, self._declarations[chain]) if chain in self._declarations else place

    def _read(self, files: NftText) -> None:
        """Index the lines of the nft files by the chain that they declare or add a rule to."""
        for blocks, words, line in _statements(files):
            if found := re.fullmatch(rf"{_MAKE}(?:table|chain) {_TABLE} (?:chain )?(\S+)", blocks):
                chain = (found[1] or "ip", found[2], found[3])
                if not _NO_RULE.match(words):
                    self._written[chain].append(line)
                elif words.startswith(("type", "policy")):
                    self._declarations[chain] = line
            elif found := re.match(rf"(add |insert )?rule {_TABLE} (\S+) (\S+)", words):
                lines = self._written[found[2] or "ip", found[3], found[4]]
                if found[5] not in ("index", "position", "handle"):
                    lines.insert(0 if found[1] == "insert " else len(lines), line)


def _statements(files: NftText) -> Iterator[tuple[str, str, Line]]:
    """Yield each statement of the nft files as (enclosing table and chain, text, first line)."""
    blocks: list[str] = []
    words: list[str] = []
    depth = 0
    first = Line("", 0, "")
    for line in files.lines:
        for word in re.findall(r"\\\s*\n|[{};\n]|[^\s{};\\]+", line.code + "\n"):
            if word == "{" and not depth and re.match(f"{_MAKE}(table|chain) ", " ".join(words)):
                blocks = [*blocks, " ".join(words)]
                words = []
            elif word in ("}", ";", "\n") and not depth:
                if words and (not blocks or "chain" in blocks[-1].split()[:2]):
                    yield " ".join(blocks), " ".join(words), first
                blocks = blocks[:-1] if word == "}" else blocks
                words = []
            elif not word.startswith("\\"):
                first = first if words else line
                depth += (word == "{") - (word == "}")
                words.append(word)


def _at(place: RuleLocation, line: Line) -> RuleLocation:
    """Return a copy of a rule's location that points at a line of an nft file."""
    return place._replace(file=line.file, line=line.number, text=line.text.strip())


def _in_one_line(value: object, path: tuple[str | int, ...] = ()) -> str:
    """Format the value at a path of policy.yaml as one line of YAML flow style."""
    if isinstance(value, dict):
        if path and path[0] in value:
            return _in_one_line(value[path[0]], path[1:])
        return f"{{{', '.join(f'{key}: {_in_one_line(child)}' for key, child in value.items())}}}"
    if isinstance(value, list):
        if path and isinstance(path[0], int):
            return _in_one_line(value[path[0]], path[1:])
        return f"[{first_few([_in_one_line(child) for child in value], 12)}]"
    return str(value).lower() if isinstance(value, bool) else str(value)
