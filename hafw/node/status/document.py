"""The document of `hafwctl status`: its tables, of one node or of several, and the verdict. Pure.

The keys of the rows are a contract (docs/reference/status.md, tested): `COLUMNS` is its only
declaration. `hafw.node.status.rows` makes the tables of a node; who only asks for them need not
import that.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, cast

from hafw.conditions import status
from hafw.node.status.condition_rows import alarm_row, note_row
from hafw.node.status.differs import different_releases
from hafw.node.status.model import COLUMNS, Document, Tables
from hafw.node.status.verdict import find_problems, newest_reports

Row = dict[str, Any]


def empty_tables() -> Tables:
    return cast(Tables, {name: [] for name in COLUMNS})


def unknown_tables(node: str, reason: str) -> Tables:
    """Of a node of which nothing can be learnt; the reason makes it a problem."""
    tables = empty_tables()
    tables["nodes"].append(
        {
            "node": node, "id": None, "role": None, "state": None, "active_for": [],
            "assembled_by": "hafwctl", "up": False,
        }
    )  # fmt: skip
    tables["alarms"].append(alarm_row(node, "hafwctl", status.NODE_UNKNOWN(reason=reason)))
    return tables


def merge(cluster: str, parts: Iterable[Tables], *, alone: bool = False) -> Document:
    """One document of one node's tables or of several nodes', with the verdict over all, or
    (`alone`) over these nodes and not over what others report:
    ``cluster``, ``healthy``, ``problems`` and the tables of `COLUMNS`."""
    # An older hafwd lacks some tables, and a newer one may send more.
    by_node = cast(list[dict[str, list[object]]], list(parts))
    tables = cast(
        Tables, {name: [row for part in by_node for row in part.get(name, [])] for name in COLUMNS}
    )
    problems = find_problems(tables, alone=alone)
    if different := different_releases(newest_reports(tables)):
        tables["notes"].append(note_row("-", "reports", different))
    return {"cluster": cluster, "healthy": not problems, "problems": problems, **tables}
