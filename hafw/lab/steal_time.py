"""Measure stalls of a virtual machine's CPUs, from the `steal` column of /proc/stat.

Steal time is the time in which a virtual CPU was ready and the hypervisor ran something else.
Unlike a late wake-up, it does not grow when hafw's own processes occupy that CPU.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Sequence
from os import pread  # Bound here, like `monotonic`, because tests patch these modules.
from time import monotonic
from typing import Self

SAMPLE_MS = 50
STOLEN_SHARE_MIN = 0.1
"""The least share of the time between two samples that a stall must have taken.

The sampler has no priority, so after a stall it waits until the lab's probes have caught up.
"""
_STEAL_COLUMN = 8
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def read_stolen_ms(stat_fd: int) -> list[int]:
    """Return the time that the hypervisor has taken from each CPU since boot."""
    rows = [line.split() for line in pread(stat_fd, 1 << 16, 0).splitlines()]
    cpus = [row for row in rows[1:] if row[0].startswith(b"cpu")]
    return [int(row[_STEAL_COLUMN]) * 1000 // _TICKS_PER_S for row in cpus]


def stall_ms(before: Sequence[int], after: Sequence[int], elapsed_ms: float) -> int:
    """Return the most time stolen from a CPU between two samples, or 0 if its share is small."""
    stolen_ms = max(new - old for old, new in zip(before, after, strict=False))
    return stolen_ms if stolen_ms >= elapsed_ms * STOLEN_SHARE_MIN else 0


class StallWatch:
    """A context that records the longest stall of any CPU, if it lasted half a lease or more."""

    def __init__(self, lease_ms: int) -> None:
        self.longest_ms = 0
        self._shortest_ms = lease_ms / 2
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="steal-time", daemon=True)

    def __enter__(self) -> Self:
        # The file stays open, so that sampling needs no free descriptor.
        self._stat_fd = os.open("/proc/stat", os.O_RDONLY)
        self._samples = deque([(monotonic(), read_stolen_ms(self._stat_fd))], maxlen=2)
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._done.set()
        self._thread.join()
        os.close(self._stat_fd)

    def _watch(self) -> None:
        """Take samples until the context ends, and a last one then."""
        while not self._done.wait(min(SAMPLE_MS, self._shortest_ms) / 1000):
            self._sample()
        self._sample()

    def _sample(self) -> None:
        """Record a stall since either of the last two samples, because one may have split it."""
        stolen_ms = read_stolen_ms(self._stat_fd)
        now_s = monotonic()
        for earlier_s, earlier_ms in self._samples:
            found_ms = stall_ms(earlier_ms, stolen_ms, (now_s - earlier_s) * 1000)
            if found_ms >= self._shortest_ms:
                self.longest_ms = max(self.longest_ms, found_ms)
        self._samples.append((now_s, stolen_ms))
