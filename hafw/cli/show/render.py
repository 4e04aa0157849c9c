"""Render rows for people (``pretty``), for shells (``tsv``) and for programs (``json``).

All commands use this module. JSON has the rows unchanged. TSV has a header line and a line for
each row. ``pretty`` aligns the columns, and fits them to the terminal if there is one. None is
shown as ``-`` and True as ``yes``. Colour never carries information on its own.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import click

from hafw.cli.show.outcome import note_format, outcome
from hafw.status.layout import columns as columns_of
from hafw.status.layout import fits, table, transposed

FORMATS = ("pretty", "tsv", "json")


Row = Mapping[str, Any]
"""A row of any command's output: its values by column name."""

_BAD_WORDS = frozenset(("down", "silent", "gone", "failed", "missing", "unknown", "no", "NO"))
_GOOD_WORDS = frozenset(("up", "yes", "ACTIVE", "open", "in force"))


def format_option(function: Any) -> Any:
    """Add the options ``--format`` and ``--json`` to a command."""
    # They are eager, so that a wrong value of another option is reported as JSON too.
    noted: dict[str, Any] = {"is_eager": True, "callback": note_format}
    function = click.option(
        "--json", "fmt", flag_value="json", help="The same as --format json.", **noted
    )(function)
    return click.option(
        "--format",
        "fmt",
        type=click.Choice(FORMATS),
        default="pretty",
        show_default=True,
        help="Output format: for people, for shells or for programs.",
        **noted,
    )(function)


def print_rows(rows: Sequence[Row], fmt: str) -> None:
    """Print a table as the command's only document, even if the command fails afterwards.

    In the JSON of a command that changes something, each row has ``changed`` and ``dry_run``. A
    row may bring its own ``changed``.
    """
    now = outcome()
    now.printed = True
    if fmt == "json":
        rows = [{**row, **now.change_keys, **row} for row in rows]
    click.echo(render(rows, fmt), nl=False)


def render(
    rows: Sequence[Row],
    fmt: str,
    *,
    columns: Sequence[str] | None = None,
    title: str = "",
) -> str:
    """Render one table in the format `fmt`, ending with a newline.

    `columns` selects and orders the columns. The default is the keys of the first row.
    """
    if fmt == "json":
        return json.dumps([dict(row) for row in rows], indent=2) + "\n"
    names = list(columns) if columns is not None else (list(rows[0]) if rows else [])
    cells = [[_cell(row.get(name)) for name in names] for row in rows]
    if fmt == "tsv":
        return "".join("\t".join(line) + "\n" for line in [names, *cells])
    heads = [name.replace("_", " ") for name in names]
    if heads and sys.stdout.isatty():
        return _fitted(title, heads, cells)
    titled = [title.upper()] if title else []
    lines = table(heads, cells, align_numbers=False) or [""]
    return "".join(f"{line}\n" for line in titled + lines)


def render_tables(tables: Mapping[str, Any], fmt: str) -> str:
    """Render several named tables in the format `fmt`.

    JSON is one object, which may hold other values too. In TSV each line starts with the table's
    name.
    """
    if fmt == "json":
        return json.dumps(tables, indent=2) + "\n"
    if fmt == "tsv":
        lines = []
        for name, rows in tables.items():
            for row in rows:
                pairs = [f"{key}={_cell(value)}" for key, value in row.items()]
                lines.append("\t".join([name, *pairs]) + "\n")
        return "".join(lines)
    return "\n".join(
        render(rows, fmt, title=name.replace("_", " ")) for name, rows in tables.items() if rows
    )


def _cell(value: Any) -> str:
    """Format one value as the text of a table cell."""
    match value:
        case None | "" | []:
            return "-"
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:.3f}".rstrip("0").rstrip(".")
        case list() | tuple():
            return ",".join(_cell(item) for item in value)
        case dict():
            return json.dumps(value)
        case _:
            # A tab or a newline would break the table.
            return str(value).replace("\t", " ").replace("\n", "; ")


def _fitted(title: str, heads: list[str], cells: list[list[str]]) -> str:
    """Render a table with colour, wrapped to the width of the terminal."""
    width = terminal_width()
    spaced = [[cell.replace(",", ", ") if " " not in cell else cell for cell in c] for c in cells]
    lines = columns_of(heads, spaced, width, paint=paint) if fits(heads, spaced, width) else []
    # A column that is squeezed to a word per line is harder to read than a line per value.
    if not lines or len(lines) > 1 + len(cells) * (len(heads) + 1):
        lines = transposed(heads, spaced, width, paint=paint)
    titled = [click.style(title.upper(), bold=True)] if title else []
    return "".join(f"{line}\n" for line in titled + lines)


def terminal_width() -> int:
    """Return the terminal's width. Without a terminal it is $COLUMNS, or else 80."""
    return shutil.get_terminal_size((80, 24)).columns


def paint(cell: str) -> str:
    """Colour a cell green or red if it holds a good or a bad status word, unless NO_COLOR is
    set.
    """
    word = cell.strip()
    if "NO_COLOR" in os.environ:
        return cell
    if word in _BAD_WORDS:
        return click.style(cell, fg="red", bold=True)
    return click.style(cell, fg="green") if word in _GOOD_WORDS else cell
