"""``--flush-changed``: end the flows that a new policy would refuse or translate differently."""

from __future__ import annotations

from itertools import chain
from pathlib import Path

import click

from hafw.cli.scope import Scope
from hafw.cli.traffic.gateways import ClusterTables, end_flows
from hafw.cli.traffic.rows import format_flow_count
from hafw.config.load import load_installed_cluster
from hafw.flow import FlowEntry
from hafw.paths import NodePaths
from hafw.policy.trace.changed import changed_flows
from hafw.policy.trace.sandbox import live_elements
from hafw.status.gather import node_namespace
from sync.conntrack.selection import Filter


def flush_changed(
    scope: Scope, old: Path, new: Path, *, dry_run: bool = False, old_cluster: Path | None = None
) -> int:
    """End the flows that the policy `new` treats differently from `old`, and return how many.

    Each gateway's flows are evaluated with its own devices and routes. A summary is printed to
    stderr. `old_cluster` is the cluster.yaml of `old`, if that had another. Raises HafwError.
    """
    cluster = ClusterTables(scope)
    with node_namespace(cluster.local[0], NodePaths(cluster.local[0])):
        lists = live_elements()
    before = load_installed_cluster(old_cluster) if old_cluster else None
    unclear: dict[str, int] = {}

    def choose(cluster: ClusterTables, node: str) -> list[FlowEntry]:
        """Return the flows of one gateway that the policy change affects."""
        network = list(cluster.table(node).network())
        flows = cluster.find(node, Filter())
        if (first := next(flows, None)) is None:
            return []
        changed, unclear[node] = changed_flows(
            cluster.config, node, chain([first], flows), old=old, new=new, network=network,
            lists=lists, old_cluster=before,
        )  # fmt: skip
        return changed

    if dry_run:
        count = sum(len(choose(cluster, node)) for node in cluster.reached)
    else:
        count = end_flows(cluster, choose)
    done = "would be ended" if dry_run else "ended"
    click.echo(
        f"{format_flow_count(count)} {done}: now refused or translated differently", err=True
    )
    if left := sum(unclear.values()):
        text = f"{format_flow_count(left)} left alone: the change does not affect them"
        click.echo(f"{text}; to end some: hafwctl conntrack delete", err=True)
    return count
