"""Parse address lists as block list feeds publish them and spreadsheets save them. Pure.

This serves the list files of policy.yaml and `hafwctl set --from`. A line has one address,
network, range or MAC in its first column; further columns and comments are ignored. No address is
lost silently: a line is reported if its rest may be a second address, a MAC, a mask or a prefix
length.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from hafw.policy.schema.addresses import (
    MAC,
    PROBLEMS_MAX,
    AddressList,
    Range,
    from_ranges,
    parse_member,
    parse_range,
)

SHOWN_LENGTH_MAX = 80
"""Maximum number of characters of a bad line that a message quotes."""

_BITS = {4: 32, 6: 128}
_PLAIN = re.compile(r"[0-9a-fA-F.:/]+")
_FIRST_COLUMN = re.compile(
    r"""["']?([^\s,;|"'-]++(?:\s*+-\s*+(?=[0-9a-fA-F]*+[.:])[^\s,;|"']++|-[^\s,;|"']*+)?)["']?"""
)
_ADDRESS = r"\d{1,3}(?:\.\d{1,3}){3}(?!\.?[a-zA-Z])|[0-9a-fA-F:]{0,39}::|(?:[0-9a-fA-F]{1,4}:){7}"
_SECOND_ADDRESS = re.compile(rf"""(?<![\w.])(?:{_ADDRESS})|^[\s,|"']*+[/\u2013-]\s*+\d+\b(?!-)""")
_AFTER_SEMICOLON = re.compile(rf""";[\s,|"']*+(?:{_ADDRESS}|/\d)""")
_MAC = (
    r"(?i:[0-9a-f]{1,2}(?::[0-9a-f]{1,2}){5}|[0-9a-f]{1,2}(?:-[0-9a-f]{1,2}){5}"
    r"|[0-9a-f]{4}(?:[.-][0-9a-f]{4}){2}|[0-9a-f]{6}-[0-9a-f]{6})(?![\w:-]|\.\w)"
)
_LATER_MAC = re.compile(rf"(?<![\w.:-]){_MAC}")
_MAC_AFTER_SEMICOLON = re.compile(rf""";[\s,|"']*+{_MAC}""")
_SEPARATOR = re.compile(r"[\t,;|]")
_NUMBER_COLUMN = re.compile(r"""[\s,;|"']++(\d{1,3})(?![^\s,;|"'])""")
_LENGTH_HEADING = re.compile(
    r"(?i)(?:(?:sub)?net[ _-]?)?(?:cidr|mask|bits|len(?:gth)?|prefix|pfx|subnet)"
    r"(?:[ _-]?(?:len(?:gth)?|bits))?"
)
_HEADER = re.compile(
    r"""(?i)sep=.$|["']?(?:(?:src|source|dst)[ _]?)?"""
    r"""(?:ip(?:v[46])?(?:[ _-]?ad+ress?e?)?|address|cidr|net(?:work|block)?|prefix"""
    r"""|start|host|mac(?:[ _-]?address)?)"""
    r"""["']?(?:$| *[\t,;|]|\s+End\b)"""
)
_DSHIELD = re.compile(r"([\d.]+)\t([\d.]+)\t(\d{1,2})(?:\t|$)")
_BYTE_ORDER_MARKS = ("\ufeff", "\xef\xbb\xbf")
"""Concatenated files have them in the middle. Stored lists may have them read as Latin-1."""
_ONE_A_LINE = "write one entry a line, a range as FIRST-LAST and a network as ADDRESS/LENGTH"


class BadLine(NamedTuple):
    """A line of a list file that could not be fully read, with the reason."""

    number: int
    text: str
    """The line, shortened and without control characters."""
    why: str


