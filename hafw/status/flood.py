"""Find what a flood does to replication, for everything that shows the sync state. Pure.

Only the sender of the flows can measure this. A peer learns it from the sender's report, while
its own hafw-syncd still reports that it is synced.
"""

from __future__ import annotations

from hafw.base.conditions import Condition, syncd
from hafw.base.conditions.model import Kind, accept
from hafw.status.condition_rows import condition_of, condition_of_alarm
from hafw.status.model import StatusTables
from hafw.status.verdict import newest_reports


def lag_warnings(tables: StatusTables, peer: str) -> dict[str, Condition]:
    """Return the warnings that `peer` stores flows late, by each group of their sender."""
    warnings = {}
    for sender, condition in _conditions(tables, syncd.REPLICATION_LAGS):
        if condition.fields["peer"] == peer:
            for group in _carried_groups(tables, sender):
                warnings[group] = condition
    return warnings


def postponement_notes(tables: StatusTables) -> list[str]:
    """Return a line for each group with postponed flows, which explains its low flow counts."""
    notes = set()
    for holder, condition in _conditions(tables, *syncd.FLOWS_POSTPONED):
        notes.add(
            f"group {condition.fields['group']}: {holder} postpones flows in a flood, and the "
            "counts above leave them out: see hafwctl status"
        )
    return sorted(notes)


def _conditions(tables: StatusTables, *kinds: Kind) -> list[tuple[str, Condition]]:
    """Return the conditions of these kinds, each with its node. Some may appear twice."""
    found = [(row["node"], condition_of_alarm(row)) for row in tables["alarms"]]
    for report in newest_reports(tables):
        found += [(row["scope"], condition_of(row)) for row in report["problem_texts"]]
        for row in report.get("acknowledged", ()):
            found.append((report["of"], accept(Condition(row["code"], row["fields"]), "")))
    return [(node, condition) for node, condition in found if condition.kind in kinds]


def _carried_groups(tables: StatusTables, node: str) -> set[str]:
    """Return the groups that a node holds, or of which it forwards a share."""
    groups = {row["group"] for row in tables["groups"] if row["holder"] == node}
    groups |= {row["group"] for row in tables["balance"] if row["owner"] == node}
    if all(row["holder"] is None for row in tables["groups"]):  # No hafw-leased has answered.
        for report in newest_reports(tables):
            if report["of"] == node:
                groups |= {group for group, role in report["roles"].items() if role == "ACTIVE"}
    return groups
