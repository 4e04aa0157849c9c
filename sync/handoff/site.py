"""A balanced group as one of its candidates sees it in cluster.yaml. Pure."""

from __future__ import annotations

import hashlib
from ipaddress import IPv4Address, IPv6Address

import msgspec

from hafw.config.balance import segments_without_ipv4_handoff, why_ipv4_stays
from hafw.config.gated_devices import judged_devices
from hafw.config.model import ClusterConfig
from sync.handoff.programs import SEGMENTS_MAX

PATIENCE_S_MIN = 1.0
PATIENCE_BEATS = 50


class Segment(msgspec.Struct, frozen=True):
    device: str
    virtual: str
    judged: bool
    """Its own device forwards nothing without a mark of the gate."""
    ipv4: bool
    """Not where a VIP is outside the own networks: its router may answer the ACTIVE node alone."""


class Neighbour(msgspec.Struct, frozen=True):
    """Another candidate on a segment without heartbeats, and this node's device there."""

    node: int
    segment: str
    device: str
    address: IPv4Address | IPv6Address


class Site:
    def __init__(self, config: ClusterConfig, node_name: str, group_name: str) -> None:
        node, group = config.nodes[node_name], config.groups[group_name]
        self.name, self.group, self.node = group_name, group.index, node.id
        self.node_name = config.node_name
        self.handoff_packets = group.handoff_packets
        self.hold_s = config.sync.hold_s
        self.beat_s = config.lease.heartbeat_ms / 1e3
        self.patience_s = max(PATIENCE_S_MIN, PATIENCE_BEATS * self.beat_s)
        self.links = {name: link.device for name, link in sorted(node.links.items())}
        self.peers = {
            config.nodes[name].id: sorted(config.nodes[name].links)
            for name in group.order
            if name != node_name
        }
        """The other candidates, and their links."""
        names = sorted(group.vips)[:SEGMENTS_MAX]
        judged = judged_devices(config, node_name)
        outside = segments_without_ipv4_handoff(config, node_name, group)
        self.ipv4_stays = why_ipv4_stays(outside)
        self.routes_may_differ = bool(config.may_differ.routes) or any(
            each.routes or each.addresses for each in config.groups.values()
        )
        self.segments: list[Segment] = []
        for name in names:
            port = node.segments[name]
            inside = name not in outside
            segment = Segment(port.device, group.device(name), port.device in judged, inside)
            self.segments.append(segment)
        self.neighbours = [
            Neighbour(peer.id, name, node.segments[name].device, address.ip)
            for peer in (config.nodes[other] for other in group.order if other != node_name)
            for name in names
            if node.segments[name].ipv4 is None or peer.segments[name].ipv4 is None
            for address in [at for at in peer.segments[name].addresses if at.version == 6][:1]
        ]
        said = " ".join((config.name, str(group.index), *names))
        self.tag = hashlib.sha256(said.encode()).digest()[:3]
        """Nodes that number the segments differently take no packets of each other."""
