"""Derive from cluster.yaml the virtual MAC devices that a node must have. Pure.

Each group has one on each of its segments: a macvlan on the segment's interface, with the MAC
00:00:5e:00:01:VRID. Its VIPs are /32 and /128, so none of its routes can attract a forwarded
packet. The virtual link-local address is a /64, but only affects packets sent from the device.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, IPv6Interface, ip_interface

from hafw.config.model import ClusterConfig


def virtual_link_local(mac: str) -> IPv6Address:
    """Return the IPv6 link-local address of a MAC, by modified EUI-64 (RFC 4291, appendix A)."""
    octets = bytes.fromhex(mac.replace(":", ""))
    interface = bytes([octets[0] ^ 2]) + octets[1:3] + b"\xff\xfe" + octets[3:]
    return IPv6Address(b"\xfe\x80" + bytes(6) + interface)


@dataclass(frozen=True, slots=True)
class VirtualDevice:
    """The desired state of a group's macvlan device on one segment."""

    name: str
    group: str
    group_index: int
    segment: str
    parent: str
    mac: str
    vips: tuple[IPv4Address | IPv6Address, ...]

    @property
    def link_local(self) -> IPv6Address:
        """The IPv6 link-local address derived from the virtual MAC."""
        return virtual_link_local(self.mac)

    @property
    def addresses(self) -> frozenset[str]:
        """The VIPs as ``address/prefix``, plus the link-local address if any VIP is IPv6."""
        return _with_prefixes(self.vips, self.link_local)


@lru_cache(maxsize=4096)  # Called for each device every second.
def _with_prefixes(
    vips: tuple[IPv4Address | IPv6Address, ...], link_local: IPv6Address
) -> frozenset[str]:
    """Format the VIPs with host prefixes, and add the /64 link-local if any VIP is IPv6."""
    addresses = {str(ip_interface(vip)) for vip in vips}
    if any(vip.version == 6 for vip in vips):
        addresses.add(str(IPv6Interface((link_local, 64))))
    return frozenset(addresses)


def virtual_devices(config: ClusterConfig, node_name: str) -> list[VirtualDevice]:
    """Return a node's macvlan devices: one per segment of each group it is a candidate for."""
    node = config.nodes[node_name]
    return [
        VirtualDevice(
            name=group.device(segment),
            group=name,
            group_index=group.index,
            segment=segment,
            parent=node.segments[segment].device,
            mac=group.virtual_mac,
            vips=tuple(vips),
        )
        for name, group in sorted(config.groups.items())
        if node_name in group.order
        for segment, vips in sorted(group.vips.items())
    ]
