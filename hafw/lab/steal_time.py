"""Measure stalls of a virtual machine's CPUs, from the `steal` column of /proc/stat.

Steal time is the time in which a virtual CPU was ready and the hypervisor ran something else.
Unlike a late wake-up, it does not grow when hafw's own processes occupy that CPU.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from os import pread  # Bound here, like `monotonic`, because tests patch these modules.
from time import monotonic
from typing import Self

SAMPLE_MS = 50
_STEAL_COLUMN = 8
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def read_stolen_ms(stat_fd: int) -> list[int]:
    """Return the time that the hypervisor has taken from each CPU since boot."""
    rows = [line.split() for line in pread(stat_fd, 1 << 16, 0).splitlines()]
    cpus = [row for row in rows[1:] if row[0].startswith(b"cpu")]
    return [int(row[_STEAL_COLUMN]) * 1000 // _TICKS_PER_S for row in cpus]


def stall_ms(before: Sequence[int], after: Sequence[int], elapsed_ms: float) -> int:
    """Return the most time stolen from a CPU between two samples, or 0 if it was under half."""
    stolen_ms = max(new - old for old, new in zip(before, after, strict=False))
    return stolen_ms if stolen_ms >= elapsed_ms / 2 else 0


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
        self._stolen_ms = read_stolen_ms(self._stat_fd)
        self._sampled_s = monotonic()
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
        """Record the stall since the previous sample, if there was one."""
        stolen_ms = read_stolen_ms(self._stat_fd)
        now_s = monotonic()
        found_ms = stall_ms(self._stolen_ms, stolen_ms, (now_s - self._sampled_s) * 1000)
        if found_ms >= self._shortest_ms:
            self.longest_ms = max(self.longest_ms, found_ms)
        self._stolen_ms = stolen_ms
        self._sampled_s = now_s
