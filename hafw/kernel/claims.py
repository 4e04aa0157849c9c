"""The frames in which a host claims a VRID or an IP address: parser, filter and probes. Pure.

Anybody on a segment can send these frames, so they are evidence for an operator and nothing more.
Checksums are not verified, because a forger can compute them, and implementations of VRRPv3
disagree about the one for IPv4 (RFC 9568, section 5.2.8).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address
from itertools import pairwise
from typing import NamedTuple

from hafw.base.frames import MAGIC, NO_ADDRESS, mac_octets, request_frame
from hafw.config.attraction.model import eui64_link_local
from hafw.kernel.socket_filter import Line, Op, assemble

Address = IPv4Address | IPv6Address

ADVERTISEMENT_MACS = (bytes.fromhex("01005e000012"), bytes.fromhex("333300000012"))
"""The Ethernet addresses of 224.0.0.18 and ff02::12, to which VRRP and CARP routers advertise."""
FRAME_BYTES = 256
"""How much of a frame the parser needs."""
RANGES_MAX = 48
"""The most address ranges in a socket filter, whose jumps reach only 255 instructions."""
HOLDER_RANK = 0
"""The rank with which a holder answers a look. It is better than that of any gateway's look."""
NO_RANK = 0xFFFFFFFF
"""The rank of a gateway that does not compete for the VIPs."""

_VIRTUAL_PREFIX = bytes.fromhex("00005e0001")
_ETH_BYTES = 14
_IPV4_BYTES = 20
_IPV6_BYTES = 40
_ETH_IPV4 = 0x0800
_ETH_ARP = 0x0806
_ETH_IPV6 = 0x86DD
_ARP_FOR_IPV4 = struct.pack("!HHBB", 1, _ETH_IPV4, 6, 4)
_ICMPV6 = 58
_VRRP = 112
_SOLICITATION = 135
_ADVERTISEMENT = 136
_SOURCE_LINK_LAYER = 1
_TARGET_LINK_LAYER = 2
_ON_LINK_HOPS = 255
_CARP_BYTES = 36
_CARP_AUTH_WORDS = 7

_VLAN_TAG, _VLAN_TAG_PRESENT = 0xFFFFF000 + 44, 0xFFFFF000 + 48
"""SKF_AD_VLAN_TAG and SKF_AD_VLAN_TAG_PRESENT of linux/filter.h."""


class VridClaim(NamedTuple):
    """A VRRP or CARP advertisement, from the router with this IP address and source MAC."""

    vrid: int
    protocol: str
    address: Address
    mac: str
    interval_s: float


class AddressClaim(NamedTuple):
    """An ARP or neighbour discovery message which says that `address` is at `mac`."""

    address: Address
    mac: str


Claim = VridClaim | AddressClaim


def vrid_of(mac: str) -> int:
    """Return the VRID in a virtual MAC address, or 0 for any other address."""
    octets = mac_octets(mac)
    return octets[5] if octets.startswith(_VIRTUAL_PREFIX) else 0


# ---- parser -------------------------------------------------------------------------------------


def parse_claim(frame: bytes) -> Claim | None:
    """Return the claim in an Ethernet frame, or None if it is malformed or claims nothing."""
    ethertype = int.from_bytes(frame[12:_ETH_BYTES])
    packet = frame[_ETH_BYTES:]
    claim: Claim | None = None
    if ethertype == _ETH_ARP and packet.startswith(_ARP_FOR_IPV4) and len(packet) >= 28:
        claim = AddressClaim(IPv4Address(packet[14:18]), packet[8:14].hex(":"))
    elif ethertype == _ETH_IPV4 and len(packet) >= _IPV4_BYTES and packet[0] >> 4 == 4:
        first, length, fragment, hops, protocol = struct.unpack_from("!BxH2xHBB", packet)
        header_bytes = 4 * (first & 0xF)
        is_whole = header_bytes >= _IPV4_BYTES and not fragment & 0x1FFF
        if is_whole and (protocol, hops) == (_VRRP, _ON_LINK_HOPS):
            source = IPv4Address(packet[12:16])
            claim = _parse_advertisement(packet[header_bytes:length], source, frame[6:12])
    elif ethertype == _ETH_IPV6 and len(packet) >= _IPV6_BYTES and packet[0] >> 4 == 6:
        length, protocol, hops = struct.unpack_from("!4xHBB", packet)
        sender = IPv6Address(packet[8:24])
        body = packet[_IPV6_BYTES:][:length]
        if (protocol, hops) == (_VRRP, _ON_LINK_HOPS):
            claim = _parse_advertisement(body, sender, frame[6:12])
        elif (protocol, hops) == (_ICMPV6, _ON_LINK_HOPS):
            claim = _parse_neighbour_discovery(body, sender, frame[6:12])
    # A host that tests whether an address is free has none yet (RFC 5227, RFC 4862).
    return None if isinstance(claim, AddressClaim) and claim.address.is_unspecified else claim


