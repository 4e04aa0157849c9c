"""Find from cluster.yaml which gateways keep the replicas of a group. Pure."""

from __future__ import annotations

from hafw.config.model import ClusterConfig


def omitted_groups(cluster: ClusterConfig, node_name: str) -> frozenset[int]:
    """Return the indexes of the groups of which a gateway keeps no replicas.

    A group with a routed segment is replicated to its candidates, and any other to all gateways.
    """
    return frozenset(
        group.index
        for group in cluster.groups.values()
        if node_name not in group.order and cluster.routed_segments_of(group)
    )


def replicated_groups(cluster: ClusterConfig, node_name: str) -> frozenset[int]:
    """Return the indexes of the groups whose flows a gateway stores."""
    indexes = frozenset(group.index for group in cluster.groups.values())
    return indexes - omitted_groups(cluster, node_name)
