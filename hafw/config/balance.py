"""Find from cluster.yaml which flows of a balanced group cannot be handed off. Pure."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from hafw.base.human import first_few
from hafw.config.model import ClusterConfig
from hafw.config.sections import GroupConfig


def handoff_segments(cluster: ClusterConfig, group: GroupConfig) -> list[str]:
    """Return the segments between which a group's flows may be handed off, sorted.

    An owner cannot send from the virtual MAC, and without heartbeats the director cannot tell
    whether an owner reaches a segment.
    """
    return sorted(group.vips.keys() - {*group.send_from_virtual_mac, *cluster.quiet_segments})


def dispatch_tag(cluster: ClusterConfig, group: GroupConfig) -> bytes:
    """Return bytes 1 to 3 of the source MAC address of the frames that a director dispatches."""
    identity = " ".join((cluster.name, str(group.index), *handoff_segments(cluster, group)))
    return hashlib.sha256(identity.encode()).digest()[:3]


def segments_without_ipv4_handoff(
    cluster: ClusterConfig, node_name: str, group: GroupConfig
) -> list[str]:
    """Return the segments on which an IPv4 VIP is outside the node's own networks.

    The router of such a segment may answer the ACTIVE node alone.
    """
    ports = cluster.nodes[node_name].segments
    return [
        name
        for name, vips in sorted(group.vips.items())
        if not all(
            any(vip in own.network for own in ports[name].addresses)
            for vip in vips
            if vip.version == 4
        )
    ]


def why_ipv4_stays(segments: list[str]) -> str:
    """Return why IPv4 flows through these segments are not handed off, or "" for none."""
    if not segments:
        return ""
    return (
        f"IPv4 flows through {first_few(segments)} stay on the director, because a VIP there is "
        "outside the gateways' own networks"
    )


def balance_notes(cluster: ClusterConfig, name: str) -> Iterator[str]:
    """Yield the reasons why some flows of a group will not move, for `hafwctl check`."""
    group = cluster.groups[name]
    if not group.is_balanced:
        return
    outside = {
        segment
        for node in group.order
        for segment in segments_without_ipv4_handoff(cluster, node, group)
    }
    if outside:
        yield f"group {name}: {why_ipv4_stays(sorted(outside))}"
    if kept := sorted(group.vips.keys() - handoff_segments(cluster, group)):
        yield (
            f"group {name}: flows through {first_few(kept)} stay on the director, because of "
            "send_from_virtual_mac or quiet_segments"
        )
    if not cluster.sync.enabled:
        yield f"group {name}: no flow is handed off, because sync.enabled is false"
    if group.routes or group.addresses or cluster.may_differ.routes:
        yield (
            f"group {name}: flows stay on the director if an owner has another route for them "
            "(routes, addresses, may_differ.routes)"
        )
