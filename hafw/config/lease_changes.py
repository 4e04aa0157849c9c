"""Say which changes of cluster.yaml a running hafw-leased can take. Pure.

A lease belongs to a group's index, and the gate of an index guards whatever the node's own file
puts into that group. If a VIP passed from one index to another in one step, a node with the old
file and a node with the new one could both answer for it, each under a valid lease.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping

from hafw.config.fields import needs_scope
from hafw.config.inherited import encode_cluster, encode_part
from hafw.config.link_addresses import link_layout
from hafw.config.model import ClusterConfig
from hafw.config.sections import GroupConfig


def cluster_digest(config: ClusterConfig) -> str:
    """Return the name of a configuration among the daemons of one node and one release."""
    return hashlib.sha256(encode_cluster(config)).hexdigest()[:16]


def fixed_settings(config: ClusterConfig) -> dict[str, bytes]:
    """Return the values that hafw-leased takes only at its start, by the path of their key."""
    parts: dict[str, object] = {
        "name": config.name,
        "quorum": "majority" if config.falls_back else config.quorum,
        "lease": config.lease,
        "sync.beacon_ms": config.sync.beacon_ms,
        "cpus": config.cpus,
        "nodes": {name: (node.id, node.role) for name, node in config.nodes.items()},
        "links": {name: link_layout(node) for name, node in config.nodes.items()},
        "routed.links": sorted(config.routed.links),
    }
    return {key: encode_part(value) for key, value in parts.items()}


def group_resources(config: ClusterConfig) -> dict[str, int]:
    """Map everything that only a group's ACTIVE node may use to the index of that group."""
    found = {what: group.index for group in config.groups.values() for what in _resources(group)}
    for device in config.devices.values():
        if device.group is not None:
            found[f"device {device.device}"] = config.groups[device.group].index
    return found


def moved_between_groups(old: Mapping[str, int], new: Mapping[str, int]) -> list[str]:
    """Return what belongs to another group in `new` than in `old`. See `group_resources`."""
    return [what for what, index in new.items() if old.get(what, index) != index]


def _resources(group: GroupConfig) -> Iterator[str]:
    """Yield a description of each thing that the group's own keys give to its ACTIVE node."""
    if group.vrid:
        yield f"VRID {group.vrid}"
    for segment, vips in group.vips.items():
        for vip in vips:
            yield f"address {vip} on {segment}" if needs_scope(vip) else f"address {vip}"
    yield from (f"address {entry.address.ip}" for entry in group.addresses)
    yield from (f"proxied host {host.address} on {host.answer_on}" for host in group.proxy_arp)
    yield from (
        f"route {route.to} (table {route.table}, metric {route.metric})" for route in group.routes
    )
    if group.aws:
        yield from (what for _, what in group.aws.resources())
    yield from (f"own_next_hop {segment}" for segment in group.own_next_hop)
