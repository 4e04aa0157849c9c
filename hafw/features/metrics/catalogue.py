"""The list of all metrics, and the table and column that each one is read from. Pure.

Names and labels are a contract: docs/reference/metrics.md is generated from them.
The tables are those of `hafwctl status`, of `metric_tables` and of the metrics component. An
unknown value has no sample. A name that ends in ``_total`` is a counter. Times are in seconds.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, cast

from cluster import refusals
from hafw.base.conditions import checks
from hafw.base.conditions.model import FAILURE, WARNING, without_numbers
from hafw.status.condition_rows import unfit_of_report
from hafw.status.flood import lag_warnings
from hafw.status.model import StatusTables
from hafw.status.online import find_verdict
from hafw.status.verdict import find_problems


class Metric(NamedTuple):
    """A metric, with the table and the columns that give its labels and its value."""

    name: str
    table: str
    labels: list[str]
    column: str
    help: str


MetricTables = dict[str, list[Mapping[str, Any]]]
"""The rows from which `_DECLARED` picks labels and values, by table name."""
Samples = list[tuple[Metric, list[tuple[list[str], float]]]]
"""Each metric with its series. A series is the values of the labels, and the number."""

_DECLARED = """
own role release
  node_info one: Always 1.
needs need family
  hosts_online online: 1 if hosts have this `need` (router, internet or names), 0 in an outage.
  hosts_unknown unknown: 1 if hafw has seen this `need` neither work nor fail.
problems severity
  problems count: What `hafwctl status --node` finds: `failure`, or `look` for a warning.
conditions code severity
  conditions count: The same problems by `code`; no series while there is none.
daemons daemon
  daemon_up up: 1 if the daemon runs and answers.
  daemon_restarts_total restarts: Restarts of the daemon by this hafwd.
own
  fit fit: 1 if this gateway could forward now.
unfit reason
  unfit one: 1 for each reason why this gateway cannot forward.
checks check
  check_up up: 1 if this check of cluster.yaml passes, 0 if it fails.
groups group
  group_active active: 1 if the group's gate is open: this node is ACTIVE.
  group_held held: 1 if this node knows a holder of the group.
  lease_left_seconds announce_left_ms: Time until the gate closes; 0 on a BACKUP.
  lease_renewals_total renewals: Renewals of this node's lease.
lease
  lease_length_seconds lease_ms: The current duration of a lease.
  loop_delay_median_seconds loop_p50_ms: Median lease loop delay in the last minute.
  loop_delay_p99_seconds loop_p99_ms: 99th percentile of the lease loop delay in the last minute.
  loop_delay_max_seconds loop_max_ms: Longest lease loop delay in the last minute.
  voting may_vote: 1 if this node may vote.
peers peer
  peer_up alive: 1 if the peer's heartbeats arrive.
  peer_round_trip_seconds rtt_p50_ms: Median round trip to the peer in the last minute.
links peer link
  link_up alive: 1 if the peer's heartbeats arrive over this link or segment.
raft
  raft_read_only read_only: 1 if Raft has no leader: only a gateway that runs alone takes changes.
sync group
  synced synced: 1 if this node could take the group over without losing flows.
  flows_owned owned: Flows that this node replicates to others.
  flows_replicas replicas: Replicas that this node has of other nodes' flows.
  sync_clean_digest_age_seconds clean_s: Time since the flows last matched the holder's.
streams peer
  sync_lag_datagrams lag_deltas: Datagrams of the peer's deltas that are not applied yet.
  sync_delay_p99_seconds delay_p99_ms: 99th percentile of replication delay in the last minute.
  sync_unacknowledged_flows at_risk: New flows whose deltas the peer has not confirmed.
owners group owner
  owner_share_ratio share: A gateway's target share of a balanced group, from the director.
  owner_flows flows: A gateway's flows, among those that can be handed off.
refused daemon
  datagrams_refused_total count: Refused datagrams: forged, replayed, wrong cluster or wrong key.
conntrack
  conntrack_entries count: Entries in the conntrack table.
  conntrack_entries_limit max: The size of the conntrack table, `nf_conntrack_max`.
  conntrack_insert_failed_total insert_failed: Entries that could not be inserted.
  conntrack_dropped_total drop: Packets dropped because no entry could be created.
  conntrack_early_dropped_total early_drop: Entries evicted from a full table.
