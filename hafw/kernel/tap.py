"""Packet sockets that receive a few of an interface's incoming frames, without promiscuous mode.

A tap is bound to all protocols, because only such a socket sees a frame before a macvlan takes it.
A socket for IP alone would also make the kernel clone every packet (skb_share_check in ip_rcv).
Closing a tap waits for an RCU grace period, so a daemon binds its tap again instead.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable

from hafw.kernel.device_list import index_of, is_up
from hafw.kernel.socket_filter import attach_filter

RCVBUF_BYTES = 16 << 10
"""Room for a few dozen frames. The kernel drops the rest of a flood."""
_ETH_P_ALL = 3
_SOL_PACKET = 263
_PACKET_ADD_MEMBERSHIP = 1
_PACKET_IGNORE_OUTGOING = 23
_PACKET_MR_MULTICAST = 0


def open_tap(program: bytes) -> socket.socket:
    """Open a non-blocking tap with a socket filter. It receives nothing until `bind_tap`.

    Raises OSError.
    """
    tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    try:
        tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RCVBUF_BYTES)
        tap.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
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
        tap.setsockopt(_SOL_PACKET, _PACKET_ADD_MEMBERSHIP, request)
    return True
