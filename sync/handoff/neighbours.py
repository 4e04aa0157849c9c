"""Checks that the owners are reachable on the segments that have no IPv4. Shell.

Heartbeats use IPv4, so hafw-leased cannot tell for these segments. The director sends a neighbour
solicitation to each owner's own address (RFC 4861, section 7.3), and the owner's kernel answers.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Sequence
from contextlib import suppress

from hafw.kernel.device_list import index_of
from sync.handoff.settings import Neighbour

INTERVAL_S = 0.1
MISSED_MAX = 5
"""Solicitations are counted, not timed, so a busy director finds no fault."""
_SOLICITATION = 135
_ADVERTISEMENT = 136
_ICMP6_FILTER = 1
_RECEIVED_MAX = 256


class NeighbourProber:
    """Sends IPv6 neighbour solicitations to the owners, and counts the unanswered ones.

    The constructor raises OSError without permission to open a raw socket.
    """

    def __init__(self, neighbours: Sequence[Neighbour]) -> None:
        self._missed = dict.fromkeys(neighbours, MISSED_MAX)
        self._next_at = 0.0
        if neighbours:
            self._socket = _open()

    def unheard(self, node: int) -> str:
        """Return a segment on which the node does not answer, if there is one."""
        silent = (neighbour for neighbour, missed in self._missed.items() if missed >= MISSED_MAX)
        return next((neighbour.segment for neighbour in silent if neighbour.node == node), "")

    def probe(self, *, now: float) -> None:
        """Count the answers to the last solicitations and send the next ones, if they are due."""
        if not self._missed or now < self._next_at:
            return
        self._next_at = now + INTERVAL_S
        answers = set()
        with suppress(OSError):
            for _ in range(_RECEIVED_MAX):
                body, ancillary, _, _ = self._socket.recvmsg(24, socket.CMSG_SPACE(20))
                answers |= {(body[8:], info[16:]) for _, _, info in ancillary}
        for neighbour, missed in self._missed.items():
            ifindex = struct.pack("=I", index_of(neighbour.device))
            self._missed[neighbour] = (
                0 if (neighbour.address.packed, ifindex) in answers else missed + 1
            )
            body = struct.pack("!B7x", _SOLICITATION) + neighbour.address.packed
            device = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, bytes(16) + ifindex
            with suppress(OSError):  # It counts as missed.
                self._socket.sendmsg([body], [device], 0, (str(neighbour.address), 0))


def _open() -> socket.socket:
    """Open a raw ICMPv6 socket that receives only neighbour advertisements."""
    opened = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    opened.setblocking(False)
    opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 255)
    opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    blocked = [0xFFFFFFFF] * 8
    blocked[_ADVERTISEMENT // 32] ^= 1 << _ADVERTISEMENT % 32
    opened.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, struct.pack("=8I", *blocked))
    return opened
