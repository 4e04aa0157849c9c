"""Which paths through a gateway the self-test probes, and with which addresses. Pure."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from hafw.attraction import node_methods
from hafw.config.model import ClusterConfig

Ip = IPv4Address | IPv6Address
FAMILIES = (4, 6)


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


def skipped_segments(cluster: ClusterConfig) -> set[str]:
    """Return the segments that carry no probes."""
    silent = cluster.quiet_segments if cluster.self_test.routed else cluster.silent_segments
    return {*cluster.self_test.skip, *silent}


def probe_address(cluster: ClusterConfig, node: str, segment: str, family: int) -> Ip | None:
    """Return a gateway's address for probes on a segment, or None if it carries none."""
    port = cluster.nodes[node].segments.get(segment)
    if port is None or segment in skipped_segments(cluster):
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
        macs = {interface.name: interface.mac for interface in method.interfaces(own)}
        for segment, ingress in method.ingress(own).items():
            found[group, segment, True] = Entrance(
                ingress.interface, macs.get(ingress.interface, "")
            )
            found[group, segment, False] = Entrance(ingress.own_interface, "")
    return found
