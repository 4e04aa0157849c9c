"""Access to one kernel NFQUEUE through NetfilterQueue. Shell; only hafw-classd imports it."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import cast

from netfilterqueue import NetfilterQueue, Packet

from hafw.kernel import netlink, uapi

COPY_BYTES_MAX = 3072
"""NetfilterQueue reads 4,096 bytes including the netlink headers. A larger message is lost, and
its packet would stay in the queue forever.
"""
_SOCKET_BYTES = 32 << 20
"""Large enough that the queue length, not the socket buffer, is the limit."""
_READS_MAX = 8
_CONFIG = uapi.NFNL_SUBSYS_QUEUE << 8 | uapi.NFQNL_MSG_CONFIG


class KernelQueue:
    """A bound kernel NFQUEUE that calls `on_packet` for each packet read.

    Raises OSError if another process has the queue number.
    """

    def __init__(self, number: int, on_packet: Callable[[Packet], None]) -> None:
        self._number = number
        self._queue = NetfilterQueue()
        self._queue.bind(number, on_packet, range=COPY_BYTES_MAX, sock_len=_SOCKET_BYTES)
        self.socket = socket.socket(fileno=os.dup(self._queue.get_fd()))
        self._reads_left = 0

    def limit(self, packets_max: int, *, accept_more: bool) -> None:
        """Set the kernel queue's maximum length, and whether packets beyond it are accepted or
        dropped.

        The library has no call for this.
        """
        # With GSO a packet that GRO has merged is queued as it is. Otherwise the kernel splits it,
        # and some kernels drop the pieces of a first packet, which share an unconfirmed entry.
        values = {
            uapi.NFQA_CFG_QUEUE_MAXLEN: packets_max,
            uapi.NFQA_CFG_MASK: uapi.NFQA_CFG_F_GSO | uapi.NFQA_CFG_F_FAIL_OPEN,
            uapi.NFQA_CFG_FLAGS: uapi.NFQA_CFG_F_GSO
            | (uapi.NFQA_CFG_F_FAIL_OPEN if accept_more else 0),
        }
        body = netlink.nfgenmsg(resource=self._number) + netlink.pack_attributes(values)
        netlink.send_request(self.socket, _CONFIG, body)

    def read(self) -> None:
        """Process a few queued packets. The library alone would read forever under a flood."""
        self._reads_left = _READS_MAX
        self._queue.run_socket(cast("socket.socket", self))

    def recv(self, size: int) -> bytes:
        """Receive for the library's `run_socket`, raising BlockingIOError once this round's reads
        are used up.
        """
        if not self._reads_left:
            raise BlockingIOError(errno.EAGAIN, "others' turn")
        self._reads_left -= 1
        return self.socket.recv(size, socket.MSG_DONTWAIT)

    def dropped(self) -> int:
        """Return how many packets the kernel dropped for lack of room (nfnetlink_queue.c:
        seq_show).
        """
        with suppress(OSError):
            for line in Path("/proc/net/netfilter/nfnetlink_queue").read_text().splitlines():
                fields = [int(field) for field in line.split()]
                if fields[0] == self._number:
                    return fields[5] + fields[6]
        return 0

    def close(self) -> None:
        """Unbind the queue. The kernel drops the packets that still wait."""
        self.socket.close()
        self._queue.unbind()
