"""Find from cluster.yaml which gateways keep the replicas of a group. Pure."""

from __future__ import annotations

from hafw.config.model import ClusterConfig


def replicating_gateways(cluster: ClusterConfig, group_name: str) -> list[str]:
    """Return a group's candidates if it has a routed segment, and otherwise all gateways."""
    group = cluster.groups[group_name]
    if cluster.routed_segments_of(group):
        return group.order
    return [name for name, node in cluster.nodes.items() if node.role == "gateway"]


def omitted_groups(cluster: ClusterConfig, node_name: str) -> frozenset[int]:
    """Return the indexes of the groups of which a gateway keeps no replicas."""
    return frozenset(
        group.index
        for name, group in cluster.groups.items()
        if node_name not in replicating_gateways(cluster, name)
    )


def replicated_groups(cluster: ClusterConfig, node_name: str) -> frozenset[int]:
    """Return the indexes of the groups whose flows a gateway stores."""
    indexes = frozenset(group.index for group in cluster.groups.values())
    return indexes - omitted_groups(cluster, node_name)
