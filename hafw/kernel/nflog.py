"""Netfilter sockets that only receive, and the subscription to an NFLOG group. Shell.

No socket requests reliable delivery. Messages that do not fit into a queue are dropped.
"""

from __future__ import annotations

import errno
import socket
from contextlib import suppress
from itertools import repeat

from hafw.kernel import netlink, uapi
from hafw.kernel.netlink import NFGENMSG_BYTES, messages

QUEUE_BYTES = 4 << 20
HEADERS_BYTES = 256
"""Enough of a packet to parse its headers."""


def netfilter_socket(queue_bytes: int = QUEUE_BYTES) -> socket.socket:
    """Open a non-blocking netfilter socket that drops silently when full. Raises OSError."""
    sock = netlink.open_socket(uapi.NETLINK_NETFILTER, timeout_s=0, receive_bytes=queue_bytes)
    sock.setsockopt(uapi.SOL_NETLINK, uapi.NETLINK_NO_ENOBUFS, 1)
    return sock


def receive_queued(sock: socket.socket, most: int, size: int) -> list[bytes]:
    """Receive up to `most` queued datagrams without blocking."""
    found: list[bytes] = []
    with suppress(BlockingIOError):
        found.extend(map(sock.recv, repeat(size, most)))
    return found


class NflogSocket:
    """A subscription to the packets of one NFLOG group. The kernel allows one reader per group.

    The kernel gathers packets for 10 ms, unless `at_once` is set.
    """

    def __init__(
        self,
        group: int,
        queue_bytes: int = QUEUE_BYTES,
        *,
        copy_bytes: int = HEADERS_BYTES,
        at_once: bool = False,
    ) -> None:
        self.socket = netfilter_socket(queue_bytes)
        self._next = self._lost = 0
        settings: dict[int, bytes | int] = {
            uapi.NFULA_CFG_TIMEOUT: 1,  # In hundredths of a second.
            uapi.NFULA_CFG_FLAGS: uapi.NFULNL_CFG_F_SEQ.to_bytes(2),
        }
        if at_once:
            settings[uapi.NFULA_CFG_QTHRESH] = 1
        try:
            body = netlink.nflog_config(group, copy_bytes, settings)
            netlink.send_request(self.socket, netlink.NFLOG | uapi.NFULNL_MSG_CONFIG, body)
            with suppress(BlockingIOError):
                kind, content = next(messages(self.socket.recv(64, socket.MSG_PEEK)))
                if kind == uapi.NLMSG_ERROR:
                    netlink.raise_for_errno(content)
        except OSError as error:
            self.socket.close()
            if error.errno in (errno.EPERM, errno.EBUSY):
                error.strerror = "another program uses it: cat /proc/net/netfilter/nfnetlink_log"
            raise

    def read(self) -> list[dict[int, bytes]]:
        """Return the netlink attributes of each queued packet without blocking, and count gaps."""
        found = [
            netlink.attributes(content[NFGENMSG_BYTES:])
            for datagram in receive_queued(self.socket, 16, 1 << 16)
            for kind, content in messages(datagram)
            if kind == netlink.NFLOG | uapi.NFULNL_MSG_PACKET
        ]
        for number in (int.from_bytes(s[uapi.NFULA_SEQ]) for s in found if uapi.NFULA_SEQ in s):
            self._lost += (number - self._next) % (1 << 32)
            self._next = number + 1
        return found

    def take_lost(self) -> int:
        """Return the number of packets lost since the last call. A loss shows with the next
        packet.
        """
        lost = self._lost
        self._lost = 0
        return lost
