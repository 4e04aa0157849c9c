"""Keep the lease loop on time: scheduling class, CPU affinity, memory locking, GC. Shell.

Loading an nftables ruleset blocks every thread on its CPU for tens of milliseconds, even under
SCHED_FIFO, so the lease loop is pinned to a CPU of its own. Settings that the system denies are
skipped, and `status` shows whether the loop is real-time.
"""

from __future__ import annotations

import ctypes
import gc
import os
import resource
import threading
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.conditions import Condition, leased

FIFO_PRIORITY = 20
_MCL_CURRENT = 1
_MCL_FUTURE = 2
_MCL_ONFAULT = 4
_MADV_POPULATE_READ = 22
_THREAD_STACK_BYTES = 512 * 1024
_YOUNG_NS = 1_000_000_000
_MIDDLE_NS = 60_000_000_000
_SKEW_READS_MAX, _SKEW_READ_NS = 4, 20_000
"""A reading of the skew that takes longer was interrupted, and is repeated."""


class RealtimeSetup(msgspec.Struct, frozen=True):
    """The result of applying the real-time settings to the lease loop.

    `refused` lists the denied settings as ``setting: error``. `alarms` explains those without
    which a busy machine delays the loop.
    """

    realtime: bool
    refused: tuple[str, ...] = ()
    alarms: tuple[Condition, ...] = ()


def lock_memory() -> str:
    """Lock all memory, so that this process never waits for a page. Return the error, or "".

    A plain mlockall faults private pages in for writing, which copies all that the process shares
    with its root helper. So the pages are locked on fault, and then faulted in for reading. No
    library may be loaded afterwards, because only its used pages would be resident.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    flags = _MCL_CURRENT | _MCL_FUTURE
    if not libc.mlockall(flags | _MCL_ONFAULT) and _read_all_pages(libc):
        return ""
    return os.strerror(ctypes.get_errno()) if libc.mlockall(flags) else ""


def _read_all_pages(libc: ctypes.CDLL) -> bool:
    """Fault in all readable private mappings. Return False on failure, as before Linux 5.14."""
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        span, mode, *_, name = line.split()
        if mode.startswith(b"r") and mode.endswith(b"p") and not name.startswith(b"[v"):
            start, end = (int(address, 16) for address in span.split(b"-"))
            size = ctypes.c_size_t(end - start)
            if libc.madvise(ctypes.c_void_p(start), size, _MADV_POPULATE_READ):
                return False
    return True


def enter_realtime(cpu: int) -> RealtimeSetup:
    """Pin this thread to `cpu`, lock memory and select SCHED_FIFO, skipping what is denied."""
    refused: list[str] = []
    alarms: list[Condition] = []
    try:
        os.sched_setaffinity(0, {cpu})
    except OSError as error:
        refused.append(f"CPU {cpu}: {error.strerror}")
        alarms.append(leased.LOOP_NOT_PINNED(cpu=cpu, error=str(error.strerror)))
    threading.stack_size(_THREAD_STACK_BYTES)  # Stacks are locked, so 8 MB each would be waste.
    if why := lock_memory():
        refused.append(f"mlockall: {why}")
        alarms.append(leased.LOOP_MEMORY_UNLOCKED(error=why))
    realtime = True
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(FIFO_PRIORITY))
    except OSError as error:
        realtime = False
        refused.append(f"SCHED_FIFO: {error.strerror}")
        alarms.append(leased.LOOP_NOT_REALTIME(error=str(error.strerror)))
    return RealtimeSetup(realtime, tuple(refused), tuple(alarms))


def enter_realtime_as_witness(cpu: int) -> RealtimeSetup:
    """Apply the settings of `enter_realtime` where they are permitted, and raise no alarm.

    A witness needs no privileges. If its loop is late, the measured delay raises the alarm.
    """
    limit, hard_limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if limit != resource.RLIM_INFINITY:
        # If mlockall succeeded within a limit, later allocations beyond it would fail (mlock(2)).
        # With a limit of 0, it succeeds only with CAP_IPC_LOCK, to which no limit applies.
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (0, hard_limit))
    setup = enter_realtime(cpu)
    return RealtimeSetup(setup.realtime, setup.refused)


def leave_realtime() -> None:
    """Return this thread to normal scheduling, before the process exits.

    Python needs up to 150 ms to shut down. At real-time priority that would delay the lease loops
    of other nodes on the same machine, as in a lab or in containers, for longer than a lease.
    """
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def set_helper_priority() -> None:
    """Give the calling helper thread a real-time priority just below the lease loop's.

    If an ordinary process preempted the thread while it held the GIL, the loop would wait.
    """
    with suppress(OSError):  # If this is denied, the loop is not real-time either.
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(FIFO_PRIORITY - 1))


def read_clocks() -> tuple[int, int]:
    """Return CLOCK_BOOTTIME, which times leases, and CLOCK_MONOTONIC_RAW, which is not slewed."""
    boottime_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    return boottime_ns, time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)


def read_skew_ns() -> int:
    """Return the sum of all slews. CLOCK_MONOTONIC has them too, but counts no suspend."""
    for _ in range(_SKEW_READS_MAX):
        before_ns = time.monotonic_ns()
        raw_ns = time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)
        after_ns = time.monotonic_ns()
        if after_ns - before_ns < _SKEW_READ_NS:
            break
    return (before_ns + after_ns) // 2 - raw_ns


class GcSchedule:
    """A schedule that replaces Python's automatic garbage collection in the lease loop.

    The young generation is collected each second, the middle one each minute, and the frozen
    start-up objects never. The loop creates almost no cycles.
    """

    def __init__(self, now_ns: int) -> None:
        gc.collect()
        gc.freeze()
        gc.disable()
        self._young_ns = now_ns + _YOUNG_NS
        self._middle_ns = now_ns + _MIDDLE_NS

    def collect_if_due(self, now_ns: int) -> None:
        """Collect garbage if it is due. Call this right after a heartbeat, when there is time."""
        if now_ns >= self._middle_ns:
            self._middle_ns = now_ns + _MIDDLE_NS
            gc.collect(1)
        elif now_ns >= self._young_ns:
            self._young_ns = now_ns + _YOUNG_NS
            gc.collect(0)
