"""The requests with which a gateway asks its own services, or looks for others. Pure."""

from __future__ import annotations

import struct
from ipaddress import IPv4Address
from typing import NamedTuple

from hafw.base.checksum import checksum

DNS_PORT = 53
DHCP_SERVER_PORT = 67
DHCP_CLIENT_PORT = 68
DHCP_AT = 14 + 20 + 8
"""Where a DHCP message begins in an Ethernet frame without IP options."""

_DNS_HEADER = struct.Struct("!HHHHHH")
_RESPONSE = 0x8000
_RCODE_MASK = 0xF
_REFUSED = 5
_A_IN = struct.pack("!HH", 1, 1)
_TXT_CHAOS = struct.pack("!HH", 16, 3)

_BOOTP_HEADER = struct.Struct("!BBBBI4x4s12x16s192x4s")
_BOOTREQUEST = 1
_BOOTREPLY = 2
_BOOTP_BYTES_MIN = 300
_COOKIE = bytes((99, 130, 83, 99))
_HOPS = 32
"""More hops than a relay passes on (RFC 1542, section 4.1.1; dnsmasq allows 20), so that no other
server is asked."""
_PAD = 0
_ROUTER = 3
_NAME_SERVER = 6
_MESSAGE_TYPE = 53
_PARAMETER_LIST = 55
_END = 255
_DISCOVER = 1
_ACK = 5
_INFORM = 8


class DnsResponse(NamedTuple):
    """The ID of a DNS response, and whether the server refuses to serve the client."""

    query_id: int
    is_refusal: bool


class DhcpAck(NamedTuple):
    """What a DHCP server tells hosts."""

    xid: int
    routers: tuple[IPv4Address, ...] = ()
    name_servers: tuple[IPv4Address, ...] = ()


def dns_query(query_id: int, name: str) -> bytes:
    """Return a query that asks for no recursion. A name in `bind` has the class CHAOS."""
    message = _DNS_HEADER.pack(query_id, 0, 1, 0, 0, 0)
    for label in name.split("."):
        message += bytes((len(label),)) + label.encode()
    return message + b"\0" + (_TXT_CHAOS if name.endswith(".bind") else _A_IN)


def parse_dns_response(message: bytes) -> DnsResponse | None:
    """Return the header of a response, whatever its result, or None for any other message."""
    if len(message) < _DNS_HEADER.size:
        return None
    query_id, flags, *_ = _DNS_HEADER.unpack_from(message)
    return DnsResponse(query_id, flags & _RCODE_MASK == _REFUSED) if flags & _RESPONSE else None


def dhcp_inform(xid: int, client: IPv4Address, mac: bytes) -> bytes:
    """Return a request for options, which takes no lease (RFC 2131, section 3.4)."""
    header = _BOOTP_HEADER.pack(_BOOTREQUEST, 1, len(mac), _HOPS, xid, client.packed, mac, _COOKIE)
    options = bytes((_MESSAGE_TYPE, 1, _INFORM, _PARAMETER_LIST, 2, _ROUTER, _NAME_SERVER, _END))
    return (header + options).ljust(_BOOTP_BYTES_MIN, b"\0")


def dhcp_frame(message: bytes, client: IPv4Address, server: IPv4Address, mac: bytes) -> bytes:
    """Return a client's message in a frame from `mac` to `mac`, which a switch sends nowhere."""
    return mac + mac + _dhcp_packet(message, client, server, ttl=1)


def discover_frame(xid: int, mac: bytes) -> bytes:
    """Return a broadcast that asks all servers for an offer (RFC 2131, section 3.1)."""
    nobody = IPv4Address(0)
    header = _BOOTP_HEADER.pack(_BOOTREQUEST, 1, len(mac), 0, xid, nobody.packed, mac, _COOKIE)
    message = (header + bytes((_MESSAGE_TYPE, 1, _DISCOVER, _END))).ljust(_BOOTP_BYTES_MIN, b"\0")
    return b"\xff" * 6 + mac + _dhcp_packet(message, nobody, IPv4Address(0xFFFFFFFF), ttl=64)


def _dhcp_packet(message: bytes, client: IPv4Address, server: IPv4Address, *, ttl: int) -> bytes:
    """Return a client's message with the EtherType, and the headers of IP and UDP."""
    udp = struct.pack("!HHHH", DHCP_CLIENT_PORT, DHCP_SERVER_PORT, 8 + len(message), 0) + message
    before_checksum = struct.pack("!BxH4xBB", 0x45, 20 + len(udp), ttl, 17)
    addresses = client.packed + server.packed
    header_checksum = checksum(before_checksum + addresses).to_bytes(2)
    return b"\x08\x00" + before_checksum + header_checksum + addresses + udp


def parse_dhcp_ack(message: bytes) -> DhcpAck | None:
    """Return a DHCP server's acknowledgement, or None for any other message."""
    if len(message) < _BOOTP_HEADER.size:
        return None
    operation, _, _, _, xid, _, _, cookie = _BOOTP_HEADER.unpack_from(message)
    if operation != _BOOTREPLY or cookie != _COOKIE:
        return None
    options = _options(message[_BOOTP_HEADER.size :])
    if options.get(_MESSAGE_TYPE) != bytes((_ACK,)):
        return None
    routers = _addresses(options.get(_ROUTER, b""))
    return DhcpAck(xid, routers, _addresses(options.get(_NAME_SERVER, b"")))


def _options(field: bytes) -> dict[int, bytes]:
    """Return the complete options by code. Parts of one option are joined (RFC 3396)."""
    options: dict[int, bytes] = {}
    at = 0
    while at + 1 < len(field) and field[at] != _END:
        code = field[at]
        if code == _PAD:
            at += 1
            continue
        end = at + 2 + field[at + 1]
        if end > len(field):
            break
        options[code] = options.get(code, b"") + field[at + 2 : end]
        at = end
    return options


def _addresses(value: bytes) -> tuple[IPv4Address, ...]:
    """Return the complete addresses in an option."""
    return tuple(IPv4Address(value[start : start + 4]) for start in range(0, len(value) - 3, 4))
