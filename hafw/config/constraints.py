"""Check the constraints between the sections of cluster.yaml. Pure.

Each problem is a `Violation`, with a path and a message. All problems are reported together, so
that a file is fixed in one pass.
"""

from __future__ import annotations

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
from hafw.errors import Violation

CONSTRAINTS = (
    "`lease.lease_ms` must be at least three times `lease.heartbeat_ms`, so that a lease survives "
    "two lost heartbeats.",
    "`sync.hold_s` must be at least twice `sync.refresh_s`, so that a replica survives one missed "
    "refresh.",
    "`damping.quiet_s` must not exceed `damping.quiet_s_max`.",
    "`lease.port`, `sync.port` and `raft.port` must differ. `cpus.lease` and `cpus.policy` must "
    "be different CPUs.",
    "Node ids, group indexes and VRIDs must be unique.",
    "A gateway must have segments, and a witness must have none.",
    "An interface may belong to only one segment and one link, and the networks of a node's "
    "segments must not overlap. "
    "Routed segments and routed links may, however, share an interface and its "
    "addresses. Exactly one of the segments on that interface must then omit `networks`. "
    "Addresses that no other segment lists belong to that segment.",
    "A link on the interface of an Ethernet segment must use that segment on all gateways, with "
    "their addresses there. The link must not be routed, the segment must not be quiet, and the "
    "cluster can have neither routed segments nor `vrf`. `balance`, `quorum: two-node` and "
    "`quorum: take-over` need another link between the gateways.",
    "`quorum: take-over` requires exactly two gateways and one witness, a lease of at least four "
    "heartbeats, and a segment that is not quiet. It cannot be combined with `aws`.",
    "`quorum: two-node` requires exactly two nodes, both of them gateways. `lease.lease_ms` must "
    "then be at least four times `lease.heartbeat_ms`.",
    "The nodes' addresses must be unique. An address may be a /32 or /128 only on a routed "
    "segment or link.",
    "A link or segment must have the same subnet on every node that has it, unless it is routed.",
    "A link's addresses must be all IPv4 or all IPv6, and must not be IPv6 link-local addresses.",
    "The `networks` of two routed segments must not overlap. The same applies to the `networks` "
    "of two groups.",
    "A group must have a `vrid` if it has VIPs on a segment that is not routed. A group with only "
    "routed segments must not have a `vrid`.",
    "Keys that need shared Ethernet, such as `own_mac`, `own_next_hop`, `proxy_arp` and "
    "`send_from_virtual_mac`, must not name a routed segment. A group with a routed segment "
    "cannot use `balance`.",
    "The groups in `shards` must have the same segments, all of them routed.",
    "In `stands_for`, `vip` must be an IPv4 VIP of a routed segment, and `address` must not be "
    "used for anything else.",
    "A group's `aws` may name only that group's routed segments and VIPs. Each route or Elastic "
    "IP may appear only once.",
    "`announce` needs `routed.daemon`, and may name only routed segments of its group. Two "
    "groups, or a group and `shards`, must not announce the same prefix.",
    "Any two nodes must share a link. Any two gateways of a group with `balance` must share a "
    "link that is not routed.",
    "`sync.segments` may list only segments that the gateways have, and none of them twice.",
    "`self_test.skip` may list only segments that the gateways have. `self_test.port` and "
    "`self_test.probe_port` must not be used for anything else.",
    "`api.port` must differ from `metrics.port`, `sync.snapshot_port` and `raft.port`.",
    "A group's `order` may list only gateways that have all of the group's segments. It must not "
    "list a gateway twice.",
    "A group's `weights` may name only gateways in its `order`, and at least one weight must be "
    "above 0.",
    "A gateway needs an IPv4 address of its own on each segment where its group has an IPv4 VIP.",
    "A VIP must be a unique unicast address, and must not be a node's own address. An IPv6 "
    "link-local VIP, such as fe80::1, has to be unique only within its segment.",
    "A host in `proxy_arp` may be on only one segment, and must not have one of the cluster's "
    "addresses. The group needs a VIP of the host's address family on `segment` and on "
    "`answer_on`.",
    "`send_from_virtual_mac` may list only segments on which the group has VIPs.",
    "`own_mac` may list only segments on which the group has VIPs, which no other group uses, "
    "and which are in neither `own_next_hop` nor `send_from_virtual_mac`. The group cannot use "
    "`balance`. If a link shares the interface of such a segment, no group can.",
    "A segment cannot be in both `quiet_segments` and `sync.segments`. With `quorum: two-node`, "
    "`quiet_segments` must not list all segments.",
    "An `active_only` device needs a `group`, and an exact interface name instead of a prefix "
    "such as `ppp*`.",
    "A provider must have a name that no segment or device has, and a segment of its own that is "
    "neither routed, nor in `own_mac`, nor used by a link. Only one provider may have `delegate`. "
    "Its group cannot use `balance`, and the cluster cannot use `vrf`.",
    "An entry of `vlans` must not be on another VLAN, carry a link, overlap a link's network, or "
    "be routed. Two VLANs on one port need different IDs. The cluster cannot use `vrf`.",
    "An entry of `devices` must not have the name of a segment, and its interface must not belong "
    "to a segment, a link or another entry.",
    "`own_next_hop` may list only segments that all gateways of the group have. Two groups must "
    "not have the same segment in `own_next_hop`.",
    "`ignore_conflicts` may list only segments on which the group has a VIP.",
    "An upstream check must be on a segment of the group, and must ping an address outside the "
    "cluster. Every gateway of the group needs its own address on that segment, in the same "
    "family as the pinged address.",
    "`optional_segments` and `segment_weights` may name only segments of the group, and no "
    "segment may be in both. `optional_segments` must not list all of the group's segments.",
    "A group's `addresses` must be outside the networks of all segments and links. The group's "
    "`routes` must not override the routes to those networks. Each entry of `addresses` or "
    "`routes` may appear only once in the file.",
    "The `groups` and `nodes` of a check must exist. If the check names a `segment`, every "
    "gateway that runs the check must have that segment.",
    "The `group` of a service must exist. A unit or a file may belong to only one service.",
)
"""The constraints that `cluster_problems` and the models check, for the reference page."""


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