own
  accounting_missed_total missed: Accounting records dropped, and gaps of unknown size.
  replicas_refused_total replicas_refused: Replicas that the kernel refused.
  flows_postponed_total flows_postponed: Flows whose replication was postponed; an estimate.
  fast_path_flows fast_flows: Flows that the fast path knows.
  fast_path_packets_total fast_path_packets: Packets that the fast path has forwarded.
  relay_sent_packets_total relay_sent: Packets that this gateway has relayed to an ACTIVE one.
  relay_received_packets_total relay_received: Packets that other gateways have relayed to it.
  slow_path_packets_total fast_path_slow_packets: Packets that the fast path has left to nftables.
self_test result
  self_test_rounds_total count: Rounds of the self-test: `passed`, `lost` or `inconclusive`.
own
  self_test_failing_paths paths_failing: Paths through this node that have a self-test alarm.
  self_test_resignations_total resignations: Times that the self-test made this node unfit.
segments segment
  segment_received_packets_total received_packets: Packets received on the segment's interface.
  segment_received_bytes_total received_bytes: Bytes received on the segment's interface.
  segment_sent_packets_total sent_packets: Packets sent on the segment's interface.
  segment_sent_bytes_total sent_bytes: Bytes sent on the segment's interface.
policy
  policy_generation cluster_generation: The cluster's revision that is loaded.
rules section rule
  rule_packets_total packets: Packets matched by rules with this comment since they changed.
  rule_bytes_total bytes: Bytes matched by rules with this comment since they changed.
named table counter
  nft_packets_total packets: Packets of the named counters of hafw's drops and of nft files.
  nft_bytes_total bytes: Bytes of the named counters of hafw's drops and of nft files.
walk
  rules_age_seconds age_s: Time since the rule counters and named counters were read.
  rules_left_out left_out: Named rules and counters beyond `metrics.rules_max`.
counters daemon counter
  internal value: Each counter of `hafwctl status -v`. Their names may change with a release.
"""
"""Each block starts with a table and its label columns. Each indented line has the name, the value
column and the help text of one metric.
"""


def _declared() -> Iterator[Metric]:
    """Parse `_DECLARED` into metrics."""
    for block in re.split(r"\n(?! )", _DECLARED.strip()):
        head, *lines = block.splitlines()
        table, *labels = head.split()
        for name, column, text in (line.split(maxsplit=2) for line in lines):
            yield Metric(f"hafw_{name}", table, labels, column.rstrip(":"), text)


METRICS = tuple(_declared())
"""All metrics. The reference adds these remarks to their help texts:

hafw_node_info: The labels give the node's role and version.
hafw_hosts_online: A need whose state is unknown has no series.
hafw_synced: It is 0 while the ACTIVE gateway warns that this node lags in a flood. Postponed
    connections do not count; ``hafw_conditions`` of the ACTIVE gateway shows them.
hafw_sync_delay_p99_seconds: It is known only in a lab, where the gateways share a clock.
hafw_accounting_missed_total: Each gap counts as one.
hafw_slow_path_packets_total: They are not counted while cluster.yaml disables the fast path.
hafw_self_test_rounds_total: A round is inconclusive if an answer was late or missing.
hafw_rule_packets_total: ``rule`` is the comment. ``section`` is the rule's place in policy.yaml,
    such as ``rules`` or ``nat.dnat``, or its table in an nft file. Most rules see only the first
    packet of a connection, so use accounting to measure traffic volume.
hafw_rules_age_seconds: For a small policy, they are read at each scrape. hafw spends at most 0.3 %
    of one core on this, so with tens of thousands of rules they can be minutes old. The first
    scrape after a policy load may have no rule counters.
