"""Tell from the status whether a group may leave a gateway, and whether it has left safely. Pure.

A move is refused if its target is known to be worse than the holder. A drain promises more: that
the gateway can be switched off. It is therefore also refused in doubt, and is complete only when
the cluster would survive the gateway's loss. hafw-leased itself refuses a target that is unfit.
"""

from __future__ import annotations

from collections.abc import Collection

from hafw.base.conditions import Condition
from hafw.base.conditions.hafwd import GROUP_DEVICE_UNUSABLE
from hafw.base.conditions.leased import UPSTREAM_CHECK_FAILS
from hafw.base.conditions.model import FAILURE
from hafw.base.conditions.status import LINK_UNREACHABLE
from hafw.config.attraction.observed import UNKNOWN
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
from hafw.status.service_loss import service_loss
from hafw.status.shares import flows_left
from hafw.status.verdict import REPORTS_S, find_problems, newest_reports

REACH_S = 20.0
"""How long a move waits for the self-test to reach the new holder. That usually takes 3 s."""


# ---- before ------------------------------------------------------------------------------------


def move_refusal(tables: StatusTables, group: str, target: str) -> str:
    """Return why `target` is known to be a worse gateway for a group than its holder, or ""."""
    holder = holder_of(tables, group)
    return forwarding_refusal(tables, group, target) or _lost_service(
        tables, group, holder, target
    )


def why_not_a_successor(tables: StatusTables, node: str) -> str:
    """Return why hosts would get less from `node` than from the holders of its groups, or ""."""
    report = next((row for row in newest_reports(tables) if row["of"] == node), None)
    if report is None:
        return "it has sent no report yet"
    for group in report["roles"]:
        if holder_of(tables, group) != node and (refusal := move_refusal(tables, group, node)):
            return refusal
    return ""


def forwarding_refusal(tables: StatusTables, group: str, target: str) -> str:
    """Return why `target` is known to forward less of a group's traffic than its holder, or ""."""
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
    """Return why `successor` may not forward and serve all that `node` does for a group, or ""."""
    if holder_of(tables, group) != successor and (why := move_obstacle(tables, group, successor)):
        return why
    if why := _failing_upstream(tables, group, node, successor):
        return why
    if why := _lost_service(tables, group, node, successor):
        return why
    differences = differences_of(newest_reports(tables), successor, node)
    if any(difference.what == "cluster.yaml" for difference in differences):
        return ""  # Segments and routes may differ until a rolling restart is complete.
    for difference in differences:
        # A duplicate MAC address does no harm once one of its owners is off.
        if difference.loses and difference.what != "MAC address":
            return f"{difference.text} ({difference.do})"
    unusable = _unusable_devices(tables, successor)
    for name in sorted(unusable.keys() - _unusable_devices(tables, node).keys()):
        if name in config.devices and config.devices[name].group == group:
            return f"{successor} cannot use the device {name}: {unusable[name]}"
    return _cut_segment(config, tables, group, node, successor)


def _lost_service(tables: StatusTables, group: str, node: str, successor: str) -> str:
    """Describe a service that a group would lose by moving from `node` to `successor`."""
    loss = service_loss(newest_reports(tables), group, successor, node)
    return f"{loss.cause} ({loss.do})" if loss else ""


def _unusable_devices(tables: StatusTables, node: str) -> dict[str, str]:
    """Return why a node cannot use a tunnel or another device of a group, by the device's name."""
    return {
        str(row["fields"]["device"]): str(row["fields"]["reason"])
        for row in find_problems(tables)
        if (row["scope"], row.get("code")) == (node, GROUP_DEVICE_UNUSABLE.code)
    }


def _failing_upstream(tables: StatusTables, group: str, node: str, successor: str) -> str:
    """Return an upstream check that fails on `successor`, in a segment that works on `node`."""
    broken = {fault.fields["segment"] for fault in segment_faults(tables, node)}
    for fault in segment_faults(tables, successor):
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
    required -= {str(fault.fields["segment"]) for fault in segment_faults(tables, node)}
    for row in find_problems(tables):
        if row.get("code") != LINK_UNREACHABLE.code:
            continue
        path = str(row["fields"]["link"])
        segment = config.segment_links.get(path, path)
        if segment not in required or {row["scope"], row["fields"]["peer"]} != {node, successor}:
            continue
        for fault in segment_faults(tables, successor):
            if fault.fields["segment"] == segment:
                return f"{successor}: {fault.text}"
        return (
            f"heartbeats between {node} and {successor} do not cross segment {segment}, so the "
            f"port of {successor} there may be dead"
        )
    return ""


def segment_faults(tables: StatusTables, node: str) -> list[Condition]:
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


class MoveWatch:
    """The observer of a group that was just moved to `target`.

    It waits for the self-test and, with `routers`, until routers or a cloud have followed.
    """

    def __init__(self, group: str, target: str, *, routers: bool = False) -> None:
        self._group = group
        self._target = target
        self._routers = routers
        self._left_at: float | None = None
        self.failure = ""
        """Why the target could not keep the group."""
        self.warning = ""
        """Why the move has ended without proof that the target is reachable."""

    def awaited(self, tables: StatusTables, *, now: float) -> str:
        """Return what the move still waits for, or "" once it has succeeded or failed."""
        holder = holder_of(tables, self._group)
        if holder not in ("", self._target):
            return self._explain_departure(tables, holder, now)
        self._left_at = None
        reach = reach_of(tables, self._group)
        self.warning = f"the self-test could not check {holder}" if reach == "untested" else ""
        if reach in ("confirmed", "untested") and not self._routers:
            return ""
        return why_not_arrived(tables, self._group, self._target)

    def _explain_departure(self, tables: StatusTables, holder: str, now: float) -> str:
        """Wait for reports that blame the target. A failback or a check is no failed move."""
        target = self._target
        gone = f"group {self._group} has gone on to {holder}"
        unfit = {row["of"]: row["unfit"] for row in newest_reports(tables)}
        if self._left_at is None:
            self._left_at = now
        if refusal := forwarding_refusal(tables, self._group, target):
            self.failure = f"{gone}, because {refusal}"
        elif now - self._left_at < REPORTS_S:
            return gone
        elif target not in _successors(tables, self._group, holder):
            self.failure = f"{gone}, because {target} is unreachable or out of service"
        elif len(unfit[target]) > len(unfit.get(holder, ())):
            self.failure = f"{gone}, because {target} cannot forward: {'; '.join(unfit[target])}"
        else:
            self.warning = f"{gone}; for the reason: hafwctl cluster history"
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
