"""A gateway's clock for cluster time (`hafw.lists.cluster_time`), and its file. Shell."""

from __future__ import annotations

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from hafw.base.errors import StateError
from hafw.kernel import clock as kernel
from hafw.ledger.files import CLOCK, LISTS, PolicyStore, encode_with_checksum
from hafw.lists.cluster_time import ClockReading, after_boot, first_reading


class StoredClock(msgspec.Struct, frozen=True):
    """The format of the clock's file: a reading, and when in which boot it was taken."""

    reading: ClockReading
    boot_id: str
    boot_ms: int


class ClusterClock:
    """Cluster time on one gateway. Any process may read it, and only hafwd sets and saves it."""

    def __init__(self, store: PolicyStore) -> None:
        self._store = store
        stored = store.read(CLOCK, StoredClock)
        store.damaged.discard(CLOCK)  # A new clock takes the other gateways' time.
        if stored is None:
            self.set(first_reading(kernel.system_ms(), _written_ms(store)), kernel.boot_ms())
        elif stored.boot_id == kernel.boot_id():
            self.set(stored.reading, stored.boot_ms)
        else:
            self.set(after_boot(stored.reading), kernel.boot_ms())

    def now_ms(self) -> int:
        """Return the cluster time."""
        reading, boot_ms = self._base
        return reading.now_ms + kernel.boot_ms() - boot_ms

    def read(self) -> ClockReading:
        """Return the current reading."""
        return replace(self._base[0], now_ms=self.now_ms(), system_ms=kernel.system_ms())

    def set(self, reading: ClockReading, boot_ms: int) -> None:
        """Continue from a reading that was right at `boot_ms` after the boot."""
        self._base = reading, boot_ms

    def save(self) -> None:
        """Store the current reading. If the disk refuses it, the store raises an alarm."""
        with suppress(StateError):
            stored = StoredClock(self.read(), kernel.boot_id(), kernel.boot_ms())
            self._store.write(CLOCK, encode_with_checksum(stored))


def _written_ms(store: PolicyStore) -> int:
    """Return when the lists were last written by the system clock, or 0."""
    with suppress(OSError):
        return max(0, store.path(LISTS).stat().st_mtime_ns // 1_000_000)
    return 0
