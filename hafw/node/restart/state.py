"""Find out what a rolling restart must know about this node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from msgspec.structs import replace

from cluster.lease.move_budget import wait_for_moves_s
from hafw.base.conditions import comparison, hafwd, paths, raftd, takeover, units
from hafw.base.conditions.fitness import NO_INTERFACE
from hafw.base.conditions.model import FAILURE, Need
from hafw.base.conditions.status import PEER_UNREACHABLE
from hafw.base.errors import ConfigError
from hafw.base.ipc.messages import LeasedStatus
from hafw.base.paths import NodePaths
from hafw.config.changes import Effect, compare_configs
from hafw.config.load import parse_cluster
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import write_access_problem
from hafw.ledger.cluster_text import (
    starting_text,
)
from hafw.node.restart.roll import NodeState
from hafw.runtime.exits import COSTLY
from hafw.status.attraction import attraction_states, why_not_arrived
from hafw.status.condition_rows import condition_of
from hafw.status.departure import drain_refusal, segment_faults, why_still_needed
from hafw.status.document import merge
from hafw.status.facts import NodeFacts
from hafw.status.flood import lag_warnings
from hafw.status.model import StatusDocument
from hafw.status.online import lacks_evidence
from hafw.status.rows import build_tables
from hafw.status.shares import flows_left
from hafw.status.verdict import newest_reports

_EXITS = (*COSTLY.values(), hafwd.DAEMON_KEEPS_EXITING)
"""The conditions that show the exits of the daemons which have no row in the status."""
_NOT_BY_RESTART = (
    raftd.CONFIG_DIFFERS,
    hafwd.OWN_PACKETS_NOT_GATED,
    paths.REPLIES_DROPPED,
    takeover.DRILL_FAILED,
    units.NO_NAME_SERVER,
    units.NAME_SERVERS_SILENT,
    units.NAME_SERVERS_OUTDATED,
)


class StateReader:
    """The reader of this node's `NodeState`, from its status and from the cluster.yaml on disk."""

    def __init__(
        self,
        config: ClusterConfig,
        config_file: Path,
        node: str,
        facts: Callable[[], Awaitable[NodeFacts]],
    ) -> None:
        self._config = config
        self._file = config_file
        self._node = node
        self._facts = facts
        self._parsed: tuple[str, ClusterConfig] | None = None

    async def read(self) -> NodeState:
        """Return the node's present state."""
        config = self._config
        cannot_start = await asyncio.to_thread(self._why_cannot_start)
        facts = await self._facts()
        status = merge(config.name, [build_tables(config, facts)], alone=True)
        state = node_state(config, self._node, status)
        waits_s = _budget_wait_s(facts.leased, 1), _budget_wait_s(facts.leased, 2)
        return replace(state, cannot_start=cannot_start, budget_waits_s=waits_s)

    def _why_cannot_start(self) -> str:
        """Return why this node must not start with its file, or "". No value is quoted."""
        try:
            text = starting_text(NodePaths(self._node), self._file, cold=True)
            if self._parsed is None or self._parsed[0] != text:
                self._parsed = text, parse_cluster(self._file, text)
        except ConfigError:
            return f"its file is invalid; there: hafwctl check {self._file}"
        config = self._parsed[1]
        if self._node not in config.nodes:
            return f"its {self._file} has no such node"
        for change in compare_configs(self._config, config) if config != self._config else ():
            if change.effect is Effect.REFUSED:
                return f"its {self._file} changes {change.path}, but {change.reason}"
        if config.nodes[self._node].role != "gateway":
            return ""
        return write_access_problem(self._file, config)


def node_state(config: ClusterConfig, node: str, status: StatusDocument) -> NodeState:
    """Describe a node by its status, which must not count the problems that others report."""
    held = [row["group"] for row in status["groups"] if row["role"] == "ACTIVE"]
    if any(row.get("code") == comparison.CLUSTER_FILE_DIFFERS.code for row in status["problems"]):
        status = _without_differences(status)
    followed = [row["group"] for row in status["groups"] if row["role"] == "BACKUP"]
    return NodeState(
        keeps_traffic=drain_refusal(config, status, node),
        not_arrived=next(filter(None, (why_not_arrived(status, name) for name in followed)), ""),
        groups=len(held),
        held=tuple(held),
        segments=_required_segments(config, node, status),
        needed=_why_needed(config, node, status),
        not_drained=f"it holds {', '.join(held)}" if held else _why_not_drained(node, status),
        not_ready=_why_not_ready(node, status),
        failures=_failures(status),
        missing_interfaces=_missing_interfaces(node, status),
        losses=_losses(config, status) if config.nodes[node].role == "gateway" else {},
        outages=_outages(status),
        processes={row["daemon"]: row["pid"] for row in status["daemons"] if row["pid"]},
    )


def _budget_wait_s(leased: LeasedStatus | None, moves: int) -> float:
    """Return how long hafw must wait before it moves each group of this node that often."""
    held = [group for group in leased.groups if group.active] if leased else []
    return max((wait_for_moves_s(group.moves_counted_s, moves) for group in held), default=0.0)


def _outages(status: StatusDocument) -> dict[str, str]:
    """Return `NodeState.outages`. A key has no cause, because that may change with a move."""
    verdict = status["verdict"]
    found = {}
    for row in verdict["needs"]:
        if row["state"] == "online" or lacks_evidence(row):
            continue
        # While a provider is down, the holder's IPv6 prefix can look usable until the next move.
        is_line_down = (row["need"], row["family"]) == (Need.INTERNET, 4)
        for family in (4, 6) if is_line_down else (row["family"],):
            key = f"{row['need']} {family} {row['part']} {row['state']}"
            found[key] = ": ".join(filter(None, [verdict["summary"], row["cause"]]))
    for problem in status["problems"]:
        if (condition := condition_of(problem)).kind in _EXITS:
            found[f"{condition.code} {condition.fields.get('daemon', '')}"] = problem["problem"]
    return found


