"""What the nodes say of themselves to each other, passed on by raftd beside its log. Pure.

hafwd posts a report when its node changes; what is in it is none of raftd's business. A peer
gets the latest one when it is first heard, when something that matters has changed, and every few
seconds, so a lost one needs no repair. Nothing is agreed on and nothing is kept (ADR 0021).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from hafw.messages import HeardReport

PAUSE_S = 1.0
"""At least this long between two reports to one peer."""
REPEAT_S = 5.0
"""At most, if nothing has changed."""
SILENT_S = 5.0
"""A hafwd that has not posted for so long has nothing to say: what it said before grows old."""
REPLY_BYTES_MAX = 98_304
"""Of reports in one answer to hafwd; the others come with its next question."""


class _Own(msgspec.Struct, frozen=True):
    report: bytes
    change: int
    posted_at: float


class _Heard(msgspec.Struct, frozen=True):
    report: bytes
    number: int
    heard_at: float


class Reports:
    """Of one node: its own report, and the last one of each peer."""

    def __init__(self) -> None:
        self._own: _Own | None = None
        self._sent: dict[int, tuple[int, float]] = {}
        """To whom: which change, and when."""
        self._heard: dict[int, _Heard] = {}
        self._number = 0

    def post(self, report: bytes, change: int, *, now: float) -> None:
        """`change`: another number whenever something in it should be known at once."""
        self._own = _Own(report, change, now)

    def due(self, connected: Iterable[int], *, now: float) -> list[tuple[int, bytes]]:
        """Which peers get the report now; it counts as sent."""
        there = sorted(connected)
        self._sent = {peer: sent for peer, sent in self._sent.items() if peer in there}
        own = self._own
        if own is None or now - own.posted_at > SILENT_S:
            return []
        found = []
        for peer in there:
            change, at = self._sent.get(peer, (None, now - REPEAT_S))
            if now - at >= (REPEAT_S if change == own.change else PAUSE_S):
                self._sent[peer] = own.change, now
                found.append((peer, own.report))
        return found

    def heard(self, peer: int, report: bytes, *, now: float) -> None:
        # Counted from the clock: a raftd that has started anew repeats no number.
        self._number = max(self._number + 1, int(now * 1e3))
        self._heard[peer] = _Heard(report, self._number, now)

    def restarted(self, peer: int, *, now: float) -> None:
        """Its raftd is another process: it has heard nothing yet, and what its node reported
        before is void. An earlier release, to which a node may go back, reports nothing."""
        self._sent.pop(peer, None)
        self.heard(peer, b"", now=now)

    def known(self, have: Mapping[int, int], *, now: float) -> list[HeardReport]:
        """For who has the reports of these numbers already: of those only the age is said."""
        found, left = [], REPLY_BYTES_MAX
        for peer, heard in sorted(self._heard.items()):
            age_ms = (now - heard.heard_at) * 1e3
            if have.get(peer) == heard.number:
                found.append(HeardReport(peer, heard.number, age_ms))
            elif len(heard.report) <= left:
                left -= len(heard.report)
                found.append(HeardReport(peer, heard.number, age_ms, heard.report))
        return found
