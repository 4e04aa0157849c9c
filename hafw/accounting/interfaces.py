"""The interfaces by which a flow enters and leaves the gateway. Shell.

Conntrack does not record interfaces. The routing table is asked instead, as by
`ip route get ADDRESS mark MARK`, at the time when the record is made.
"""

from __future__ import annotations

from hafw.kernel import netlink, uapi
from hafw.kernel.rtnetlink import lookup_route
from hafw.kernel.rules import uplink_mark

CACHED_MAX = 1 << 16
_UPLINK_SHIFT, _UPLINK_ID_MAX = 8, 0x7F
"""Where a ct mark holds the flow's uplink (`hafw.policy.file.marks`)."""


class Interfaces:
    """Route lookups with a cache. The constructor raises OSError."""

    def __init__(self) -> None:
        self.socket = netlink.open_socket(uapi.NETLINK_ROUTE, timeout_s=0)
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
        """Ask the kernel for the interface towards an address by an uplink. 0 means no route."""
        mark = netlink.u32(uapi.RTA_MARK, uplink_mark(uplink))
        try:
            return lookup_route(self.socket, address, mark).ifindex
        except OSError:
            return 0
