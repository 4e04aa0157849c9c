"""Format flows as table rows, and write the rows as text, TSV or JSON."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Sequence

from hafw.cli.show.outcome import outcome
from hafw.cli.show.render import terminal_width
from hafw.features.operations.flow_query import COLUMNS, FlowRow
from hafw.status.layout import paragraph


def format_endpoints(row: FlowRow, prefix: str = "") -> str:
    """Format a flow row as "SRC:PORT to DST:PORT". The prefix ``nat_`` selects the NAT columns."""
    return " to ".join(endpoints(row, prefix))


def endpoints(row: FlowRow, prefix: str = "") -> list[str]:
    """Format the source and the destination of a flow row, each as ADDRESS:PORT (NAME)."""
    ends = (
        (row[f"{prefix}src"], row[f"{prefix}sport"]),
        (row[f"{prefix}dst"], row[f"{prefix}dport"]),
    )
    texts = [
        host if port is None else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        for host, port in ends
    ]
    names = row.get(f"{prefix}src_name"), row.get(f"{prefix}dst_name")
    return [f"{text} ({name})" if name else text for text, name in zip(texts, names, strict=True)]


def labelled_lines(said: Iterable[tuple[str, object]]) -> list[str]:
    """Format (label, value) pairs as aligned, wrapped lines, and skip empty values."""
    width = terminal_width()
    return [
        line
        for name, text in said
        if text
        for line in paragraph(str(text), width, first=f"  {name:12}", rest=" " * 14)
    ]


def format_flow_count(count: int) -> str:
    """Return "1 flow" or "N flows"."""
    return f"{count} flow{'' if count == 1 else 's'}"


def tsv_line(row: FlowRow) -> str:
    """Format a row's values as one tab-separated line."""
    cells = ["yes" if c is True else "no" if c is False else c for c in row.values()]
    return "\t".join(["-" if cell is None else str(cell) for cell in cells]) + "\n"


def stream_rows(rows: Iterable[FlowRow], fmt: str, columns: Sequence[str] = COLUMNS) -> None:
    """Write rows to stdout as TSV or JSON one at a time, without keeping them in memory."""
    write = sys.stdout.write
    if fmt == "tsv":
        write("\t".join(columns) + "\n")
        for row in rows:
            write(tsv_line(row))
    else:
        now = outcome()
        before = "["  # An error before the first row gets a document of its own.
        for row in rows:
            write(f"{before}\n{json.dumps(row)}")
            now.printed = True
            before = ","
        write("\n]\n" if before == "," else "[\n]\n")
        now.printed = True
    sys.stdout.flush()
