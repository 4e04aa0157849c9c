"""Limit the ARP frames that all of a gateway's hafw processes send together (ADR 0032). Shell.

A switch with dynamic ARP inspection disables a port that sends more than 15 ARP frames in a
second, on all its VLANs together. hafw cannot tell which interfaces share a port, so the budget is
the gateway's.

The processes share the times of the latest frames in a mapped file. It has no lock, because a
stopped process must not hold up the lease loop. Two processes that take from the budget in the
same microsecond may therefore be counted as one.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum

from hafw.base.frames import is_arp
from hafw.base.paths import NodePaths

WINDOW_NS = 1_050_000_000
"""A second, and some time for a frame to leave."""
_FILE = "arp-budget"
_TIME_BYTES = 8


class Share(IntEnum):
    """The number of frames in the window, from all senders, up to which a sender may add its own.

    A busy sender thus holds back those with a smaller share.
    """

    ROUTINE = 4
    """For what is repeated at rest, and can wait."""
    INQUIRY = 6
    """For the self-test, and for a command that waits for the answer."""
    URGENT = 8
    """For what the hosts' traffic depends on."""
    TAKEOVER = 10
    """For the first few frames of a takeover. No sender may keep using this share."""


TakeFrames = Callable[[Share, int], bool]
"""`ArpBudget.take`, as a pure core gets it."""


def unlimited(_share: Share, _count: int) -> bool:
    """Allow any frames. This is the `TakeFrames` of a core that sends nothing."""
    return True


class ArpBudget:
    """A gateway's budget. Create it before dropping root.

    Without a node, or without its run directory, the budget covers only this object's frames.
    """

    def __init__(self, node: str = "", clock: Callable[[], int] = time.monotonic_ns) -> None:
        self._clock = clock
        size = max(Share) * _TIME_BYTES
        self._times = memoryview(bytearray(size)).cast("q")
        if node:
            with suppress(OSError):
                self._times = memoryview(_map_file(node, size)).cast("q")

    def take(self, share: Share, count: int = 1) -> bool:
        """Return True, and count the frames, if all of them may be sent now."""
        now_ns = self._clock()
        free = [place for place, at in enumerate(self._times) if not _is_recent(at, now_ns)]
        if count and len(self._times) - len(free) + count > share:
            return False
        for place in free[:count]:
            self._times[place] = now_ns
        return True

    def admits(self, frame: bytes, share: Share) -> bool:
        """Return True if a frame may be sent now. Only ARP is counted."""
        return not is_arp(frame) or self.take(share)

    def wait(self, share: Share) -> None:
        """Sleep until one frame may be sent, and count it. This is for commands."""
        while not self.take(share):
            time.sleep(self.delay_ns(share) / 1e9)

    def delay_ns(self, share: Share) -> int:
        """Return how long it is until one more frame fits, unless another sender is faster."""
        now_ns = self._clock()
        recent = sorted(sent_ns for sent_ns in self._times if _is_recent(sent_ns, now_ns))
        return recent[-share] + WINDOW_NS - now_ns if len(recent) >= share else 0


def _is_recent(at_ns: int, now_ns: int) -> bool:
    """Return True for a time in the window. A time far ahead is damage, and blocks nothing."""
    return at_ns > 0 and abs(now_ns - at_ns) < WINDOW_NS


def _map_file(node: str, size: int) -> mmap.mmap:
    """Map a node's file, which is created if necessary. Raises OSError."""
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
    descriptor = os.open(NodePaths(node).run / _FILE, flags, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, size)  # A full disk would otherwise cause SIGBUS.
        return mmap.mmap(descriptor, size)
    finally:
        os.close(descriptor)
