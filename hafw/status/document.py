"""Combine the status tables of one or more nodes into the document of `hafwctl status`. Pure.

This module is separate from `hafw.status.rows` so that a client which only asks for the
tables does not import the code that builds them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import cast

from hafw.base.conditions import status
from hafw.base.errors import StateError
from hafw.status.condition_rows import alarm_row, note_row
from hafw.status.differences import different_releases
from hafw.status.lease_length import length_in_force
from hafw.status.model import COLUMNS, StatusDocument, StatusTables
from hafw.status.online import find_verdict
from hafw.status.promise import survives_any_loss
from hafw.status.verdict import find_problems, newest_reports


def empty_tables() -> StatusTables:
    """Return all status tables, without rows."""
    return cast(StatusTables, {name: [] for name in COLUMNS})


def unknown_tables(node: str, reason: str) -> StatusTables:
    """Return the tables of a node whose status is unavailable, with `reason` as an alarm."""
    tables = empty_tables()
    tables["nodes"].append(
        {
            "node": node, "id": None, "role": None, "state": None, "active_for": [],
            "assembled_by": "hafwctl", "up": False,
        }
    )  # fmt: skip
    tables["alarms"].append(alarm_row(node, "hafwctl", status.NODE_UNKNOWN(reason=reason)))
    return tables


def merge(cluster: str, parts: Iterable[StatusTables], *, alone: bool = False) -> StatusDocument:
    """Concatenate the nodes' tables into one status document, and add the problems found.

    With `alone`, the problems that other nodes report about themselves do not count.
    """
    # The hafwd of another release may send other tables.
    by_node = cast(list[dict[str, list[object]]], list(parts))
    tables = cast(
        StatusTables,
        {name: [row for part in by_node for row in part.get(name, [])] for name in COLUMNS},
    )
    problems = find_problems(tables, alone=alone)
    if different := different_releases(newest_reports(tables)):
        tables["notes"].append(note_row("-", "reports", different))
    verdict = find_verdict(tables, find_problems(tables) if alone else problems)
    return {
        "cluster": cluster,
        "healthy": not problems,
        "verdict": verdict,
        "survives_any_loss": verdict["state"] != "outage" and survives_any_loss(tables, problems),
        "lease_length": length_in_force(tables),
        "problems": problems,
        **tables,
    }


def reported_by(node: str, local: StatusDocument) -> StatusDocument:
    """Return the status document of a node on another machine, from the status of this one.

    It has the node's report, and whether its heartbeats arrive. Raises StateError if these tell
    nothing about the present.
    """
    tables = empty_tables()
    tables["reports"] = [row for row in local["reports"] if row["of"] == node]
    tables["peers"] = [row for row in local["peers"] if row["peer"] == node]
    tables["moves"] = [row for row in local["moves"] if node in (row["from"], row["to"])]
    document = merge(local["cluster"], [tables])
    if document["healthy"] and not newest_reports(document):
        raise StateError(
            f"this machine has no current report of {node}: run the command on {node}, or see "
            "hafwctl status, without --node"
        )
    return {**document, "verdict": local["verdict"]}
