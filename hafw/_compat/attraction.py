"""Adapters for the released functions and classes that assumed a virtual MAC."""

from __future__ import annotations

from dataclasses import astuple, dataclass, field
from ipaddress import IPv4Address, IPv6Address

import msgspec

from cluster.leased.sockets import AnnouncementSender
from hafw.attraction import group_interfaces
from hafw.attraction.model import GroupInterface, eui64_link_local
from hafw.attraction.virtual_mac import announcement_frames
from hafw.config.model import ClusterConfig


@dataclass(frozen=True)
class VirtualDevice(GroupInterface):
    """The desired state of a group's macvlan device on one segment."""

    kind: str = field(default="macvlan", init=False)
    mode: str = field(default="private", init=False)
    routed: bool = field(default=False, init=False)
    own_mac: bool = field(default=False, init=False)
    provider: str = field(default="", init=False)
    has_link_local: bool = field(default=False, init=False)

    @property
    def link_local(self) -> IPv6Address:
        """The IPv6 link-local address derived from the virtual MAC."""
        return eui64_link_local(self.mac)


def virtual_devices(config: ClusterConfig, node_name: str) -> list[VirtualDevice]:
    """Return a node's macvlan devices: one per segment of each group it is a candidate for."""
    wanted = group_interfaces(config, node_name)
    return [
        VirtualDevice(*astuple(interface)[:7])
        for interface in wanted
        if interface.kind == "macvlan"
    ]


class AnnouncedPort(msgspec.Struct, frozen=True):
    """A virtual MAC device and the VIPs that are announced on it."""

    ifname: str
    mac: str
    vips: tuple[IPv4Address | IPv6Address, ...]


def announced_ports(
    config: ClusterConfig, group_name: str, node_name: str | None = None
) -> list[AnnouncedPort]:
    """Return the virtual MAC devices of a group, with their VIPs.

    If `node_name` is given and that node is not a candidate for the group, return none.
    """
    group = config.groups[group_name]
    if node_name is not None and node_name not in group.order:
        return []
    return [
        AnnouncedPort(group.device(segment), group.virtual_mac, tuple(vips))
        for segment, vips in sorted(group.vips.items())
    ]


def port_frames(port: AnnouncedPort) -> list[bytes]:
    """Build all announcement frames of one device."""
    return announcement_frames(port.mac, port.vips)


class Announcer(AnnouncementSender):
    """A sender of the announcements of these virtual MAC devices."""

    def __init__(self, ports: list[AnnouncedPort]) -> None:
        super().__init__({port.ifname: port_frames(port) for port in ports})


def virtual_link_local(vrid: int) -> IPv6Address:
    """Return the IPv6 link-local address of the virtual MAC 00:00:5e:00:01:VRID."""
    return eui64_link_local(f"00:00:5e:00:01:{vrid:02x}")
