"""The events that wait for one receiver, and the receipts of those that it has. Pure.

Every gateway queues every event, and waits for its turn. A gateway that has delivered an event
puts a receipt into its report, and the others then drop their copies (ADR 0021).

The events of a message that the receiver has refused step aside: later events pass them, and they
are repeated one at a time. An event is given up only if the receiver accepts other messages.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Sequence

import msgspec

from hafw.features.notifications.episodes import CLEAR_S, REMIND_S
from hafw.features.notifications.message import Notice, NoticeKind, first_message

TURN_S = 30.0
"""How long a gateway waits for each one before it: an attempt, and the receipt's journey."""
RETRY_S = (5.0, 15.0, 60.0, 300.0)
"""The pauses after failed attempts. The last one repeats."""
RETRY_AFTER_S_MAX = 3600.0
"""The longest pause that a receiver can ask for."""
REFUSALS_MAX = 3
"""An event that was refused this often is dropped if it fails again straight after a success."""
WAITING_MAX = 200
RECEIPTS_MAX = 64
"""Beyond these limits, the oldest events and receipts are dropped."""
_RECEIPT_S: dict[NoticeKind, float] = {
    "raised": float("inf"),
    "cleared": CLEAR_S,
    "reminder": REMIND_S - 3600,
    "failover": REMIND_S,
    "stall": REMIND_S,
}
"""How long a receipt is shown. It must be gone before the same event can happen again."""


class DeliveryOutcome(msgspec.Struct, frozen=True):
    """The result of one attempt. An empty `error` means that it has succeeded."""

    error: str = ""
    is_refused: bool = False
    """True if the message itself may be the cause, so that another one might be accepted."""
    retry_after_s: float = 0.0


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
    refusals: dict[str, int] = {}
    """How often the waiting events were refused, by topic."""
    is_refusing: bool = False
    """True if the last attempt was refused. `retry_at` then delays only the refused events."""
    paused_until: float = 0.0
    """The end of the pause that the receiver has asked for. It delays all events."""

    def add(self, notice: Notice, *, now: float) -> None:
        """Queue an event. The raising or clearing of a condition voids its earlier receipts."""
        if notice.event != "reminder":
            for event in _RECEIPT_S:
                self.shown_until.pop(self._receipt(event, notice.topic), None)
        self.waiting.append((now, notice))
        if len(self.waiting) > WAITING_MAX:
            self._drop(self.waiting[0][1])

    def due(self, turn: int, *, now: float) -> list[Notice]:
        """Return the events to send now, if `turn` gateways come before this one."""
        is_retry_due = now >= self.retry_at
        if now < self.paused_until or not (is_retry_due or self.is_refusing):
            return []
        ready = [notice for queued, notice in self.waiting if now >= queued + turn * TURN_S]
        if unrefused := [notice for notice in ready if notice.topic not in self.refusals]:
            return first_message(unrefused)
        if ready and is_retry_due:
            return [min(ready, key=lambda notice: self.refusals[notice.topic])]
        return []

    def on_attempt(
        self, notices: Sequence[Notice], outcome: DeliveryOutcome, *, now: float
    ) -> None:
        """Record the outcome of an attempt."""
        if outcome.retry_after_s:
            self.paused_until = now + min(outcome.retry_after_s, RETRY_AFTER_S_MAX)
        if not outcome.error:
            self._reset_retries()
            for notice in notices:
                self._settle(notice, now + _RECEIPT_S[notice.event])
        elif self.waiting:
            if outcome.is_refused:
                self._count_refusal(notices)
            self.is_refusing = outcome.is_refused
            self.retry_at = now + RETRY_S[min(self.failures, len(RETRY_S) - 1)]
            self.failures += 1
            self.error = outcome.error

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

    def _count_refusal(self, notices: Sequence[Notice]) -> None:
        """Put refused events aside, or drop one that a working receiver keeps refusing."""
        if not self.failures and self.refusals.get(notices[0].topic, 0) >= REFUSALS_MAX:
            self._drop(notices[0])
            return
        for topic in {notice.topic for _, notice in self.waiting if notice in notices}:
            self.refusals[topic] = self.refusals.get(topic, 0) + 1

    def _drop(self, notice: Notice) -> None:
        """Give up an event without a receipt, so that other gateways still try it."""
        self.waiting = [entry for entry in self.waiting if entry[1] is not notice]
        self.refusals.pop(notice.topic, None)
        self.dropped += 1

    def _settle(self, notice: Notice, until: float) -> None:
        """Remove a delivered event and the earlier ones of its topic, and show its receipt."""
        same = [entry for entry in self.waiting if entry[1].topic == notice.topic]
        notices = [other for _, other in same]
        if notice not in notices:
            return
        self.refusals.pop(notice.topic, None)
        count = notices.index(notice) + 1
        for entry in same[:count]:
            self.waiting.remove(entry)
        if all(later.event == "reminder" for later in notices[count:]):
            self.shown_until[self._receipt(notice.event, notice.topic)] = until

    def _reset_retries(self) -> None:
        """Forget the failed attempts."""
        self.failures = 0
        self.is_refusing = False
        self.error = ""
        self.retry_at = 0.0

    def _receipt(self, event: NoticeKind, topic: str) -> int:
        """Return the number that stands for an event's delivery to this receiver."""
        return zlib.crc32(f"{self.receiver} {event} {topic}".encode())
