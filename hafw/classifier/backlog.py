"""The bounded FIFO of first packets that wait for one classifier, with their timeouts. Pure.

Every packet is handed back exactly once: refused by `add`, or returned by `overdue` or `answered`.
The worker gets one packet at a time, the oldest. A late answer is never applied to another packet.
"""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

P = TypeVar("P")


class PacketBacklog(Generic[P]):
    """A bounded FIFO of packets that wait for a classifier's verdict, each with a timeout."""

    def __init__(self, packets_max: int, timeout_s: float) -> None:
        self.packets_max = packets_max
        self.timeout_s = timeout_s
        self.asked_at: float | None = None
        """When the worker was given the packet that it has not yet answered."""
        self._waiting: deque[tuple[float, P]] = deque()
        self._first_is_asked = False

    def add(self, packet: P, *, now: float) -> bool:
        """Append a packet and return True, or return False if the queue is full."""
        if len(self._waiting) >= self.packets_max:
            return False
        self._waiting.append((now, packet))
        return True

    def deadline(self) -> float | None:
        """Return when the oldest packet times out, or None if none waits.

        A packet not yet sent to the worker expires after half its time. Under overload the worker
        would otherwise get only packets that expire before it can answer.
        """
        if not self._waiting:
            return None
        return self._waiting[0][0] + self.timeout_s / (1 if self._first_is_asked else 2)

    def overdue(self, *, now: float) -> list[P]:
        """Remove and return the packets whose time has run out."""
        late = []
        while (deadline := self.deadline()) is not None and deadline <= now:
            late.append(self._waiting.popleft()[1])
            self._first_is_asked = False
        return late

    def ask(self, *, now: float) -> P | None:
        """Return the next packet to send to the worker, or None if it is busy or none waits."""
        if self.asked_at is not None or not self._waiting:
            return None
        self.asked_at = now
        self._first_is_asked = True
        return self._waiting[0][1]

    def answered(self) -> P | None:
        """Remove and return the packet that the worker has answered, or None if it already timed
        out.
        """
        packet = self._waiting.popleft()[1] if self._first_is_asked else None
        self.ask_anew()
        return packet

    def ask_anew(self) -> None:
        """Forget the outstanding request, so that the next worker gets the oldest packet again."""
        self.asked_at = None
        self._first_is_asked = False
