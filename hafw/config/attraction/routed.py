"""The routed method: routers send a group's packets to the own address of any gateway. Pure.

Each candidate still has a gated macvlan for each of the group's segments, so that the gate, the
ruleset and the fast path work as they do with a virtual MAC. But the macvlan's MAC never appears
on the wire. `cluster.gate.steering` writes it into the frames that belong to the group.

A group may have routed segments beside Ethernet segments, on which it uses its virtual MAC.
"""

from __future__ import annotations

import re
import zlib
from ipaddress import IPv4Address, IPv6Address

from hafw.config.attraction.model import GroupInterface, Ingress
from hafw.config.attraction.virtual_mac import VirtualMac
from hafw.config.model import ClusterConfig
from hafw.config.sections import NodeConfig

RELAY_DEVICE = "hafw-relay"
"""The VXLAN interface through which gateways pass packets to a group's holder."""
_KIND = "macvlan"
_MODE = "private"


def internal_mac(group_index: int, segment: str) -> str:
    """Return the MAC of a group's interface on a routed segment, which is equal on all nodes.

    ``bpf/steer.bpf.c`` relies on the group's index in the high half of the first byte.
    """
    return (bytes([group_index << 4 | 2, 0x68]) + zlib.crc32(segment.encode()).to_bytes(4)).hex(
        ":"
    )


class Routed:
    """The `AttractionMethod` of a group that has a routed segment."""

    def __init__(self, name: str, cluster: ClusterConfig) -> None:
        self._name = name
        self._group = cluster.groups[name]
        self._routed = cluster.routed_segments_of(self._group)
        vips = {
            segment: vips
            for segment, vips in self._group.vips.items()
            if segment not in self._routed
        }
        self._ethernet = VirtualMac(name, self._group.model_copy(update={"vips": vips}))

    @staticmethod
    def created(name: str, kind: str, mac: str) -> bool:
        """Return True if an interface has the kind, name and MAC of one on a routed segment."""
        named = re.fullmatch(r"h[rv]\d{1,3}-([a-z][a-z0-9]{0,7})", name)
        return kind == _KIND and named is not None and mac[1:] == internal_mac(0, named[1])[1:]

    def summary(self) -> str:
        """Return the routed segments, and the virtual MAC if the group has one."""
        routed = f"routed on {' and '.join(self._routed)}"
        return f"{self._ethernet.summary()}, {routed}" if self._group.vrid else routed

    def ingress(self, node: NodeConfig) -> dict[str, Ingress]:
        """Return where packets arrive. Routers may use each own address as a next hop."""
        found = self._ethernet.ingress(node)
        for segment in self._routed:
            port = node.segments[segment]
            found[segment] = Ingress(
                self._group.device(segment), port.device, False, port.families
            )
        return dict(sorted(found.items()))

    def interfaces(self, node: NodeConfig) -> list[GroupInterface]:
        """Return one macvlan for each segment."""
        return self._ethernet.interfaces(node) + [
            GroupInterface(
                name=self._group.device(segment),
                group=self._name,
                group_index=self._group.index,
                segment=segment,
                parent=node.segments[segment].device,
                mac=internal_mac(self._group.index, segment),
                vips=tuple(self._group.vips[segment]),
                kind=_KIND,
                mode=_MODE,
                routed=True,
            )
            for segment in self._routed
        ]

    def implicit_addresses(self) -> list[IPv4Address | IPv6Address]:
        """Return the link-local address of the virtual MAC, if the group has one."""
        return self._ethernet.implicit_addresses() if self._group.vrid else []

    def announcements(self, node: NodeConfig) -> dict[str, list[bytes]]:
        """Return the frames for the group's Ethernet segments."""
        return self._ethernet.announcements(node)
