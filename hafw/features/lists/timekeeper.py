"""Keep this gateway's cluster time equal to that of the others (ADR 0041). Shell."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from hafw.base.conditions import Condition, hafwd
from hafw.features.lists.live_lists import LiveLists
from hafw.kernel import clock as kernel
from hafw.lists.cluster_time import (
    ClockReading,
    Correction,
    meet,
    synchronize,
)

SAVE_MS, SAVE_IDLE_MS = 60_000, 3_600_000
"""How often the time is stored while entries have a timeout, and otherwise."""
DIFFERENCE_MS_MAX = 5000
"""System clocks that differ by more than this are reported."""


class DatedDecisions(Protocol):
    """The holder of decisions that are ranked by the cluster time."""

    async def note_meeting(self) -> None:
        """Record that this gateway has compared its time with another one's."""

    async def postpone(self, seconds: int, /) -> None:
        """Move a decision that this gateway has made alone forward, as its clock has moved."""


class Timekeeper:
    """The owner of a gateway's `ClusterClock`, which corrects lists and decisions with it."""

    def __init__(self, lists: LiveLists, gateway: DatedDecisions) -> None:
        self._lists = lists
        self._gateway = gateway
        self._clock = lists.clock
        self._clock.save()  # The policy's worker reads it.
        self._saved_ms = kernel.boot_ms()
        self._lock = asyncio.Lock()
        self._ahead_ms: dict[str, int] = {}
        """How far each gateway's system clock was at least ahead of this one's, or behind."""

    def read(self) -> ClockReading:
        """Return the reading to send with a message."""
        return self._clock.read()

    async def meet(self, other: ClockReading) -> None:
        """Compare clocks with the sender of a message, before its content is used."""
        received_ms = kernel.boot_ms()
        await self._correct(lambda own: meet(own, other.later(kernel.boot_ms() - received_ms)))
        await self._gateway.note_meeting()

    async def on_answer(self, name: str, other: ClockReading | None, waited_ms: int) -> None:
        """Compare clocks with a gateway that has answered."""
        self._ahead_ms.pop(name, None)
        if other is None:
            return
        ahead_ms = other.system_ms - kernel.system_ms()
        self._ahead_ms[name] = ahead_ms if ahead_ms > 0 else min(0, ahead_ms + waited_ms)
        await self.meet(other)

    async def maintain(self) -> None:
        """Count a gap once the system clock is synchronized, and store the time when it is due."""
        if kernel.is_synchronized():
            await self._correct(synchronize)
        interval_ms = SAVE_MS if self._lists.has_timeouts else SAVE_IDLE_MS
        if kernel.boot_ms() - self._saved_ms >= interval_ms:
            async with self._lock:
                await self._save()

    def conditions(self, answering: list[str]) -> list[Condition]:
        """Return a warning for each of these gateways whose system clock differs."""
        return [
            hafwd.CLOCKS_DIFFER(peer=name, offset_s=round(abs(ahead_ms) / 1000), fast=ahead_ms > 0)
            for name, ahead_ms in sorted(self._ahead_ms.items())
            if name in answering and abs(ahead_ms) > DIFFERENCE_MS_MAX
        ]

    async def _correct(self, decide: Callable[[ClockReading], Correction]) -> None:
        """Carry out the correction that `decide` returns for the current reading."""
        async with self._lock:
            boot_ms = kernel.boot_ms()
            own = self._clock.read()
            reading, shift = decide(own)
            if reading == own:
                return
            if reading.now_ms == own.now_ms:
                self._clock.set(reading, boot_ms)
            else:
                await self._lists.set_clock(reading, boot_ms, shift)
            if shift:
                await self._gateway.postpone(shift.by_ms // 1000)
            await self._save()

    async def _save(self) -> None:
        """Store the time."""
        self._saved_ms = kernel.boot_ms()
        await asyncio.to_thread(self._clock.save)
