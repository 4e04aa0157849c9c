"""Detect replayed datagrams by their sequence numbers. Pure.

Heartbeats, Raft messages and replication's control messages are checked here. Replicated changes
need no window, because `sync.peers.incoming_stream` delivers each number once, in order.
"""

from __future__ import annotations

SIZE = 4096


class ReplayWindow:
    """An anti-replay window over the last `size` sequence numbers (RFC 4303 section 3.4.3).

    Bit i of the bitmap stands for ``highest - i``. Numbers older than the window count as seen.
    """

    __slots__ = ("_bitmap", "_mask", "highest", "size")

    def __init__(self, size: int = SIZE, *, highest: int = 0) -> None:
        assert size >= 1, size
        self.size = size
        self.highest = highest
        self._mask = (1 << size) - 1
        self._bitmap = self._mask  # Everything up to the start counts as seen.

    def seen(self, seq: int) -> bool:
        """Return True if `seq` was received before, or is older than the window."""
        age = self.highest - seq
        return age >= 0 and (age >= self.size or bool(self._bitmap >> age & 1))

    def accept(self, seq: int) -> bool:
        """Record `seq`, or return False for a replay. Call this only after authentication."""
        ahead = seq - self.highest
        if ahead > 0:
            self._bitmap = (self._bitmap << ahead | 1) & self._mask if ahead < self.size else 1
            self.highest = seq
            return True
        if self.seen(seq):
            return False
        self._bitmap |= 1 << -ahead
        return True
