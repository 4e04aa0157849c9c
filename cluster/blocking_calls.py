"""Run system calls that may block in a thread beside the lease loop. Shell.

Any change to a device holds the kernel's global RTNL lock, and a driver that resets its card holds
it for seconds. Reading a device's BPF programs, listing devices, and joining or leaving a
multicast group all wait for that lock. A submitted call must release the GIL while it waits, as
ctypes does.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

_Result = TypeVar("_Result")


class BlockingCallExecutor:
    """An executor that runs blocking calls in order, in one thread beside the lease loop.

    Before `start`, when no lease is held yet, calls run synchronously. A finished call does not
    wake the loop, so callers poll the future.
    """

    def __init__(self) -> None:
        self._thread: ThreadPoolExecutor | None = None

    def start(self, first: Callable[[], object]) -> None:
        """Start the worker thread and run `first` in it."""
        self._thread = ThreadPoolExecutor(1)
        self._thread.submit(first)

    def submit(self, work: Callable[..., _Result], *arguments: object) -> Future[_Result]:
        """Queue a call for the worker thread, or run it now if the thread has not started."""
        if self._thread is not None:
            return self._thread.submit(work, *arguments)
        done: Future[_Result] = Future()
        done.set_result(work(*arguments))
        return done
