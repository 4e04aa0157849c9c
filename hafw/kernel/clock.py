"""Read the kernel's clocks, and what a time daemon does to them."""

from __future__ import annotations

import ctypes
import time
from functools import cache
from pathlib import Path

_TIME_ERROR = 5
"""The result of adjtimex(2) while no time daemon has synchronized the clock."""
_TIMEX_BYTES = 256
"""Room for struct timex. With all fields zero, adjtimex only reads."""
_libc = ctypes.CDLL(None)


def boot_ms() -> int:
    """Return the milliseconds since the boot, which no step of the system clock changes."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


def system_ms() -> int:
    """Return the system clock in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


@cache
def boot_id() -> str:
    """Return the identifier of the boot from which `boot_ms` counts."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def is_synchronized() -> bool:
    """Return True if a time daemon has told the kernel that the system clock is right."""
    state: int = _libc.adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    return 0 <= state < _TIME_ERROR
