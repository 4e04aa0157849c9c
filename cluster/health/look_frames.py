"""The socket filters for the answers to a look on the wire (`cluster.lease.look`). Pure.

A gateway's request for a VIP has a six-byte *mark*: `MAGIC` and a rank, of which the lowest is the
best. The mark is in ARP's unused target MAC, or in a nonce option (RFC 3971, section 5.3.2).
A holder answers such a request with one of the best rank (`cluster.gate.look_answer`).
"""

from __future__ import annotations

from collections.abc import Sequence

from hafw.base.frames import (
    ARP_MARK,
    ARP_OPERATION,
    ARP_REPLY,
    ARP_SENDER,
    ARP_TARGET,
    ETH_ARP,
    MAGIC,
)
from hafw.kernel.claims import Address
from hafw.kernel.socket_filter import Line, assemble

_IPV6 = 0x86DD
_ICMPV6 = 58
_SOLICITATION = 135
_ADVERTISEMENT = 136

# Offsets in an Ethernet frame.
_SOURCE_MAC = 6
_ETHERTYPE = 12
_IPV6_PROTOCOL = 20
_IPV6_ADDRESSES = 22
_ND_TYPE = 54
_ND_TARGET = 62
_ND_MARK = 88

_WORD = 0x20
_HALF = 0x28
_BYTE = 0x30
_LENGTH = 0x80
_AND = 0x54
_IF_EQUAL = 0x15
_IF_AT_LEAST = 0x35
_PACKET_HOST = 0
_PACKET_OUTGOING = 4
_PACKET_TYPE, _VLAN_TAG, _VLAN_TAG_PRESENT = 0xFFFFF004, 0xFFFFF02C, 0xFFFFF030
"""SKF_AD_OFF plus SKF_AD_PKTTYPE, SKF_AD_VLAN_TAG and SKF_AD_VLAN_TAG_PRESENT."""


def gateway_filter(vips: Sequence[Address], rank: int, group_mac: bytes) -> bytes:
    """Assemble a filter for claims from `group_mac`, and requests of a better rank than `rank`.

    `vips` has at most one address of each family. The filter is exact, so no amount of other
    traffic can push a gateway's frame out of the socket.
    """
    return assemble(
        [
            *_by_message(),
            "advertisement",
            *_if_vip(vips, 6, _ND_TARGET, "claim", "drop"),
            "arp",
            *_if_vip(vips, 4, ARP_SENDER, "claim", ""),
            *_if_request(vips, marked="rank", unmarked="drop"),
            "rank 4",
            (_WORD, "", "", ARP_MARK + len(MAGIC)),
            (_IF_AT_LEAST, "drop", "pass", rank),
            "rank 6",
            (_WORD, "", "", _ND_MARK + len(MAGIC)),
            (_IF_AT_LEAST, "drop", "pass", rank),
            "claim",
            (_WORD, "", "", _SOURCE_MAC),
            (_IF_EQUAL, "", "drop", int.from_bytes(group_mac[:4])),
            (_HALF, "", "", _SOURCE_MAC + 4),
            (_IF_EQUAL, "pass", "drop", int.from_bytes(group_mac[4:])),
        ]
    )


def vip_filter(vips: Sequence[Address]) -> bytes:
    """Assemble a filter for any machine's claims to the VIPs, at most one of each family."""
    return assemble(
        [
            *_by_message(),
            "advertisement",
            *_if_vip(vips, 6, _ND_TARGET, "pass", "drop"),
            "arp",
            *_if_vip(vips, 4, ARP_SENDER, "pass", "drop"),
            "solicitation",
            (_IF_EQUAL, "drop", "drop", 0),
        ]
    )


def neighbour_filter(vips: Sequence[Address]) -> bytes:
    """Assemble a filter for answers to this interface, and for hosts' requests for the VIPs.

    A request without a sender's address only tests whether the VIP is free, and does not count.
    """
    return assemble(
        [
            *_by_message(),
            "arp",
            (_HALF, "", "", ARP_OPERATION),
            (_IF_EQUAL, "advertisement", "", ARP_REPLY),
            *_if_request(vips, marked="gateway", unmarked="host"),
            "host",
            (_HALF, "", "", _ETHERTYPE),
            (_IF_EQUAL, "", "host 6", ETH_ARP),
            (_WORD, "", "", ARP_SENDER),
            (_IF_EQUAL, "drop", "pass", 0),
            "host 6",
            (_WORD, "", "", _IPV6_ADDRESSES),
            (_IF_EQUAL, "drop", "pass", 0),
            "gateway 4",
            "gateway 6",
            (_IF_EQUAL, "drop", "drop", 0),
            "advertisement",
            (_WORD, "", "", _PACKET_TYPE),
            (_IF_EQUAL, "pass", "drop", _PACKET_HOST),
        ]
    )


def _by_message() -> list[Line | str]:
    """Return instructions that jump to ``arp``, ``solicitation`` or ``advertisement``.

    They drop all other frames, those that this node sends, and those of a VLAN on top.
    """
    return [
        (_WORD, "", "", _PACKET_TYPE),
        (_IF_EQUAL, "drop", "", _PACKET_OUTGOING),
        (_WORD, "", "", _VLAN_TAG_PRESENT),
        (_IF_EQUAL, "untagged", "", 0),
        (_WORD, "", "", _VLAN_TAG),
        (_AND, "", "", 0xFFF),
        (_IF_EQUAL, "", "drop", 0),  # VLAN 0 only carries a priority.
        "untagged",
        (_HALF, "", "", _ETHERTYPE),
        (_IF_EQUAL, "arp", "", ETH_ARP),
        (_IF_EQUAL, "", "drop", _IPV6),
        (_BYTE, "", "", _IPV6_PROTOCOL),
        (_IF_EQUAL, "", "drop", _ICMPV6),
        (_BYTE, "", "", _ND_TYPE),
        (_IF_EQUAL, "solicitation", "", _SOLICITATION),
        (_IF_EQUAL, "advertisement", "drop", _ADVERTISEMENT),
    ]


def _if_request(vips: Sequence[Address], *, marked: str, unmarked: str) -> list[Line | str]:
    """Return instructions for ARP, and then ``solicitation``, that sort the requests for a VIP.

    The label `marked` is followed by the IP version.
    """
    return [
        *_if_vip(vips, 4, ARP_TARGET, "", "drop"),
        (_HALF, "", "", ARP_MARK),
        (_IF_EQUAL, f"{marked} 4", unmarked, int.from_bytes(MAGIC)),
        "solicitation",
        *_if_vip(vips, 6, _ND_TARGET, "", "drop"),
        (_LENGTH, "", "", 0),
        (_IF_AT_LEAST, "", unmarked, _ND_MARK + len(MAGIC)),
        (_HALF, "", "", _ND_MARK),
        (_IF_EQUAL, f"{marked} 6", unmarked, int.from_bytes(MAGIC)),
    ]


def _if_vip(vips: Sequence[Address], version: int, offset: int, yes: str, no: str) -> list[Line]:
    """Return instructions that compare the address at an offset with the VIP of a family."""
    packed = next((vip.packed for vip in vips if vip.version == version), b"")
    lines: list[Line] = []
    for start in range(0, len(packed), 4):
        is_last = start + 4 == len(packed)
        word = int.from_bytes(packed[start : start + 4])
        lines += [(_WORD, "", "", offset + start), (_IF_EQUAL, yes if is_last else "", no, word)]
    return lines or [(_IF_EQUAL, no, no, 0)]
