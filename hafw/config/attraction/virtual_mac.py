"""The virtual MAC method: a group is one Ethernet address that moves with the lease. Pure.

On each segment with VIPs, every candidate has a macvlan in private mode with the MAC
00:00:5e:00:01:VRID. It receives the group's frames and handles ARP and ND. Forwarded packets leave
by the parent interface, where `cluster.gate.source_mac` replaces the node's own MAC.
On the segments in `own_mac`, the virtual MAC exists only inside the gateway, and
`cluster.gate.own_mac` translates it to the card's own.

The holder announces itself with RARP, gratuitous ARP, unsolicited neighbour advertisements and
multicast listener (MLD) reports. They tell switches which port has the virtual MAC, and hosts
which MAC each VIP has.

The MLD reports are needed because neighbour solicitations go to a solicited-node group, and a
snooping switch forwards them only to the group's members. The kernel reports its membership when
the interface gets its addresses, but a BACKUP's gate drops that report, and the next query may
come two minutes later. Both versions are sent, because a switch that knows only MLDv1 ignores
MLDv2.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv6Address

from hafw.base.checksum import checksum
from hafw.base.frames import (
    ARP_REPLY,
    arp_frame,
    mac_octets,
    nameless_announcements,
    rarp_frame,
    request_frame,
    solicited_node,
)
from hafw.config.attraction.model import GroupInterface, Ingress, eui64_link_local
from hafw.config.sections import GroupConfig, NodeConfig

_KIND = "macvlan"
_MODE = "private"
_NAME_PATTERN = r"^hv\d{1,3}-[a-z][a-z0-9]{0,7}$"
_MAC_PREFIX = "00:00:5e:00:01:"

_ALL_NODES = IPv6Address("ff02::1")
_ALL_NODES_MAC = bytes.fromhex("333300000001")
_ETH_IPV6 = 0x86DD
_ICMPV6 = 58
_NA_TYPE = 136
_TARGET_LINK_LAYER = 2
_NA_ROUTER = 0x8000_0000
_NA_OVERRIDE = 0x2000_0000
_ALL_MLDV2_ROUTERS = IPv6Address("ff02::16")
_HOP_BY_HOP = 0
_REPORT_V1 = 131
_REPORT_V2 = 143
_TO_EXCLUDE = 4
_ROUTER_ALERT = bytes((_ICMPV6, 0, 5, 2, 0, 0, 1, 0))
"""Hop-by-hop header of 8 bytes: next header, length, router alert for MLD (RFC 2711), PadN."""
GROUPS_PER_REPORT = 60
"""The most groups in one report, which must fit into IPv6's minimum MTU of 1,280 bytes."""


class VirtualMac:
    """The `AttractionMethod` of a group that has a VRID."""

    def __init__(self, name: str, group: GroupConfig) -> None:
        self._name = name
        self._group = group

    @staticmethod
    def created(name: str, kind: str, mac: str) -> bool:
        """Return True if an interface has the kind, name and MAC prefix of a virtual MAC's."""
        return (
            kind == _KIND and mac.startswith(_MAC_PREFIX) and bool(re.match(_NAME_PATTERN, name))
        )

    def summary(self) -> str:
        """Return the virtual MAC if it is in use, and the segments on which it is not."""
        group = self._group
        if not group.own_mac:
            return group.virtual_mac
        own = f"own MAC on {' and '.join(group.own_mac)}"
        return f"{group.virtual_mac}, {own}" if group.vips.keys() - set(group.own_mac) else own

    def ingress(self, node: NodeConfig) -> dict[str, Ingress]:
        """Return where packets arrive: on the macvlans, and on the `own_next_hop` segments."""
        group = self._group
        found = {}
        for segment in group.segments:
            own = node.segments[segment].device
            vips = group.vips.get(segment, [])
            next_hop = segment in group.own_next_hop
            # An IP version without a VIP needs no address, and IPv6 addresses are easily lost.
            families = group.families if next_hop else frozenset(vip.version for vip in vips)
            found[segment] = Ingress(
                group.device(segment) if vips else own, own, next_hop, families
            )
        return found

    def interfaces(self, node: NodeConfig) -> list[GroupInterface]:
        """Return one macvlan for each segment with VIPs."""
        return [
            GroupInterface(
                name=self._group.device(segment),
                group=self._name,
                group_index=self._group.index,
                segment=segment,
                parent=node.segments[segment].device,
                mac=self._group.virtual_mac,
                vips=tuple(vips),
                kind=_KIND,
                mode=_MODE,
                own_mac=segment in self._group.own_mac,
            )
            for segment, vips in self._group.vips.items()
        ]

    def implicit_addresses(self) -> list[IPv4Address | IPv6Address]:
        """Return the IPv6 link-local address of the virtual MAC."""
        return [eui64_link_local(self._group.virtual_mac)]

    def announcements(self, node: NodeConfig) -> dict[str, list[bytes]]:
        """Return the `announcement_frames` of each macvlan.

        The hosts in `proxy_arp` are announced like VIPs.
        """
        interfaces = sorted(self.interfaces(node), key=lambda interface: interface.segment)
        proxied = self._group.proxied_on
        return {
            interface.name: announcement_frames(
                interface.mac,
                [*interface.vips, *proxied(interface.segment)],
                moves=not interface.own_mac,
            )
            for interface in interfaces
        }


