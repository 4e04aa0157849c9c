"""What the nodes' reports say about the outcome of a failover (ADR 0021). Pure.

The catalogue states the effect of each condition (`hafw.base.conditions.model.Failover`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from hafw.base.conditions import Condition
from hafw.base.conditions.model import Failover, Kind, accept
from hafw.config.attraction.observed import UNKNOWN
from hafw.config.model import ClusterConfig
from hafw.status.model import ReportRow
from hafw.status.report import NodeReport


class Evidence(msgspec.Struct, frozen=True):
    """The facts from the current reports, by node."""

    conditions: Mapping[str, Sequence[Condition]] = {}
    underlay: Mapping[str, Mapping[str, str]] = {}
    """As in `NodeReport.underlay`."""
    incomplete: frozenset[str] = frozenset()
    """The nodes that have more problems than their report has room for."""
    untested: Mapping[str, Sequence[str]] = {}
    """The segments on which nothing shows that a gateway's port passes a virtual MAC."""
    rows: Sequence[ReportRow] = ()
    """The same reports as rows, for `hafw.status.service_loss`."""
    hosts: Mapping[str, Mapping[str, str]] = {}
    """By segment in `own_mac` and by gateway, the result in `Observation.hosts`."""

    def of(self, node: str, *kinds: Kind) -> list[Condition]:
        """Return a node's conditions of these kinds."""
        return [found for found in self.conditions.get(node, ()) if found.kind in kinds]

    def having(self, node: str, effect: Failover) -> list[Condition]:
        """Return a node's conditions that have this effect on a failover."""
        return [found for found in self.conditions.get(node, ()) if effect in found.kind.failover]

    def doubtful_ports(self, node: str, group: str) -> list[str]:
        """Return the segments on which a gateway's port may still refuse a group's virtual MAC."""
        for row in self.rows:
            if row["of"] == node and (state := row.get("attraction", {}).get(group)):
                results = state.get("foreign_mac", {})
                return [segment for segment in results if results[segment] == "doubtful"]
        return []


def gather_evidence(
    reports: Iterable[NodeReport], untested: Mapping[str, Sequence[str]], rows: Sequence[ReportRow]
) -> Evidence:
    """Collect the evidence from validated reports. An acknowledged warning still counts."""
    conditions = {}
    underlay = {}
    incomplete = set()
    hosts: dict[str, dict[str, str]] = {}
    for report in reports:
        listed = [accept(Condition(row.code, row.fields), row.problem) for row in report.problems]
        conditions[report.node] = listed + report.acknowledged
        underlay[report.node] = report.underlay
        if report.problem_count > len(report.problems):
            incomplete.add(report.node)
        for group in report.groups:
            for segment, result in (group.attraction or UNKNOWN).hosts.items():
                hosts.setdefault(segment, {})[report.node] = result
    return Evidence(conditions, underlay, frozenset(incomplete), untested, rows, hosts)


def concerns(config: ClusterConfig, group: str, condition: Condition) -> bool:
    """Return True unless a condition names another group, or its segment or device."""
    fields = condition.fields
    if device := config.devices.get(str(fields.get("device", ""))):
        return device.group == group
    if fields.get("segment") and fields["segment"] not in config.groups[group].segments:
        return False
    return counts_for(group, condition)


def counts_for(group: str, condition: Condition) -> bool:
    """Return True unless a condition names only other groups."""
    groups = condition.fields.get("groups")
    if isinstance(groups, list):
        return group in groups
    return condition.fields.get("group", "") in ("", group)
