"""The interfaces by which a flow enters and leaves the gateway. Shell.

Conntrack does not record interfaces. The routing table is asked instead, as by
`ip route get ADDRESS mark MARK`, at the time when the record is made.
"""

from __future__ import annotations

import socket
import struct
import sys
from contextlib import suppress

from hafw.kernel.netlink import attribute, attributes, message, messages
from hafw.kernel.rules import uplink_mark

CACHED_MAX = 1 << 16
_REQUEST, _NEWROUTE, _GETROUTE = 0x1, 24, 26
_RTA_DST, _RTA_OIF, _RTA_MARK = 1, 4, 16
_RTMSG = struct.Struct("=BB10x")
_UPLINK_SHIFT, _UPLINK_ID_MAX = 8, 0x7F
"""Where a ct mark holds the flow's uplink (`hafw.policy.file.marks`)."""


class Interfaces:
    """Route lookups with a cache. The constructor raises OSError."""

    def __init__(self) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        self.socket = socket.socket(socket.AF_NETLINK, kind, socket.NETLINK_ROUTE)
        self._cache: dict[tuple[bytes, int], int] = {}

    def towards(self, address: bytes, ct_mark: int) -> int:
        """Return the index of the interface that leads to the address, or 0 without a route."""
        key = address, ct_mark >> _UPLINK_SHIFT & _UPLINK_ID_MAX
        if (index := self._cache.get(key)) is None:
            if len(self._cache) >= CACHED_MAX:
                self.forget()
            index = self._cache[key] = self._look_up(*key)
        return index

    def forget(self) -> None:
        """Empty the cache, because routes may have changed."""
        self._cache.clear()

    def _look_up(self, address: bytes, uplink: int) -> int:
        family = socket.AF_INET if len(address) == 4 else socket.AF_INET6
        request = _RTMSG.pack(family, 8 * len(address)) + attribute(_RTA_DST, address)
        request += attribute(_RTA_MARK, uplink_mark(uplink).to_bytes(4, sys.byteorder))
        with suppress(OSError):
            self.socket.send(message(_GETROUTE, _REQUEST, request))
            for kind, body in messages(self.socket.recv(4096)):
                if kind == _NEWROUTE:
                    found = attributes(body[_RTMSG.size :])
                    return int.from_bytes(found.get(_RTA_OIF, b""), sys.byteorder)
        return 0
