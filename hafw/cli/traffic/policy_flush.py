"""``--flush-changed``: end the flows that a new policy would refuse or translate differently."""

from __future__ import annotations

from pathlib import Path

import click

from hafw.cli.scope import Scope
from hafw.cli.traffic.gateways import ClusterTables
from hafw.cli.traffic.rows import format_flow_count
from hafw.operations.flush import end_changed_flows


def flush_changed(
    scope: Scope, old: Path, new: Path, *, dry_run: bool = False, old_cluster: Path | None = None
) -> int:
    """Run `end_changed_flows`, print a summary to stderr, and return how many flows it ended."""
    count, left = end_changed_flows(
        ClusterTables(scope), old, new, dry_run=dry_run, old_cluster=old_cluster
    )
    done = "would be ended" if dry_run else "ended"
    click.echo(
        f"{format_flow_count(count)} {done}: now refused or translated differently", err=True
    )
    if left:
        text = f"{format_flow_count(left)} left alone: the change does not affect them"
        click.echo(f"{text}; to end some: hafwctl conntrack delete", err=True)
    return count
