"""What the nodes' reports say about the outcome of a failover (ADR 0021). Pure.

The catalogue states the effect of each condition (`hafw.base.conditions.model.Failover`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

from hafw.base.conditions import Condition
from hafw.base.conditions.model import FAILURE, Failover, Kind, accept
from hafw.config.attraction.observed import UNKNOWN
from hafw.config.model import ClusterConfig
from hafw.status.condition_rows import condition_of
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
    """The same reports as rows, for `hafw.status.successor`."""
    unknown: Collection[str] = ()
    """The nodes without a current report."""
    hosts: Mapping[str, Mapping[str, str]] = {}
    """By segment in `own_mac` and by gateway, the result in `Observation.hosts`."""

    def of(self, node: str, *kinds: Kind) -> list[Condition]:
        """Return a node's conditions of these kinds."""
        return [found for found in self.conditions.get(node, ()) if found.kind in kinds]

    def having(self, node: str, effect: Failover) -> list[Condition]:
        """Return a node's conditions that have this effect on a failover."""
        return [found for found in self.conditions.get(node, ()) if effect in found.kind.failover]

    def segment_faults(self, node: str) -> list[Condition]:
        """Return a node's failures on single segments."""
        return [*filter(is_segment_fault, self.conditions.get(node, ()))]


def is_segment_fault(condition: Condition) -> bool:
    """Return True for a failure on a single segment, unless a peer may have caused it."""
    fields = condition.fields
    return condition.severity is FAILURE and bool(fields.get("segment")) and "peer" not in fields


def gather_evidence(rows: Sequence[ReportRow], unknown: Collection[str]) -> Evidence:
    """Collect the evidence from the current reports. An acknowledged warning still counts."""
    conditions = {}
    incomplete = set()
    for row in rows:
        listed = [condition_of(problem) for problem in row["problem_texts"]]
        hidden = [Condition(sent["code"], sent["fields"]) for sent in row.get("acknowledged", ())]
        conditions[row["of"]] = listed + [accept(warning, "") for warning in hidden]
        if row["problems"] > len(row["problem_texts"]):
            incomplete.add(row["of"])
    return Evidence(conditions, incomplete=frozenset(incomplete), rows=rows, unknown=unknown)


def with_paths(
    evidence: Evidence, reports: Iterable[NodeReport], untested: Mapping[str, Sequence[str]]
) -> Evidence:
    """Add what only the prediction of losses needs, and the reports' rows therefore lack."""
    underlay = {}
    hosts: dict[str, dict[str, str]] = {}
    for report in reports:
        underlay[report.node] = report.underlay
        for group in report.groups:
            for segment, result in (group.attraction or UNKNOWN).hosts.items():
                hosts.setdefault(segment, {})[report.node] = result
    return msgspec.structs.replace(evidence, underlay=underlay, untested=untested, hosts=hosts)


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
