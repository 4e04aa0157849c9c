"""Report what hafwd has repaired after somebody changed it: for a minute, with a count.

A repair is logged at most once a minute. Otherwise a program that changes a value back every
second would fill the log, and an alarm that named only the last time would hide the repetition.
"""

from __future__ import annotations

import time

import msgspec

from hafw.base.conditions import Condition, hafwd
from hafw.runtime.component import (
    Component,
)

REPORTED_S = 60.0


class Adjustment(str):
    """The text of a difference that follows from an ordinary change, and is thus no repair."""

    __slots__ = ()


class _Repair(msgspec.Struct):
    """The latest repair of one kind: its text, when it was made and logged, and how often it
    recurred.
    """

    text: str
    last: float
    logged: float
    times: int = 1


class RepairLog(Component):
    """The record of what hafwd has recently repaired because somebody had changed it."""

    def __init__(self) -> None:
        self._kinds: dict[str, _Repair] = {}

    def add(self, kind: str, text: str, *, now: float) -> int:
        """Record a repair; return how often it has recurred if it should be logged now, else 0.

        The count starts again after a minute without a repair of this kind.
        """
        known = self._kinds.get(kind)
        if known is None or now - known.last >= REPORTED_S:
            self._kinds[kind] = _Repair(text, now, now)
            return 1
        known.text = text
        known.last = now
        known.times += 1
        if now - known.logged < REPORTED_S:
            return 0
        known.logged = now
        return known.times

    def conditions(self) -> list[Condition]:
        """Return a warning for each kind of repair of the last minute."""
        return self.conditions_at(time.monotonic())

    def conditions_at(self, now: float) -> list[Condition]:
        """Return a warning for each kind of repair in the minute before `now`."""
        return [
            hafwd.REPAIRED(
                text=repair.text,
                age_s=now - repair.last,
                count=repair.times if repair.times > 1 else 0,
            )
            for repair in self._kinds.values()
            if now - repair.last < REPORTED_S
        ]
