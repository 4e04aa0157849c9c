"""Carries what the kernel says of its flows to the holder, the follower and the stream. Shell.

With the native codec the pump takes what is plain from the socket to encoded deltas by itself and
stops at what is not: that one event goes to the Python classes, and the pump goes on after it. So
everything is said in the order in which the kernel said it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from hafw.errors import KernelError
from sync.conntrack.expectations import ExpectEvent, parse_mixed_events
from sync.conntrack.replies import CtEvent
from sync.conntrack.sockets import EventSocket, Overrun
from sync.groups.holder import Holder
from sync.groups.publisher import Publisher
from sync.groups.repair import Upkeep
from sync.peers.outbox import Outbox, deltas_room

if TYPE_CHECKING:
    from sync.handoff.balance import Balance
    from sync.native._codec import Drained, EventPump
    from sync.peers.outbox import NativeOutbox


EVENTS_PER_TURN = 128
PLAIN_PER_EVENT = 8
"""So many events by the pump take less time than one in Python."""
BURST_PAUSE_S = 100e-6
"""In a stream of events, what comes within this time is said together."""


class EventReader:
    """Reads the event socket in bounded slices."""

    def __init__(
        self,
        events: EventSocket,
        *,
        holder: Holder,
        upkeep: Upkeep,
        outbox: Outbox,
        publisher: Publisher,
        pump: EventPump | None,
        sent: NativeOutbox | None = None,
        balanced: Collection[Balance] = (),
    ) -> None:
        """`sent`: the outbox, if the pump is to send by itself."""
        self._events = events
        self._holder = holder
        self._upkeep = upkeep
        self._outbox = outbox
        self._publisher = publisher
        self._pump = pump
        self._sent = sent
        self._balanced = balanced
        self._echoes = 0
        self.unusual = 0
        """How often the Python classes were told anything."""
        if pump is not None and sent is not None:
            pump.connect(sent.sender)

    def read(self) -> bool:
        """One slice; True if more may wait. Raises Overrun, which holder and upkeep know by then,
        and KernelError."""
        more = self._passing_on(self._slice if self._pump is None else self._pump_slice)
        if not more:
            self._holder.on_drained()
        return more

    def fit(self, datagram_bytes: int) -> None:
        """Datagrams to come are no larger."""
        self._outbox.fit(datagram_bytes)
        if self._pump is not None:
            self._pump.room = deltas_room(datagram_bytes)

    def _passing_on(self, read: Callable[[list[CtEvent]], bool]) -> bool:
        """`read` collects the events of flows that are not held here. They are passed on all at
        once: what becomes of replicas is judged together."""
        others: list[CtEvent] = []
        try:
            try:
                return read(others)
            finally:
                if others:
                    self._upkeep.on_events(others, now=time.monotonic())
        except Overrun:
            self.unusual += 1
            self._holder.on_overrun()
            self._upkeep.on_overrun(now=time.monotonic())
            for balance in self._balanced:
                balance.on_overrun(now=time.monotonic())
            raise

    def _deliver(self, events: list[CtEvent | ExpectEvent]) -> list[CtEvent]:
        now = time.monotonic()
        self.unusual += 1
        others = self._holder.on_events(events, now=now)
        for balance in self._balanced:
            for event in events:
                if isinstance(event, CtEvent):
                    balance.on_event(event, now=now)
        return others

    def _slice(self, others: list[CtEvent]) -> bool:
        events = self._events.drain_all(EVENTS_PER_TURN)
        if events:
            others += self._deliver(events)
        return len(events) >= EVENTS_PER_TURN

    @property
    def pending(self) -> bool:
        """Was more received than was read? The socket does not tell."""
        return self._pump is not None and self._pump.pending > 0

    @property
    def waits(self) -> bool:
        """May `wait` be asked? A pass wants to know of each death, and when the queue is empty."""
        return self._sent is not None and not self._holder.passing

    def wait(self, others: Sequence[int], until: float) -> None:
        """Say what comes, as it comes, until one of these descriptors is readable or it is
        `until`; no more than a slice, and `read` goes on with what is left. Raises as `read`."""
        pump = self._pump
        assert pump is not None

        def turns(passed_on: list[CtEvent]) -> bool:
            self._hold(pump)
            events, limit = self._events.fileno(), EVENTS_PER_TURN * PLAIN_PER_EVENT
            self._after(pump, pump.turns(events, others, until, BURST_PAUSE_S, limit), passed_on)
            self._outbox.flush()
            return True

        self._passing_on(turns)

    def _pump_slice(self, others: list[CtEvent]) -> bool:
        pump, left = self._pump, EVENTS_PER_TURN * PLAIN_PER_EVENT
        assert pump is not None
        while left > 0:
            self._hold(pump)
            drained = pump.drain(self._events.fileno(), left)
            self._after(pump, drained, others)
            left -= drained.events
            if drained.why == pump.RAW:
                left -= PLAIN_PER_EVENT - 1
            elif drained.why == pump.EMPTY:
                return False
        return True

    def _hold(self, pump: EventPump) -> None:
        pump.hold(self._holder.epochs, self._holder.passing)
        pump.look_up_first(self._publisher.labelled)
        if self._sent is not None:
            self._sent.sender.published = self._publisher.counters["first"]

    def _after(self, pump: EventPump, drained: Drained, others: list[CtEvent]) -> None:
        """Account for what the pump did, and do what it left."""
        if pump.echoes != self._echoes:
            self._holder.counters["echoes_heard"] += pump.echoes - self._echoes
            self._echoes = pump.echoes
        if any(drained.counts):
            for name, by in zip(("first", "updates", "destroys"), drained.counts, strict=True):
                self._publisher.counters[name] += by
        if drained.lookups:
            self._publisher.counters["lookups"] += drained.lookups
        for epoch, deltas, count in drained.runs:
            self._outbox.put_encoded(epoch, deltas, count)
        if self._sent is not None:
            self._sent.note_failures()
        if drained.deaths:
            self._holder.on_deaths(drained.deaths)
        if drained.why == pump.RAW:
            events = parse_mixed_events(drained.raw)
            others += self._deliver(events)
        elif drained.why == pump.OVERRUN:
            self._events.overruns += 1
            raise Overrun(self._events.overruns)
        elif drained.why == pump.ERROR:
            raise KernelError(drained.error, "reading events", "the conntrack event socket")
