"""The socket filters for the answers to a look on the wire (`cluster.lease.look`). Pure.

A gateway's request for a VIP has a six-byte *mark*: `MAGIC` and a rank, of which the lowest is the
best. The mark is in ARP's unused target MAC, or in a nonce option (RFC 3971, section 5.3.2).
A holder answers such a request with one of the best rank (`cluster.gate.look_answer`).
Each ARP request has a *copy* with the Ethernet type of RARP, which only gateways understand.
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
    ETH_RARP,
    MAGIC,
)
from hafw.kernel.claims import NO_RANK, Address
from hafw.kernel.socket_filter import Line, Op, assemble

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
            *_by_message(rarp="request"),
            "advertisement",
            *_if_vip(vips, 6, _ND_TARGET, "claim", "drop"),
            "arp",
            *_if_vip(vips, 4, ARP_SENDER, "claim", ""),
            "request",
            *_if_request(vips, marked="rank", unmarked="drop"),
            "rank 4",
            (Op.LOAD_WORD, "", "", ARP_MARK + len(MAGIC)),
            (Op.IF_AT_LEAST, "drop", "pass", rank),
            "rank 6",
            (Op.LOAD_WORD, "", "", _ND_MARK + len(MAGIC)),
            (Op.IF_AT_LEAST, "drop", "pass", rank),
            "claim",
            (Op.LOAD_WORD, "", "", _SOURCE_MAC),
            (Op.IF_EQUAL, "", "drop", int.from_bytes(group_mac[:4])),
            (Op.LOAD_HALF, "", "", _SOURCE_MAC + 4),
            (Op.IF_EQUAL, "pass", "drop", int.from_bytes(group_mac[4:])),
        ]
    )


def worse_rank_filter(vips: Sequence[Address], rank: int) -> bytes:
    """Assemble a filter for the ARP requests and copies that compete with a worse rank."""
    return assemble(
        [
            *_by_message(rarp="arp"),
            "arp",
            *_if_request(vips, marked="rank", unmarked="drop"),
            "rank 4",
            (Op.LOAD_WORD, "", "", ARP_MARK + len(MAGIC)),
            (Op.IF_EQUAL, "drop", "", NO_RANK),
            (Op.IF_GREATER, "pass", "drop", rank),
            "rank 6",
            "advertisement",
            (Op.IF_EQUAL, "drop", "drop", 0),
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
            (Op.IF_EQUAL, "drop", "drop", 0),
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
            (Op.LOAD_HALF, "", "", ARP_OPERATION),
            (Op.IF_EQUAL, "advertisement", "", ARP_REPLY),
            *_if_request(vips, marked="gateway", unmarked="host"),
            "host",
            (Op.LOAD_HALF, "", "", _ETHERTYPE),
            (Op.IF_EQUAL, "", "host 6", ETH_ARP),
            (Op.LOAD_WORD, "", "", ARP_SENDER),
            (Op.IF_EQUAL, "drop", "pass", 0),
            "host 6",
            (Op.LOAD_WORD, "", "", _IPV6_ADDRESSES),
            (Op.IF_EQUAL, "drop", "pass", 0),
            "gateway 4",
            "gateway 6",
            (Op.IF_EQUAL, "drop", "drop", 0),
            "advertisement",
            (Op.LOAD_WORD, "", "", _PACKET_TYPE),
            (Op.IF_EQUAL, "pass", "drop", _PACKET_HOST),
        ]
    )


def _by_message(rarp: str = "drop") -> list[Line | str]:
    """Return instructions that jump to ``arp``, ``solicitation`` or ``advertisement``.

    RARP goes to the label `rarp`. They drop all other frames, those that this node sends, and
    those of a VLAN on top.
    """
    return [
        (Op.LOAD_WORD, "", "", _PACKET_TYPE),
        (Op.IF_EQUAL, "drop", "", _PACKET_OUTGOING),
        (Op.LOAD_WORD, "", "", _VLAN_TAG_PRESENT),
        (Op.IF_EQUAL, "untagged", "", 0),
        (Op.LOAD_WORD, "", "", _VLAN_TAG),
        (Op.AND, "", "", 0xFFF),
        (Op.IF_EQUAL, "", "drop", 0),  # VLAN 0 only carries a priority.
        "untagged",
        (Op.LOAD_HALF, "", "", _ETHERTYPE),
        (Op.IF_EQUAL, "arp", "", ETH_ARP),
        (Op.IF_EQUAL, rarp, "", ETH_RARP),
        (Op.IF_EQUAL, "", "drop", _IPV6),
        (Op.LOAD_BYTE, "", "", _IPV6_PROTOCOL),
        (Op.IF_EQUAL, "", "drop", _ICMPV6),
        (Op.LOAD_BYTE, "", "", _ND_TYPE),
        (Op.IF_EQUAL, "solicitation", "", _SOLICITATION),
        (Op.IF_EQUAL, "advertisement", "drop", _ADVERTISEMENT),
    ]


def _if_request(vips: Sequence[Address], *, marked: str, unmarked: str) -> list[Line | str]:
    """Return instructions for ARP, and then ``solicitation``, that sort the requests for a VIP.

    The label `marked` is followed by the IP version.
    """
    return [
        *_if_vip(vips, 4, ARP_TARGET, "", "drop"),
        (Op.LOAD_HALF, "", "", ARP_MARK),
        (Op.IF_EQUAL, f"{marked} 4", unmarked, int.from_bytes(MAGIC)),
        "solicitation",
        *_if_vip(vips, 6, _ND_TARGET, "", "drop"),
        (Op.LOAD_LENGTH, "", "", 0),
        (Op.IF_AT_LEAST, "", unmarked, _ND_MARK + len(MAGIC)),
        (Op.LOAD_HALF, "", "", _ND_MARK),
        (Op.IF_EQUAL, f"{marked} 6", unmarked, int.from_bytes(MAGIC)),
    ]


def _if_vip(vips: Sequence[Address], version: int, offset: int, yes: str, no: str) -> list[Line]:
    """Return instructions that compare the address at an offset with the VIP of a family."""
    packed = next((vip.packed for vip in vips if vip.version == version), b"")
    lines: list[Line] = []
    for start in range(0, len(packed), 4):
        is_last = start + 4 == len(packed)
        word = int.from_bytes(packed[start : start + 4])
        lines += [
            (Op.LOAD_WORD, "", "", offset + start),
            (Op.IF_EQUAL, yes if is_last else "", no, word),
        ]
    return lines or [(Op.IF_EQUAL, no, no, 0)]
