"""The interface of a provider's line: a second MAC that moves with the lease (ADR 0085). Pure.

Every candidate has a macvlan with the line's MAC, behind the group's gate. Unlike a virtual MAC's
interface, it also sends the forwarded packets, so the provider sees no other MAC.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address

from hafw.base.frames import mac_octets, nameless_announcements, rarp_frame
from hafw.config.attraction.model import GroupInterface, eui64_link_local
from hafw.config.attraction.virtual_mac import report_frames
from hafw.config.model import ClusterConfig
from hafw.config.providers import LINE_PREFIX, line_interface

_KIND = "macvlan"


def line_interfaces(cluster: ClusterConfig, node_name: str) -> list[GroupInterface]:
    """Return the interfaces of the lines that a node may use."""
    found = []
    for name, provider in cluster.providers_of(node_name).items():
        group = cluster.provider_group(name)
        mac = cluster.line_mac(name)
        interface = GroupInterface(
            name=line_interface(name),
            group=group,
            group_index=cluster.groups[group].index,
            segment=provider.segment,
            parent=cluster.nodes[node_name].segments[provider.segment].device,
            mac=mac,
            vips=(),
            kind=_KIND,
            mode="private",
            provider=name,
            has_link_local=bool(provider.delegate) and not provider.pppoe,
        )
        found.append(interface)
    return found


def is_line_interface(name: str, kind: str) -> bool:
    """Return True if an interface has the kind and the name of a line's."""
    return kind == _KIND and bool(re.fullmatch(LINE_PREFIX + "[a-z][a-z0-9]{0,7}", name))


def look_address(interface: GroupInterface) -> IPv4Address:
    """Return the address for which a look asks on a line, whose own address may be unknown.

    It is in the reserved network 240.0.0.0/8, and derived from the MAC of the line.
    """
    return IPv4Address(bytes([240]) + mac_octets(interface.mac)[3:])


def line_announcements(interface: GroupInterface) -> list[bytes]:
    """Build the frames that tell switches which port has a line's MAC.

    The provider's router has nothing to learn, and hafw-leased does not know the leased address.
    """
    mac = mac_octets(interface.mac)
    frames = [rarp_frame(mac), *nameless_announcements(mac)]
    if interface.has_link_local:
        link_local = eui64_link_local(interface.mac)
        frames += report_frames(interface.mac, link_local, [link_local])
    return frames
