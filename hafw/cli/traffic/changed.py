"""``--flush-changed``: end the flows that a new policy would refuse or translate differently."""

from __future__ import annotations

from itertools import chain
from pathlib import Path

import click

from hafw.cli.traffic.gateways import Cluster, end_flows
from hafw.cli.traffic.rows import flows_in_words
from hafw.cli.where import Scope
from hafw.flow import FlowEntry
from hafw.node.status.gather import inside
from hafw.paths import NodePaths
from hafw.trace.changed import changed_flows
from hafw.trace.twin import live_elements
from sync.conntrack.selection import Filter


def flush_changed(scope: Scope, old: Path, new: Path, *, dry_run: bool = False) -> int:
    """End the flows that the policy `new` treats differently from `old`, and return how many.

    Each gateway's flows are evaluated with its own devices and routes. A summary is printed to
    stderr. Raises HafwError.
    """
    cluster = Cluster(scope)
    with inside(cluster.local[0], NodePaths(cluster.local[0])):
        lists = live_elements()
    unclear: dict[str, int] = {}

    def choose(cluster: Cluster, node: str) -> list[FlowEntry]:
        """Return the flows of one gateway that the policy change affects."""
        network, flows = list(cluster.table(node).network()), cluster.find(node, Filter())
        if (first := next(flows, None)) is None:
            return []
        changed, unclear[node] = changed_flows(
            cluster.config, node, chain([first], flows), old=old, new=new, network=network,
            lists=lists,
        )  # fmt: skip
        return changed

    if dry_run:
        count = sum(len(choose(cluster, node)) for node in cluster.reached)
    else:
        count = end_flows(cluster, choose)
    done = "would be ended" if dry_run else "ended"
    click.echo(f"{flows_in_words(count)} {done}: now refused or translated differently", err=True)
    if left := sum(unclear.values()):
        text = f"{flows_in_words(left)} left alone: the change does not affect them"
        click.echo(f"{text}; to end some: hafwctl conntrack delete", err=True)
    return count
