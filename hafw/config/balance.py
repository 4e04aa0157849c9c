"""What cluster.yaml alone says about the flows of a balanced group that cannot move. Pure."""

from __future__ import annotations

from hafw.config.model import ClusterConfig, GroupConfig
from hafw.human import first_few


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
    """Return the reason for the result of `segments_without_ipv4_handoff`; empty if none."""
    if not segments:
        return ""
    return (
        f"IPv4 flows through {first_few(segments)} stay on the director, because a VIP there is "
        "outside the gateways' own networks"
    )
