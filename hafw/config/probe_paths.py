"""Which paths through a gateway the self-test probes, and with which addresses. Pure."""

from __future__ import annotations

import hashlib
from enum import IntEnum
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from hafw.config.attraction import group_interfaces, node_methods
from hafw.config.model import ClusterConfig
from hafw.config.segments import SegmentPath, segment_paths

Ip = IPv4Address | IPv6Address
FAMILIES = (4, 6)
TICKET_S = 5
"""How long the ruleset keeps a ticket that no probe has used."""
HOP_LIMIT = 255
ROUTED_HOP_LIMIT_MIN = 224
"""The least hop limit with which a probe may arrive after it has crossed routers."""


class Marker(IntEnum):
    """A small probe that only crosses one segment, named after a MAC of the tested node.

    The value is its source port. A tap sees the marker, and the ruleset then drops it.
    """

    TO_FOREIGN = 1
    FROM_FOREIGN = 2
    TO_OWN = 3
    FROM_OWN = 4
    TO_DECOY = 5
    """To a secret address that never sends, so that switches flood the frame to all ports."""


class ProbePath(NamedTuple):
    """One way through a gateway: from `peer` on `ingress`, and back to it on `egress`."""

    group: str
    peer: str
    ingress: str
    egress: str
    family: int


class Entrance(NamedTuple):
    """The interface on which a probe enters a gateway. An empty `mac` stands for its own MAC."""

    interface: str
    mac: str


class ReachTarget(NamedTuple):
    """A group's VIPs on a segment or, if `group` is empty, the gateway's spare MAC there.

    An empty `mac` stands for the card's own.
    """

    segment: str
    group: str
    mac: str


class ReachPlan(NamedTuple):
    """How a `ReachTarget` is tested."""

    interface: str
    """The interface from which frames with the target's MAC are sent."""
    vips: dict[int, Ip]
    """The first VIP of each family."""
    families: dict[str, list[int]]
    """The families in which each peer can take part."""


def probe_address(cluster: ClusterConfig, node: str, segment: str, family: int) -> Ip | None:
    """Return a gateway's address for probes on a segment, or None if it carries none."""
    port = cluster.nodes[node].segments.get(segment)
    if port is None or segment in cluster.unprobed_segments:
        return None
    routable = (address.ip for address in port.addresses if not address.ip.is_link_local)
    return next((address for address in routable if address.version == family), None)


def probe_paths(cluster: ClusterConfig, node: str) -> list[ProbePath]:
    """Return the paths through a gateway, in the order of their rotation.

    For each group, peer and family, the group's segments form a ring, so that each is once the way
    in and once the way out. A group with a single segment is probed towards any other segment. Two
    candidates of a group get the same paths through each other. Optional segments are left out,
    because their faults must not be failures.
    """
    own = cluster.nodes[node]
    found = []
    for group, method in node_methods(cluster, node).items():
        ingress = method.ingress(own)
        for peer in sorted(cluster.nodes.keys() - {node}):
            for family in FAMILIES:
                shared = [
                    segment
                    for segment in sorted(own.segments)
                    if segment not in cluster.groups[group].optional_segments
                    and all(probe_address(cluster, name, segment, family) for name in (node, peer))
                ]
                ring = [
                    s for s in shared if s in ingress and family in ingress[s].required_families
                ]
                exits = ring[1:] + ring[:1] if ring[1:] else [s for s in shared if s not in ring]
                found += [
                    ProbePath(group, peer, way_in, way_out, family)
                    for way_in, way_out in zip(ring, exits, strict=False)
                ]
    return sorted(found, key=lambda path: (path.group, path.ingress, path.peer, path.family))


def entrances(cluster: ClusterConfig, node: str) -> dict[tuple[str, str, bool], Entrance]:
    """Return where probes enter a gateway, by group, segment and whether the node is ACTIVE.

    A BACKUP's gate is closed, so its probes go to its own MAC.
    """
    own = cluster.nodes[node]
    found = {}
    for group, method in node_methods(cluster, node).items():
        macs = {
            interface.name: interface.mac
            for interface in method.interfaces(own)
            if not interface.own_mac
        }
        for segment, ingress in method.ingress(own).items():
            found[group, segment, True] = Entrance(
                ingress.interface, macs.get(ingress.interface, "")
            )
            found[group, segment, False] = Entrance(ingress.own_interface, "")
    return found


def spare_mac(cluster: ClusterConfig, node: str, segment: str) -> str:
    """Return a gateway's spare MAC on a segment. It is constant, so that a switch can allow it."""
    digest = hashlib.sha256(f"{cluster.cluster_id} {node} {segment}".encode()).digest()
    return "0a:" + digest[:5].hex(":")


def reach_targets(cluster: ClusterConfig, node: str) -> dict[ReachTarget, ReachPlan]:
    """Return the targets of a gateway that some peer can test, sorted by segment.

    Routed and optional segments have none. A spare MAC exists only beside a virtual one.
    """
    found = {}
    for interface in group_interfaces(cluster, node):
        segment = interface.segment
        if interface.routed or segment in cluster.groups[interface.group].optional_segments:
            continue
        vips: dict[int, Ip] = {}
        for vip in interface.vips:
            if probe_address(cluster, node, segment, vip.version):
                vips.setdefault(vip.version, vip)
        families = {}
        for peer in sorted(cluster.nodes.keys() - {node}):
            shared = [family for family in vips if probe_address(cluster, peer, segment, family)]
            if shared:
                families[peer] = shared
        if not families:
            continue
        target = ReachTarget(segment, interface.group, "" if interface.own_mac else interface.mac)
        found[target] = ReachPlan(interface.name, vips, families)
        if target.mac:
            spare = ReachTarget(segment, "", spare_mac(cluster, node, segment))
            found[spare] = ReachPlan(interface.parent, {}, families)
    return dict(sorted(found.items()))


def message_detour(cluster: ClusterConfig, node: str) -> SegmentPath | None:
    """Return a segment that carries the self-test's messages too, if no link has its own port.

    A dead port would otherwise stop the very messages that are needed to find it.
    """
    if cluster.nodes[node].links.keys() - cluster.segment_links.keys():
        return None
    unusable = {*cluster.unprobed_segments, *cluster.segment_links.values()}
    return next((way for way in segment_paths(cluster, node) if way.segment not in unusable), None)
