"""Check the constraints between the sections of cluster.yaml. Pure.

Each problem is a `Violation`, with a path and a message. All problems are reported together, so
that a file is fixed in one pass.
"""

from __future__ import annotations

from hafw.base.errors import Violation
from hafw.config.group_constraints import (
    check_problems,
    device_problems,
    group_problems,
    ignored_segment_problems,
    next_hop_problems,
    own_mac_problems,
    provider_problems,
    proxy_problems,
    role_problems,
    segment_weight_problems,
    service_problems,
    upstream_problems,
    vip_problems,
)
from hafw.config.listeners import api_problems, metrics_problems
from hafw.config.network_constraints import shaping_problems, static_route_problems
from hafw.config.node_constraints import (
    acknowledgement_problems,
    address_problems,
    link_problems,
    network_problems,
    node_problems,
    port_problems,
    quorum_problems,
    segment_link_problems,
    self_test_problems,
    sync_segment_problems,
)
from hafw.config.routed_constraints import (
    announce_problems,
    aws_problems,
    handoff_link_problems,
    routed_group_problems,
    routed_problems,
    shard_problems,
    stand_in_problems,
)
from hafw.config.sections import ClusterSections


def cluster_problems(cluster: ClusterSections) -> list[Violation]:
    """Return every violated constraint between the sections."""
    return [
        *port_problems(cluster),
        *metrics_problems(cluster),
        *quorum_problems(cluster),
        *node_problems(cluster),
        *network_problems(cluster),
        *address_problems(cluster),
        *link_problems(cluster),
        *segment_link_problems(cluster),
        *sync_segment_problems(cluster),
        *self_test_problems(cluster),
        *api_problems(cluster),
        *group_problems(cluster),
        *vip_problems(cluster),
        *proxy_problems(cluster),
        *provider_problems(cluster),
        *own_mac_problems(cluster),
        *device_problems(cluster),
        *next_hop_problems(cluster),
        *ignored_segment_problems(cluster),
        *upstream_problems(cluster),
        *segment_weight_problems(cluster),
        *role_problems(cluster),
        *static_route_problems(cluster),
        *shaping_problems(cluster),
        *check_problems(cluster),
        *service_problems(cluster),
        *acknowledgement_problems(cluster),
        *routed_problems(cluster),
        *routed_group_problems(cluster),
        *handoff_link_problems(cluster),
        *shard_problems(cluster),
        *stand_in_problems(cluster),
        *announce_problems(cluster),
        *aws_problems(cluster),
    ]
