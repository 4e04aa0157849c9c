"""Tell from the status whether a group may leave a gateway, and whether it has left safely. Pure.

A move is refused if its target is known to be worse than the holder. A drain promises more: that
the gateway can be switched off. It is therefore also refused in doubt, and is complete only when
the cluster would survive the gateway's loss. hafw-leased itself refuses a target that is unfit.
"""

from __future__ import annotations

from collections.abc import Collection

from hafw.attraction.observed import UNKNOWN
from hafw.conditions import Condition
from hafw.conditions.leased import UPSTREAM_CHECK_FAILS
from hafw.conditions.model import FAILURE
from hafw.conditions.status import LINK_UNREACHABLE
from hafw.config.model import ClusterConfig
from hafw.status.attraction import (
    attraction_states,
    drain_obstacle,
    holder_of,
    move_obstacle,
    why_not_arrived,
)
from hafw.status.condition_rows import condition_of
from hafw.status.differences import differences_of
from hafw.status.model import StatusDocument, StatusTables
from hafw.status.shares import flows_left
from hafw.status.verdict import find_problems, newest_reports

REACH_S = 20.0
"""How long a move waits for the self-test to reach the new holder. That usually takes 3 s."""


# ---- before ------------------------------------------------------------------------------------


def move_refusal(tables: StatusTables, group: str, target: str) -> str:
    """Return why `target` is known to be a worse gateway for a group than its holder, or ""."""
    if obstacle := move_obstacle(tables, group, target):
        return obstacle
    return _failing_upstream(tables, group, holder_of(tables, group), target)


def drain_refusal(config: ClusterConfig, tables: StatusTables, node: str) -> str:
    """Return why none of the reachable gateways could replace `node` in some group, or ""."""
    if obstacle := drain_obstacle(tables, node):
        return obstacle
    for group in held_by(tables, node):
        reasons = [
            successor_problem(config, tables, group, node, successor)
            for successor in _successors(tables, group, node)
        ]
        if reasons and all(reasons):
            return f"group {group}: {'; '.join(reasons)}"
    return ""


def successor_problem(
    config: ClusterConfig, tables: StatusTables, group: str, node: str, successor: str
) -> str:
    """Return why `successor` may not forward all of a group's traffic that `node` can, or ""."""
    if holder_of(tables, group) != successor and (why := move_obstacle(tables, group, successor)):
        return why
    if why := _failing_upstream(tables, group, node, successor):
        return why
    differences = differences_of(newest_reports(tables), successor, node)
    if any(difference.what == "cluster.yaml" for difference in differences):
        return ""  # Segments and routes may differ until a rolling restart is complete.
    for difference in differences:
        # A duplicate MAC address does no harm once one of its owners is off.
        if difference.loses and difference.what != "MAC address":
            return difference.text
    return _cut_segment(config, tables, group, node, successor)


def _failing_upstream(tables: StatusTables, group: str, node: str, successor: str) -> str:
    """Return an upstream check that fails on `successor`, in a segment that works on `node`."""
    broken = {fault.fields["segment"] for fault in _segment_faults(tables, node)}
    for fault in _segment_faults(tables, successor):
        segment = fault.fields["segment"]
        is_upstream = fault.kind is UPSTREAM_CHECK_FAILS and fault.fields["group"] == group
        if is_upstream and segment not in broken:
            return f"the upstream check of segment {segment} fails on {successor}"
    return ""


def _cut_segment(
    config: ClusterConfig, tables: StatusTables, group: str, node: str, successor: str
) -> str:
    """Describe a segment on which two gateways miss each other, unless `node` is at fault."""
    settings = config.groups.get(group)
    required = set(settings.segments) - set(settings.optional_segments) if settings else set()
    required -= {str(fault.fields["segment"]) for fault in _segment_faults(tables, node)}
    for row in find_problems(tables):
        if row.get("code") != LINK_UNREACHABLE.code:
            continue
        path = str(row["fields"]["link"])
        segment = config.segment_links.get(path, path)
        if segment not in required or {row["scope"], row["fields"]["peer"]} != {node, successor}:
            continue
        for fault in _segment_faults(tables, successor):
            if fault.fields["segment"] == segment:
                return f"{successor}: {fault.text}"
        return (
            f"heartbeats between {node} and {successor} do not cross segment {segment}, so the "
            f"port of {successor} there may be dead"
        )
    return ""


