"""What hafwd put right again because somebody had changed it: said for a minute, logged once a
minute, counted. Pure.

A program that sets a value back each second would else fill the log, and an alarm that names the
last time alone would hide it.
"""

from __future__ import annotations

import time

import msgspec

from hafw.conditions import Condition, hafwd
from hafw.node.runtime.component import (
    Component,
)

SAID_S = 60.0


class _Repair(msgspec.Struct):
    text: str
    last: float
    logged: float
    times: int = 1


class Mended(Component):
    """The record of what hafwd has recently repaired because somebody had changed it."""

    def __init__(self) -> None:
        self._kinds: dict[str, _Repair] = {}

    def add(self, kind: str, text: str, *, now: float) -> int:
        """How often it was since a minute without it, if that is to be logged now; else 0."""
        known = self._kinds.get(kind)
        if known is None or now - known.last >= SAID_S:
            self._kinds[kind] = _Repair(text, now, now)
            return 1
        known.text, known.last, known.times = text, now, known.times + 1
        if now - known.logged < SAID_S:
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
                text=at.text, age_s=now - at.last, count=at.times if at.times > 1 else 0
            )
            for at in self._kinds.values()
            if now - at.last < SAID_S
        ]
