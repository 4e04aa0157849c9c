"""The document of `hafwctl status`: its tables, of one node or of several, and the verdict. Pure.

The keys of the rows are a contract (docs/reference/status.md, tested): `COLUMNS` is its only
declaration. `hafw.node.status.rows` makes the tables of a node; who only asks for them need not
import that.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from hafw.conditions import status
from hafw.node.status.condition_rows import alarm_row, note_row
from hafw.node.status.differs import different_releases
from hafw.node.status.verdict import find_problems, newest_reports

Row = dict[str, Any]
Tables = dict[str, list[Row]]
Document = dict[str, Any]

COLUMNS: dict[str, tuple[str, ...]] = {
    "nodes": ("node", "id", "role", "state", "active_for", "assembled_by", "up"),
    "daemons": ("node", "daemon", "state", "pid", "up_s", "restarts", "reason", "stopped"),
    "groups": (
        "node", "group", "vrid", "vips", "role", "holder", "epoch", "epoch_number",
        "assigned", "lease_left_ms", "gate", "announce_left_ms", "accept_left_ms", "dropped_in",
        "dropped_out", "handed_over", "moves", "renewals",
    ),
    "devices": ("node", "group", "segment", "device", "present", "up", "gated"),
    "lease": (
        "node", "realtime", "may_vote", "votes_in_ms", "era", "voters_id", "voters_hash", "voters",
        "loop_p50_ms", "loop_p99_ms", "loop_max_ms", "loop_worst_ms", "loop_worst_age_s",
        "lease_ms", "heavy_left_s",
    ),
    "loop": ("node", "late_up_to_ms", "count"),
    "peers": (
        "node", "peer", "alive", "proven", "age_ms", "rtt_ms", "era", "links_alive", "links",
        "votes", "able", "state", "rtt_min_ms", "rtt_p50_ms", "rtt_p99_ms",
    ),
    "links": (
        "node", "peer", "link", "alive", "age_ms", "received", "returns", "rtt_min_ms",
        "rtt_p50_ms", "rtt_p99_ms",
    ),
    "damped": ("node", "group", "damped", "losses", "why", "quiet_left_s", "told_by"),
    "survival": ("node", "group", "kind", "losing", "survives", "why", "cause", "differs"),
    "raft": (
        "node", "role", "leader", "term", "commit", "applied", "quorum", "read_only", "connected",
        "peers", "entries", "recovering", "members", "moves", "digest",
    ),
    "moves": ("node", "group", "when", "from", "to", "epoch", "planned", "why"),
    "sync": (
        "node", "group", "synced", "reason", "owned", "replicas", "liberal", "stale",
        "clean_s", "differing", "repairs", "repaired",
        "pass", "pass_running", "pass_done", "pass_total", "pass_adopted", "pass_per_s",
        "codec",
    ),
    "streams": (
        "node", "peer", "accepted", "lag_deltas", "applied_seq", "high_water_seq",
        "beacon_age_ms", "delay_p50_ms", "delay_p99_ms", "at_risk", "confirm_p50_ms",
        "confirm_p99_ms", "over",
    ),
    "balance": (
        "node", "group", "director", "owner", "weight", "share", "flows", "packets", "load",
        "links", "carried", "why_not", "age_ms", "staying",
    ),
    "policy": (
        "node", "state", "hash", "generation", "rules", "file", "loaded_at", "error",
        "cluster_generation", "confirm_left_s", "live_entries",
    ),
    "counters": ("node", "daemon", "counter", "value"),
    "alarms": ("node", "source", "alarm", "code", "fields"),
    "notes": ("node", "source", "note", "code", "fields"),
    "reports": (
        "node", "of", "age_ms", "role", "release", "up", "roles", "not_synced", "synced",
        "lag_deltas", "unfit", "unfit_conditions", "policy", "policy_state", "policy_source",
        "policy_generation", "cluster_hash", "cluster_file", "witness_hash",
        "default_routes", "routes", "routes_hash", "route_names",
        "sizes", "macs", "mtus", "balanced", "problems", "problem_texts", "drills", "traffic",
    ),
}  # fmt: skip


def empty_tables() -> Tables:
    return {name: [] for name in COLUMNS}


def unknown_tables(node: str, reason: str) -> Tables:
    """Of a node of which nothing can be learnt; the reason makes it a problem."""
    tables = empty_tables()
    tables["nodes"].append(
        {
            "node": node, "id": None, "role": None, "state": None, "active_for": [],
            "assembled_by": "hafwctl", "up": False,
        }
    )  # fmt: skip
    tables["alarms"].append(alarm_row(node, "hafwctl", status.NODE_UNKNOWN(reason=reason)))
    return tables


def merge(cluster: str, parts: Iterable[Tables], *, alone: bool = False) -> Document:
    """One document of one node's tables or of several nodes', with the verdict over all, or
    (`alone`) over these nodes and not over what others report:
    ``cluster``, ``healthy``, ``problems`` and the tables of `COLUMNS`."""
    tables = empty_tables()
    for part in parts:
        for name in COLUMNS:
            tables[name] += part.get(name, [])
    problems = find_problems(tables, alone=alone)
    if different := different_releases(newest_reports(tables)):
        tables["notes"].append(note_row("-", "reports", different))
    return {"cluster": cluster, "healthy": not problems, "problems": problems, **tables}
