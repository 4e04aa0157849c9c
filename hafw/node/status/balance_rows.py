"""Balanced groups in a node's report, and the table ``balance`` of all reports. Pure.

Only a group's director knows shares and flows, so the other nodes repeat what it reports.
"""

from __future__ import annotations

from cluster.raft.state import State, decode_state
from hafw.config.model import ClusterConfig
from hafw.node.status.document import Row, Tables
from hafw.node.status.facts import HeardFacts, NodeFacts
from hafw.node.status.report import BalanceReport, NodeReport, OwnerReport
from hafw.node.status.verdict import REPORT_MS_MAX
from hafw.node.status.weights import not_online, weights_in_force

WHY_CHARS = 120
_FIGURES = ("share", "flows", "packets", "load", "links")


def balance_reports(config: ClusterConfig, facts: NodeFacts) -> dict[str, BalanceReport]:
    """By group."""
    said = {at.group: at for at in facts.syncd.balance} if facts.syncd else {}
    reports = {}
    for name, group in config.groups.items():
        if (status := said.get(group.index)) is not None:
            owners = {}
            for at in status.owners:
                owner = config.node_name(at.node_id)
                why_not = facts.unlike.get(owner) or at.why_not[:WHY_CHARS]
                owners[owner] = OwnerReport(
                    round(at.share, 3), at.flows, at.packets, round(at.load, 3), at.links, why_not
                )
            reports[name] = BalanceReport(status.carried, owners, status.staying)
        elif group.is_balanced:
            reports[name] = BalanceReport()
    return reports


def balance_rows(
    config: ClusterConfig, facts: NodeFacts, own: NodeReport, tables: Tables
) -> list[Row]:
    """One for each candidate of each balanced group."""
    gone = {row["peer"] for row in tables["peers"] if not row["alive"]}
    heard = {
        at.report.node: at
        for at in (*facts.heard, HeardFacts(own, 0.0))
        if at.age_ms <= REPORT_MS_MAX and at.report.node not in gone
    }
    state = facts.agreed
    if facts.raft is not None and not (facts.raft.read_only and state.members):
        state = decode_state(facts.raft.state)
    return [
        _row(group, owner, weight, state, heard)
        for group in tables["groups"]
        if config.groups[group["group"]].is_balanced and config.sync.enabled
        for owner, weight in weights_in_force(config, state, group["group"]).items()
    ]


def _row(group: Row, owner: str, weight: int, state: State, heard: dict[str, HeardFacts]) -> Row:
    name, director = group["group"], None if group["holder"] == "-" else group["holder"]
    reports = {node: at.report.balance.get(name) for node, at in heard.items()}
    directed, own = reports.get(director or ""), reports.get(owner)
    seen = None
    if directed is not None and directed.owners:
        seen = directed.owners.get(owner, OwnerReport())
    elif directed is None and director in heard and owner != director:
        seen = OwnerReport(why_not=f"{director} runs without balance")
    why_not = not_online(state, owner) or (seen.why_not if seen else "")
    return {
        "node": group["node"],
        "group": name,
        "director": director,
        "owner": owner,
        "weight": weight,
        **{key: getattr(seen, key, None) for key in _FIGURES},
        "carried": None if own is None else own.carried,
        "why_not": why_not,
        "age_ms": round(heard[director].age_ms, 1) if seen and director else None,
        "staying": directed.staying if directed and owner == director else {},
    }
