"""Find the interfaces other than macvlans on which a gateway receives a group's packets. Pure.

The ruleset and the gate must agree on these interfaces, so both use this module.
"""

from __future__ import annotations

from hafw.config.model import ClusterConfig


def judged_devices(cluster: ClusterConfig, node_name: str) -> dict[str, int]:
    """Map a gateway's gated interfaces that are not macvlans to the index of their group.

    These are the group's `devices` (a name may end in ``*``) and `own_next_hop` segments.
    """
    node = cluster.nodes[node_name]
    found = {
        config.on(node_name): cluster.groups[config.group].index
        for config in cluster.devices.values()
        if config.group is not None
    }
    for group in cluster.groups.values():
        for segment in group.own_next_hop:
            if node_name in group.order:
                found[node.segments[segment].device] = group.index
    return found


def named(names: str, device: str) -> bool:
    """Return True if `device` matches `names`: an exact name, or a prefix followed by ``*``."""
    return device.startswith(names[:-1]) if names.endswith("*") else device == names
