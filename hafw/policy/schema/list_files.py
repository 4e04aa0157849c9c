"""Parse address lists as block list feeds publish them and spreadsheets save them. Pure.

This serves the list files of policy.yaml and `hafwctl set --from`. A line has one address,
network, range or MAC in its first column; further columns and comments are ignored. No address is
lost silently: a line is reported if its rest may be a second address, a mask or a prefix length.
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

_PLAIN = re.compile(r"[0-9a-fA-F.:/]+")
_FIRST_COLUMN = re.compile(
    r"""["']?([^\s,;|"'-]++(?:\s*+-\s*+(?=[0-9a-fA-F]*+[.:])[^\s,;|"']++|-[^\s,;|"']*+)?)["']?"""
)
_ADDRESS = r"\d{1,3}(?:\.\d{1,3}){3}(?!\.?[a-zA-Z])|[0-9a-fA-F:]{0,39}::|(?:[0-9a-fA-F]{1,4}:){7}"
_SECOND_ADDRESS = re.compile(rf"""(?<![\w.])(?:{_ADDRESS})|^[\s,|"']*+[/\u2013-]\s*+\d+\b(?!-)""")
_AFTER_SEMICOLON = re.compile(rf""";[\s,|"']*+(?:{_ADDRESS}|/\d)""")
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
    """Lines with another address after a semicolon, of which only the first address was read.
    A semicolon also begins a comment, so a stored policy may have such lines and must load."""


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
    read = ListFile()
    for number, line in enumerate(lines, 1):
        is_plain = _PLAIN.fullmatch(line)
        content = line if is_plain else _without_comment(line)
        if not content:
            continue
        if may_have_header and not any(ranges.values()) and _is_header(content):
            continue
        try:
            entry = content if is_plain else _entry_of(content)
            if entry is not None:
                family, ends = parse_member(entry)
                ranges[family].append(ends)
        except ValueError as error:
            read.problems.append(BadLine(number, _shown(content), str(error)))
            if len(read.problems) == PROBLEMS_MAX:
                break
        else:
            is_doubtful = not is_plain and content[0] != "{" and _AFTER_SEMICOLON.search(content)
            if is_doubtful and len(read.doubts) < PROBLEMS_MAX:
                why = f"has another address, a mask or a length after `;`; {_ONE_A_LINE}"
                read.doubts.append(BadLine(number, _shown(content), why))
    read.addresses = from_ranges(ranges)
    return read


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
