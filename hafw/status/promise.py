"""Decide from the status tables whether any single loss would be survived. Pure."""

from __future__ import annotations

from hafw.base.conditions.model import Failover
from hafw.status.condition_rows import condition_of
from hafw.status.model import ProblemRow, ReportRow, StatusTables, SurvivalRow
from hafw.status.verdict import newest_reports


def survives_any_loss(tables: StatusTables, problems: list[ProblemRow]) -> bool | None:
    """Return True if the cluster forwards now, and would after any single loss.

    Return None if only an untested port stands in the way of that promise.
    """
    rows = deciding_rows(tables)
    if not rows or not all(row["survives"] for row in rows) or unsynced_successors(tables):
        return False
    holders = {row["holder"] for row in tables["groups"]}
    if any(report["unfit"] and report["of"] in holders for report in newest_reports(tables)):
        return False
    if any(Failover.UNPREDICTABLE in condition_of(row).kind.failover for row in problems):
        return False
    return None if any(row.get("unconfirmed") for row in rows) else True


def deciding_rows(tables: StatusTables) -> list[SurvivalRow]:
    """Return the rows of ``survival``; only those of a group's ACTIVE node if it was asked."""
    active = {(row["node"], row["group"]) for row in tables["groups"] if row["role"] == "ACTIVE"}
    groups = {group for _, group in active}
    return [
        row
        for row in tables["survival"]
        if row["group"] not in groups or (row["node"], row["group"]) in active
    ]


def unsynced_successors(tables: StatusTables) -> list[str]:
    """Return the BACKUPs of a group if all of them report that they are not synced.

    Survival is predicted from heartbeats, which can be older or newer than the reports.
    """
    backups: dict[str, list[ReportRow]] = {}
    for report in newest_reports(tables):
        for group, role in report["roles"].items():
            if role == "BACKUP":
                backups.setdefault(group, []).append(report)
    for group, reports in backups.items():
        if all(group in report["not_synced"] for report in reports):
            return [report["of"] for report in reports]
    return []
