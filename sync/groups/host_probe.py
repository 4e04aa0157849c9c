"""Probes the two hosts of a TCP connection to learn whether it is still open. Shell.

A host answers an out-of-window segment with an ACK that has its current sequence numbers, and a
segment of an unknown connection with a RST (RFC 9293, section 3.10.7). Each probe has the other
host's address as its source, so the answer passes through this gateway, whose kernel learns from
it.
"""

from __future__ import annotations

import math
import secrets
import socket
import struct
import time
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_interface

from hafw.base.errors import KernelError
from hafw.base.flow import AF_INET, HOST_PROBE_MARK, WINDOW_PROBE_ACK, FlowEntry, Tuple, inverse
from hafw.kernel import uapi
from hafw.kernel.device_list import read_devices

_SO_MARK = 36
_IP_PKTINFO = 8
_IPV6_FREEBIND = 78
_RST = 0x04
_ACK = 0x10
_HOPS = 64
_NETWORKS_S = 5.0
"""How long the list of the networks in VRFs is used."""


def build_segment(of: Tuple, flags: int, seq: int, ack: int) -> bytes:
    """Build an IP packet with a bare TCP header. The kernel adds IPv4's length and checksum."""
    ends = of.src + of.dst
    tcp = struct.pack("!HHIIBBHHH", of.sport, of.dport, seq, ack, 5 << 4, flags, 0, 0, 0)
    pseudo = ends + struct.pack("!II", len(tcp), socket.IPPROTO_TCP)
    # RFC 1071: a one's complement sum is a sum modulo 2^16 - 1.
    total = sum(struct.unpack(f"!{len(pseudo + tcp) // 2}H", pseudo + tcp))
    tcp = tcp[:16] + struct.pack("!H", 0xFFFF - total % 0xFFFF) + tcp[18:]
    if of.family == AF_INET:
        return struct.pack("!BBHHHBBH", 0x45, 0, 0, 0, 0, _HOPS, 6, 0) + ends + tcp
    return struct.pack("!IHBB", 6 << 28, len(tcp), 6, _HOPS) + ends + tcp


def _source_option(of: Tuple) -> tuple[int, int, bytes]:
    """Return the control message that makes routing rules and IPsec see a packet's source."""
    if of.family == AF_INET:
        return socket.SOL_IP, _IP_PKTINFO, bytes(4) + of.src + bytes(4)
    return socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, of.src + bytes(4)


class TcpHostProber:
    """Sends bare TCP segments to a connection's hosts, from raw sockets that bypass conntrack.

    The chain raw_output in `hafw.policy.compiler.cluster_rules` exempts the probes from tracking.
    With `in_vrfs`, they are sent in the VRF whose networks have an address of the connection.
    """

    def __init__(self, *, in_vrfs: bool = False) -> None:
        self._networks: list[tuple[IPv4Network | IPv6Network, int]] = []
        self._read_at = 0.0 if in_vrfs else math.inf
        self._sockets: dict[int, socket.socket] = {}
        for family in (socket.AF_INET, socket.AF_INET6):
            with suppress(OSError):  # Without IPv6 or permission, no probes are sent.
                sock = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
                sock.setblocking(False)
                sock.setsockopt(socket.SOL_SOCKET, _SO_MARK, HOST_PROBE_MARK)
                if family == socket.AF_INET6:
                    sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
                self._sockets[int(family)] = sock

    def close(self) -> None:
        """Close the sockets through which hosts are probed."""
        for sock in self._sockets.values():
            sock.close()

    def ask(self, entry: FlowEntry) -> None:
        """Send a probe to both hosts of a connection, each with the tuple it sees behind any
        NAT.
        """
        for sent in (entry.key.orig, entry.reply):
            self._send(entry, inverse(sent), _ACK, secrets.randbits(32), secrets.randbits(32))

    def ask_for_window(self, entry: FlowEntry, sent: Tuple) -> None:
        """Probe the host that sends the tuple `sent`, so that a RST in answer has no effect."""
        self._send(entry, inverse(sent), _ACK, secrets.randbits(32), WINDOW_PROBE_ACK)

    def reset_client(self, entry: FlowEntry, seq: int) -> None:
        """Send a RST to a connection's client, in the name of the server."""
        self._send(entry, inverse(entry.key.orig), _RST, seq, 0)

    def _send(self, entry: FlowEntry, of: Tuple, flags: int, seq: int, ack: int) -> None:
        """Send one segment with the tuple `of`, unless the kernel has no route or no room."""
        sock = self._sockets.get(of.family)
        if sock is None:
            return
        packet = build_segment(of, flags, seq, ack)
        host = socket.inet_ntop(of.family, of.dst)
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, uapi.SO_BINDTOIFINDEX, self._vrf_of(entry))
            sock.sendmsg([packet], [_source_option(of)], 0, (host, 0))

    def _vrf_of(self, entry: FlowEntry) -> int:
        """Return the index of the VRF that a connection is routed in, or 0."""
        if time.monotonic() >= self._read_at:
            self._read_at = time.monotonic() + _NETWORKS_S
            with suppress(KernelError):
                self._networks = [
                    (ip_interface(address.text).network, device.vrf_index)
                    for device in read_devices()
                    for address in device.addresses
                    if device.vrf_index
                ]
        orig = entry.key.orig
        reply = entry.reply
        ends = orig.src, reply.src, orig.dst, reply.dst
        return next(
            (vrf for end in ends for network, vrf in self._networks if ip_address(end) in network),
            0,
        )
