"""Rate-limit repeated log lines with a token bucket for each kind of line. Pure.

A flapping link makes every daemon log each change, possibly for weeks. So a kind of line may be
written `BURST` times at once, and once more for every `AGAIN_S` that passes. The next line that is
written says how many were suppressed. A kind is an event together with its subject, so that one
crashing child does not hide another.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass

BURST = 10
AGAIN_S = 60.0
KINDS_MAX = 512
"""The most kinds that are tracked. Beyond that, the least recently seen one is forgotten."""
WHOM = ("child", "device", "group", "level", "link", "node", "path", "peer", "reason", "segment")


@dataclass(slots=True)
class _Kind:
    """The token bucket of one kind of log line, and its count of suppressed lines."""

    left: float
    at: float
    left_out: int = 0


class Repeats:
    """A rate limiter for one process's log lines, by event and subject."""

    def __init__(self) -> None:
        self._kinds: OrderedDict[tuple[object, ...], _Kind] = OrderedDict()

    def admit(self, line: Mapping[str, object], *, now: float) -> int | None:
        """Return None to suppress the line, else how many like it were suppressed before it."""
        key = (line.get("event"), *(str(line.get(name)) for name in WHOM))
        kind = self._kinds.pop(key, None) or _Kind(BURST, now)
        self._kinds[key] = kind
        if len(self._kinds) > KINDS_MAX:
            self._kinds.popitem(last=False)
        kind.left = min(BURST, kind.left + (now - kind.at) / AGAIN_S)
        kind.at = now
        if kind.left < 1:
            kind.left_out += 1
            return None
        kind.left -= 1
        left_out, kind.left_out = kind.left_out, 0
        return left_out
