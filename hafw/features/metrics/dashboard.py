"""A dashboard to import into Grafana. Pure."""

from __future__ import annotations

import re
from typing import Any

_SOURCE = {"type": "prometheus", "uid": "${source}"}
_HOW_MANY = "sum by (group) (hafw_group_active)"
_WHO = (
    f"max by (group, node) (hafw_group_active == 1) * on (group) group_left {_HOW_MANY}"
    f' or label_replace({_HOW_MANY} == 0, "node", "nobody", "", "")'
)
_WHOLE = {"decimals": 0, "custom": {"lineInterpolation": "stepAfter", "axisSoftMax": 1}}
_FIGURES = (
    ("ACTIVE", "{group}: {node}", _WHO),
    ("Problems", "{node}", "sum by (node) (hafw_problems)"),
    ("Cannot forward", "{node}", "1 - hafw_fit"),
    ("Groups not synced", "{node}", "sum by (node) (1 - hafw_synced)"),
)
"""The title, legend and query of each single-value panel."""
_GRAPHS = (
    ("Who was ACTIVE", "none", "{group}: {node}", "hafw_group_active"),
    ("Bits sent", "bps", "{node} {segment}", "8 * hafw_segment_sent_bytes_total"),
    ("Packets sent", "pps", "{node} {segment}", "hafw_segment_sent_packets_total"),
    ("Lease left", "s", "{group}: {node}", "hafw_lease_left_seconds > 0"),
    ("Lease loop late, at worst", "s", "{node}", "hafw_loop_delay_max_seconds"),
    ("Paths without heartbeats", "none", "{node} from {peer}",
     "sum by (node, peer) (1 - hafw_link_up)"),
    ("Sync lag, in datagrams", "none", "{node} behind {peer}", "hafw_sync_lag_datagrams"),
    ("Unacknowledged flows", "none", "{node} to {peer}", "hafw_sync_unacknowledged_flows"),
    ("Age of the last clean digest", "s", "{group}: {node}", "hafw_sync_clean_digest_age_seconds"),
    ("Flows", "short", "{group}: {node}", "hafw_flows_owned + hafw_flows_replicas"),
    ("Table fill", "percentunit", "{node}",
     "hafw_conntrack_entries / hafw_conntrack_entries_limit"),
    ("Insertion failures", "cps", "{node}", "hafw_conntrack_insert_failed_total"),
    ("Shares of balanced groups", "percentunit", "{group}: {owner}",
     "max by (group, owner) (hafw_owner_share_ratio)"),
    ("Refused datagrams", "pps", "{node} {daemon}", "hafw_datagrams_refused_total"),
    ("Round trip", "s", "{node} to {peer}", "hafw_peer_round_trip_seconds"),
    ("Busiest named rules", "pps", "{rule}", "topk(10, sum by (rule) (hafw_rule_packets_total))"),
    ("Drops and named counters", "pps", "{counter}", "sum by (counter) (hafw_nft_packets_total)"),
    ("Dropped without a conntrack entry", "pps", "{node}", "hafw_conntrack_dropped_total"),
)  # fmt: skip
"""The title, unit, legend and query of each graph. A counter is shown as its rate."""


def _panel(kind: str, title: str, legend: str, query: str, **defaults: Any) -> dict[str, Any]:
    """Return a Grafana panel for a query, limited to the chosen cluster and with counters as
    rates.
    """
    query = re.sub(r"hafw_\w+_total", r"rate(\g<0>[$__rate_interval])", query)
    target = {
        "refId": "A",
        "expr": re.sub(r"hafw_\w+", r'\g<0>{cluster="$cluster"}', query),
        "legendFormat": re.sub(r"{\w+}", r"{\g<0>}", legend),
        "instant": kind == "stat",
    }
    return {
        "type": kind, "title": title, "datasource": _SOURCE, "targets": [target],
        "fieldConfig": {"defaults": defaults, "overrides": []},
    }  # fmt: skip


def dashboard() -> dict[str, Any]:
    """Return the JSON model of hafw's Grafana dashboard."""
    panels = []
    for column, (title, legend, query) in enumerate(_FIGURES):
        good = int(query == _WHO)
        colors = {None: "red", good: "green", good + 1: "red"}
        steps = [{"color": color, "value": value} for value, color in colors.items()]
        panel = _panel(
            "stat", title, legend, query, thresholds={"mode": "absolute", "steps": steps}
        )
        panel["options"] = {
            "textMode": "value_and_name" if column else "name",
            "graphMode": "none",
        }
        panels.append(panel | {"gridPos": {"x": 6 * column, "y": 0, "w": 6, "h": 4}})
    for column, (title, unit, legend, query) in enumerate(_GRAPHS):
        place = {"x": column % 3 * 8, "y": 4 + column // 3 * 7, "w": 8, "h": 7}
        more = _WHOLE if unit == "none" else {}
        panel = _panel("timeseries", title, legend, query, unit=unit, min=0, **more)
        panels.append(panel | {"gridPos": place})
    variables = [
        {"name": "source", "type": "datasource", "query": "prometheus"},
        {"name": "cluster", "type": "query", "datasource": _SOURCE, "refresh": 2,
         "query": "label_values(hafw_node_info, cluster)"},
    ]  # fmt: skip
    return {
        "uid": "hafw", "title": "hafw", "schemaVersion": 37, "refresh": "10s", "graphTooltip": 1,
        "time": {"from": "now-1h", "to": "now"}, "templating": {"list": variables},
        "panels": [{"id": number, **panel} for number, panel in enumerate(panels, 1)],
    }  # fmt: skip
