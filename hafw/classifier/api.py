"""The public API for classifiers: the packet they receive and the answers they return. Pure."""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Literal

_PROTOCOLS = {1: "icmp", 6: "tcp", 17: "udp", 58: "icmpv6", 132: "sctp"}
_HOP_BY_HOP = 0
_ROUTING = 43
_FRAGMENT = 44
_AUTHENTICATION = 51
_DESTINATION = 60
_LABEL = re.compile(rb"[!-\-/-~]{1,63}")
"""A printable DNS label without a dot, so that two different names never read the same."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Accept:
    """A classifier's answer that lets the flow pass.

    `owner` and `handoff` (a number means after that many packets) replace those of the rule. The
    bits of `mark`, 0 to 0xFFFF, are set in the ct mark.
    """

    owner: str | None = None
    handoff: Literal["at-once", "never"] | int | None = None
    mark: int = 0


@dataclass(frozen=True, slots=True)
class Drop:
    """A classifier's answer that drops the packet. No flow begins, so the next packet is
    classified again.
    """


@dataclass(frozen=True, slots=True)
class Packet:
    """The first packet of a flow as a classifier sees it: after DNAT and before SNAT."""

    source: IPv4Address | IPv6Address
    destination: IPv4Address | IPv6Address
    protocol: str
    """tcp, udp, sctp, icmp, icmpv6, or the number in digits."""
    source_port: int | None = None
    destination_port: int | None = None
    payload: bytes = b""
    """The data after the TCP or UDP header. For other protocols, the data after the IP headers."""
    raw: bytes = b""
    """The packet's bytes, starting at the IP header."""
    is_cut: bool = False
    """True if the packet is longer than `raw`."""

    @classmethod
    def parse(cls, raw: bytes) -> Packet:
        """Parse a raw IPv4 or IPv6 packet. Never raises if the bytes start with a complete IP
        header.
        """
        if raw[0] >> 4 == 4:
            ends = (raw[12:16], raw[16:20])
            length = int.from_bytes(raw[2:4])
            number = raw[9]
            rest = raw[(raw[0] & 0xF) * 4 :]
        else:
            ends = (raw[8:24], raw[24:40])
            length = 40 + int.from_bytes(raw[4:6])
            number, rest = _behind_extensions(raw[6], raw[40:])
        protocol = _PROTOCOLS.get(number, str(number))
        sport = dport = None
        if protocol in ("tcp", "udp", "sctp") and len(rest) >= 4:
            sport, dport = struct.unpack_from("!HH", rest)
        if protocol == "udp":  # Receivers ignore bytes beyond the UDP length.
            rest = rest[8 : int.from_bytes(rest[4:6])]
        elif protocol == "tcp":
            rest = rest[max(5, int.from_bytes(rest[12:13]) >> 4) * 4 :]
        source, destination = map(ip_address, ends)
        return cls(source, destination, protocol, sport, dport, rest, raw, length > len(raw))

    def dns_name(self) -> str | None:
        """Return the name that a DNS query over UDP asks for, in lower case and without the final
        dot.

        Returns None unless this is a standard query with one question in plain labels (RFC 1035,
        section 4.1).
        """
        query = self.payload
        if self.protocol != "udp" or query[4:6] != b"\0\1" or query[2] & 0xF8:
            return None
        labels: list[bytes] = []
        offset = 12
        while (
            offset + 5 <= len(query) and offset < 12 + 255
        ):  # A zero, type and class must follow.
            if not query[offset]:
                return b".".join(labels).decode().lower()
            labels.append(query[offset + 1 : offset + 1 + query[offset]])
            if not _LABEL.fullmatch(labels[-1]):
                break
            offset += 1 + query[offset]
        return None


def _behind_extensions(number: int, rest: bytes) -> tuple[int, bytes]:
    """Skip IPv6 extension headers (RFC 8200, section 4); return the protocol number and its data.

    Conntrack has already reassembled fragments.
    """
    while len(rest) >= 8:
        if number in (_HOP_BY_HOP, _ROUTING, _DESTINATION):
            length = 8 + 8 * rest[1]
        elif number == _AUTHENTICATION:
            length = 8 + 4 * rest[1]
        elif number == _FRAGMENT:
            length = 8
        else:
            break
        number = rest[0]
        rest = rest[length:]
    return number, rest
