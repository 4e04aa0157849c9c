"""Tracks the flows that this node forwards for a director, and answers its orders. Pure.

`sync.handoff.director` describes the protocol. An owner replicates nothing. It reports a flow that
closes or whose entry is gone, and the director takes the flow back.
"""

from __future__ import annotations

from itertools import islice

import msgspec

from sync.wire.control import FlowEnd, FlowOffer, HandoffAnswer, HandoffOrder

CLOSING_S = 0.3
"""The delay between the first FIN or RST and its report. Most connections have closed by then."""


class Admit(msgspec.Struct, frozen=True):
    """Effect: let the kernel accept this director's dispatched packets until a deadline."""

    director: int
    until: float


class ReleaseFlow(msgspec.Struct, frozen=True):
    """Effect: give up a flow, because its packets no longer come to this node."""

    flow: int


class PrepareFlows(msgspec.Struct, frozen=True):
    """Effect: prepare the conntrack entries of the offered flows, then call `Owner.answer`."""

    offers: list[FlowOffer]


Effect = Admit | ReleaseFlow | PrepareFlows | HandoffAnswer


class Owner:
    """The state machine that accepts and releases one group's flows on the director's orders."""

    def __init__(self, *, run: int, patience_s: float) -> None:
        """`run` must be random for each start."""
        self._run = run
        self._patience_s = patience_s
        self.director = 0
        self._session = 0
        self._until = 0.0
        self._last: HandoffAnswer | None = None
        self.flows: set[int] = set()
        self._ends: dict[int, tuple[float, FlowEnd]] = {}
        """Ended flows, each with the time from which it is reported. The oldest is first."""

    def on_order(
        self, director: int, session: int, order: HandoffOrder, *, now: float
    ) -> list[Effect]:
        """Process an order from the group's holder. A duplicate gets the previous answer again."""
        effects = self.tick(now=now)
        if (director, session) != (self.director, self._session):
            effects += self.let_go()
            self.director = director
            self._session = session
        if self._last is not None and order.number <= self._last.number:
            return [self._last] if order.number == self._last.number else []
        self._until = now + 3 * self._patience_s
        if order.run != self._run:
            return [*effects, PrepareFlows([])]
        effects.append(Admit(director, self._until))
        effects += [ReleaseFlow(flow) for flow in order.releases if flow in self.flows]
        self.flows.difference_update(order.releases)
        return [*effects, PrepareFlows(order.offers)]

    def answer(
        self,
        order: HandoffOrder,
        ready: set[int],
        *,
        why_not: str,
        load: float,
        macs: list[bytes],
        ends_max: int,
        now: float,
        backlog: int | None = None,
    ) -> HandoffAnswer:
        """Accept the flows in `ready`, refuse the other offers, and build the answer to an
        order.
        """
        self.flows |= ready
        refused = [offer.flow for offer in order.offers if offer.flow not in ready]
        ends = [end for due_at, end in islice(self._ends.values(), ends_max) if due_at <= now]
        for end in ends:
            del self._ends[end.flow]
        self._last = HandoffAnswer(
            self.director, order.group, order.number, self._run, why_not, load, macs, refused,
            ends, backlog=backlog,
        )  # fmt: skip
        return self._last

    def on_end(self, end: FlowEnd, *, now: float) -> None:
        """Queue the end of a flow, to be reported to the director in a later answer."""
        due_at = now + CLOSING_S if end.tcp_state else now
        self._ends[end.flow] = self._ends.get(end.flow, (due_at,))[0], end

    def tick(self, *, now: float) -> list[Effect]:
        """Release all flows if the director has sent no order for too long."""
        return self.let_go() if self.director and now >= self._until else []

    def let_go(self) -> list[Effect]:
        """Release all flows and start a new run. Packets in flight are still admitted."""
        flows = self.flows
        self.flows = set()
        self._run += 1
        self.director = 0
        self._last = None
        self._ends = {}
        return [ReleaseFlow(flow) for flow in sorted(flows)]
