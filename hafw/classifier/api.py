"""What a classifier is given, and what it answers. Pure."""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Literal

_PROTOCOLS = {1: "icmp", 6: "tcp", 17: "udp", 58: "icmpv6", 132: "sctp"}
_HOP_BY_HOP, _ROUTING, _FRAGMENT, _AUTHENTICATION, _DESTINATION = 0, 43, 44, 51, 60
_LABEL = re.compile(rb"[!-\-/-~]{1,63}")
"""Printable, and no dot: else two names would read as one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Accept:
    """Let the flow pass. `owner` and `handoff` (a number: after so many packets) are those of a
    rule, and replace the rule's. The bits of `mark`, 0 to 0xFFFF, are set in the ct mark."""

    owner: str | None = None
    handoff: Literal["at-once", "never"] | int | None = None
    mark: int = 0


@dataclass(frozen=True, slots=True)
class Drop:
    """Drop the packet. No flow begins, so the next packet is a first one again."""


@dataclass(frozen=True, slots=True)
class Packet:
    """A first packet: the destination is translated already, the source not yet."""

    source: IPv4Address | IPv6Address
    destination: IPv4Address | IPv6Address
    protocol: str
    """tcp, udp, sctp, icmp, icmpv6, or the number in digits."""
    source_port: int | None = None
    destination_port: int | None = None
    payload: bytes = b""
    """What follows the TCP or UDP header; of other protocols, the IP headers."""
    raw: bytes = b""
    """From the IP header on."""
    is_cut: bool = False
    """The packet is longer than `raw`."""

    @classmethod
    def parse(cls, raw: bytes) -> Packet:
        """Never raises for what begins with a whole IP header."""
        if raw[0] >> 4 == 4:
            ends, length = (raw[12:16], raw[16:20]), int.from_bytes(raw[2:4])
            number, rest = raw[9], raw[(raw[0] & 0xF) * 4 :]
        else:
            ends, length = (raw[8:24], raw[24:40]), 40 + int.from_bytes(raw[4:6])
            number, rest = _behind_extensions(raw[6], raw[40:])
        protocol = _PROTOCOLS.get(number, str(number))
        sport = dport = None
        if protocol in ("tcp", "udp", "sctp") and len(rest) >= 4:
            sport, dport = struct.unpack_from("!HH", rest)
        if protocol == "udp":  # What lies beyond its own length, no receiver reads.
            rest = rest[8 : int.from_bytes(rest[4:6])]
        elif protocol == "tcp":
            rest = rest[max(5, int.from_bytes(rest[12:13]) >> 4) * 4 :]
        source, destination = map(ip_address, ends)
        return cls(source, destination, protocol, sport, dport, rest, raw, length > len(raw))

    def dns_name(self) -> str | None:
        """What a DNS query over UDP asks for, in lower case and without the last dot. None for
        all but a standard query with one question in plain labels (RFC 1035, section 4.1)."""
        query = self.payload
        if self.protocol != "udp" or query[4:6] != b"\0\1" or query[2] & 0xF8:
            return None
        labels: list[bytes] = []
        at = 12
        while at + 5 <= len(query) and at < 12 + 255:  # A zero, type and class are to come.
            if not query[at]:
                return b".".join(labels).decode().lower()
            labels.append(query[at + 1 : at + 1 + query[at]])
            if not _LABEL.fullmatch(labels[-1]):
                break
            at += 1 + query[at]
        return None


def _behind_extensions(number: int, rest: bytes) -> tuple[int, bytes]:
    """RFC 8200, section 4. Conntrack has put fragments together."""
    while len(rest) >= 8:
        if number in (_HOP_BY_HOP, _ROUTING, _DESTINATION):
            length = 8 + 8 * rest[1]
        elif number == _AUTHENTICATION:
            length = 8 + 4 * rest[1]
        elif number == _FRAGMENT:
            length = 8
        else:
            break
        number, rest = rest[0], rest[length:]
    return number, rest
