"""What the nodes' reports say about the outcome of a failover (ADR 0021). Pure.

The conditions that are listed here make no gateway unfit, so the lease does not know of them. To
let another condition withdraw the promise of `hafwctl status`, add it to one of the lists.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from hafw.base.conditions import (
    Condition,
    capacity,
    dhcp,
    hafwd,
    inspection,
    leased,
    paths,
    providers,
    self_test,
    status,
    syncd,
    units,
)
from hafw.base.conditions.model import Kind, accept
from hafw.config.attraction.observed import UNKNOWN
from hafw.config.model import ClusterConfig
from hafw.status.model import ReportRow
from hafw.status.report import NodeReport

_PROBES_LOST = (
    self_test.PORT_DEAD,
    self_test.MAC_REFUSED,
    self_test.UNRESOLVED,
    self_test.SEGMENT_LOSES,
    self_test.GROUP_MAC_LOSES,
    self_test.FORWARDING_LOSES,
    self_test.CONNTRACK_LOSES,
    self_test.DELIVERY_LOSES,
    self_test.SIZE_LOSES,
)
ON_SUCCESSOR = (
    *_PROBES_LOST,
    paths.PROVIDER_PORT_DEAD,
    hafwd.GROUP_DEVICE_UNUSABLE,
    hafwd.GROUP_DEVICES_CLOSED,
    hafwd.WG_MISSING,
    hafwd.SCRIPT_MISSING,
    units.SERVICE_FAILED,
    units.NO_NAME_SERVER,
    providers.PROVIDER_UNUSABLE,
    providers.PROVIDER_CONFLICT,
    hafwd.BRIDGE_NETFILTER_ON,
    hafwd.ROUTING_RULE_BYPASSED,
    leased.ERA_FILE_UNWRITABLE,
    inspection.INSPECTION_STOPPED,
    capacity.CONNECTIONS_DROPPED,
    capacity.MEMORY_EXHAUSTED,
)
"""Traffic would be lost after a gateway with one of these conditions has taken over."""
ON_HOLDER = (syncd.YOUNG_FLOWS_POSTPONED, syncd.REPLICATION_LAGS)
"""A successor may lack recent connections of a holder with one of these conditions."""
ON_EITHER = (paths.SENT_TO_OWN_MAC, hafwd.HOSTS_KEEP_OLD_MAC)
"""These describe the hosts, so it does not matter which of the two gateways has seen them."""
DOUBTS = (
    *_PROBES_LOST,
    hafwd.RELAY_FAILED,
    hafwd.RELAY_BLOCKED,
    dhcp.DHCP_LEASES_NOT_SENT,
    dhcp.DHCP_LEASES_NOT_STORED,
    providers.PROVIDER_LEASES_NOT_SHARED,
)
"""With these on either gateway, the successor may or may not get the traffic or its state."""
NEEDED_AS_BACKUP = (hafwd.HOSTS_KEEP_OLD_MAC,)
"""Traffic depends on a gateway with one of these conditions, although it is not ACTIVE."""
EVIDENCE = (
    *ON_SUCCESSOR,
    *ON_HOLDER,
    *ON_EITHER,
    *DOUBTS,
    *NEEDED_AS_BACKUP,
    paths.LINK_FORWARDED,
    leased.VOTER_TOO_DISTANT,
    leased.OPTIONAL_SEGMENT_FAULT,
    status.LINK_UNREACHABLE,
    status.OPTIONAL_LINK_UNREACHABLE,
    hafwd.RELAY_LINK_BLOCKED,
    hafwd.STILL_RELAYING,
    syncd.VIP_CONFLICT,
)
"""All conditions that the prediction reads. A node reports them even if they are acknowledged."""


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
