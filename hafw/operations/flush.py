"""End the flows that a new policy would refuse or translate differently. Shell."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing
from itertools import chain
from pathlib import Path

from hafw.config.load import load_installed_cluster
from hafw.config.model import ClusterConfig
from hafw.flow import FlowEntry, mark_group
from hafw.operations.gateways import GatewayTables, end_flows
from hafw.paths import NodePaths
from hafw.policy.trace.changed import changed_flows
from hafw.policy.trace.sandbox import live_elements
from hafw.status.gather import node_namespace
from sync.conntrack.selection import Filter, find
from sync.conntrack.table import LocalConntrackTable


def end_changed_flows(
    cluster: GatewayTables,
    old: Path,
    new: Path,
    *,
    dry_run: bool = False,
    old_cluster: Path | None = None,
    any_uplink: bool = False,
    groups: Collection[int] | None = None,
) -> tuple[int, int]:
    """End the flows that the policy `new` treats differently from `old`. Raises HafwError.

    Return how many were ended, and how many were left alone because their verdict is unclear.
    Each gateway's flows are evaluated with its own devices and routes. `old_cluster` is the
    cluster.yaml of `old`, if that had another. With `any_uplink`, flows stay on standby uplinks.
    `groups` limits the search to the groups with these indexes.
    """
    with node_namespace(cluster.local[0], NodePaths(cluster.local[0])):
        lists = live_elements()
    before = load_installed_cluster(old_cluster) if old_cluster else None
    unclear: dict[str, int] = {}

    def choose(cluster: GatewayTables, node: str) -> list[FlowEntry]:
        """Return the flows of one gateway that the policy change affects."""
        network = list(cluster.table(node).network())
        flows = cluster.find(node, Filter())
        if groups is not None:
            flows = (entry for entry in flows if mark_group(entry.mark) in groups)
        if (first := next(flows, None)) is None:
            return []
        changed, unclear[node] = changed_flows(
            cluster.config, node, chain([first], flows), old=old, new=new, network=network,
            lists=lists, old_cluster=before, any_uplink=any_uplink,
        )  # fmt: skip
        return changed

    if dry_run:
        count = sum(len(choose(cluster, node)) for node in cluster.reached)
    else:
        count = end_flows(cluster, choose)
    return count, sum(unclear.values())


def end_changed_own_flows(
    cluster: ClusterConfig, node: str, old: Path, new: Path, old_cluster: Path | None
) -> int:
    """End the flows of no group that `new` treats differently from `old`, and return how many.

    These are mostly the gateway's own connections. They exist only in the table of the calling
    thread's network namespace, so this needs no other gateway and no holder. Raises HafwError.
    """
    before = load_installed_cluster(old_cluster) if old_cluster else None
    with closing(LocalConntrackTable()) as table:
        flows = list(find(table, Filter(), ungrouped=True))
        if not flows:
            return 0
        changed, _ = changed_flows(
            cluster, node, flows, old=old, new=new, network=list(table.network()),
            lists=live_elements(), old_cluster=before, any_uplink=True,
        )  # fmt: skip
        return table.delete([entry.key for entry in changed])