def _segment_faults(tables: StatusTables, node: str) -> list[Condition]:
    """Return a node's failures on single segments, except those that a peer may have caused."""
    found = [condition_of(row) for row in find_problems(tables) if row["scope"] == node]
    return [
        fault
        for fault in found
        if fault.severity is FAILURE and "segment" in fault.fields and "peer" not in fault.fields
    ]


def _successors(tables: StatusTables, group: str, node: str) -> list[str]:
    """Return the other candidates of a group that are reachable and online."""
    states = {row["peer"]: row["state"] for row in tables["peers"] if row["alive"]}
    states |= {row["node"]: row["state"] for row in tables["nodes"]}
    online = {name for name, state in states.items() if state in ("online", None)}
    candidates = {row["of"] for row in newest_reports(tables) if group in row["roles"]}
    return sorted((candidates & online) - {node})


# ---- afterwards --------------------------------------------------------------------------------


def reach_of(tables: StatusTables, group: str) -> str:
    """Return the self-test's result for a group's holder, or "" if there is no self-test."""
    return attraction_states(tables, group).get(holder_of(tables, group), UNKNOWN).reach


def is_probed(tables: StatusTables, group: str) -> bool:
    """Return True if the self-test checks that hosts can reach the holders of a group."""
    return any(state.reach for state in attraction_states(tables, group).values())


def why_not_reached(tables: StatusTables, group: str, target: str) -> str:
    """Return why the self-test has not reached a group on `target`, or "". Routers may lag."""
    has_ended = reach_of(tables, group) in ("confirmed", "untested")
    if has_ended and holder_of(tables, group) == target:
        return ""
    return why_not_arrived(tables, group, target)


def why_given_back(tables: StatusTables, group: str, target: str) -> str:
    """Return why a group that was moved to `target` has left it for good, or ""."""
    holder = holder_of(tables, group)
    if holder not in ("", target) and (refusal := move_refusal(tables, group, target)):
        return f"group {group} has gone back to {holder}, because {refusal}"
    return ""


def why_not_drained(config: ClusterConfig, status: StatusDocument, node: str) -> str:
    """Return why a node may still hold a group or carry flows, or ""."""
    if held := held_by(status, node):
        refusal = drain_refusal(config, status, node)
        return f"{node} holds {', '.join(held)}" + (f" ({refusal})" if refusal else "")
    if lost := held_by(status, ""):
        return f"the holder of {', '.join(lost)} is not known"
    return flows_left(status, node)


def why_still_needed(
    config: ClusterConfig, tables: StatusTables, node: str, handed: Collection[str]
) -> str:
    """Return why a node must keep running after it has `handed` its groups over, or ""."""
    for group, settings in config.groups.items():
        holder = holder_of(tables, group)
        if node in settings.order and (why := why_not_arrived(tables, group)):
            return why
        if group in handed and (why := successor_problem(config, tables, group, node, holder)):
            return f"group {group}: {why}"
        losses = [
            row
            for row in tables["survival"]
            if (row["group"], row["kind"], row["losing"]) == (group, "node", node)
        ]
        # In a lab every node answers, and the holder knows best which votes it gets.
        for row in [row for row in losses if row["node"] == holder] or losses:
            if not row["survives"]:
                return f"group {group} would not survive the loss of {node} ({row['why']})"
    return ""


# ---- holders -----------------------------------------------------------------------------------


def held_by(tables: StatusTables, node: str) -> list[str]:
    """Return the groups that a node holds. For "", return those without a known holder."""
    groups = dict.fromkeys(row["group"] for row in tables["groups"])
    return [group for group in groups if holder_of(tables, group) == node]
