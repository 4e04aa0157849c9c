"""Reads conntrack events and passes them to the holder, the follower and the stream. Shell.

The native pump turns ordinary events from the socket into encoded deltas, and sends them by
itself. It stops at an unusual event, which goes to the Python classes, and then continues. So
events are published in the order in which the kernel reported them.

Under load, `wait` reads the socket only every `sync.gather_ms`. The gathered events stay in the
socket, so every turn of the main loop sees them before it works on hand-offs or snapshots.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from hafw.base.errors import KernelError
from hafw.base.flow import mark_group
from sync.conntrack.expectations import ExpectEvent, parse_mixed_events
from sync.conntrack.replies import CtEvent, EventKind
from sync.conntrack.sockets import EventSocket, Overrun
from sync.groups.holder import Holder
from sync.groups.publisher import Publisher
from sync.groups.repair import ReplicaReconciler
from sync.peers.outbox import Outbox, deltas_room

if TYPE_CHECKING:
    from sync.handoff.balance import BalancedGroup
    from sync.native._codec import Drained, EventPump


EVENTS_PER_TURN = 128
PLAIN_PER_EVENT = 8
"""The pump handles this many events in less time than Python needs for one."""
BURST_PAUSE_S = 100e-6
"""Without gathering, the events of a burst that arrive within this time are sent together."""
CLOSE_LINGER_S = 0.002
"""Deltas that only close flows wait at most this long to share a datagram with other deltas."""
MOVE_S = 1.0
"""The longest time for which a node accepts packets after it has begun to hand a group over."""


class EventReader:
    """Reads the conntrack event socket in bounded slices, and publishes or dispatches the
    events.
    """

    def __init__(
        self,
        events: EventSocket,
        *,
        holder: Holder,
        upkeep: ReplicaReconciler,
        outbox: Outbox,
        publisher: Publisher,
        pump: EventPump,
        balanced: Collection[BalancedGroup] = (),
        on_deletion: Callable[[], None] = lambda: None,
    ) -> None:
        """`on_deletion` is called when another program may have deleted a held group's entries."""
        self._on_deletion = on_deletion
        self._events = events
        self._holder = holder
        self._reconciler = upkeep
        self._outbox = outbox
        self._publisher = publisher
        self._pump = pump
        self._balanced = balanced
        self._echoes = 0
        self._moving_until = 0.0
        self.gather_s = 0.0
        """How long the native pump may leave an event in the socket."""
        self.unusual = 0
        """The number of times that events or an overrun were passed to the Python classes."""
        pump.connect(outbox.sender)

    def read(self) -> bool:
        """Read and process one slice of events. Return True if more may be waiting.

        Raises Overrun, after notifying the holder and the reconciler, and KernelError.
        """
        more = self._read_and_dispatch(self._pump_slice)
        if not more:
            self._holder.on_drained()
        return more

    def on_move(self, *, now: float) -> None:
        """Stop gathering during a move, because events that are unread at its end are not sent."""
        self._moving_until = now + MOVE_S

    def fit(self, datagram_bytes: int) -> None:
        """Limit the size of future datagrams."""
        self._outbox.fit(datagram_bytes)
        self._pump.room = deltas_room(datagram_bytes)

    def _read_and_dispatch(self, read: Callable[[list[CtEvent]], bool]) -> bool:
        """Call `read`, pass the events of groups not held here to the reconciler, and report
        overruns.

        `read` appends these events to its argument, so that they are handled together.
        """
        others: list[CtEvent] = []
        try:
            try:
                return read(others)
            finally:
                if others:
                    self._reconciler.on_events(others, now=time.monotonic())
        except Overrun:
            self.unusual += 1
            self._on_deletion()
            self._holder.on_overrun()
            self._reconciler.on_overrun(now=time.monotonic())
            for balance in self._balanced:
                balance.on_overrun(now=time.monotonic())
            raise

    def _deliver(self, events: list[CtEvent | ExpectEvent]) -> list[CtEvent]:
        """Pass events to the holder and the hand-off. Return the events of groups not held
        here.
        """
        now = time.monotonic()
        self.unusual += 1
        if any(map(self._is_deletion, events)):
            self._on_deletion()
        others = self._holder.on_events(events, now=now)
        for balance in self._balanced:
            for event in events:
                if isinstance(event, CtEvent):
                    balance.on_event(event, now=now)
        return others

    def _is_deletion(self, event: CtEvent | ExpectEvent) -> bool:
        """Return True if a program has deleted an entry of a held group."""
        return (
            isinstance(event, CtEvent)
            and event.kind is EventKind.DESTROY
            and bool(event.pid)
            and mark_group(event.entry.mark) in self._holder.held
        )

    @property
    def pending(self) -> bool:
        """Whether the pump has buffered events, which polling the socket would not show."""
        return self._pump.pending > 0

    @property
    def waits(self) -> bool:
        """Whether `wait` may be used.

        Not during a pass, which must learn of each destroyed flow and of an empty event queue.
        """
        return not self._holder.passing

    def wait(self, others: Sequence[int], until: float) -> None:
        """Publish events in native code until a descriptor in `others` is readable, or `until`.

        At most one slice is handled; `read` continues with the rest. Raises the same as `read`.
        """
        pump = self._pump

        def turns(passed_on: list[CtEvent]) -> bool:
            self._configure_pump(pump)
            pump.gather_s = 0.0 if time.monotonic() < self._moving_until else self.gather_s
            events = self._events.fileno()
            limit = EVENTS_PER_TURN * PLAIN_PER_EVENT
            drained = pump.turns(events, others, until, BURST_PAUSE_S, limit, CLOSE_LINGER_S)
            self._collect(pump, drained, passed_on)
            self._outbox.flush()
            return True

        self._read_and_dispatch(turns)

    def _pump_slice(self, others: list[CtEvent]) -> bool:
        """Read one slice of events with the native pump. Return True if more may be waiting."""
        pump = self._pump
        left = EVENTS_PER_TURN * PLAIN_PER_EVENT
        while left > 0:
            self._configure_pump(pump)
            drained = pump.drain(self._events.fileno(), left)
            self._collect(pump, drained, others)
            left -= drained.events
            if drained.why == pump.RAW:
                left -= PLAIN_PER_EVENT - 1
            elif drained.why == pump.EMPTY:
                return False
        return True

    def _configure_pump(self, pump: EventPump) -> None:
        """Copy the held groups, their epochs and the publisher's state to the native pump."""
        pump.hold(self._holder.epochs, self._holder.passing)
        pump.look_up_first(self._publisher.labelled)
        pump.postpone(self._holder.postponed.level)
        self._outbox.sender.published = self._publisher.counters["first"]

    def _collect(self, pump: EventPump, drained: Drained, others: list[CtEvent]) -> None:
        """Count and queue the pump's output, then handle the event or error at which it
        stopped.
        """
        if pump.echoes != self._echoes:
            self._holder.counters["echoes_heard"] += pump.echoes - self._echoes
            self._echoes = pump.echoes
        if any(drained.counts):
            for name, increment in zip(
                ("first", "updates", "destroys"), drained.counts, strict=True
            ):
                self._publisher.counters[name] += increment
        if drained.lookups:
            self._publisher.counters["lookups"] += drained.lookups
        for epoch, deltas, count in drained.runs:
            self._outbox.put_encoded(epoch, deltas, count)
        self._outbox.note_failures()
        if drained.deaths:
            self._holder.on_deaths(drained.deaths)
        postponed = self._holder.postponed
        postponed.count += drained.postponed
        now = time.monotonic()
        for flow_hash, flow in drained.connections:
            postponed.note_connection(flow_hash, flow, now=now)
        if drained.why == pump.RAW:
            events = parse_mixed_events(drained.raw)
            others += self._deliver(events)
        elif drained.why == pump.OVERRUN:
            self._events.overruns += 1
            raise Overrun(self._events.overruns)
        elif drained.why == pump.ERROR:
            raise KernelError(drained.error, "reading events", "the conntrack event socket")
