"""Decide when a disk, the memory or a kernel table is running out. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from hafw.base.conditions import Condition, capacity
from hafw.kernel.capacity import DiskUsage, Supply, TableUsage

LOW_SHARE = 0.1
"""A supply is low if less than this share is free, and also less than its amount below."""
DISK_LOW_BYTES = 1 << 30
INODES_LOW = 10_000
MEMORY_LOW_BYTES = 512 << 20
RECOVERY_FACTOR = 1.25
"""A warning ends only when this multiple of its threshold is free, so that it does not flap."""
DISK_FULL_BYTES = 128 << 10
MEMORY_EXHAUSTED_BYTES = 16 << 20
DROPS_SHOWN_S = 30.0
"""How long a problem stays after the last dropped packet."""


class CapacityReading(NamedTuple):
    """The usage of a node's resources at one time."""

    disks: Mapping[str, DiskUsage]
    memory: Supply
    connections: TableUsage
    neighbours: Mapping[int, TableUsage]


class CapacityTracker:
    """The tracker that turns a series of readings into warnings and problems."""

    def __init__(self) -> None:
        self._low: set[str] = set()
        self._drops: dict[str, int | None] = {}
        self._dropped_at: dict[str, float] = {}

    def update(self, reading: CapacityReading, *, now: float) -> list[Condition]:
        """Return the conditions that hold after a new reading."""
        found: list[Condition] = []
        for directory, disk in reading.disks.items():
            found += self._disk(directory, disk)
        found += self._memory(reading.memory, reading.connections.drops, now)
        found += self._connections(reading.connections, now)
        for family, table in reading.neighbours.items():
            found += self._neighbours(family, table, now)
        return found

    def _disk(self, directory: str, disk: DiskUsage) -> Iterator[Condition]:
        """Yield the worst condition of one file system."""
        lacks_space = self._is_low(f"space {directory}", disk.space, DISK_LOW_BYTES)
        lacks_inodes = self._is_low(f"inodes {directory}", disk.inodes, INODES_LOW)
        has_no_space = lacks_space and disk.space.free < DISK_FULL_BYTES
        if disk.read_only:
            yield capacity.DISK_READ_ONLY(directory=directory)
        elif has_no_space or (lacks_inodes and disk.inodes.free == 0):
            yield capacity.DISK_FULL(directory=directory)
        elif lacks_space:
            yield capacity.DISK_LOW(directory=directory, count=disk.space.free >> 20, what="MiB")
        elif lacks_inodes:
            yield capacity.DISK_LOW(directory=directory, count=disk.inodes.free, what="inodes")

    def _memory(self, memory: Supply, drops: int | None, now: float) -> Iterator[Condition]:
        """Yield the memory's condition. conntrack counts a drop if it cannot allocate an entry."""
        is_low = self._is_low("memory", memory, MEMORY_LOW_BYTES)
        is_exhausted = is_low and memory.free < MEMORY_EXHAUSTED_BYTES
        if self._is_dropping("memory", drops, now, is_cause=is_exhausted):
            yield capacity.MEMORY_EXHAUSTED()
        elif is_low:
            yield capacity.MEMORY_LOW(count=memory.free >> 20)

    def _connections(self, table: TableUsage, now: float) -> Iterator[Condition]:
        """Yield conntrack's condition. Its counter also has other drops, such as NAT clashes."""
        is_low = self._is_nearly_full("conntrack", table)
        if self._is_dropping("conntrack", table.drops, now, is_cause=is_low):
            yield capacity.CONNECTIONS_DROPPED(limit=table.limit)
        elif is_low:
            yield capacity.CONNECTIONS_NEAR_LIMIT(count=table.entries, limit=table.limit)

    def _neighbours(self, family: int, table: TableUsage, now: float) -> Iterator[Condition]:
        """Yield the condition of one neighbour table."""
        name = f"neighbours {family}"
        is_low = self._is_nearly_full(name, table)
        if self._is_dropping(name, table.drops, now, is_cause=True):
            yield capacity.NEIGHBOURS_DROPPED(family=family, limit=table.limit)
        elif is_low:
            yield capacity.NEIGHBOURS_NEAR_LIMIT(
                family=family, count=table.entries, limit=table.limit
            )

    def _is_nearly_full(self, name: str, table: TableUsage) -> bool:
        """Return True if a table is low on free entries."""
        return self._is_low(name, Supply(table.limit - table.entries, table.limit), table.limit)

    def _is_low(self, name: str, supply: Supply, enough: int) -> bool:
        """Return True if a supply is low, and remember that for the next reading."""
        threshold = min(LOW_SHARE * supply.total, enough)
        if name in self._low:
            threshold *= RECOVERY_FACTOR
        if supply.total and supply.free < threshold:
            self._low.add(name)
        else:
            self._low.discard(name)
        return name in self._low

    def _is_dropping(self, name: str, drops: int | None, now: float, *, is_cause: bool) -> bool:
        """Return True if a counter has recently grown while this resource could be the cause."""
        before = self._drops.get(name)
        self._drops[name] = drops
        if is_cause and before is not None and drops is not None and drops > before:
            self._dropped_at[name] = now
        return name in self._dropped_at and now - self._dropped_at[name] < DROPS_SHOWN_S