def announcement_frames(
    mac: str, vips: Sequence[IPv4Address | IPv6Address], *, moves: bool = True
) -> list[bytes]:
    """Build all frames that announce VIPs at a MAC.

    If the MAC `moves` between ports, the first frame is enough for most switches.
    """
    frames = [rarp_frame(mac_octets(mac))] if moves else []
    if moves and not any(vip.version == 4 for vip in vips):
        frames += nameless_announcements(mac_octets(mac))
    for vip in vips:
        match vip:
            case IPv4Address():
                frames += arp_frames(mac, vip)
            case IPv6Address():
                frames.append(na_frame(mac, vip))
    own = [vip for vip in vips if isinstance(vip, IPv6Address)]
    if own:
        link_local = eui64_link_local(mac)
        frames.append(na_frame(mac, link_local))
        frames += report_frames(mac, link_local, [*own, link_local])
    return frames


def arp_frames(mac: str, vip: IPv4Address) -> list[bytes]:
    """Build a gratuitous ARP request and a gratuitous ARP reply for a VIP (RFC 5944, 4.6).

    Both are sent because some hosts accept only one kind.
    """
    own = mac_octets(mac)
    return [request_frame(own, vip, vip), arp_frame(ARP_REPLY, own, vip, vip, own)]


def na_frame(mac: str, target: IPv6Address) -> bytes:
    """Build an unsolicited neighbour advertisement for `target` (RFC 4861, 4.4 and 7.2.6).

    It goes from `target` to all nodes, has the router and override flags, and gives `mac` as the
    target link-layer address.
    """
    own = mac_octets(mac)
    body = struct.pack("!BBHI", _NA_TYPE, 0, 0, _NA_ROUTER | _NA_OVERRIDE) + target.packed
    body += struct.pack("!BB", _TARGET_LINK_LAYER, 1) + own
    pseudo = target.packed + _ALL_NODES.packed + struct.pack("!II", len(body), _ICMPV6)
    body = body[:2] + struct.pack("!H", checksum(pseudo + body)) + body[4:]
    header = struct.pack("!IHBB", 6 << 28, len(body), _ICMPV6, 255)
    header += target.packed + _ALL_NODES.packed
    return _ALL_NODES_MAC + own + struct.pack("!H", _ETH_IPV6) + header + body


def report_frames(mac: str, source: IPv6Address, addresses: Iterable[IPv6Address]) -> list[bytes]:
    """Build the MLD reports that join the solicited-node groups of these addresses.

    MLDv2 reports for all groups come first (RFC 3810, 5.2: change to EXCLUDE, with no sources),
    then one MLDv1 report for each group (RFC 2710, 3). `source` must be link-local, because
    reports from other addresses are ignored.
    """
    groups = sorted({solicited_node(address) for address in addresses})
    frames = []
    for first in range(0, len(groups), GROUPS_PER_REPORT):
        batch = groups[first : first + GROUPS_PER_REPORT]
        records = b"".join(struct.pack("!BBH", _TO_EXCLUDE, 0, 0) + g.packed for g in batch)
        body = struct.pack("!BBHHH", _REPORT_V2, 0, 0, 0, len(batch)) + records
        frames.append(_mld_frame(mac, source, _ALL_MLDV2_ROUTERS, body))
    for group in groups:
        body = struct.pack("!BBHHH", _REPORT_V1, 0, 0, 0, 0) + group.packed
        frames.append(_mld_frame(mac, source, group, body))
    return frames


def _mld_frame(mac: str, source: IPv6Address, target: IPv6Address, body: bytes) -> bytes:
    """Wrap an MLD message in an Ethernet frame, with router alert and checksum."""
    pseudo = source.packed + target.packed + struct.pack("!II", len(body), _ICMPV6)
    body = body[:2] + struct.pack("!H", checksum(pseudo + body)) + body[4:]
    payload = _ROUTER_ALERT + body
    header = struct.pack("!IHBB", 6 << 28, len(payload), _HOP_BY_HOP, 1)
    ethernet = b"\x33\x33" + target.packed[12:] + mac_octets(mac)
    ethernet += struct.pack("!H", _ETH_IPV6)
    return ethernet + header + source.packed + target.packed + payload
