"""Packet sockets that receive a few of an interface's incoming frames, without promiscuous mode.

A tap is bound to all protocols, because only such a socket sees a frame before a macvlan takes it.
A socket for IP alone would also make the kernel clone every packet (skb_share_check in ip_rcv).
Closing a tap waits for an RCU grace period, so a daemon binds its tap again instead.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable

from hafw.kernel import uapi
from hafw.kernel.device_list import index_of, is_up
from hafw.kernel.socket_filter import attach_filter

RCVBUF_BYTES = 16 << 10
"""Room for a few dozen frames. The kernel drops the rest of a flood."""
_ETH_P_ALL = 3
_PACKET_ADD_MEMBERSHIP = 1
_PACKET_DROP_MEMBERSHIP = 2
_PACKET_STATISTICS = 6
_PACKET_IGNORE_OUTGOING = 23
_PACKET_MR_MULTICAST = 0
_PACKET_MR_UNICAST = 3


def open_tap(program: bytes) -> socket.socket:
    """Open a non-blocking tap with a socket filter. It receives nothing until `bind_tap`.

    Raises OSError.
    """
    tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    try:
        tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RCVBUF_BYTES)
        tap.setsockopt(uapi.SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
        attach_filter(tap, program)
    except OSError:
        tap.close()
        raise
    return tap


def bind_tap(tap: socket.socket, device: str, multicast_macs: Iterable[bytes]) -> bool:
    """Bind a tap to an interface, and have its card accept these multicast addresses.

    Return False if the interface is missing or down. Raises OSError. When the interface goes down
    later, the next read raises OSError, and the tap must be bound again.
    """
    index = index_of(device)
    if not (index and is_up(device)):
        return False
    tap.bind((device, _ETH_P_ALL))
    for mac in multicast_macs:
        request = struct.pack("=iHH8s", index, _PACKET_MR_MULTICAST, len(mac), mac)
        tap.setsockopt(uapi.SOL_PACKET, _PACKET_ADD_MEMBERSHIP, request)
    return True


def take_outgoing(tap: socket.socket, *, is_wanted: bool) -> None:
    """Let a tap receive the frames that its interface sends too, or end that. Raises OSError."""
    tap.setsockopt(uapi.SOL_PACKET, _PACKET_IGNORE_OUTGOING, not is_wanted)


def open_global_tap(
    program: bytes, *, outgoing: bool = False, kind: int = socket.SOCK_RAW
) -> socket.socket:
    """Open a non-blocking tap on all interfaces. Raises OSError.

    Its first frames may have come before the filter. With `outgoing`, it also receives the frames
    that other sockets send. With the `kind` SOCK_DGRAM, they come without the link's header.
    """
    tap = socket.socket(socket.AF_PACKET, kind | socket.SOCK_NONBLOCK, socket.htons(_ETH_P_ALL))
    try:
        attach_filter(tap, program)
        tap.setsockopt(uapi.SOL_PACKET, _PACKET_IGNORE_OUTGOING, not outgoing)
    except OSError:
        tap.close()
        raise
    return tap


def accept_unicast(sock: socket.socket, index: int, mac: bytes, *, accepted: bool) -> None:
    """Add an address to a card's filter while a packet socket is open, or remove it again.

    Raises OSError.
    """
    option = _PACKET_ADD_MEMBERSHIP if accepted else _PACKET_DROP_MEMBERSHIP
    request = struct.pack("=iHH8s", index, _PACKET_MR_UNICAST, len(mac), mac)
    sock.setsockopt(uapi.SOL_PACKET, option, request)


def count_drops(tap: socket.socket) -> int:
    """Return how many frames a packet socket's full queue has lost since the last call."""
    statistics = tap.getsockopt(uapi.SOL_PACKET, _PACKET_STATISTICS, 8)
    return int(struct.unpack("=II", statistics)[1])
