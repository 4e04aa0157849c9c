"""Tracks the peers' acknowledgements, the flows at risk, and replication delays. Pure.

Each beacon of a peer reports up to which datagram the peer has applied, and how long ago. A flow
is *at risk* from its first publication until the peer has applied it: if this node died now, that
peer would not have the flow.

The delay from sealing a datagram until a peer has applied it is measured with this node's clock
alone. The time that the peer waited for its beacon is subtracted. The beacon's transit time is
included, so the result is an upper bound.

`ReceiveDelays` measures the other direction, from a peer's sealing until this node has applied.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Protocol


class ReceiveDelays:
    """Measures the time from a peer's sending until its deltas are in this node's kernel.

    This works only if both nodes share a clock, as in a lab on one kernel.
    """

    def __init__(self) -> None:
        self._windows: dict[int, DelayWindow] = defaultdict(DelayWindow)
        self._waiting: list[tuple[int, int, int]] = []

    def arrived(self, sender_id: int, sent_ns: int, applied_ns: int = 0) -> None:
        """Record a delivered datagram's send time. It is ignored if `sent_ns` is 0."""
        if sent_ns:
            self._waiting.append((sender_id, sent_ns, applied_ns))

    def applied(self, now_ns: int, *, now: float) -> None:
        """Record the delays of all delivered datagrams, which were in the kernel by `now_ns`."""
        for sender_id, sent_ns, applied_ns in self._waiting:
            self._windows[sender_id].add(((applied_ns or now_ns) - sent_ns) / 1e6, now)
        self._waiting.clear()

    def percentiles(self, sender_id: int, now: float) -> tuple[float | None, float | None]:
        """Return the median and p99 delay of a sender in milliseconds, or None without samples."""
        window = self._windows.get(sender_id)
        return (None, None) if window is None else window.percentiles(now)


DELAY_SAMPLES = 4096
DELAY_WINDOW_S = 60.0


class DelayWindow:
    """A sliding window of the last minute's delay samples, in milliseconds."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=DELAY_SAMPLES)

    def add(self, delay_ms: float, now: float) -> None:
        """Record one measured replication delay."""
        self._samples.append((now, delay_ms))

    def percentiles(self, now: float) -> tuple[float | None, float | None]:
        """Return the median and p99 of the samples in the window, or None for both if it is
        empty.
        """
        values = sorted(
            ms for sampled_at, ms in self._samples if now - sampled_at <= DELAY_WINDOW_S
        )
        if not values:
            return None, None
        return values[len(values) // 2], values[min(len(values) - 1, len(values) * 99 // 100)]


class SentTimes(Protocol):
    """The send time and published-flow count of each datagram that is still in the ring."""

    @property
    def high_water(self) -> int:
        """The sequence number of the newest datagram that was sent."""

    def sent(self, seq: int) -> tuple[int, float] | None:
        """Return the flows published up to datagram `seq` and its send time; None if not in the
        ring.
        """


class SentTimesRing:
    """The Python implementation of `SentTimes`: a ring of send times, indexed like `SendRing`."""

    def __init__(self, datagrams: int) -> None:
        self._size = datagrams
        self._slots: list[tuple[int, float]] = []
        self.high_water = 0

    def note(self, seq: int, published: int, *, now: float) -> None:
        """Record the next datagram's send time and the number of flows published so far."""
        assert seq == self.high_water + 1, (seq, self.high_water)
        if len(self._slots) < self._size:
            self._slots.append((published, now))
        else:
            self._slots[(seq - 1) % self._size] = (published, now)
        self.high_water = seq

    def sent(self, seq: int) -> tuple[int, float] | None:
        """Return the flows published up to datagram `seq` and its send time; None if not in the
        ring.
        """
        if not max(1, self.high_water - len(self._slots) + 1) <= seq <= self.high_water:
            return None
        return self._slots[(seq - 1) % self._size]


class AckTracker:
    """Tracks how much of this node's session each peer has acknowledged, and with what delay.

    Memory is bounded: for datagrams that have left the ring, only a count is kept.
    """

    def __init__(self, datagrams: int, published: int, times: SentTimes | None = None) -> None:
        """`published` is the number of flows published before this session, which snapshots cover.
        `times` has the last `datagrams` send times; without it, the caller must call `sent`.
        """
        self._size = datagrams
        self._before = published
        self._book = SentTimesRing(datagrams)
        self._times = self._book if times is None else times
        self._acked: dict[int, int] = {}
        self.delays: dict[int, DelayWindow] = {}

    @property
    def published(self) -> int:
        """The number of flows published up to the last datagram."""
        last = self._times.sent(self._times.high_water)
        return self._before if last is None else last[0]

    def sent(self, seq: int, published: int, *, now: float) -> None:
        """Record that datagram `seq` was sent, with the number of flows published so far."""
        assert self._times is self._book, "the sender keeps the times itself"
        self._book.note(seq, published, now=now)

    def on_ack(self, peer_id: int, seq: int, age_s: float, *, now: float) -> None:
        """Record that a peer applied everything up to `seq`, `age_s` seconds ago."""
        if seq > self._times.high_water or seq <= self._acked.get(peer_id, -1):
            return
        self._acked[peer_id] = seq
        times = self._times.sent(seq)
        if times is not None:
            window = self.delays.setdefault(peer_id, DelayWindow())
            window.add(max(now - age_s - times[1], 0.0) * 1e3, now)

    def acked(self, peer_id: int) -> int | None:
        """Return the newest seq that the peer has acknowledged in this session, or None."""
        return self._acked.get(peer_id)

    def at_risk(self, peer_id: int) -> int:
        """Return the number of flows first published in this session that the peer has not
        confirmed.

        This is a lower bound if the peer's last acknowledged datagram has left the ring.
        """
        acked = self._acked.get(peer_id, 0)
        high = self._times.high_water
        if acked >= high:
            return 0
        if acked == 0 and high <= self._size:
            return self.published - self._before
        oldest = self._times.sent(max(acked, high - min(self._size, high) + 1))
        assert oldest is not None
        return self.published - oldest[0]
