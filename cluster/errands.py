"""What may wait in the kernel, done in order by a thread beside the lease loop. Shell.

Whoever changes a device holds one lock of the whole kernel (RTNL), a driver that resets its card
for seconds. To read a device's programs, to list devices, and to join or leave a multicast group
wait for that lock. An errand must let go of Python's lock meanwhile, as ctypes does.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

_Result = TypeVar("_Result")


class Errands:
    """Until `start` each is done at once: no lease is held yet. Nobody is woken for a result."""

    def __init__(self) -> None:
        self._thread: ThreadPoolExecutor | None = None

    def start(self, first: Callable[[], object]) -> None:
        self._thread = ThreadPoolExecutor(1)
        self._thread.submit(first)

    def send(self, work: Callable[..., _Result], *arguments: object) -> Future[_Result]:
        if self._thread is not None:
            return self._thread.submit(work, *arguments)
        done: Future[_Result] = Future()
        done.set_result(work(*arguments))
        return done
