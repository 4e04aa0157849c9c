"""What the kernel does for a hafw-roled that hangs or dies: it kills. Shell."""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import struct
import time

from hafw.errors import KernelError

_libc = ctypes.CDLL(None, use_errno=True)


class Watchdog:
    """SIGKILL for this process unless it is fed: the one signal that ends a stopped process too
    (timer_create(2)). Raises KernelError."""

    def __init__(self) -> None:
        self._timer = ctypes.c_void_p()
        # struct sigevent: a value, the signal, SIGEV_SIGNAL.
        event = struct.pack("@Pii", 0, signal.SIGKILL, 0).ljust(64, b"\0")
        if _libc.timer_create(time.CLOCK_MONOTONIC, event, ctypes.byref(self._timer)):
            raise KernelError(ctypes.get_errno(), "a timer", "hafw-roled")

    def feed(self, for_s: int) -> None:
        """0: for ever."""
        _libc.timer_settime(self._timer, 0, struct.pack("@4l", 0, 0, for_s, 0), None)


class Tether:
    """SIGKILL for a process group when this is cut, or this process ends in any way.

    It is a pipe: when one end closes, the owner of the other gets a signal (fcntl(2), F_SETSIG).
    The kernel holds on to the group itself, so a number that is used again harms nobody.
    """

    def __init__(self) -> None:
        self._ends = os.pipe()

    def tie(self) -> None:
        """In the group's leader, between fork and exec, and while it is root."""
        for end in self._ends:
            fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

    def cut(self) -> None:
        for end in self._ends:
            os.close(end)
