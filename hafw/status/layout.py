"""Lay out paragraphs and tables as text, wrapping only between words. Pure."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Sequence

GAP = "  "
_UNIT = re.compile(r"(?<=\d) (?=(us|ms|s|min|h|d)\b)")
_GLUE = "\0"
"""Replaces the space between a number and its unit, so that no line breaks there."""


def paragraph(text: str, width: int, *, first: str = "", rest: str = "") -> list[str]:
    """Wrap a text into lines, indented by `first` and then by `rest`. Words are never split."""
    lines = textwrap.wrap(
        _UNIT.sub(_GLUE, text), max(width, len(rest) + 1), initial_indent=first,
        subsequent_indent=rest, break_long_words=False, break_on_hyphens=False,
    )  # fmt: skip
    return [line.replace(_GLUE, " ") for line in lines] or [first.rstrip()]


def table(
    heads: Sequence[str], rows: Sequence[Sequence[str]], *, align_numbers: bool = True
) -> list[str]:
    """Lay out a table without wrapping. With `align_numbers`, numbers are right-aligned."""
    padded = []
    for column in zip(heads, *rows, strict=True):
        size = max(map(len, column))
        is_numeric = align_numbers and all(map(_is_number, column[1:]))
        padded.append([cell.rjust(size) if is_numeric else cell.ljust(size) for cell in column])
    return [GAP.join(line).rstrip() for line in zip(*padded, strict=True)]


def columns(
    heads: Sequence[str],
    rows: Sequence[Sequence[str]],
    width: int,
    *,
    drop: Sequence[str] = (),
    paint: Callable[[str], str] = str,
) -> list[str]:
    """Lay out a table in aligned columns that fit `width`.

    The widest columns are wrapped first. If that is not enough, the columns named in `drop` are
    left out one by one. `paint` is applied to each padded line of a cell.
    """
    kept = list(range(len(heads)))
    for name in ["", *drop]:
        kept = [index for index in kept if heads[index] != name]
        widths = _widths([[line[index] for index in kept] for line in [heads, *rows]], width)
        if _total(widths) <= width:
            break
    lines = []
    for row in [heads, *rows]:
        cells = [paragraph(row[index], size) for index, size in zip(kept, widths, strict=True)]
        for number in range(max(map(len, cells))):
            parts = [
                (cell[number] if number < len(cell) else "").ljust(size)
                for cell, size in zip(cells, widths, strict=True)
            ]
            parts[-1] = parts[-1].rstrip()
            lines.append(GAP.join(map(paint, parts)).rstrip())
    return lines


def fits(heads: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> bool:
    """Return True if `columns` can fit the table into `width` without dropping a column."""
    return _total(_widths([list(line) for line in [heads, *rows]], width)) <= width


def transposed(
    heads: Sequence[str],
    rows: Sequence[Sequence[str]],
    width: int,
    *,
    paint: Callable[[str], str] = str,
) -> list[str]:
    """Lay out a wide table with its headings down the left side, and a column for each row.

    As many rows stand side by side as fit into `width` unwrapped. The others follow in further
    blocks. The values of a row that is too wide even alone are wrapped.
    """
    label = max(map(len, heads), default=0)
    blocks: list[list[Sequence[str]]] = []
    used = width
    for row in rows:
        needs = len(GAP) + max(map(len, row))
        if used + needs > width:
            blocks.append([])
            used = label
        blocks[-1].append(row)
        used += needs
    lines = []
    for block in blocks:
        first, *rest = zip(heads, *block, strict=True)
        lines += ["", *columns(first, rest, width, paint=paint)]
    return lines[1:]


def _is_number(cell: str) -> bool:
    """Return True if a table cell is numeric."""
    return cell.lstrip("<-").replace(".", "", 1).removesuffix(" MB").isdigit() or cell == "-"


def _total(widths: list[int]) -> int:
    """Return the width of a table with these columns, gaps included."""
    return sum(widths) + len(GAP) * (len(widths) - 1)


def _widths(table: list[list[str]], width: int) -> list[int]:
    """Return column widths that fit `width` if possible, none narrower than its longest word."""
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    least = [
        max(len(word) for cell in column for word in [*_UNIT.sub(_GLUE, cell).split(), ""])
        for column in zip(*table, strict=True)
    ]
    while _total(widths) > width:
        room = [size - word for size, word in zip(widths, least, strict=True)]
        if not any(room):
            break
        widest = max(range(len(widths)), key=lambda index: (room[index] > 0, widths[index]))
        widths[widest] -= 1
    return widths
