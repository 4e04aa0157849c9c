"""Build the first packet of a flow from its tuple, and extract the tuple from a packet. Pure."""

from __future__ import annotations

import struct

from hafw.base import flow
from hafw.base.checksum import checksum
from hafw.base.flow import AF_INET, AF_INET6, Tuple
from sync.conntrack.selection import ICMP

SELF = "self"
"""The pseudo-interface for packets that the gateway sends itself."""
SOME_MAC = bytes.fromhex("02005e005301")
"""The MAC of a sender whose own is not known."""
SYN = 0x02
TTL = 64
WITH_PORTS = (flow.IPPROTO_TCP, flow.IPPROTO_UDP, flow.IPPROTO_SCTP, flow.IPPROTO_UDPLITE)
HEADERS_BYTES_MAX = 72
"""The size of the longest headers: IPv6, and SCTP with an INIT chunk."""
_AH = 51
_HEADER_BYTES = {flow.IPPROTO_TCP: 20, flow.IPPROTO_SCTP: 32}
_SUM_AT = {flow.IPPROTO_TCP: 16, flow.IPPROTO_UDP: 6, flow.IPPROTO_UDPLITE: 6, 1: 2, 58: 2}


def build(
    of: Tuple,
    *,
    flags: int = SYN,
    ttl: int = TTL,
    dscp: int = 0,
    length: int = 0,
    tail: bytes = b"",
) -> bytes:
    """Build the first IP packet of a flow, padded to `length` bytes and followed by `tail`.

    An SCTP packet gets no checksum.
    """
    header_bytes = _HEADER_BYTES.get(of.proto, 8)
    filling = length - header_bytes - (20 if of.family == AF_INET else 40)
    rest = bytes(max(0, filling)) + tail
    size = header_bytes + len(rest)
    ends = of.src + of.dst
    if of.proto == flow.IPPROTO_TCP:
        head = struct.pack("!HHI4xBBH4x", of.sport, of.dport, 1, 5 << 4, flags, 64240)
    elif of.proto == flow.IPPROTO_SCTP:
        head = struct.pack("!HH8xBxHIIHHI", of.sport, of.dport, 1, size - 12, 1, 65535, 1, 1, 1)
    elif of.proto in ICMP:
        head = struct.pack("!H2xHH", of.dport, of.sport, 1)
    elif of.proto == _AH:  # IPv6 parses past AH, and finds a tunnel there.
        head = struct.pack("!B7x", 4 if of.family == AF_INET else 41)
    else:
        head = struct.pack("!HHH2x", of.sport, of.dport, size if of.proto in WITH_PORTS else 0)
    if offset := _SUM_AT.get(of.proto):
        pseudo = (
            b"" if of.proto == flow.IPPROTO_ICMP else ends + struct.pack("!HH", of.proto, size)
        )
        head = (
            head[:offset]
            + (checksum(pseudo + head + rest) or 0xFFFF).to_bytes(2)
            + head[offset + 2 :]
        )
    if of.family == AF_INET6:
        return struct.pack("!IHBB", 6 << 28 | dscp << 22, size, of.proto, ttl) + ends + head + rest
    ip = struct.pack("!BBHHHBB", 0x45, dscp << 2, 20 + size, 1, 0, ttl, of.proto)
    return ip + checksum(ip + ends).to_bytes(2) + ends + head + rest


def ttl_of(packet: bytes) -> int:
    """Return the TTL or hop limit of an IP packet."""
    return packet[8 if packet[0] >> 4 == 4 else 7]


def tuple_of(packet: bytes) -> Tuple:
    """Return the conntrack tuple of an IP packet that has no options or extension headers."""
    if packet[0] >> 4 == 4:
        family = AF_INET
        proto = packet[9]
        src = packet[12:16]
        dst = packet[16:20]
        offset = 20
    else:
        family = AF_INET6
        proto = packet[6]
        src = packet[8:24]
        dst = packet[24:40]
        offset = 40
    first, second, third = struct.unpack("!HHH", packet[offset : offset + 6].ljust(6, b"\0"))
    keys = (first, second) if proto in WITH_PORTS else (third, first) if proto in ICMP else (0, 0)
    return Tuple(family, proto, src, dst, *keys)
