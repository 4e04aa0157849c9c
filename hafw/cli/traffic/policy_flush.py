"""Carry out ``--flush-changed``."""

from __future__ import annotations

import click

from hafw.cli.scope import Scope
from hafw.cli.traffic.gateways import ClusterTables
from hafw.cli.traffic.rows import format_flow_count
from hafw.features.operations.flush import Change, end_changed_flows, preview_change
from hafw.features.operations.preview import preview_rows as preview_rows


def flush_changed(scope: Scope, change: Change, *, dry_run: bool = False) -> int:
    """End the flows of a change, print a summary to stderr, and return how many they were."""
    tables = ClusterTables(scope)
    count = len(preview_change(tables, change)) if dry_run else end_changed_flows(tables, change)
    done = "would be ended" if dry_run else "ended"
    click.echo(f"{format_flow_count(count)} {done} by --flush-changed", err=True)
    return count
