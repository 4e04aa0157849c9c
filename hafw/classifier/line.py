"""The first packets that wait for one classifier: who is next, and who has waited too long. Pure.

Each packet that comes is given back exactly once: by `add`, `overdue` or `answered`. The worker
has one at a time, the oldest. An answer that comes after its packet was given up counts for no
other packet.
"""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

P = TypeVar("P")


class Line(Generic[P]):
    def __init__(self, packets_max: int, timeout_s: float) -> None:
        self.packets_max, self.timeout_s = packets_max, timeout_s
        self.asked_at: float | None = None
        """Since when the worker owes an answer."""
        self._waiting: deque[tuple[float, P]] = deque()
        self._first_is_asked = False

    def add(self, packet: P, *, now: float) -> bool:
        """False: there is no room."""
        if len(self._waiting) >= self.packets_max:
            return False
        self._waiting.append((now, packet))
        return True

    def deadline(self) -> float | None:
        """Half of a packet's time is kept for the worker. Else, under overload, it would be given
        only packets whose time ends before it can answer."""
        if not self._waiting:
            return None
        return self._waiting[0][0] + self.timeout_s / (1 if self._first_is_asked else 2)

    def overdue(self, *, now: float) -> list[P]:
        late = []
        while (deadline := self.deadline()) is not None and deadline <= now:
            late.append(self._waiting.popleft()[1])
            self._first_is_asked = False
        return late

    def ask(self, *, now: float) -> P | None:
        """What to give to the worker now."""
        if self.asked_at is not None or not self._waiting:
            return None
        self.asked_at, self._first_is_asked = now, True
        return self._waiting[0][1]

    def answered(self) -> P | None:
        """The packet that the worker had; None if it was given up."""
        packet = self._waiting.popleft()[1] if self._first_is_asked else None
        self.ask_anew()
        return packet

    def ask_anew(self) -> None:
        """Another worker takes over."""
        self.asked_at, self._first_is_asked = None, False
