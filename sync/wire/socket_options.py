"""Helpers for socket addresses, and for TCP options that libzmq does not offer. Shell."""

from __future__ import annotations

import socket
from collections.abc import Callable

BACKLOG = 100
"""The listen backlog, equal to the default of ZMQ_BACKLOG."""
TCP_HEADERS_BYTES = 40
"""The size of the IPv4 and TCP headers without options, which count towards the MTU."""
_UDP_HEADERS_BYTES = 28


def segment_bytes(datagram_bytes: int) -> int:
    """Return the TCP segment size whose packets are as large as a UDP datagram of this size.

    The result holds for IPv6 too, because both headers grow by the same 20 bytes.
    """
    return datagram_bytes + _UDP_HEADERS_BYTES - TCP_HEADERS_BYTES


def is_ipv6(address: str) -> bool:
    """Return True if an address in text form is IPv6."""
    return ":" in address


def literal(address: str) -> str:
    """Return an address as it is written in an endpoint URL, with brackets around IPv6."""
    return f"[{address}]" if is_ipv6(address) else address


def listen_with_mss(
    endpoint: str, segment: int, vrf_of: Callable[[str], str] = lambda _: ""
) -> socket.socket:
    """Open a listening TCP socket for a ZeroMQ endpoint, with the segment size limited.

    A path with a smaller MTU than its endpoints may silently drop full segments
    (`sync.peers.link_state`). The listener announces the limit in its SYN-ACK, so it applies in
    both directions. `vrf_of` names the VRF of an address, if any. Raises OSError.
    """
    address, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    address = address.strip("[]")
    family = socket.AF_INET6 if is_ipv6(address) else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, vrf_of(address).encode())
        sock.bind((address, int(port)))
        sock.listen(BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock
