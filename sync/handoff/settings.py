"""The settings of a balanced group on one node, derived from cluster.yaml. Pure."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address

import msgspec

from hafw.config.attraction import attraction_method, gated_device_groups
from hafw.config.balance import (
    dispatch_tag,
    handoff_segments,
    segments_without_ipv4_handoff,
    why_ipv4_stays,
)
from hafw.config.model import ClusterConfig
from sync.handoff.programs import SEGMENTS_MAX

PATIENCE_S_MIN = 1.0
PATIENCE_BEATS = 50


class HandoffSegment(msgspec.Struct, frozen=True):
    """A segment of a balanced group, with this node's own device and the group's on it."""

    device: str
    virtual: str
    judged: bool
    """True if the node's own device forwards only packets that the gate has marked."""
    ipv4: bool
    """Whether IPv4 flows may be handed off. False if a VIP is outside the node's own networks,
    because the router may then answer only the ACTIVE node.
    """


class Neighbour(msgspec.Struct, frozen=True):
    """Another candidate on a segment without heartbeats, and this node's device there."""

    node: int
    segment: str
    device: str
    address: IPv4Address | IPv6Address


class HandoffSettings:
    """The hand-off settings of one group on this node: peers, links, segments and timers."""

    def __init__(self, config: ClusterConfig, node_name: str, group_name: str) -> None:
        node = config.nodes[node_name]
        group = config.groups[group_name]
        self.name = group_name
        self.group = group.index
        self.node = node.id
        self.node_name = config.node_name
        self.handoff_packets = group.handoff_packets
        self.has_vrf_labels = config.vrf
        self.hold_s = config.sync.hold_s
        self.beat_s = config.lease.heartbeat_ms / 1e3
        self.patience_s = max(PATIENCE_S_MIN, PATIENCE_BEATS * self.beat_s)
        """How long the director trusts an owner after sending an order that was answered."""
        unused = config.links_without_handoff
        self.links = {name: node.links[name].device for name in sorted(node.links.keys() - unused)}
        self.peers = {
            config.nodes[name].id: sorted(config.nodes[name].links.keys() - unused)
            for name in group.order
            if name != node_name
        }
        """The names of the links of each other candidate, by node id."""
        names = handoff_segments(config, group)[:SEGMENTS_MAX]
        judged = gated_device_groups(config, node_name)
        outside = segments_without_ipv4_handoff(config, node_name, group)
        self.ipv4_stays = why_ipv4_stays(outside)
        ingress = attraction_method(config, group_name).ingress(node)
        self.segments: list[HandoffSegment] = []
        for name in names:
            own = ingress[name].own_interface
            segment = HandoffSegment(
                own, ingress[name].interface, own in judged, name not in outside
            )
            self.segments.append(segment)
        self.neighbours = [
            Neighbour(peer.id, name, node.segments[name].device, address.ip)
            for peer in (config.nodes[other] for other in group.order if other != node_name)
            for name in names
            if node.segments[name].ipv4 is None or peer.segments[name].ipv4 is None
            for address in [
                address for address in peer.segments[name].addresses if address.version == 6
            ][:1]
        ]
        self.tag = dispatch_tag(config, group)
        """A hash of the segment numbering. Nodes whose tags differ reject each other's packets."""
