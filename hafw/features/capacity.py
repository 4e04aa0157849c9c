"""Watch the disks, the memory, the connection table and the neighbour tables. Shell."""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import suppress

from hafw.base.conditions import Condition
from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.kernel.capacity import TableUsage, read_disks, read_memory, read_neighbour_tables
from hafw.kernel.counters import conntrack_failures, conntrack_size
from hafw.kernel.nft.tables import open_query_socket
from hafw.runtime.component import ON_TICK, NextPass, Reconciler
from hafw.runtime.context import NodeContext
from hafw.status.capacity import CapacityReading, CapacityTracker

READ_S = 5.0
"""The time between two readings. While something is running out, each tick has a reading."""


class CapacityMonitor(Reconciler):
    """The component that warns before a resource runs out. It never moves a group."""

    def __init__(self, paths: NodePaths) -> None:
        super().__init__()
        self._paths = paths
        self._tracker = CapacityTracker()
        self._found: list[Condition] = []
        self._netfilter: socket.socket | None = None
        self._read_at = 0.0

    async def reconcile(self) -> NextPass:
        """Take a reading if one is due. A thread does it, since a disk or netlink may block."""
        now = time.monotonic()
        if self._found or now >= self._read_at:
            self._read_at = now + READ_S
            self._found = self._tracker.update(await asyncio.to_thread(self._read), now=now)
        return ON_TICK

    def conditions(self) -> list[Condition]:
        """Return what is running out, or has run out."""
        return self._found

    def close(self) -> None:
        """Close the netfilter socket."""
        if self._netfilter is not None:
            self._netfilter.close()

    def _read(self) -> CapacityReading:
        """Read the usage of all resources. conntrack's drops matter only after a warning."""
        drops = self._conntrack_drops() if self._found else None
        return CapacityReading(
            read_disks((self._paths.lib, self._paths.run)),
            read_memory(),
            TableUsage(conntrack_size("count") or 0, conntrack_size("max") or 0, drops),
            read_neighbour_tables(),
        )

    def _conntrack_drops(self) -> int | None:
        """Return how many packets conntrack has dropped, or None if that cannot be read."""
        with suppress(OSError, KernelError):
            self._netfilter = self._netfilter or open_query_socket()
            return conntrack_failures(self._netfilter).get("drop")
        return None


def add_to(node: NodeContext) -> None:
    """Watch the machine's resources."""
    node.add(CapacityMonitor(node.paths))