def _required_segments(
    config: ClusterConfig, node: str, status: StatusDocument
) -> dict[str, dict[str, str]]:
    """Return `NodeState.segments`. A failed upstream check counts only for its own group."""
    faults = segment_faults(status, node)
    found = {}
    for name, group in config.groups.items():
        texts = {
            str(fault.fields["segment"]): fault.text
            for fault in faults
            if fault.fields.get("group", name) == name
        }
        if node in group.order:
            required = sorted(set(group.segments) - set(group.optional_segments))
            found[name] = {segment: texts.get(segment, "") for segment in required}
    return found


def _missing_interfaces(node: str, status: StatusDocument) -> tuple[str, ...]:
    """Return the interfaces without which a gateway cannot forward, and which do not exist."""
    return tuple(
        str(row["fields"]["interface"])
        for row in status["problems"]
        if row["scope"] == node and row.get("code") == NO_INTERFACE.code
    )


def _losses(config: ClusterConfig, status: StatusDocument) -> dict[str, str]:
    """Return why the loss of a node would not be survived, for each node of which that is true.

    A gateway without hafw-leased knows no holder, and leaves the judgement to the others.
    """
    if not status["lease"]:
        return {}
    reasons = {name: why_still_needed(config, status, name, ()) for name in config.nodes}
    return {name: reason for name, reason in reasons.items() if reason}


def _without_differences(status: StatusDocument) -> StatusDocument:
    """Leave out of a status what cannot work until all nodes run the same cluster.yaml.

    That is a group which some gateway does not know, and a single path to a peer, which may lack
    that link or segment.
    """
    known = [row["roles"] for row in newest_reports(status) if row["role"] == "gateway"]
    names = {row["group"] for row in status["groups"]}
    unshared = {name for name in names if not all(name in roles for roles in known)}
    problems = [
        row
        for row in status["problems"]
        if unshared.isdisjoint((row["scope"], str(row.get("fields", {}).get("group"))))
        if "peer" not in row.get("fields", {}) or row.get("code") == PEER_UNREACHABLE.code
    ]
    groups = [row for row in status["groups"] if row["group"] not in unshared]
    sync = [row for row in status["sync"] if row["group"] not in unshared]
    return {**status, "problems": problems, "groups": groups, "sync": sync}


def _voters(status: StatusDocument) -> list[str]:
    """Return the voters in force; none if hafw-leased does not answer."""
    return [name for row in status["lease"] for name in row["voters"] or ()]


def _why_needed(config: ClusterConfig, node: str, status: StatusDocument) -> str:
    """Return why no group could be held without this node's vote, or ""."""
    voters = _voters(status)
    if node not in voters or not any(row["may_vote"] for row in status["lease"]):
        return ""
    voting = {row["peer"] for row in status["peers"] if row["alive"] and row["votes"]}
    others = len(voting.intersection(voters))
    needed = 1 if config.quorum == "two-node" else len(voters) // 2 + 1
    if others >= needed:
        return ""
    return f"without it {others} of the {len(voters)} voters would vote, and {needed} must"


def _why_not_drained(node: str, status: StatusDocument) -> str:
    """Return why a node that holds no group may still be needed for traffic, or ""."""
    rows = [row for row in status["groups"] if row["role"] == "BACKUP"]
    if lost := [row["group"] for row in rows if row["holder"] == "-"]:
        return f"no gateway holds {', '.join(lost)}"
    return flows_left(status, node) if rows else ""


def _why_not_ready(node: str, status: StatusDocument) -> str:
    """Return why the node could not stand in for another one now, or ""."""
    for row in status["daemons"]:
        if row["state"] not in ("up", "off"):
            reason = f": {row['reason']}" if row["reason"] else ""
            return f"its {row['daemon']} is {row['state']}{reason}"
    for lease in status["lease"]:
        if not lease["voters_id"] or (node in _voters(status) and not lease["may_vote"]):
            return "it does not vote"
    for sync in status["sync"]:
        if not sync["synced"]:
            return f"it is not synced for group {sync['group']}: {sync['reason']}"
        if lag := lag_warnings(status, node).get(sync["group"]):
            return f"it is not synced for group {sync['group']}: {lag.text}"
    if any(raft["read_only"] or raft["recovering"] for raft in status["raft"]):
        return "it has not caught up with a Raft leader"
    for group in status["groups"]:
        state = attraction_states(status, group["group"]).get(node)
        if state and state.able is None:
            return f"it has not checked that it could attract the traffic of {group['group']}"
    return ""


def _failures(status: StatusDocument) -> dict[str, str]:
    """Return the node's failures, except those that a change of cluster.yaml brings with it.

    The nodes' files differ until the last one has restarted, and a new node starts only then.
    A kernel without BTF, an earlier drill, and the site's routers and name servers are no result
    of the restart either.
    """
    outsiders = {row["peer"] for row in status["peers"]}.difference(_voters(status))
    found = {}
    for row in status["problems"]:
        condition = condition_of(row)
        expected = condition.kind in _NOT_BY_RESTART or (
            str(condition.fields.get("peer")) in outsiders
        )
        if row["severity"] == FAILURE and not expected:
            found[" ".join(condition.identity)] = row["problem"]
    return found
