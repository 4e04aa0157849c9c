"""Count the live connections that a change would end, and carry out ``--flush-changed``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any

import click

from hafw.base.flow import FlowEntry
from hafw.cli.scope import Scope
from hafw.cli.traffic.gateways import ClusterTables
from hafw.cli.traffic.rows import format_flow_count
from hafw.features.operations.flush import Change, end_changed_flows, preview_change


def flush_changed(scope: Scope, change: Change, *, dry_run: bool = False) -> int:
    """End the flows of a change, print a summary to stderr, and return how many they were."""
    tables = ClusterTables(scope)
    count = len(preview_change(tables, change)) if dry_run else end_changed_flows(tables, change)
    done = "would be ended" if dry_run else "ended"
    click.echo(f"{format_flow_count(count)} {done} by --flush-changed", err=True)
    return count


def preview_rows(flows: Mapping[FlowEntry, str]) -> list[dict[str, Any]]:
    """Count flows by the host that has opened them and by reason, the most frequent first."""
    counts = Counter((entry.key.orig.src, rule) for entry, rule in flows.items())
    ordered = sorted(counts.items(), key=lambda item: (-item[1], len(item[0][0]), item[0]))
    return [
        {"host": str(ip_address(host)), "rule": rule, "connections": count}
        for (host, rule), count in ordered
    ]
