"""The sender's retransmission buffer, and its policy for answering NACKs. Pure.

Every receiver that misses a datagram sends a NACK. With more than two nodes they usually miss the
same datagram, which was lost before the switch copied it. So a retransmission goes to all peers,
and is not repeated within `REPAIR_HOLD_S`; a receiver that still misses it asks again. A long gap
concerns one node only (it was paused, or its link was cut), so only that node gets the
retransmissions.

Retransmissions are rate-limited, so that they do not fill a congested link. The rate is halved if
most of them are requested a second time, and doubled otherwise, between `REPAIRS_PER_S_MIN` and
`REPAIRS_PER_S_MAX`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Protocol

import msgspec

REPAIR_DATAGRAMS_MAX = 256
"""Datagrams re-sent for one NACK; the receiver asks again for the rest."""
REPAIR_HOLD_S = 0.0015
"""How long a retransmission suppresses another. Less than the 2 ms between a receiver's NACKs."""
SHARED_GAP_MAX = 64
"""A NACK for more datagrams than this is answered to its sender alone."""
REPAIR_MEMORY_S = 0.5
"""A datagram that is requested again within this time counts as a lost retransmission."""
REPAIRS_PER_S_MAX = 20_000
REPAIRS_PER_S_MIN = 200
REPAIRS_BURST = 1024
"""The burst at the highest rate. It shrinks with the rate, down to `REPAIRS_BURST_MIN`."""
REPAIRS_BURST_MIN = 16
RATE_STEP_S = 0.02
"""The shortest interval between rate changes, which is longer than a round trip."""


class DatagramRing(Protocol):
    """The interface of a ring that keeps a session's last datagrams for retransmission."""

    @property
    def low_water(self) -> int:
        """The lower bound of the sequence numbers that can still be retransmitted."""

    @property
    def high_water(self) -> int:
        """The sequence number of the newest datagram that was sent."""

    def get(self, seq: int) -> bytes | None:
        """Return the sent datagram with this sequence number, if it is still kept."""

    def release(self, until: int) -> None:
        """Free the datagrams up to `until`, which all peers have acknowledged."""


class Retransmission(msgspec.Struct, frozen=True):
    """The datagrams to retransmit: to all peers if `to_all`, else to the requester over one
    link.
    """

    seqs: list[int]
    to_all: bool


class Retransmitter:
    """Chooses the datagrams to retransmit for each NACK, with duplicate suppression and a rate
    limit.
    """

    def __init__(
        self, ring: DatagramRing, *, peers: int, counters: Counter[str] | None = None
    ) -> None:
        self._ring = ring
        self._peers = peers
        self._sent: dict[int, tuple[float, int]] = {}
        """For each seq, when it was last retransmitted and to whom (0 for all). Oldest first."""
        self._rate = float(REPAIRS_PER_S_MAX)
        self._rate_at = 0.0
        self._tokens = float(REPAIRS_BURST)
        self._filled_at = 0.0
        self.counters: Counter[str] = Counter() if counters is None else counters

    def answer(
        self, peer_id: int, ranges: Iterable[tuple[int, int]], *, now: float
    ) -> Retransmission:
        """Return the datagrams to retransmit for a peer's NACK.

        Datagrams that have left the ring are only counted. The beacon's low-water mark tells the
        receiver that they are lost.
        """
        self._refill(now)
        self.counters["nacks_received"] += 1
        low = self._ring.low_water
        high = self._ring.high_water
        wanted: list[int] = []
        asked = 0
        for first, last in ranges:
            start = max(first, 1)
            end = min(last, high)
            if start < low and start <= end:
                self.counters["repairs_beyond_ring"] += min(end, low - 1) - start + 1
                start = low
            asked += max(end - start + 1, 0)
            for seq in range(start, end + 1):
                if len(wanted) >= REPAIR_DATAGRAMS_MAX:
                    break
                if self._is_suppressed(seq, peer_id, now):
                    self.counters["repairs_suppressed"] += 1
                else:
                    wanted.append(seq)
        if len(wanted) > self._tokens:
            self.counters["repairs_rate_limited"] += 1
            del wanted[int(self._tokens) :]
        to_all = self._peers > 1 and asked <= SHARED_GAP_MAX
        again = 0
        for seq in wanted:
            again += self._sent.pop(seq, (0.0, -1))[1] in (0, peer_id)
            self._sent[seq] = (now, 0 if to_all else peer_id)
        self._adapt(again, len(wanted), now)
        self._tokens -= len(wanted)
        self.counters["repairs_sent"] += len(wanted)
        return Retransmission(wanted, to_all)

    def _is_suppressed(self, seq: int, peer_id: int, now: float) -> bool:
        """Return True if this datagram was just retransmitted to this peer, so it is
        suppressed.
        """
        sent_at, whom = self._sent.get(seq, (-1.0, 0))
        return whom in (0, peer_id) and sent_at >= 0 and now - sent_at < REPAIR_HOLD_S

    def _adapt(self, again: int, sent: int, now: float) -> None:
        """Halve the retransmission rate if most datagrams were repeats, else double it."""
        if not sent or now - self._rate_at < RATE_STEP_S:
            return
        rate = self._rate / 2 if 2 * again > sent else self._rate * 2
        self._rate = min(max(rate, REPAIRS_PER_S_MIN), REPAIRS_PER_S_MAX)
        self._rate_at = now

    def _refill(self, now: float) -> None:
        """Refill the token bucket, and forget old retransmissions."""
        burst = max(REPAIRS_BURST * self._rate / REPAIRS_PER_S_MAX, REPAIRS_BURST_MIN)
        earned = max(now - self._filled_at, 0.0) * self._rate
        self._tokens = min(self._tokens + earned, burst)
        self._filled_at = now
        while self._sent:
            oldest = next(iter(self._sent))
            if now - self._sent[oldest][0] < REPAIR_MEMORY_S:
                break
            del self._sent[oldest]