def _parse_advertisement(body: bytes, source: Address, mac: bytes) -> VridClaim | None:
    """Parse a VRRP advertisement (RFC 3768 and RFC 9568, section 5), or one of CARP."""
    if len(body) < 8 or not body[1]:
        return None
    version_and_type, vrid, priority, count, interval = struct.unpack_from("!BBBBH", body)
    # CARP looks like VRRPv2, which with seven addresses would be longer.
    if version_and_type == 0x21 and (count, len(body)) == (_CARP_AUTH_WORDS, _CARP_BYTES):
        return VridClaim(vrid, "CARP", source, mac.hex(":"), (interval & 0xFF) + priority / 256)
    if not priority:  # The router is shutting down.
        return None
    if version_and_type == 0x21:
        return VridClaim(vrid, "VRRPv2", source, mac.hex(":"), interval & 0xFF)
    if version_and_type == 0x31:
        return VridClaim(vrid, "VRRPv3", source, mac.hex(":"), (interval & 0xFFF) / 100)
    return None


def _parse_neighbour_discovery(
    body: bytes, source: IPv6Address, mac: bytes
) -> AddressClaim | None:
    """Parse a neighbour solicitation, which claims its source address, or an advertisement, which
    claims its target (RFC 4861, sections 4.3 and 4.4).
    """
    if len(body) < 24 or body[0] not in (_SOLICITATION, _ADVERTISEMENT) or body[1]:
        return None
    asks = body[0] == _SOLICITATION
    options = body[24:]
    while len(options) >= 8:
        if not options[1]:
            return None
        if options[0] == (_SOURCE_LINK_LAYER if asks else _TARGET_LINK_LAYER):
            mac = options[2:8]
            break
        options = options[8 * options[1] :]
    return AddressClaim(source if asks else IPv6Address(body[8:24]), mac.hex(":"))


# ---- socket filter ------------------------------------------------------------------------------


