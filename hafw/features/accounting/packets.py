"""Decoding of NFLOG messages (linux/netfilter/nfnetlink_log.h) into packet records. Pure.

The packet is untrusted input. Fields that cannot be parsed are null.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import suppress
from socket import inet_ntop

import msgspec

from hafw.base.flow import AF_INET, AF_INET6, IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_TCP
from hafw.features.accounting.flows import PROTOCOL_NAMES
from hafw.kernel import uapi
from hafw.kernel.netlink import text

_WITH_PORTS = (6, 17, 33, 132, 136)
_EXTENSIONS = (0, 43, 44, 60)
_FRAGMENT = 44
_TCP_FLAGS = ("fin", "syn", "rst", "psh", "ack", "urg")


class LoggedPacket(msgspec.Struct, tag="packet", tag_field="kind"):
    """The record of one logged packet. The JSON keys are a public contract."""

    node: str
    rule: str | None
    time_ms: int
    log_group: int
    prefix: str
    in_device: str | None
    out_device: str | None
    src_mac: str | None
    protocol: str | None = None
    src: str | None = None
    sport: int | None = None
    dst: str | None = None
    dport: int | None = None
    bytes: int | None = None
    tcp_flags: list[str] | None = None


def read_packet(
    node: str,
    group: int,
    said: dict[int, bytes],
    rule_of: Callable[[int, str], str | None],
    device_of: Callable[[int], str],
    *,
    now_ns: int,
) -> LoggedPacket:
    """Build the record of a logged packet from the attributes (`said`) of its NFLOG message."""
    prefix = text(said.get(uapi.NFULA_PREFIX, b""))
    mac = said.get(uapi.NFULA_HWADDR, b"")
    in_device, out_device = (
        device_of(int.from_bytes(said[k])) if k in said else None
        for k in (uapi.NFULA_IFINDEX_INDEV, uapi.NFULA_IFINDEX_OUTDEV)
    )
    record = LoggedPacket(
        node, rule_of(group, prefix), now_ns // 1_000_000, group, prefix.rstrip(), in_device,
        out_device, mac[4 : 4 + int.from_bytes(mac[:2])].hex(":") or None,
    )  # fmt: skip
    if said.get(uapi.NFULA_PACKET_HDR, b"")[:2] in (b"\x08\x00", b"\x86\xdd", b"\0\0"):
        with suppress(struct.error, IndexError):
            _parse_headers(record, said.get(uapi.NFULA_PAYLOAD, b""))
    return record


def _parse_headers(record: LoggedPacket, packet: bytes) -> None:
    """Fill in a record's addresses, protocol, ports and TCP flags from the raw IP packet."""
    if packet[0] >> 4 == 4:
        record.bytes, offset, protocol, src, dst = struct.unpack_from("!2xH2xHxB2x4s4s", packet)
        family = AF_INET
        header_offset = (packet[0] & 15) * 4
        offset = offset & 0x1FFF
    elif packet[0] >> 4 == 6:
        length, protocol, src, dst = struct.unpack_from("!4xHBx16s16s", packet)
        family = AF_INET6
        header_offset = 40
        offset = 0
        record.bytes = 40 + length
    else:
        return
    record.src, record.dst = inet_ntop(family, src), inet_ntop(family, dst)
    while family == AF_INET6 and protocol in _EXTENSIONS and not offset:
        following, length, word = struct.unpack_from("!BBH", packet, header_offset)
        offset, length = (word >> 3, 0) if protocol == _FRAGMENT else (0, length)
        protocol = following
        header_offset = header_offset + 8 + 8 * length
    record.protocol = PROTOCOL_NAMES[protocol]
    if offset:
        return
    if protocol in _WITH_PORTS:
        record.sport, record.dport = struct.unpack_from("!HH", packet, header_offset)
    elif protocol in (IPPROTO_ICMP, IPPROTO_ICMPV6):
        record.dport, record.sport = struct.unpack_from("!H2xH", packet, header_offset)
    if protocol == IPPROTO_TCP:
        record.tcp_flags = [
            name for n, name in enumerate(_TCP_FLAGS) if packet[header_offset + 13] >> n & 1
        ]
