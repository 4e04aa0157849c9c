"""Runs a conntrack dump in a background thread.

The kernel walks the whole table inside system calls. A filtered dump of a large table can block
for hundreds of milliseconds, which must not delay the beacon. The thread avoids the lease loop's
CPU. It passes chunks through a bounded queue and wakes the main loop, and shares nothing else.
"""

from __future__ import annotations

import contextlib
import errno
import os
import queue
import threading
from collections.abc import Iterator
from pathlib import Path

from hafw.base.errors import KernelError
from hafw.base.flow import Expectation, FlowEntry
from sync.conntrack.requests import build_dump
from sync.conntrack.sockets import Gather, RequestSocket

CHUNKS_AHEAD_MAX = 8
"""The number of chunks read ahead of the main loop. A chunk has about a hundred entries, or
several thousand if it is read natively.
"""


_BUCKETS = Path("/proc/sys/net/netfilter/nf_conntrack_buckets")
Chunk = list[FlowEntry] | bytes


class Waker:
    """An eventfd by which other threads wake the main loop."""

    def __init__(self) -> None:
        self._fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def fileno(self) -> int:
        """Return the eventfd that the main loop polls."""
        return self._fd

    def wake(self) -> None:
        """Wake the main loop from another thread."""
        with contextlib.suppress(BlockingIOError):
            os.eventfd_write(self._fd, 1)

    def clear(self) -> None:
        """Reset the eventfd after a wake-up."""
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self._fd)

    def close(self) -> None:
        """Close the eventfd by which other threads wake the main loop."""
        os.close(self._fd)


def buckets() -> int:
    """Return the size of the conntrack hash table, or 0 if it cannot be read.

    A dump resumes at a bucket number (`ctnetlink_dump_table`), and flows keep their order when the
    table is resized (`scale_hash`). So a dump skips flows if the table shrinks meanwhile.
    """
    try:
        return int(_BUCKETS.read_text(encoding="ascii"))
    except (OSError, ValueError):
        return 0


def dump_assured_first(mark: int, mask: int, gather: Gather | None = None) -> Iterator[bytes]:
    """Yield a dump by mark in which established connections and streams precede the other flows.

    It misses a flow that becomes assured meanwhile. A holder publishes such a flow by its event.
    """
    with RequestSocket() as requests:
        for assured in (True, False):
            request = build_dump(seq=1, mark=mark, mask=mask, assured=assured)
            yield from requests.dump_by(request, gather)


class Dumper:
    """A background dump of the conntrack entries whose ``mark & mask`` equals `mark`.

    Call `take` whenever the waker fires.
    """

    def __init__(
        self,
        mark: int,
        mask: int,
        waker: Waker,
        *,
        avoid_cpu: int | None,
        gather: Gather | None = None,
        instead: Iterator[bytes] | None = None,
    ) -> None:
        """With `gather`, the chunks are large pieces of unparsed netlink data. `instead` is
        another dump, not yet started, to run in place of the dump by mark.
        """
        self._instead = instead
        self._mark = mark
        self._mask = mask
        self._gather = gather
        self._waker = waker
        self._avoid_cpu = avoid_cpu
        self._queue: queue.Queue[Chunk | KernelError | None] = queue.Queue(CHUNKS_AHEAD_MAX)
        self._cancelled = threading.Event()
        self.done = False
        self.error: KernelError | None = None
        self.expectations: list[Expectation] = []
        """All expectations of the kernel, read after the last entry. Valid once `done` without
        error.
        """
        self._thread = threading.Thread(target=self._run, name="dump", daemon=True)
        self._thread.start()

    def take(self) -> list[FlowEntry] | None:
        """Return the next chunk of parsed entries, or None; then check `done` and `error`."""
        chunk = self.take_any()
        assert not isinstance(chunk, bytes), "these are raw"
        return chunk

    def take_any(self) -> Chunk | None:
        """Return the next chunk, parsed or raw, or None; then check `done` and `error`."""
        if self.done:
            return None
        try:
            chunk = self._queue.get_nowait()
        except queue.Empty:
            return None
        if isinstance(chunk, list | bytes):
            return chunk
        self.done = True
        self.error = chunk
        return None

    @property
    def ready(self) -> bool:
        """Whether a chunk or the end of the dump is waiting to be taken."""
        return not self.done and not self._queue.empty()

    def shows_nothing(self, wait_s: float) -> bool:
        """Return True if the dump ends within `wait_s` without any entry. The dump is then
        cancelled.
        """
        try:
            return self._queue.get(timeout=wait_s) is None
        except queue.Empty:
            return False
        finally:
            self.cancel()

    def cancel(self) -> None:
        """Abandon the dump. Its thread ends by itself."""
        self.done = True
        self._cancelled.set()

    def _run(self) -> None:
        """Read the dump into the queue, followed by None or an error. Runs in the thread."""
        try:
            self._avoid_lease_cpu()
            size = buckets()
            with RequestSocket() as requests:
                chunks: Iterator[Chunk] = self._instead or (
                    requests.dump_raw(self._mark, self._mask, self._gather)
                    if self._gather
                    else requests.dump(self._mark, self._mask)
                )
                for chunk in chunks:
                    if not self._put(chunk):
                        return
                self.expectations = requests.dump_expectations()
            if buckets() < size:
                what = "the conntrack table"
                raise KernelError(errno.EAGAIN, "a dump", what, "its hash table has shrunk")
            self._put(None)
        except KernelError as error:
            self._put(error)
        except Exception as error:  # noqa: BLE001 - whoever waits for this dump must hear its end
            code = error.errno if isinstance(error, OSError) else None
            self._put(KernelError(code or errno.EIO, "a dump", "the conntrack table", repr(error)))

    def _put(self, chunk: Chunk | KernelError | None) -> bool:
        """Queue a chunk, waiting for room, and wake the main loop. Return False if cancelled."""
        while not self._cancelled.is_set():
            try:
                self._queue.put(chunk, timeout=0.2)
            except queue.Full:
                continue
            self._waker.wake()
            return True
        return False

    def _avoid_lease_cpu(self) -> None:
        """Remove the lease loop's CPU from this thread's affinity."""
        cpus = os.sched_getaffinity(0) - {self._avoid_cpu}
        if cpus:
            with contextlib.suppress(OSError):
                os.sched_setaffinity(0, cpus)