"""
_OWN_COUNTERS = (
    "replicas_refused", "fast_path_packets", "fast_path_slow_packets", "relay_sent",
    "relay_received", "flows_postponed",
)  # fmt: skip
_REFUSALS = {"leased": refusals.LEASED_REFUSALS, "raftd": refusals.RAFTD_REFUSALS}


def metric_tables(tables: StatusTables) -> MetricTables:
    """Return one node's status tables, extended by the numeric columns that metrics need."""
    report = tables["reports"][0]
    problems = find_problems(tables, alone=True)
    severities = [row["severity"] for row in problems]
    codes = Counter((row["code"], row["severity"]) for row in problems)
    own: dict[str, Any] = {"role": report["role"], "release": report["release"] or "", "one": 1}
    if report["role"] == "gateway":
        own["fit"] = bool(tables["lease"]) and not report["unfit"]
    # Start at 0, or Prometheus would not see the first refusal as an increase.
    refused = {row["daemon"]: 0 for row in tables["daemons"][1:] if row["state"] == "up"}
    if fast := report.get("fast_path"):
        own |= {"fast_flows": fast["flows"], "fast_path_packets": 0, "fast_path_slow_packets": 0}
    if "syncd" in refused:
        own["replicas_refused"] = 0
    self_test: dict[str, int] = {}
    for row in tables["counters"]:
        daemon = row["daemon"]
        name = row["counter"]
        if name in _REFUSALS.get(daemon, ()) or (daemon, name[:8]) == ("syncd", "refused_"):
            refused[daemon] = refused.get(daemon, 0) + row["value"]
        elif name in _OWN_COUNTERS:
            own[name] = row["value"]
        elif name.startswith("accounting_") and name.endswith(("_left_out", "_gaps")):
            own["missed"] = own.get("missed", 0) + row["value"]
        elif name.startswith("self_test_"):
            self_test[name.removeprefix("self_test_")] = row["value"]
    reasons = {without_numbers(reason.text) for reason in unfit_of_report(report)}
    lagging = lag_warnings(tables, report["of"])
    return cast(MetricTables, tables) | {
        "sync": [
            {**row, "synced": row["synced"] and row["group"] not in lagging}
            for row in tables["sync"]
        ],
        "needs": [
            {
                "need": row["need"],
                "family": str(row["family"]),
                "online": None if row["state"] == "unknown" else row["state"] == "online",
                "unknown": row["state"] == "unknown",
            }
            for row in find_verdict(tables, find_problems(tables))["needs"]
        ],
        "own": [self_test | own],
        "self_test": [
            {"result": result, "count": self_test.get(result)}
            for result in ("passed", "lost", "inconclusive")
        ],
        "problems": [
            {"severity": severity.value, "count": severities.count(severity)}
            for severity in (FAILURE, WARNING)
        ],
        "conditions": [
            {"code": code, "severity": severity, "count": count}
            for (code, severity), count in sorted(codes.items())
        ],
        "unfit": [{"reason": reason, "one": 1} for reason in sorted(reasons)],
        "checks": _check_rows(tables),
        "refused": [{"daemon": daemon, "count": count} for daemon, count in refused.items()],
        "owners": [row for row in tables["balance"] if row["director"] == row["node"]],
        "daemons": [
            {**row, "up": row["state"] == "up"}
            for row in tables["daemons"]
            if row["state"] != "off"
        ],
        "groups": [
            {
                **row,
                "active": row["gate"] and row["gate"] == "open",
                "held": row["holder"] and row["holder"] != "-",
            }
            for row in tables["groups"]
        ],
    }


def _check_rows(tables: StatusTables) -> list[Mapping[str, Any]]:
    """Return whether each check that runs passes, according to the node's conditions."""
    up = {checks.CHECK_PASSES.code: 1, checks.CHECK_FAILS.code: 0, checks.CHECK_WARNS.code: 0}
    rows: list[Mapping[str, Any]] = [*tables["notes"], *tables["alarms"]]
    return [
        {"check": row["fields"]["check"], "up": up[row["code"]]}
        for row in rows
        if row.get("code") in up
    ]


def samples_of(tables: MetricTables) -> Samples:
    """Read the series of every metric from the tables, converting milliseconds to seconds."""
    found: Samples = []
    for metric in METRICS:
        in_ms = metric.column.endswith("_ms")
        series = [
            ([row[label] for label in metric.labels], round(value / 1e3, 6) if in_ms else +value)
            for row in tables.get(metric.table, ())
            if (value := row.get(metric.column)) is not None
        ]
        if series:
            found.append((metric, series))
    return found


def exposition(cluster: str, node: str, samples: Samples) -> str:
    """Render samples in Prometheus's text format, version 0.0.4."""
    lines = []
    for (name, _, labels, _, text), series in samples:
        kind = "counter" if name.endswith("_total") else "gauge"
        lines.append(f"# HELP {name} {text}\n# TYPE {name} {kind}\n")
        places = "".join(f',{label}="%s"' for label in labels)
        line = f'{name}{{cluster="{cluster}",node="{node}"{places}}} %s\n'
        lines += [line % (*map(_escaped, values), value) for values, value in series]
    return "".join(lines)


def _escaped(text: str) -> str:
    """Escape a label's value for Prometheus's text format."""
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
