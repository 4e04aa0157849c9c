"""Have the kernel kill hafw-roled if it hangs, and its commands if it dies. Shell."""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import struct
import time

from hafw.base.errors import KernelError

_libc = ctypes.CDLL(None, use_errno=True)
_PR_SET_CHILD_SUBREAPER = 36


def adopt_orphans() -> None:
    """Make the caller the parent of its orphaned descendants, also after an exec (prctl(2))."""
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


class Watchdog:
    """A kernel timer that sends this process SIGKILL unless it is fed (timer_create(2)).

    SIGKILL is the one signal that also ends a stopped process. Raises KernelError.
    """

    def __init__(self) -> None:
        self._timer = ctypes.c_void_p()
        # struct sigevent: a value, the signal, SIGEV_SIGNAL.
        event = struct.pack("@Pii", 0, signal.SIGKILL, 0).ljust(64, b"\0")
        if _libc.timer_create(time.CLOCK_MONOTONIC, event, ctypes.byref(self._timer)):
            raise KernelError(ctypes.get_errno(), "a timer", "hafw-roled")

    def feed(self, for_s: int) -> None:
        """Set the timer to kill the process in `for_s` seconds; 0 disarms it."""
        _libc.timer_settime(self._timer, 0, struct.pack("@4l", 0, 0, for_s, 0), None)


class Tether:
    """A link that makes the kernel kill a process group when it is cut, or when this process ends.

    It is a pipe: when one end closes, the owner of the other gets a signal (fcntl(2), F_SETSIG).
    The kernel refers to the group itself, so a reused pid harms nobody.
    """

    def __init__(self) -> None:
        self._ends = os.pipe()

    def tie(self) -> None:
        """Tie the caller's process group. Call it in the group's leader, as root, before the
        exec.
        """
        for end in self._ends:
            fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

    def cut(self) -> None:
        """Close the pipe, which kills the tied process group."""
        for end in self._ends:
            os.close(end)
