"""Say why a flow on a routed segment belongs to its group. For `explain` and `trace`. Pure."""

from __future__ import annotations

from ipaddress import ip_address, ip_network

from hafw.base.flow import Tuple
from hafw.config.attraction.steering import AddressUse, Steering, bucket_of
from hafw.config.model import ClusterConfig


def why_steered(config: ClusterConfig, name: str, of: Tuple) -> str | None:
    """Return what chooses a group for a first packet, or None if its addresses do not."""
    steering = Steering(config)
    group = config.groups[name]
    source = ip_address(of.src)
    destination = ip_address(of.dst)
    segments = [
        segment
        for segment in config.routed_segments_of(group)
        if len(steering.groups_on(segment)) > 1
    ]
    if not any(steering.group_of(segment, source, destination) == name for segment in segments):
        return None
    inside = config.shards.inside if config.shards and name in config.shards.groups else []
    chosen = f"to {'shard' if inside else 'group'} {name}"
    if steering.uses.get(ip_network(destination)) == (AddressUse.VIP, group.index):
        return f"{chosen}, because {destination} is its VIP"
    for end in (source, destination):
        if any(end in network for network in group.networks):
            return f"{chosen}, because {end} is in its networks"
    for end in (source, destination):
        if (
            any(end in network for network in inside)
            and steering.buckets[bucket_of(end)] == group.index
        ):
            return f"{chosen}, by the hash of {end}"
    return f"{chosen}, because it has the lowest index on the segment"
