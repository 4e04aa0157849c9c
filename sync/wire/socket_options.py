"""Sockets with an option that Python or libzmq has no word for. Shell."""

from __future__ import annotations

import socket

BACKLOG = 100
"""As ZMQ_BACKLOG."""
TCP_HEADERS_BYTES = 40
"""Of IPv4 and TCP, without options: what an MTU counts beside a segment."""
_UDP_HEADERS_BYTES = 28


def segment_bytes(datagram_bytes: int) -> int:
    """Return the TCP segment size whose packets are as large as a UDP datagram of this size.

    The result holds for IPv6 too, because both headers grow by the same 20 bytes.
    """
    return datagram_bytes + _UDP_HEADERS_BYTES - TCP_HEADERS_BYTES


def is_ipv6(address: str) -> bool:
    """Of an address as text."""
    return ":" in address


def literal(address: str) -> str:
    """As it stands in an endpoint."""
    return f"[{address}]" if is_ipv6(address) else address


def segmented(endpoint: str, segment: int) -> socket.socket:
    """For `endpoint`, as libzmq writes it; it takes the descriptor. A path that carries less than
    the devices at its ends, and says nothing of it (`sync.peers.link_state`), swallows full
    segments; the listener's bound goes into its SYN,ACK, so that it holds both ways. Raises
    OSError."""
    address, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    address = address.strip("[]")
    family = socket.AF_INET6 if is_ipv6(address) else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment)
        sock.bind((address, int(port)))
        sock.listen(BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock
