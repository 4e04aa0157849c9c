"""Build a node's report from its status tables, and turn reports into rows. Pure."""

from __future__ import annotations

import hashlib
from typing import cast

from hafw.base.conditions import Condition
from hafw.base.conditions.leased import VOTER_TOO_DISTANT
from hafw.base.conditions.model import Failover
from hafw.base.ipc.messages import LeasedStatus, SyncdStatus
from hafw.config.model import ClusterConfig
from hafw.status.condition_rows import (
    TEXT_CHARS,
    condition_columns,
    condition_of,
    short_text,
    shortened,
    unfit_of_leased,
)
from hafw.status.facts import HostFacts, NodeFacts
from hafw.status.model import GroupRow, NeedRow, OnlineState, ProblemRow, ReportRow, StatusTables
from hafw.status.offer import own_needs
from hafw.status.report import (
    FastPathReport,
    GroupReport,
    NeedReport,
    NodeReport,
    PolicyReport,
    ProblemReport,
    RouteReport,
)
from hafw.status.verdict import acknowledged_warnings

UNFIT_MAX = 8
PROBLEMS_MAX = 12


def own_report(
    config: ClusterConfig, facts: NodeFacts, tables: StatusTables, problems: list[ProblemRow]
) -> NodeReport:
    """Return the report of the node whose tables and problems these are."""
    node = tables["nodes"][0]
    unfit = [] if facts.leased is None else unfit_of_leased(facts.leased)[:UNFIT_MAX]
    return NodeReport(
        node=node["node"],
        role=config.nodes[facts.node].role,
        release=facts.host.release,
        up=node["up"],
        groups=[_group(facts, tables, row) for row in tables["groups"] if row["role"] != "-"],
        unfit=[str(reason)[:TEXT_CHARS] for reason in unfit],
        unfit_conditions=[shortened(reason) for reason in unfit],
        policy=_policy(facts),
        cluster_hash=facts.host.cluster_hash,
        cluster_file=facts.host.cluster_file,
        witness_hash=facts.host.witness_hash,
        routes=_routes(facts.host),
        defaults=facts.host.defaults,
        sizes=facts.host.sizes,
        macs=facts.host.macs,
        mtus=facts.host.mtus,
        shapers=facts.host.shapers,
        serving=facts.host.serving,
        underlay=facts.host.underlay,
        tunnels=facts.host.tunnels,
        drills=facts.drills,
        problems=[_problem(facts.node, row) for row in problems[:PROBLEMS_MAX]],
        traffic=facts.traffic,
        fast_path=fast_path_report(facts.syncd),
        round_trips_ms=round_trips_report(config, facts.leased),
        distant_voters=[
            str(row["fields"]["peer"])
            for row in tables["alarms"]
            if row.get("code") == VOTER_TOO_DISTANT.code
        ],
        problem_count=len(problems),
        needs=[_need(row) for row in own_needs(config, facts, tables, unfit)],
        answers_relay_probes=any(
            name in config.routed.segments for name in config.nodes[facts.node].segments
        ),
    )


def acknowledged_report(tables: StatusTables) -> list[Condition]:
    """Return the acknowledged warnings that count as evidence, for the node's report."""
    warnings = [
        warning
        for warning in acknowledged_warnings(tables)
        if warning.kind.failover != Failover.UNAFFECTED
    ]
    return [shortened(warning) for warning in warnings[:PROBLEMS_MAX]]


def round_trips_report(config: ClusterConfig, answer: object) -> dict[str, float]:
    """Return the p99 round trip to each reachable peer in hafw-leased's answer."""
    peers = answer.peers if isinstance(answer, LeasedStatus) else []
    return {
        config.node_name(peer.node_id): round(peer.round_trip.p99_ms, 3)
        for peer in peers
        if peer.alive and peer.round_trip is not None
    }


def fast_path_report(answer: object) -> FastPathReport | None:
    """Return the figures of the fast path in hafw-syncd's answer, or None if it is not in use."""
    status = answer.fast_path if isinstance(answer, SyncdStatus) else None
    if status is None or not status.permitted:
        return None
    return FastPathReport(status.flows, None if status.share is None else int(100 * status.share))


def _problem(node: str, row: ProblemRow) -> ProblemReport:
    """Return a row of the table ``problems`` as it is sent to the peers."""
    condition = shortened(condition_of(row))
    # Half a command is worse than none.
    do = row["do"] if len(row["do"]) <= TEXT_CHARS else f"on {node}: hafwctl status"
    text = short_text(row["problem"])
    return ProblemReport(row["scope"], text, row["severity"], do, condition.code, condition.fields)


def _need(row: NeedRow) -> NeedReport:
    """Return a need as it is sent to the peers."""
    cause = short_text(row["cause"])
    return NeedReport(row["need"], row["family"], row["state"], row["part"], row["code"], cause)


def _group(facts: NodeFacts, tables: StatusTables, row: GroupRow) -> GroupReport:
    """Return the node's role, sync state and lag for one group, for its report."""
    synced = next((r for r in tables["sync"] if r["group"] == row["group"]), None)
    stream = next((r for r in tables["streams"] if r["peer"] == row["holder"]), None)
    return GroupReport(
        row["group"],
        row["role"] or "",
        None if synced is None else synced["synced"],
        "" if synced is None else synced["reason"][:TEXT_CHARS],
        None if stream is None or row["role"] == "ACTIVE" else stream["lag_deltas"],
        facts.attraction.get(row["group"]),
    )


def _policy(facts: NodeFacts) -> PolicyReport | None:
    """Return the policy part of the node's report, or None if it has no policy."""
    policy = facts.policy
    if policy is None:
        return None
    return PolicyReport(policy.state, policy.hash or "", policy.source, policy.generation or 0)


def _routes(host: HostFacts) -> RouteReport | None:
    """Return the routes part of the node's report, or None if the routes are unknown."""
    if host.routes is None:
        return None
    digest = hashlib.sha256("\n".join(host.routes).encode()).hexdigest()[:16]
    return RouteReport(digest, len(host.routes), list(host.routes))


def report_row(node: str, report: NodeReport, age_ms: float) -> ReportRow:
    """Return a report as a row of the table ``reports``. `node` is the node that was asked."""
    policy = report.policy
    routes = report.routes
    traffic = report.traffic
    fast = report.fast_path
    lags = [group.lag for group in report.groups if group.lag is not None]
    return {
        "node": node,
        "of": report.node,
        "age_ms": round(age_ms, 1),
        "role": report.role or None,
        "release": report.release or None,
        "up": report.up,
        "roles": {group.name: group.role or None for group in report.groups},
        "not_synced": {g.name: g.reason for g in report.groups if g.synced is False},
        "synced": _all_known([group.synced for group in report.groups]),
        "lag_deltas": max(lags, default=None),
        "unfit": report.unfit,
        "unfit_conditions": [
            condition_columns(condition) for condition in report.unfit_conditions
        ],
        "policy": None if policy is None else policy.hash or None,
        "policy_state": None if policy is None else policy.state,
        "policy_source": None if policy is None else policy.source,
        "policy_generation": None if policy is None else policy.generation,
        "cluster_hash": report.cluster_hash,
        "cluster_file": report.cluster_file,
        "witness_hash": report.witness_hash or report.cluster_hash,
        "default_routes": [
            family for family, present in sorted(report.defaults.items()) if present
        ],
        "routes": None if routes is None else routes.count,
        "routes_hash": None if routes is None else routes.digest,
        "route_names": [] if routes is None else routes.names,
        "sizes": report.sizes,
        "macs": report.macs,
        "mtus": report.mtus,
        "shapers": report.shapers,
        "serving": report.serving,
        "round_trips_ms": report.round_trips_ms,
        "distant_voters": report.distant_voters,
        "balanced": list(report.balance),
        "problems": report.problem_count,
        "problem_texts": [
            {
                "scope": problem.scope,
                "problem": problem.problem,
                "severity": problem.severity,
                "do": problem.do,
                "code": problem.code,
                "fields": problem.fields,
            }
            for problem in report.problems
        ],
        "acknowledged": [condition_columns(warning) for warning in report.acknowledged],
        "drills": report.drills,
        "traffic": None
        if traffic is None
        else {
            "at_s": traffic.at_s,
            "packets": traffic.packets,
            "bytes": traffic.bytes,
            "entries": traffic.entries,
        },
        "fast_path": None if fast is None else {"flows": fast.flows, "percent": fast.percent},
        "attraction": {
            group.name: {
                "able": state.able,
                "reason": state.reason,
                "arrived": state.arrived,
                "astray": state.astray,
                "reach": state.reach,
                "foreign_mac": state.foreign_mac,
            }
            for group in report.groups
            if (state := group.attraction)
        },
        "needs": [
            {
                "need": need.need,
                "family": need.family,
                "state": cast(OnlineState, need.state),
                "scope": report.node,
                "part": need.part,
                "code": need.code,
                "cause": need.cause,
            }
            for need in report.needs
        ],
    }


def _all_known(claims: list[bool | None]) -> bool | None:
    """Return False if any value is False, None if any is None or there are none, else True."""
    if False in claims:
        return False
    return None if None in claims or not claims else True
