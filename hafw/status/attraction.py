"""Tell from the status whether traffic would follow a group, and whether it has. Pure.

A gateway whose state is unknown stands in the way of nothing.
"""

from __future__ import annotations

import msgspec

from hafw.config.attraction import group_interfaces
from hafw.config.attraction.observed import UNKNOWN, AttractionState
from hafw.config.model import ClusterConfig
from hafw.status.model import ReportRow, StatusTables
from hafw.status.verdict import newest_reports


def attraction_states(tables: StatusTables, group: str) -> dict[str, AttractionState]:
    """Return the state of each reachable gateway that observes a group's traffic."""
    return {
        name: msgspec.convert(row["attraction"][group], AttractionState)
        for name, row in _candidates(tables, group).items()
        if group in row.get("attraction", {})
    }


def why_not_arrived(tables: StatusTables, group: str, target: str = "") -> str:
    """Return why a group's traffic is not known to reach `target` or else its holder, or ""."""
    states = attraction_states(tables, group)
    if not states:
        return ""
    holder = holder_of(tables, group)
    if not holder or target not in ("", holder):
        return f"group {group} is on {holder or 'no gateway'}"
    reports = _candidates(tables, group)
    if [name for name, row in reports.items() if row["roles"][group] == "ACTIVE"] != [holder]:
        return f"not all gateways have reported the move of group {group}"
    missing = f"the traffic of group {group} has not arrived at {holder}"
    state = states.get(holder, UNKNOWN)
    is_unchecked = holder in states and state.able is None and state.arrived is None
    if state.arrived is False or is_unchecked:
        return f"{missing} ({state.reason})" if state.reason else missing
    for name, other in states.items():
        if other.astray:
            return f"{missing} ({name}: {other.astray})"
    return ""


def foreign_macs(config: ClusterConfig, tables: StatusTables, node: str) -> dict[str, str]:
    """Return the self-test's result, or "untested", for each port with a virtual MAC."""
    results: dict[str, set[str | None]] = {}
    for interface in group_interfaces(config, node):
        if not (interface.routed or interface.own_mac):
            state = attraction_states(tables, interface.group).get(node, UNKNOWN)
            result = state.foreign_mac.get(interface.segment)
            results.setdefault(interface.segment, set()).add(result)
    found = dict.fromkeys(results, "untested")
    for segment, seen in results.items():
        for result in ("refused", "doubtful", "proven", "inconclusive"):
            if result in seen:
                found[segment] = result
                break
    return found


def _candidates(tables: StatusTables, group: str) -> dict[str, ReportRow]:
    """Return the current report of each reachable candidate of a group."""
    gone = {row["peer"] for row in tables["peers"]}
    gone -= {row["peer"] for row in tables["peers"] if row["alive"]}
    reports = newest_reports(tables)
    return {row["of"]: row for row in reports if group in row["roles"] and row["of"] not in gone}


def holder_of(tables: StatusTables, group: str) -> str:
    """Return the holder of a group's newest known lease, or ""."""
    leases = [
        (row["epoch_number"] or 0, row["holder"])
        for row in tables["groups"]
        if row["group"] == group and row["holder"] and row["holder"] != "-"
    ]
    return max(leases)[1] if leases else ""
