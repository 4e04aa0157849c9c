"""The events that wait for one receiver, and the receipts of those that it has. Pure.

Every gateway queues every event, and waits for its turn. A gateway that has delivered an event
puts a receipt into its report, and the others then drop their copies (ADR 0057).
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Sequence

import msgspec

from hafw.notifications.episodes import CLEAR_S, REMIND_S
from hafw.notifications.message import EVENTS_MAX, Notice, NoticeKind

TURN_S = 30.0
"""How long a gateway waits for each one before it: an attempt, and the receipt's journey."""
RETRY_S = (5.0, 15.0, 60.0, 300.0)
"""The pauses after failed attempts. The last one repeats."""
WAITING_MAX = 200
RECEIPTS_MAX = 64
"""Beyond these limits, the oldest events and receipts are dropped."""
_RECEIPT_S: dict[NoticeKind, float] = {
    "raised": float("inf"),
    "cleared": CLEAR_S,
    "reminder": REMIND_S - 3600,
    "failover": REMIND_S,
}
"""How long a receipt is shown. It must be gone before the same event can happen again."""


class ReceiverOutbox(msgspec.Struct):
    """One gateway's state for one receiver."""

    receiver: str
    waiting: list[tuple[float, Notice]] = []
    """The undelivered events with the times at which they were queued, oldest first."""
    shown_until: dict[int, float] = {}
    """When each receipt expires."""
    failures: int = 0
    error: str = ""
    retry_at: float = 0.0
    dropped: int = 0

    def add(self, notice: Notice, *, now: float) -> None:
        """Queue an event. The raising or clearing of a condition voids its earlier receipts."""
        if notice.event != "reminder":
            for event in _RECEIPT_S:
                self.shown_until.pop(self._receipt(event, notice.topic), None)
        self.waiting.append((now, notice))
        if len(self.waiting) > WAITING_MAX:
            del self.waiting[0]
            self.dropped += 1

    def due(self, turn: int, *, now: float) -> list[Notice]:
        """Return the events to send now, if `turn` gateways come before this one."""
        if now < self.retry_at:
            return []
        ready = [notice for queued, notice in self.waiting if now >= queued + turn * TURN_S]
        return ready[:EVENTS_MAX]

    def on_attempt(self, notices: Sequence[Notice], error: str, *, now: float) -> None:
        """Record the outcome of an attempt. An empty `error` means that it has succeeded."""
        if not error:
            self._reset_retries()
            for notice in notices:
                self._settle(notice, now + _RECEIPT_S[notice.event])
        elif self.waiting:
            self.retry_at = now + RETRY_S[min(self.failures, len(RETRY_S) - 1)]
            self.failures += 1
            self.error = error

    def on_receipts(self, receipts: Collection[int], *, now: float) -> None:
        """Drop the events that other gateways have delivered."""
        for _, notice in list(self.waiting):
            if self._receipt(notice.event, notice.topic) in receipts:
                # Repeat the receipt of a standing condition, in case its sender reboots.
                self._settle(notice, _RECEIPT_S["raised"] if notice.event == "raised" else now)
        if not self.waiting:
            self._reset_retries()

    def receipts(self, *, now: float) -> list[int]:
        """Return the receipts for this gateway's report, and forget the expired ones."""
        valid = [(receipt, until) for receipt, until in self.shown_until.items() if now < until]
        self.shown_until = dict(valid[-RECEIPTS_MAX:])
        return list(self.shown_until)

    def _settle(self, notice: Notice, until: float) -> None:
        """Remove a delivered event and the earlier ones of its topic, and show its receipt."""
        same = [entry for entry in self.waiting if entry[1].topic == notice.topic]
        notices = [other for _, other in same]
        if notice not in notices:
            return
        count = notices.index(notice) + 1
        for entry in same[:count]:
            self.waiting.remove(entry)
        if all(later.event == "reminder" for later in notices[count:]):
            self.shown_until[self._receipt(notice.event, notice.topic)] = until

    def _reset_retries(self) -> None:
        """Forget the failed attempts."""
        self.failures = 0
        self.error = ""
        self.retry_at = 0.0

    def _receipt(self, event: NoticeKind, topic: str) -> int:
        """Return the number that stands for an event's delivery to this receiver."""
        return zlib.crc32(f"{self.receiver} {event} {topic}".encode())
