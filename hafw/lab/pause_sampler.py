"""Measure pauses of the machine's CPUs, including those that are not counted as steal time.

`python -m hafw.lab.pause_sampler CPU...` sleeps on each CPU at the highest real-time priority, and
records how late it wakes up. It shares no process or lock with the lab. No daemon, probe or
checker can preempt it, so only the kernel or the hypervisor can make it late.

Each line on stdin is answered with the longest pause since the previous line, in milliseconds.
"""

from __future__ import annotations

import os
import sys
import threading
import time

SAMPLE_S = 0.005
"""The sleep between two samples. A pause is measured too short by up to this time.

A pause that ends a fixed lease of 20 ms lasts at least 15 ms, and must show as half a lease.
"""


class _CpuSampler(threading.Thread):
    """A thread that records the longest pause of one CPU."""

    def __init__(self, cpu: int) -> None:
        super().__init__(daemon=True)
        self._cpu = cpu
        self._lock = threading.Lock()
        self._due_s = time.monotonic() + SAMPLE_S
        self._longest_s = 0.0

    def run(self) -> None:
        """Sleep on the CPU again and again, and record the longest delay of a wake-up."""
        os.sched_setaffinity(0, {self._cpu})
        while True:
            with self._lock:
                now_s = time.monotonic()
                self._longest_s = max(self._longest_s, now_s - self._due_s)
                self._due_s = now_s + SAMPLE_S
            time.sleep(SAMPLE_S)

    def take_s(self) -> float:
        """Return and forget the longest pause, which may be one that has not ended yet."""
        with self._lock:
            longest_s = max(self._longest_s, time.monotonic() - self._due_s)
            self._longest_s = 0.0
        return longest_s if self.is_alive() else 0.0


def main() -> None:
    """Sample the CPUs that the command line names, and answer requests until stdin ends."""
    priority = os.sched_get_priority_max(os.SCHED_FIFO)
    try:
        # The threads inherit this priority. The main thread needs it too, because it shares locks.
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(priority))
    except OSError as error:
        sys.exit(f"without SCHED_FIFO, a late wake-up proves no pause: {error.strerror}")
    samplers = [_CpuSampler(int(cpu)) for cpu in sys.argv[1:]]
    for sampler in samplers:
        sampler.start()
    while os.read(0, 4096):
        longest_s = max(sampler.take_s() for sampler in samplers)
        os.write(1, b"%d\n" % (longest_s * 1000))
    os._exit(0)  # At this priority, the interpreter's cleanup would delay the lease loops.


if __name__ == "__main__":
    main()
