"""Multicast listener (MLD) reports for the solicited-node groups of a virtual MAC device. Pure.

Neighbour solicitations go to a solicited-node group, and a snooping switch forwards them only to
the group's members. The kernel reports its membership when the device gets its addresses, but a
BACKUP's gate drops that report, and the next query may come two minutes later. So a node that
takes over sends the reports itself. It sends both versions, because a switch that knows only MLDv1
ignores MLDv2.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from ipaddress import IPv6Address

from cluster.checksum import checksum

_ALL_MLDV2_ROUTERS = IPv6Address("ff02::16")
_SOLICITED_NODE = int(IPv6Address("ff02::1:ff00:0"))
_ETH_IPV6 = 0x86DD
_HOP_BY_HOP, _ICMPV6 = 0, 58
_REPORT_V1, _REPORT_V2, _TO_EXCLUDE = 131, 143, 4
_ROUTER_ALERT = bytes((_ICMPV6, 0, 5, 2, 0, 0, 1, 0))
"""Hop-by-hop header of 8 bytes: next header, length, router alert for MLD (RFC 2711), PadN."""


GROUPS_A_REPORT = 60
"""The most groups in one report, which must fit into IPv6's minimum MTU of 1,280 bytes."""


def solicited_node(address: IPv6Address) -> IPv6Address:
    """Return the solicited-node multicast address of an IPv6 address (RFC 4291, 2.7.1)."""
    return IPv6Address(_SOLICITED_NODE | int(address) & 0xFFFFFF)


def report_frames(mac: str, source: IPv6Address, addresses: Iterable[IPv6Address]) -> list[bytes]:
    """Build the MLD reports that join the solicited-node groups of these addresses.

    MLDv2 reports for all groups come first (RFC 3810, 5.2: change to EXCLUDE, with no sources),
    then one MLDv1 report for each group (RFC 2710, 3). `source` must be link-local, because
    reports from other addresses are ignored.
    """
    groups = sorted({solicited_node(address) for address in addresses})
    frames = []
    for first in range(0, len(groups), GROUPS_A_REPORT):
        batch = groups[first : first + GROUPS_A_REPORT]
        records = b"".join(struct.pack("!BBH", _TO_EXCLUDE, 0, 0) + g.packed for g in batch)
        body = struct.pack("!BBHHH", _REPORT_V2, 0, 0, 0, len(batch)) + records
        frames.append(_frame(mac, source, _ALL_MLDV2_ROUTERS, body))
    for group in groups:
        body = struct.pack("!BBHHH", _REPORT_V1, 0, 0, 0, 0) + group.packed
        frames.append(_frame(mac, source, group, body))
    return frames


def _frame(mac: str, source: IPv6Address, target: IPv6Address, body: bytes) -> bytes:
    """Wrap an MLD message in an Ethernet frame, with router alert and checksum."""
    pseudo = source.packed + target.packed + struct.pack("!II", len(body), _ICMPV6)
    body = body[:2] + struct.pack("!H", checksum(pseudo + body)) + body[4:]
    payload = _ROUTER_ALERT + body
    header = struct.pack("!IHBB", 6 << 28, len(payload), _HOP_BY_HOP, 1)
    ethernet = b"\x33\x33" + target.packed[12:] + bytes.fromhex(mac.replace(":", ""))
    ethernet += struct.pack("!H", _ETH_IPV6)
    return ethernet + header + source.packed + target.packed + payload
