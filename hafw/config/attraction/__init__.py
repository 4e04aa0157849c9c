"""How a group attracts traffic to the gateway that holds it. Pure.

Each group has one method, which implements `hafw.config.attraction.model.AttractionMethod`. Device
setup, the gate, the health checks, the policy compiler, hand-off and status ask that method for
plain data, and do not know which method it is. This module chooses the method and combines the
answers of a node's groups. The methods are `hafw.config.attraction.virtual_mac` and
`hafw.config.attraction.routed`.
"""

from __future__ import annotations

from dataclasses import replace

from hafw.base.ipc.messages import NoStandIn
from hafw.config.attraction.model import AttractionMethod, GroupInterface
from hafw.config.attraction.provider_line import (
    is_line_interface,
    line_announcements,
    line_interfaces,
)
from hafw.config.attraction.routed import Routed
from hafw.config.attraction.virtual_mac import VirtualMac
from hafw.config.model import ClusterConfig


def attraction_method(cluster: ClusterConfig, group_name: str) -> AttractionMethod:
    """Return the method by which a group attracts traffic."""
    group = cluster.groups[group_name]
    if cluster.routed_segments_of(group):
        return Routed(group_name, cluster)
    return VirtualMac(group_name, group)


def node_methods(cluster: ClusterConfig, node_name: str) -> dict[str, AttractionMethod]:
    """Return the method of each group that a node is a candidate for, by group name."""
    return {
        name: attraction_method(cluster, name)
        for name, group in cluster.groups.items()
        if node_name in group.order
    }


def group_interfaces(cluster: ClusterConfig, node_name: str) -> list[GroupInterface]:
    """Return the interfaces that have a node's VIPs, sorted by group and segment."""
    node = cluster.nodes[node_name]
    methods = node_methods(cluster, node_name).values()
    found = [interface for method in methods for interface in method.interfaces(node)]
    return sorted(found, key=lambda interface: (interface.group, interface.segment))


def created_interfaces(cluster: ClusterConfig, node_name: str) -> list[GroupInterface]:
    """Return all interfaces that hafw keeps behind the gate: the groups' and the providers'."""
    return [*group_interfaces(cluster, node_name), *line_interfaces(cluster, node_name)]


def cached_interfaces(cluster: ClusterConfig, node_name: str) -> list[GroupInterface]:
    """Return the interfaces that the fast path can serve. Forwarded packets leave by `parent`.

    A line's interface also sends, and so counts as its own parent. PPP has no Ethernet header.
    """
    found = group_interfaces(cluster, node_name)
    for line in line_interfaces(cluster, node_name):
        if not cluster.providers[line.provider].pppoe:
            found.append(replace(line, parent=line.name))
    return found


def announcements(cluster: ClusterConfig, node_name: str, group: str) -> dict[str, list[bytes]]:
    """Return the frames that a group's holder sends to attract traffic, by interface."""
    frames = attraction_method(cluster, group).announcements(cluster.nodes[node_name])
    for interface in line_interfaces(cluster, node_name):
        if interface.group == group:
            frames[interface.name] = line_announcements(interface)
    return frames


def stand_in_obstacle(cluster: ClusterConfig, group_name: str) -> NoStandIn | None:
    """Return why a stand-in is forbidden for a group, or could not forward its packets."""
    group = cluster.groups[group_name]
    reasons = {
        NoStandIn.STRICT: cluster.quorum == "strict",
        NoStandIn.ROUTED: cluster.routed_segments_of(group) or group.own_next_hop,
        NoStandIn.OWN_MAC: group.own_mac,
        NoStandIn.PROVIDER: group_name in map(cluster.provider_group, cluster.providers),
        NoStandIn.BALANCED: group.is_balanced,
        NoStandIn.ROUTES: group.routes or group.addresses,
        NoStandIn.STRICT_ROUTER: group.send_from_virtual_mac,
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def is_group_interface(name: str, kind: str, mac: str) -> bool:
    """Return True if hafw created this interface, even for a group or a line that is gone."""
    if is_line_interface(name, kind):
        return True
    return VirtualMac.created(name, kind, mac) or Routed.created(name, kind, mac)


def gated_device_groups(cluster: ClusterConfig, node_name: str) -> dict[str, int]:
    """Map the interfaces on which the gate only marks packets to the index of their group.

    These are the interfaces that receive a group's packets although hafw did not create them: the
    group's `devices` (a name may end in ``*``), and the node's own where it is a next hop. The
    ruleset and the gate must agree on them, so both use this function.
    """
    found = {
        config.on(node_name): cluster.groups[config.group].index
        for config in cluster.devices.values()
        if config.group is not None
    }
    for name, method in node_methods(cluster, node_name).items():
        for ingress in method.ingress(cluster.nodes[node_name]).values():
            if ingress.next_hop:
                found[ingress.own_interface] = cluster.groups[name].index
    return found