@dataclass(slots=True)
class ListFile:
    """The result of parsing a list: its addresses, and up to `PROBLEMS_MAX` bad lines of each
    kind.
    """

    addresses: AddressList = field(default_factory=AddressList)
    problems: list[BadLine] = field(default_factory=list)
    """Lines that cannot be read."""
    doubts: list[BadLine] = field(default_factory=list)
    """Lines that may mean more than was read. They are refused like the others, except in the
    policy in force: earlier releases have accepted them, and a stored policy must load."""
    entries: dict[int, list[Range]] = field(default_factory=dict)
    """The entries of each family as they were written, before those that overlap are joined."""


class _JsonLine(msgspec.Struct):
    """A line of Spamhaus's DROP lists."""

    cidr: str | None = None
    type: str = ""


def read_list(text: str) -> ListFile:
    """Parse the text of an address list file.

    Only CR and LF end a line; `splitlines` would also end a comment at U+0085.
    """
    lines = text.replace("\r\n", "\n").replace("\r", "\n").rstrip("\x1a").split("\n")
    return read_entries(lines, may_have_header=True)


def read_entries(lines: Iterable[str], *, may_have_header: bool = False) -> ListFile:
    """Parse lines of a list file, or entries from the command line, into addresses and bad
    lines.
    """
    ranges: dict[int, list[Range]] = {4: [], 6: [], MAC: []}
    read = ListFile(entries=ranges)
    columns = _LaterColumns()
    for number, line in enumerate(lines, 1):
        is_plain = _PLAIN.fullmatch(line)
        content = line if is_plain else _without_comment(line)
        if not content:
            columns.note_skipped(number, line)
            continue
        if may_have_header and not any(ranges.values()) and _is_header(content):
            columns.note_header(number, content)
            continue
        try:
            entry = content if is_plain else _entry_of(content)
            if entry is None:
                continue
            family, ends = parse_member(entry)
        except ValueError as error:
            read.problems.append(BadLine(number, _shown(content), str(error)))
            if len(read.problems) == PROBLEMS_MAX:
                break
        else:
            ranges[family].append(ends)
            if not is_plain and content[0] != "{":
                columns.note_entry(number, content, family, ends)
    read.addresses = from_ranges(ranges)
    read.doubts = columns.doubts()
    return read


class _LaterColumns:
    """The search for entries and prefix lengths in the parts of a list's lines that are not read.

    A number after an address is usually a count. It is taken for a length if its heading says so,
    or if there is no heading and every such address is a network of that length.
    """

    def __init__(self) -> None:
        self._doubts: list[BadLine] = []
        self._headings: list[str] = []
        self._has_semicolons = False
        self._lengths: list[BadLine] = []
        self._has_counts = False

    def doubts(self) -> list[BadLine]:
        """Return the first lines that may mean more than was read."""
        lengths = [] if self._has_counts else self._lengths
        return sorted([*self._doubts, *lengths])[:PROBLEMS_MAX]

    def note_header(self, number: int, line: str) -> None:
        """Note a row of headings."""
        self._has_semicolons = ";" in line
        if not line.lower().startswith("sep="):
            self._headings = _cells(line)
        if _LATER_MAC.search(line):
            _add_doubt(self._doubts, number, line, "has a MAC in a later column")

    def note_skipped(self, number: int, line: str) -> None:
        """Note a line that looks like a comment. It may be a row whose first cell is empty."""
        if self._has_semicolons and _has_entry_after_semicolon(line.partition("#")[0]):
            _add_doubt(self._doubts, number, line, "has an entry, but not in its first column")

    def note_entry(self, number: int, line: str, family: int, ends: Range) -> None:
        """Note a line whose first column is an entry."""
        first = _FIRST_COLUMN.match(line)
        rest = line[first.end() :] if first else ""
        is_address = family != MAC and ends[0] == ends[1]
        if _has_entry_after_semicolon(rest):
            why = "has another address, a MAC, a mask or a length after `;`"
            _add_doubt(self._doubts, number, line, why)
        elif _LATER_MAC.search(rest.partition(";")[0]):
            _add_doubt(self._doubts, number, line, "has a MAC in a later column")
        elif is_address and self._headings:
            for heading, cell in zip(self._headings[1:], _cells(line)[1:], strict=False):
                is_length = _LENGTH_HEADING.fullmatch(heading) and cell.isdecimal()
                if is_length and cell != str(_BITS[family]):
                    _add_doubt(self._doubts, number, line, "has its length in a later column")
        elif is_address and not self._has_counts and (column := _NUMBER_COLUMN.match(rest)):
            host_bits = _BITS[family] - int(column[1])
            if host_bits < 0 or ends[0] % (1 << host_bits):
                self._has_counts = True
            elif host_bits:
                _add_doubt(self._lengths, number, line, "seems to have a length in a later column")


