"""Alert rules for Prometheus, each of which docs/reference/metrics.md lists. Pure.

Nodes are scraped at different moments, so a move briefly looks like two ACTIVE nodes, or none. The
rules for those cases wait longer than a scrape interval of up to a minute.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from hafw.base.conditions.catalogue import DRAFTS

_DRAFTS = "|".join(DRAFTS)


class Alert(NamedTuple):
    """A Prometheus alert rule: it fires if the expression `when` holds for `lasting`.

    `means` is the summary, in which ``{label}`` stands for a label's value. `do` is the command to
    run.
    """

    name: str
    severity: str
    lasting: str
    when: str
    means: str
    do: str


ALERTS = (
    Alert("HafwOutage", "critical", "1m",
          "max by (cluster, need, family) (hafw_hosts_online) == 0",
          "OUTAGE: hosts lack their {need} in IPv{family}", "hafwctl status"),
    Alert("HafwNobodyActive", "critical", "1m",
          "max by (cluster, group) (hafw_group_held or hafw_group_active) == 0",
          "No node forwards for group {group}", "hafwctl status"),
    Alert("HafwTwoActive", "critical", "2m",
          "sum by (cluster, group) (hafw_group_active) > 1",
          "Split brain: two nodes forward for group {group}; stop one", "systemctl stop hafwd"),
    Alert("HafwNodeNotScraped", "warning", "2m",
          "max by (cluster, node) (max_over_time(hafw_node_info[1d])) "
          "unless on (cluster, node) hafw_node_info",
          "{node} has stopped exporting metrics within the last day", "systemctl status hafwd"),
    Alert("HafwDaemonDown", "critical", "1m", "hafw_daemon_up == 0",
          "{daemon} of {node} is down or hangs", "journalctl -u hafwd"),
    Alert("HafwPeerSilent", "critical", "1m", "hafw_peer_up == 0",
          "{node} receives no heartbeats from {peer}: the next fault may cause an outage",
          "hafwctl status"),
    Alert("HafwLinkDown", "warning", "2m",
          "hafw_link_up == 0 and on (cluster, node, peer) hafw_peer_up == 1",
          "{node} receives heartbeats from {peer}, but not over {link}", "ip -s link"),
    Alert("HafwUnfit", "critical", "1m", "hafw_unfit == 1",
          "{node} cannot forward: {reason}", "hafwctl status"),
    Alert("HafwNotSynced", "critical", "5m", "hafw_synced == 0",
          "If {node} took {group} over, flows would be lost", "hafwctl sync status"),
    Alert("HafwSyncBehind", "warning", "5m",
          "hafw_sync_lag_datagrams > 1000 or hafw_sync_unacknowledged_flows > 10000",
          "Replication between {node} and {peer} does not keep up", "hafwctl sync status"),
    Alert("HafwFlowsDiffer", "warning", "5m", "hafw_sync_clean_digest_age_seconds > 300",
          "The flows of {group} on {node} differ from the holder's", "hafwctl sync verify"),
    Alert("HafwGroupMoved", "info", "0m",
          "max by (cluster, group) (changes(hafw_group_active[10m])) > 0",
          "Group {group} has moved in the last ten minutes", "hafwctl cluster history"),
    Alert("HafwLeaseLoopLate", "warning", "5m",
          "hafw_loop_delay_max_seconds > hafw_lease_length_seconds / 3",
          "The lease loop of {node} is late by a third of a lease", "hafwctl timers"),
    Alert("HafwTableFilling", "warning", "5m",
          "hafw_conntrack_entries / (hafw_conntrack_entries_limit > 0) > 0.8",
          "The conntrack table of {node} is 80 % full", "hafwctl doctor"),
    Alert("HafwTableRefuses", "critical", "0m",
          "increase(hafw_replicas_refused_total[5m]) > 0 "
          "or increase(hafw_conntrack_early_dropped_total[5m]) > 0 "
          "or rate(hafw_conntrack_dropped_total[5m]) > 1",
          "The conntrack table of {node} loses flows or replicas", "hafwctl doctor"),
    Alert("HafwDatagramsRefused", "warning", "10m", "rate(hafw_datagrams_refused_total[5m]) > 0.1",
          "{daemon} of {node} refuses datagrams: wrong keys, or an unknown sender",
          "hafwctl status -v"),
    Alert("HafwAccountingMisses", "warning", "0m",
          "increase(hafw_accounting_missed_total[10m]) > 0",
          "The accounting of {node} has dropped records", "hafwctl status -v"),
    Alert("HafwProblem", "warning", "15m",
          f'sum by (cluster, node) (hafw_conditions{{code!~"{_DRAFTS}"}}) > 0',
          "{node} has a persistent problem", "hafwctl status"),
    Alert("HafwEditNotApplied", "warning", "1h",
          f'sum by (cluster, node) (hafw_conditions{{code=~"{_DRAFTS}"}}) > 0',
          "{node} has an edit that was not applied", "hafwctl config diff"),
)  # fmt: skip


def rule_file() -> str:
    """Return all alert rules as a Prometheus rule file in YAML."""
    text = "groups:\n  - name: hafw\n    rules:\n"
    for alert in ALERTS:
        summary = re.sub(r"{(\w+)}", r"{{ $labels.\1 }}", alert.means)
        text += (
            f"      - alert: {alert.name}\n"
            f"        expr: {alert.when}\n"
            f"        for: {alert.lasting}\n"
            f"        labels: {{severity: {alert.severity}}}\n"
            "        annotations:\n"
            f'          summary: "{summary}"\n'
            f'          description: "Run: {alert.do}"\n'
        )
    return text
