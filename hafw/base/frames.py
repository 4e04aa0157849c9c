"""Build ARP requests and neighbour solicitations. Pure.

A neighbour learns from a request that the sender's address is at the sender's MAC.
`hafw.kernel.neighbours.asking` therefore decides which sender a gateway may use.
"""

from __future__ import annotations

import struct
from ipaddress import IPv4Address, IPv6Address

from hafw.base.checksum import checksum

Address = IPv4Address | IPv6Address

NO_ADDRESS = IPv4Address(0)
"""The sender of an ARP probe (RFC 5227, section 1.1)."""
MAGIC = b"hf"
"""The start of a *mark*, which has six bytes and tells a gateway's request from a host's."""
ETH_ARP = 0x0806
ETH_RARP = 0x8035
ARP_REQUEST = 1
ARP_REPLY = 2

# Offsets in an Ethernet frame.
ARP_OPERATION = 20
ARP_SENDER_MAC = 22
ARP_SENDER = 28
ARP_MARK = 32
ARP_TARGET = 38
ARP_END = 42

_RARP_REQUEST = 3
_ETH_IPV4 = 0x0800
_ETH_IPV6 = 0x86DD
_ICMPV6 = 58
_ON_LINK_HOPS = 255
_ECHO = 128
_SOLICITATION = 135
_SOURCE_MAC_OPTION = b"\x01\x01"
_NONCE_OPTION = b"\x0e\x01"
_SOLICITED_NODE = int(IPv6Address("ff02::1:ff00:0"))


def request_frame(mac: bytes, sender: Address, wanted: Address, mark: bytes = b"") -> bytes:
    """Build the Ethernet frame in which `sender`, at `mac`, asks for the MAC of `wanted`.

    A mark goes into ARP's unused target MAC, or into a nonce option (RFC 3971, section 5.3.2).
    """
    if isinstance(wanted, IPv6Address):
        assert isinstance(sender, IPv6Address)
        return _solicitation(mac, sender, wanted, mark)
    assert isinstance(sender, IPv4Address)
    return arp_frame(ARP_REQUEST, mac, sender, wanted, mark)


def arp_frame(
    operation: int, mac: bytes, sender: IPv4Address, target: IPv4Address, target_mac: bytes
) -> bytes:
    """Build a broadcast ARP message (RFC 826). An empty `target_mac` is filled with zeros."""
    header = struct.pack("!HHHBBH", ETH_ARP, 1, _ETH_IPV4, 6, 4, operation)
    addresses = struct.pack("!6s4s6s4s", mac, sender.packed, target_mac, target.packed)
    return b"\xff" * 6 + mac + header + addresses


def is_arp(frame: bytes) -> bool:
    """Return True for a frame that a switch's ARP inspection counts."""
    return int.from_bytes(frame[12:14]) == ETH_ARP


def as_rarp(frame: bytes) -> bytes:
    """Give an ARP frame the Ethernet type of RARP, which switches flood and do not inspect."""
    return frame[:12] + ETH_RARP.to_bytes(2) + frame[14:]


def as_reply(frame: bytes) -> bytes:
    """Change the operation of an ARP frame to a reply."""
    return frame[:ARP_OPERATION] + ARP_REPLY.to_bytes(2) + frame[ARP_SENDER_MAC:]


def rarp_frame(mac: bytes) -> bytes:
    """Build a RARP request (RFC 903), as hypervisors send it for a guest that has moved.

    Switches learn the MAC's port from it, and hosts ignore it.
    """
    return as_rarp(arp_frame(_RARP_REQUEST, mac, NO_ADDRESS, NO_ADDRESS, mac))


def nameless_announcements(mac: bytes) -> list[bytes]:
    """Build a gratuitous ARP request and reply for 0.0.0.0, from which no host learns anything.

    Some switches follow a MAC only for gratuitous ARP, also where it has no IPv4 address.
    """
    request = request_frame(mac, NO_ADDRESS, NO_ADDRESS)
    return [request, as_reply(request)]


def unused_address(number: int) -> IPv4Address:
    """Return an address in the reserved network 240.0.0.0/8, for a gratuitous ARP that is new.

    Open vSwitch caches its decision to drop a frame, and so goes on dropping equal ones.
    """
    return IPv4Address(240 << 24 | number & 0xFFFFFF)


def solicited_node(address: IPv6Address) -> IPv6Address:
    """Return the solicited-node multicast address of an IPv6 address (RFC 4291, 2.7.1)."""
    return IPv6Address(_SOLICITED_NODE | int(address) & 0xFFFFFF)


def mac_octets(mac: str) -> bytes:
    """Convert a MAC address from text to its six bytes."""
    return bytes.fromhex(mac.replace(":", ""))


def _solicitation(mac: bytes, sender: IPv6Address, wanted: IPv6Address, mark: bytes) -> bytes:
    """Build a neighbour solicitation (RFC 4861, section 4.3)."""
    body = struct.pack("!B7x", _SOLICITATION) + wanted.packed + _SOURCE_MAC_OPTION + mac
    if mark:
        body += _NONCE_OPTION + mark
    return _multicast_frame(mac, sender, solicited_node(wanted), body)


def echo_to_all_nodes(mac: bytes, sender: IPv6Address) -> bytes:
    """Build an echo request to all IPv6 nodes of a link (RFC 4443, section 4.1)."""
    return _multicast_frame(mac, sender, IPv6Address("ff02::1"), struct.pack("!B7x", _ECHO))


def _multicast_frame(mac: bytes, sender: IPv6Address, to: IPv6Address, body: bytes) -> bytes:
    """Build the frame of an ICMPv6 message to a multicast group, and fill in its checksum."""
    group = to.packed
    ends = sender.packed + group
    total = checksum(ends + struct.pack("!II", len(body), _ICMPV6) + body)
    header = struct.pack("!HIHBB", _ETH_IPV6, 6 << 28, len(body), _ICMPV6, _ON_LINK_HOPS) + ends
    return b"\x33\x33" + group[12:] + mac + header + body[:2] + total.to_bytes(2) + body[4:]