def _add_doubt(doubts: list[BadLine], number: int, line: str, why: str) -> None:
    """Append a line to a list that is not yet full."""
    if len(doubts) < PROBLEMS_MAX:
        doubts.append(BadLine(number, _shown(line), f"{why}; {_ONE_A_LINE}"))


def _has_entry_after_semicolon(text: str) -> bool:
    """Return True if what follows a semicolon is no comment in prose, but a column."""
    return bool(_AFTER_SEMICOLON.search(text) or _MAC_AFTER_SEMICOLON.search(text))


def _cells(line: str) -> list[str]:
    """Split a row into its cells, without their quotes."""
    cells = _SEPARATOR.split(line) if _SEPARATOR.search(line) else line.split()
    return [cell.strip("\"' ") for cell in cells]


def _without_comment(line: str) -> str:
    """Return a line without byte order mark, comment and surrounding space; "" if nothing is
    left.
    """
    for mark in _BYTE_ORDER_MARKS:
        line = line.removeprefix(mark)
    line = line.replace("\N{REPLACEMENT CHARACTER}", " ").strip()  # Latin-1's no-break space.
    if line.startswith("{"):
        return line
    line = line.partition("#")[0].rstrip()
    if line.startswith(";"):
        return ""
    return line if line.strip(",;\"' \t") else ""  # A spreadsheet's empty row has separators.


def _is_header(line: str) -> bool:
    """Return True if a line is a row of column headings, as in a CSV file."""
    return bool(_HEADER.match(line)) and not _SECOND_ADDRESS.search(line)


def _entry_of(line: str) -> str | None:
    """Return the address, network or range in a line, or None for metadata. Raises ValueError."""
    if line[0] == "{":
        return _json_entry(line)
    if block := _DSHIELD.match(line):
        with suppress(ValueError):
            network = f"{block[1]}/{block[3]}"
            if parse_range(network) == parse_range(f"{block[1]}-{block[2]}"):
                return network
    first = _FIRST_COLUMN.match(line)
    if first is None:
        return line
    rest = line[first.end() :].partition(";")[0]
    if rest:
        parse_member(first[1])  # An invalid first column is the more useful error.
        if _SECOND_ADDRESS.search(rest):
            raise ValueError(f"has a second address, a mask or a length; {_ONE_A_LINE}")
        if first[1] in ("0.0.0.0", "127.0.0.1", "::", "::1") and re.match(r"\s+[a-zA-Z]", rest):
            raise ValueError("is a line of a hosts file; a list takes addresses, not names")
    return first[1]


def _json_entry(line: str) -> str | None:
    """Return the `cidr` of a Spamhaus JSON line, or None for metadata. Raises ValueError."""
    with suppress(ValueError, RecursionError):
        found = msgspec.json.decode(line, type=_JsonLine)
        if found.cidr is not None or found.type == "metadata":
            return found.cidr
    raise ValueError('a line of JSON must be one object with the key "cidr"')


def _shown(line: str) -> str:
    """Return a line shortened and without control characters, for quoting in a message."""
    start = line[:SHOWN_LENGTH_MAX].replace("\t", " ")
    shown = "".join(c if c.isprintable() else "?" for c in start)
    return f"{shown}..." if len(line) > SHOWN_LENGTH_MAX else shown
