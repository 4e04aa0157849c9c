"""Find what a flood does to replication, for the tables that show the sync state. Pure.

Only the sender of the flows knows this. Its peers still report that they are synced.
"""

from __future__ import annotations

from hafw.conditions import Condition, syncd
from hafw.conditions.model import Kind
from hafw.status.condition_rows import condition_of, condition_of_alarm
from hafw.status.model import StatusDocument
from hafw.status.verdict import newest_reports


def lag_warnings(document: StatusDocument, peer: str) -> dict[str, Condition]:
    """Return the warnings that `peer` stores flows late, by each group of their sender."""
    warnings = {}
    for sender, condition in _conditions(document, syncd.REPLICATION_LAGS):
        if condition.fields["peer"] == peer:
            for group in _carried_groups(document, sender):
                warnings[group] = condition
    return warnings


def postponement_notes(document: StatusDocument) -> list[str]:
    """Return a line for each group with postponed flows, which explains its low flow counts."""
    notes = set()
    for holder, condition in _conditions(document, *syncd.FLOWS_POSTPONED):
        notes.add(
            f"group {condition.fields['group']}: {holder} postpones flows in a flood, and the "
            "counts above leave them out: see hafwctl status"
        )
    return sorted(notes)


def _conditions(document: StatusDocument, *kinds: Kind) -> list[tuple[str, Condition]]:
    """Return the conditions of these kinds, each with its node. Some may appear twice."""
    found = [(row["scope"], condition_of(row)) for row in document["problems"]]
    # An acknowledged warning is not a problem, but it stays among the alarms.
    found += [(row["node"], condition_of_alarm(row)) for row in document["alarms"]]
    return [(node, condition) for node, condition in found if condition.kind in kinds]


def _carried_groups(document: StatusDocument, node: str) -> set[str]:
    """Return the groups that a node holds, or of which it forwards a share."""
    groups = {row["group"] for row in document["groups"] if row["holder"] == node}
    groups |= {row["group"] for row in document["balance"] if row["owner"] == node}
    if all(row["holder"] is None for row in document["groups"]):  # No hafw-leased has answered.
        for report in newest_reports(document):
            if report["of"] == node:
                groups |= {group for group, role in report["roles"].items() if role == "ACTIVE"}
    return groups
