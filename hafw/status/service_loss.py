"""Tell which service a group would lose on another gateway (ADR 0021). Pure.

The promise of `hafwctl status`, moves and drains all ask `service_loss`, so that they agree.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from hafw.base.conditions import Condition, checks, comparison, hafwd, units
from hafw.status.condition_rows import condition_of
from hafw.status.differences import differences_of
from hafw.status.evidence import counts_for
from hafw.status.model import ReportRow

_FAILURES = {
    units.SERVICE_FAILED: "service",
    units.NO_NAME_SERVER: "service",
    checks.CHECK_FAILS: "check",
    hafwd.SCRIPT_MISSING: "file",
}
"""The failures of a gateway's services, each with the field that names what has failed."""


class ServiceLoss(NamedTuple):
    """Why a successor would not serve like the holder, and the remedy."""

    cause: str
    do: str


def service_loss(
    reports: Iterable[ReportRow], group: str, successor: str, holder: str
) -> ServiceLoss | None:
    """Return the first service of a group that would fail or change on `successor`.

    A failure that the holder shares is no loss, because a move would make nothing worse.
    """
    rows = {row["of"]: row for row in reports}
    if successor not in rows:
        return None
    shared = _failures(rows[holder], group) if holder in rows else {}
    for name, failure in _failures(rows[successor], group).items():
        if name not in shared:
            return ServiceLoss(f"on {successor}, {failure.text}", failure.remedy(successor))
    differences = differences_of(rows.values(), successor, holder)
    if any(difference.what == "cluster.yaml" for difference in differences):
        return None  # Services may differ until a rolling restart is complete.
    harmful = [
        comparison.WIREGUARD_DIFFERS,
        comparison.PORTS_NOT_LISTENING,
        comparison.UNLISTED_FILES_DIFFER,
    ]
    if rows[successor].get("serving", {}).get("uses_local_time"):
        harmful.append(comparison.TIME_ZONES_DIFFER)
    for difference in differences:
        if difference.condition.kind in harmful and counts_for(group, difference.condition):
            return ServiceLoss(difference.text, difference.do)
    return None


def _failures(report: ReportRow, group: str) -> dict[tuple[str, str], Condition]:
    """Return a gateway's failures that count for a group, by their codes and names."""
    check_groups = report.get("serving", {}).get("check_groups", {})
    found = {}
    for condition in map(condition_of, report["problem_texts"]):
        if condition.kind not in _FAILURES or not counts_for(group, condition):
            continue
        name = str(condition.fields[_FAILURES[condition.kind]])
        if condition.kind is not checks.CHECK_FAILS or group in check_groups.get(name, [group]):
            found[condition.code, name] = condition
    return found
