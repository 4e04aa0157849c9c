"""Tell from the status whether a group may leave a gateway, and whether it has left safely. Pure.

`hafw.status.successor` judges each target. A drain promises more than a move: that the gateway can
be switched off. It is therefore also refused in doubt, and is complete only when the cluster would
survive the gateway's loss.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from hafw.base.conditions import Condition
from hafw.config.attraction.observed import UNKNOWN
from hafw.config.model import ClusterConfig
from hafw.status.attraction import attraction_states, holder_of, why_not_arrived
from hafw.status.condition_rows import condition_of
from hafw.status.evidence import gather_evidence, is_segment_fault
from hafw.status.facts import PeerReportFacts
from hafw.status.model import StatusDocument, StatusTables
from hafw.status.report_rows import report_row
from hafw.status.shares import flows_left
from hafw.status.successor import Obstacle, find_obstacles, first_refusal
from hafw.status.verdict import REPORT_MS_MAX, REPORTS_S, find_problems, newest_reports

REACH_S = 20.0
"""How long a move waits for the self-test to reach the new holder. That usually takes 3 s."""


# ---- before ------------------------------------------------------------------------------------


def obstacles_of(
    config: ClusterConfig, tables: StatusTables, group: str, successor: str, holder: str = ""
) -> list[Obstacle]:
    """Return what would spoil a takeover by `successor`, from `holder` or the present holder."""
    if group not in config.groups:  # This node has yet to restart with the group.
        return []
    reports = newest_reports(tables)
    unknown = config.nodes.keys() - {row["of"] for row in reports}
    evidence = gather_evidence(reports, unknown)
    return find_obstacles(config, evidence, group, successor, holder or holder_of(tables, group))


def move_refusal(config: ClusterConfig, tables: StatusTables, group: str, target: str) -> str:
    """Return why `target` is known to be a worse gateway for a group than its holder, or ""."""
    return first_refusal(obstacles_of(config, tables, group, target), in_doubt=False)


def standby_obstacles(config: ClusterConfig, tables: StatusTables, node: str) -> list[Obstacle]:
    """Return what would spoil a node's takeover of any group that it does not hold."""
    report = next((row for row in newest_reports(tables) if row["of"] == node), None)
    if report is None:
        return [Obstacle("it has sent no report yet")]
    groups = [group for group in report["roles"] if holder_of(tables, group) != node]
    return [found for group in groups for found in obstacles_of(config, tables, group, node)]


def drain_refusal(config: ClusterConfig, tables: StatusTables, node: str) -> str:
    """Return why none of the reachable gateways could replace `node` in some group, or ""."""
    for group in dict.fromkeys(row["group"] for row in tables["groups"]):
        has_traffic = attraction_states(tables, group).get(node, UNKNOWN).arrived
        if holder_of(tables, group) != node and not has_traffic:
            continue
        reasons = [
            _successor_problem(config, tables, group, node, successor)
            for successor in successors(config, tables, group, node)
        ]
        if reasons and all(reasons):
            return f"group {group}: {'; '.join(reasons)}"
    return ""


def automatic_move_refusals(
    config: ClusterConfig,
    heard: Sequence[PeerReportFacts],
    groups: Iterable[str],
    *,
    is_failback: bool,
) -> dict[tuple[str, str], str]:
    """Return why hafwd must not move these groups away, by group and target.

    The first report is the holder's own. A failback is never urgent, so it also waits in doubt.
    """
    own = heard[0].report
    holder = own.node
    rows = [
        report_row(holder, peer.report, peer.age_ms)
        for peer in heard
        if peer.age_ms <= REPORT_MS_MAX
    ]
    evidence = gather_evidence(rows, config.nodes.keys() - {row["of"] for row in rows})
    refusals = {}
    for group in config.groups.keys() & set(groups):
        for target in set(config.groups[group].order) - {holder}:
            obstacles = find_obstacles(config, evidence, group, target, holder)
            if not own.groups:
                obstacles = [Obstacle(f"hafwd on {holder} is only starting")]
            refusals[group, target] = first_refusal(obstacles, in_doubt=is_failback)
    return refusals


def _successor_problem(
    config: ClusterConfig, tables: StatusTables, group: str, node: str, successor: str
) -> str:
    """Return why `successor` may not forward and serve all that `node` does for a group, or ""."""
    return first_refusal(obstacles_of(config, tables, group, successor, node), in_doubt=True)


def segment_faults(tables: StatusTables, node: str) -> list[Condition]:
    """Return a node's failures on single segments, except those that a peer may have caused."""
    found = [condition_of(row) for row in find_problems(tables) if row["scope"] == node]
    return [*filter(is_segment_fault, found)]


def successors(config: ClusterConfig, tables: StatusTables, group: str, node: str) -> list[str]:
    """Return the other candidates of a group that are reachable and online."""
    states = {row["peer"]: row["state"] for row in tables["peers"] if row["alive"]}
    states |= {row["node"]: row["state"] for row in tables["nodes"]}
    online = {name for name, state in states.items() if state in ("online", None)}
    reports = newest_reports(tables)
    candidates = {row["of"] for row in reports if group in row["roles"]}
    if group in config.groups:
        candidates |= set(config.groups[group].order) - {row["of"] for row in reports}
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

    def __init__(
        self, config: ClusterConfig, group: str, target: str, *, routers: bool = False
    ) -> None:
        self._config = config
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
        """Wait for reports that blame the target. A failback is no failed move."""
        target = self._target
        gone = f"group {self._group} has gone on to {holder}"
        unfit = {row["of"]: row["unfit"] for row in newest_reports(tables)}
        if self._left_at is None:
            self._left_at = now
        if refusal := move_refusal(self._config, tables, self._group, target):
            self.failure = f"{gone}, because {refusal}"
        elif now - self._left_at < REPORTS_S:
            return gone
        elif target not in successors(self._config, tables, self._group, holder):
            self.failure = f"{gone}, because {target} is unreachable or out of service"
        elif len(unfit.get(target, ())) > len(unfit.get(holder, ())):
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
        if group in handed and (why := _successor_problem(config, tables, group, node, holder)):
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