def claim_filter(vrids: Iterable[int], addresses: Iterable[Address]) -> bytes:
    """Assemble a packet socket's filter for the claims to these VRIDs, their MACs and addresses.

    The filter passes a few more, because it compares only the last 32 bits of an address, and
    joins the closest ranges if there are too many. It drops the frames of VLANs on top.
    """
    vrid_ranges = _ranges(vrids)
    ipv6_body = _ETH_BYTES + _IPV6_BYTES
    return assemble(
        [
            (Op.LOAD_HALF, "", "", 12),
            (Op.IF_EQUAL, "ipv6", "", _ETH_IPV6),
            (Op.IF_EQUAL, "neighbour", "", _ETH_ARP),
            (Op.IF_EQUAL, "", "drop", _ETH_IPV4),
            (Op.LOAD_BYTE, "", "", _ETH_BYTES + 9),
            (Op.IF_EQUAL, "", "drop", _VRRP),
            (Op.SET_X_TO_IP_HEADER, "", "", _ETH_BYTES),
            (Op.LOAD_BYTE_AT_X, "", "", _ETH_BYTES + 1),
            *_jump("vrid"),
            "ipv6",
            (Op.LOAD_BYTE, "", "", _ETH_BYTES + 6),
            (Op.IF_EQUAL, "icmpv6", "", _ICMPV6),
            (Op.IF_EQUAL, "", "drop", _VRRP),
            (Op.LOAD_BYTE, "", "", ipv6_body + 1),
            "vrid",
            *_match(vrid_ranges, "vrid"),
            *_jump("drop"),
            "icmpv6",
            (Op.LOAD_BYTE, "", "", ipv6_body),
            (Op.IF_EQUAL, "neighbour", "", _SOLICITATION),
            (Op.IF_EQUAL, "", "drop", _ADVERTISEMENT),
            "neighbour",
            (Op.LOAD_WORD, "", "", 6),
            (Op.IF_EQUAL, "", "other mac", int.from_bytes(_VIRTUAL_PREFIX[:4])),
            (Op.LOAD_HALF, "", "", 10),
            *_match([(0x100 + low, 0x100 + high) for low, high in vrid_ranges], "mac"),
            "other mac",
            (Op.LOAD_HALF, "", "", 12),
            (Op.IF_EQUAL, "arp", "", _ETH_ARP),
            (Op.LOAD_BYTE, "", "", ipv6_body),
            (Op.IF_EQUAL, "solicitation", "", _SOLICITATION),
            (Op.LOAD_WORD, "", "", ipv6_body + 20),
            *_jump("address"),
            "solicitation",
            (Op.LOAD_WORD, "", "", _ETH_BYTES + 20),
            *_jump("address"),
            "arp",
            (Op.LOAD_WORD, "", "", _ETH_BYTES + 14),
            "address",
            *_match(_ranges(int(address) & 0xFFFFFFFF for address in addresses), "address"),
            *_jump("drop"),
            "match",
            (Op.LOAD_WORD, "", "", _VLAN_TAG_PRESENT),
            (Op.IF_EQUAL, "pass", "", 0),
            (Op.LOAD_WORD, "", "", _VLAN_TAG),
            (Op.AND, "", "", 0xFFF),
            (Op.IF_EQUAL, "pass", "drop", 0),  # VLAN 0 only carries a priority.
        ]
    )


def _jump(label: str) -> list[Line]:
    """Return an unconditional jump."""
    return [(Op.IF_EQUAL, label, label, 0)]


def _match(ranges: list[tuple[int, int]], name: str) -> list[Line | str]:
    """Return instructions that jump to ``match`` if the accumulator is in one of the ranges."""
    lines: list[Line | str] = []
    for low, high in ranges:
        after = f"{name} above {high}"
        lines += [(Op.IF_GREATER, after, "", high), (Op.IF_AT_LEAST, "match", "", low), after]
    return lines


def _ranges(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Return at most `RANGES_MAX` inclusive ranges that cover the numbers and few others."""
    ordered = sorted(set(numbers))
    if not ordered:
        return []
    gaps = [(below, above) for below, above in pairwise(ordered) if above - below > 1]
    widest = sorted(sorted(gaps, key=lambda gap: gap[0] - gap[1])[: RANGES_MAX - 1])
    ends = [ordered[0], *(end for gap in widest for end in gap), ordered[-1]]
    return list(zip(ends[::2], ends[1::2], strict=True))


# ---- probes -------------------------------------------------------------------------------------


def probe_frame(mac: str, address: Address, mark: bytes = b"") -> bytes:
    """Build a frame from `mac` that asks who else has an address, and changes no cache for it.

    IPv4 uses an ARP probe (RFC 5227). IPv6 uses an ordinary neighbour solicitation, because the
    answer to duplicate address detection would go to all hosts and override their caches.
    """
    sender = NO_ADDRESS if address.version == 4 else eui64_link_local(mac)
    return request_frame(mac_octets(mac), sender, address, mark)


def marked_probe(mac: str, vip: Address, rank: int) -> bytes:
    """Build a request for a VIP that changes no host's cache, and shows the sender's rank."""
    return probe_frame(mac, vip, MAGIC + rank.to_bytes(4))
