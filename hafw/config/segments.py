"""Choose the segments that may carry replication while all links to a peer are down. Pure.

The ruleset and hafw-syncd must agree on the addresses, so both use this module. All gateways on a
segment use one family: IPv4 if each has such an address there, and otherwise IPv6. Link-local
addresses are never used, because they need a scope. A witness is on no segment. A segment that
carries a link is left out, because that link already uses the path.
"""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address

from hafw.config.model import ClusterConfig
from hafw.config.sections import SegmentPort

SEGMENTS_MAX = 8
"""The most segments that one node uses for replication. The first ones are taken."""

_Address = IPv4Address | IPv6Address


@dataclass(frozen=True, slots=True)
class SegmentPath:
    """A segment as a fallback path for replication: our interface and address, and the peers'."""

    segment: str
    device: str
    own: _Address
    peers: dict[int, _Address]


def segment_paths(cluster: ClusterConfig, node_name: str) -> list[SegmentPath]:
    """Return the segments over which a node may replicate, in order of preference."""
    node = cluster.nodes[node_name]
    allowed = cluster.sync.segments
    names = sorted(node.segments) if allowed is None else allowed
    found: list[SegmentPath] = []
    unused = {*cluster.silent_segments, *cluster.segment_links.values()}
    for name in names:
        ports = {n.id: n.segments[name] for n in cluster.nodes.values() if name in n.segments}
        if node.id not in ports or name in unused:
            continue
        addresses = _of_one_family(ports)
        own = addresses.pop(node.id, None)
        if own is not None and addresses:
            found.append(SegmentPath(name, node.segments[name].device, own, addresses))
    return found[:SEGMENTS_MAX]


def _of_one_family(ports: dict[int, SegmentPort]) -> dict[int, _Address]:
    """Return one address per node id, in the first family that all have, or {} if none."""
    for version in (4, 6):
        found = {
            node_id: next(
                (a.ip for a in port.addresses if a.version == version and not a.ip.is_link_local),
                None,
            )
            for node_id, port in sorted(ports.items())
        }
        known = {node_id: address for node_id, address in found.items() if address is not None}
        if len(known) == len(ports):
            return known
    return {}
