"""Decides which flow goes to which owner, and when its packets may follow. Pure.

A hand-off is make-before-break::

    local --offered--> (the owner prepares its entry) --confirmed--> dispatched
      ^                              | refused, too late                 | rebalanced, ended,
      +----------- cooldown ---------+-----------------------------------+ or owner lost

Each owner has at most one order outstanding, which is retransmitted until it is answered. So
orders are carried out in sequence, whatever the network loses or reorders. An order names the
owner's *run*, a number that changes whenever the owner has released all its flows.

Invariant: packets go to an owner only for flows that the owner has confirmed in its current run,
and that were not released since. The kernel dispatches until twice `patience_s` after an answered
order was first sent; the owner keeps its flows for three times `patience_s`. Once packets may have
passed through the director instead, the owner's TCP windows are out of date, so all its flows are
taken back before it gets new ones.

The director measures each flow's packet rate every 4 s, and counts the lower of the last two
measurements. Every 5 s, it compares each gateway's packets with its share. If two gateways are
out of balance by 10 % of all packets, and by at least 200 packets a second, they exchange busy
flows for quiet ones. The busiest flows go first, up to 20 at a time. A flow stays if moving it
would only reverse the imbalance.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping

import msgspec

from sync.handoff.shares import CongestionBackoff, quotas, shares
from sync.wire.control import FlowEnd, FlowOffer, HandoffAnswer, HandoffOrder

MOVES_PER_TICK = 20
"""The limit per tick on flows that are offered, and on flows that are taken back to rebalance."""
LOST_PER_TICK = 40
"""The limit per tick on a lost owner's flows. This is only bookkeeping: the packets are back."""
RELEASES_PER_OFFER = 7
"""The number of releases that take as much room in a datagram as one offer."""
REST_S = 1.0
"""The wait before a flow that came back is offered again, so that none of its packets is in
flight.
"""
SLACK = 0.005
"""The fraction of all flows that an owner may keep beyond its share."""
EXCHANGE_S = 5.0
"""The interval of exchanges, in which the shell measures every flow."""
IDLE_POLLS = 10
"""An owner without flows is polled less often, by this factor."""
SILENT = "its hafw-syncd does not answer"
NO_LINK = "no link carries dispatched packets to it"
EXCHANGES_MAX = 20
"""The limit for one plan, which is also how many busy and quiet flows of a node it considers."""
GAP_MIN = 0.1
"""The fraction of all packets by which two gateways must be out of balance."""
GAP_PACKETS_PER_S_MIN = 200
GAP_MOVED_MAX = 0.75
"""An exchange that moved the whole gap would only reverse it, and would be undone by the next."""


class SendOrder(msgspec.Struct, frozen=True):
    """Effect: send an order to an owner."""

    order: HandoffOrder


class AllowDispatch(msgspec.Struct, frozen=True):
    """Effect: let the kernel dispatch to an owner until a deadline. 0 stops dispatching at
    once.
    """

    owner: int
    until: float


class Dispatch(msgspec.Struct, frozen=True):
    """Effect: start sending a flow's packets to an owner."""

    flow: int
    owner: int


class TakeBack(msgspec.Struct, frozen=True):
    """Effect: stop dispatching a flow, so that the director forwards it again."""

    flow: int


Effect = SendOrder | AllowDispatch | Dispatch | TakeBack | FlowEnd


class DirectedFlow(msgspec.Struct):
    """A flow that the director may hand off, and its current owner."""

    offer: FlowOffer
    pinned: int
    """The node to which a rule pins the flow, or 0."""
    owner: int = 0
    """The node that has the flow or has been offered it, or 0 for the director."""


class OwnerPeer(msgspec.Struct):
    """The director's state for one gateway that can own flows."""

    node: int
    flows: dict[int, None] = {}
    """The unpinned flows that are dispatched to this gateway, as an ordered set."""
    pinned: dict[int, None] = {}
    """The pinned flows that are dispatched to this gateway, as an ordered set."""
    releases: list[int] = []
    order: HandoffOrder | None = None
    """The order that has not been answered yet."""
    first_sent_at: float = 0.0
    sent_at: float = float("-inf")
    answer: HandoffAnswer | None = None
    trusted_until: float = 0.0
    linked: bool = False
    lost: bool = False
    """True while nothing is dispatched to this gateway and its flows are being taken back."""
    barred: str = ""
    """Why the director gives this gateway no flows, whatever the gateway reports."""
    room: CongestionBackoff = msgspec.field(default_factory=CongestionBackoff)
    reserved: list[int] = []
    """The flows that an exchange brings to this gateway. They count towards its quota."""

    @property
    def count(self) -> int:
        """The number of flows that are dispatched to this gateway."""
        return len(self.flows) + len(self.pinned)

    def is_silent(self, now: float) -> bool:
        """Return True if this gateway has not answered a poll recently enough to be trusted."""
        return self.answer is None or now >= self.trusted_until

    def why_not(self, now: float) -> str:
        """Return why this gateway cannot take flows, or an empty string if it can."""
        if self.answer is None or self.is_silent(now):
            return SILENT
        return self.answer.why_not or self.barred or ("" if self.linked else NO_LINK)


class Director:
    """The state machine that distributes one group's long flows among the gateways by weight."""

    def __init__(
        self,
        group: int,
        node: int,
        peers: Iterable[int],
        *,
        poll_s: float,
        patience_s: float,
        first_number: int = 0,
    ) -> None:
        """`first_number` must be random for each start, so that a late answer to an earlier
        process cannot confirm an order of this one.
        """
        self._group = group
        self._node = node
        self._poll_s = poll_s
        self._patience_s = patience_s
        self.peers = {peer: OwnerPeer(peer) for peer in peers}
        self.flows: dict[int, DirectedFlow] = {}
        self.weights: Mapping[int, int] = {}
        self.load = 0.0
        self.offers_max = MOVES_PER_TICK
        """The number of offers that fit into a datagram."""
        self._here: defaultdict[int, dict[int, None]] = defaultdict(dict)
        """The flows that may be offered, by the node they are pinned to (0 for none)."""
        self._cooling_down: deque[tuple[float, int]] = deque()
        self._unpinned = 0
        self.rates = PacketRates()
        self._exchange_at = 0.0
        self._number = first_number
        self.counters: Counter[str] = Counter()

    def add(self, offer: FlowOffer, pinned: int = 0, *, found_at: float | None = None) -> None:
        """Add a flow as a candidate for hand-off. Its number must never be reused.

        With `found_at` it waits for `REST_S`, because moving a flow that ends soon gains nothing.
        """
        self.flows[offer.flow] = DirectedFlow(offer, pinned)
        if found_at is None:
            self._here[pinned][offer.flow] = None
        else:
            self._cooling_down.append((found_at + REST_S, offer.flow))
        if not pinned:
            self._unpinned += 1
            self.rates.place(offer.flow, self._node)

    def remove(self, number: int) -> list[Effect]:
        """Remove a flow, and take it back if it is dispatched."""
        flow = self.flows.pop(number, None)
        if flow is None:
            return []
        self._unpinned -= not flow.pinned
        self.rates.remove(number)
        self._here[flow.pinned].pop(number, None)
        if not flow.owner:
            return []
        peer = self.peers[flow.owner]
        peer.releases.append(number)
        dispatched = peer.pinned if flow.pinned else peer.flows
        if number not in dispatched:
            return []
        del dispatched[number]
        return [TakeBack(number)]

    def shares(self, now: float) -> dict[int, float]:
        """Return each usable node's fraction of the flows, by weight, CPU load and link
        congestion.
        """
        loads = {
            peer.node: peer.answer.load
            for peer in self.peers.values()
            if peer.answer is not None and not peer.why_not(now)
        }
        parts = shares(self.weights, {self._node: self.load, **loads}) or {self._node: 1.0}
        for peer in self.peers.values():
            if peer.room.part < 1 and peer.node in parts:
                surplus = parts[peer.node] * (1 - peer.room.part)
                parts[peer.node] -= surplus
                parts[self._node] = parts.get(self._node, 0.0) + surplus
        return parts

    def on_links(self, node: int, *, linked: bool, now: float) -> list[Effect]:
        """Record whether any link carries dispatched packets to a node. If none does, take its
        flows back.
        """
        self.peers[node].linked = linked
        return self._lose_if_unusable(self.peers[node], now)

    def on_barred(self, node: int, why: str, *, now: float) -> list[Effect]:
        """Take all flows back from a node and give it none, until `why` is empty again."""
        self.peers[node].barred = why
        return self._lose_if_unusable(self.peers[node], now)

    def lose_all(self) -> list[Effect]:
        """Stop dispatching to all owners, because packets of any flow may have passed locally."""
        return [effect for peer in self.peers.values() for effect in self._lose(peer)]

    def on_answer(self, node: int, answer: HandoffAnswer, *, now: float) -> list[Effect]:
        """Process an owner's answer: dispatch the accepted flows and pass on the ends it
        reports.
        """
        peer = self.peers.get(node)
        if peer is None or peer.order is None or answer.number != peer.order.number:
            return []
        order = peer.order
        peer.order = None
        peer.answer = answer
        peer.trusted_until = peer.first_sent_at + self._patience_s
        carried_out = answer.run == order.run
        if not carried_out:
            peer.releases[:0] = order.releases
        effects = self._lose_if_unusable(peer, now) if carried_out else self._lose(peer)
        takes = carried_out and not peer.lost and not peer.why_not(now)
        if takes:
            effects.append(AllowDispatch(node, peer.first_sent_at + 2 * self._patience_s))
        for number in (offer.flow for offer in order.offers if offer.flow in self.flows):
            if takes and number not in answer.refused:
                (peer.pinned if self.flows[number].pinned else peer.flows)[number] = None
                self.counters["handoff_made"] += 1
                effects.append(Dispatch(number, node))
            else:
                self.counters["handoff_refused"] += 1
                self._start_cooldown(peer, number, now)
        return [*effects, *(end for end in answer.ends if end.flow in self.flows)]

    def tick(self, *, now: float) -> list[Effect]:
        """Rebalance a bounded number of flows, and send or retransmit the orders that are due."""
        while self._cooling_down and self._cooling_down[0][0] <= now:
            number = self._cooling_down.popleft()[1]
            if number in self.flows:
                self._here[self.flows[number].pinned][number] = None
        parts = self.shares(now)
        effects = self._exchange(parts, now) if now >= self._exchange_at else []
        wanted = quotas(parts, self._unpinned)
        moves = MOVES_PER_TICK
        for peer in sorted(self.peers.values(), key=lambda peer: peer.sent_at):
            effects += self._lose_if_unusable(peer, now)
            effects += self._take_back_surplus(peer, wanted.get(peer.node), now)
            if peer.order is None:
                moves -= self._next_order(peer, wanted.get(peer.node, 0), moves, now)
            if peer.order is not None and (peer.first_sent_at == now or self._is_due(peer, now)):
                peer.sent_at = now
                effects.append(SendOrder(peer.order))
        return effects

    def _exchange(self, parts: Mapping[int, float], now: float) -> list[Effect]:
        """Start to exchange busy flows for quiet ones. Each passes through the director."""
        self._exchange_at = now + EXCHANGE_S
        for peer in self.peers.values():
            peer.reserved = []
        effects: list[Effect] = []
        for number, node in self.rates.plan(parts).items():
            self.counters["handoff_exchanged"] += 1
            owner = self.peers.get(self.flows[number].owner)
            if owner is not None and number in owner.flows:
                del owner.flows[number]
                self._start_cooldown(owner, number, now)
                effects.append(TakeBack(number))
            if node != self._node:
                self.peers[node].reserved.append(number)
        return effects

    def _is_due(self, peer: OwnerPeer, now: float) -> bool:
        """Return True if it is time to poll the peer or to retransmit its order."""
        return now - peer.sent_at >= self._poll_s * (1 if peer.count else IDLE_POLLS)

    def _lose_if_unusable(self, peer: OwnerPeer, now: float) -> list[Effect]:
        """Stop dispatching to the peer if it cannot take flows."""
        return self._lose(peer) if peer.why_not(now) else []

    def _lose(self, peer: OwnerPeer) -> list[Effect]:
        """Mark an owner as lost and stop dispatching to it. Later ticks take its flows back."""
        if peer.lost or not peer.count:
            return []
        peer.lost = True
        self.counters["handoff_owners_lost"] += 1
        return [AllowDispatch(peer.node, 0.0)]

    def _take_back_surplus(self, peer: OwnerPeer, quota: int | None, now: float) -> list[Effect]:
        """Take back a batch of the flows that a peer has beyond its quota, or all if it is
        lost.
        """
        if peer.lost or peer.node not in self.weights:
            surplus = peer.count
        elif quota is None:
            surplus = len(peer.flows)
        else:
            surplus = len(peer.flows) - quota - int(SLACK * self._unpinned)
        effects: list[Effect] = []
        for _ in range(min(surplus, LOST_PER_TICK if peer.lost else MOVES_PER_TICK)):
            number, _ = (peer.flows or peer.pinned).popitem()
            self._start_cooldown(peer, number, now)
            effects.append(TakeBack(number))
        peer.lost = peer.lost and peer.count > 0
        return effects

    def _start_cooldown(self, peer: OwnerPeer, number: int, now: float) -> None:
        """Queue a flow's release by the peer, and keep the flow local until its cooldown ends."""
        self._set_owner(number, 0)
        peer.releases.append(number)
        self._cooling_down.append((now + REST_S, number))

    def _set_owner(self, number: int, owner: int) -> None:
        """Record that a flow is offered to `owner`, or is on the director if that is 0."""
        self.flows[number].owner = owner
        if not self.flows[number].pinned:
            self.rates.place(number, owner or self._node)

    def _take_offers(self, peer: OwnerPeer, quota: int, room: int) -> list[int]:
        """Choose at most `room` flows for a peer: pinned ones, reserved ones, then the newest."""
        pinned = self._here[peer.node]
        free = self._here[0]
        chosen = [pinned.popitem()[0] for _ in range(min(len(pinned), room))]
        reserved = [
            number
            for number in peer.reserved
            if number in self.flows and not self.flows[number].owner
        ]
        lacking = quota - len(peer.flows) - len(reserved)
        peer.reserved = []
        for number in reserved if quota else ():
            if number in free and len(chosen) < room:
                del free[number]
                chosen.append(number)
            else:
                peer.reserved.append(number)
        count = min(lacking, len(free), room - len(chosen))
        return chosen + [free.popitem()[0] for _ in range(count)]

    def _next_order(self, peer: OwnerPeer, quota: int, moves: int, now: float) -> int:
        """Build the peer's next order if one is needed, and return the number of flows offered.

        Releases are placed first, because an offer must not overtake a release.
        """
        releases = peer.releases[: self.offers_max * RELEASES_PER_OFFER]
        del peer.releases[: len(releases)]
        room = min(moves, self.offers_max + -len(releases) // RELEASES_PER_OFFER)
        offers: list[FlowOffer] = []
        if not peer.lost and not peer.why_not(now) and peer.node in self.weights:
            for number in self._take_offers(peer, quota, room):
                self._set_owner(number, peer.node)
                offers.append(self.flows[number].offer)
        if releases or offers or self._is_due(peer, now):
            self._number += 1
            run = 0 if peer.answer is None else peer.answer.run
            peer.order = HandoffOrder(peer.node, self._group, self._number, run, releases, offers)
            peer.first_sent_at = now
        return len(offers)


# ---- Finds the flows that gateways should exchange, so that packets follow the shares too -------
# The quotas divide the number of flows, which can leave all busy ones on one gateway. Exchanging a
# busy flow for a quiet one corrects that, and leaves every gateway with its quota.


class _Flow(msgspec.Struct, gc=False):
    """A flow's node and its packets a second: the last measurement, and the lower of two."""

    node: int
    measured: int = 0
    rate: int = 0


class PacketRates:
    """The packet rates of the movable flows. No method takes longer with more flows."""

    def __init__(self) -> None:
        self._flows: dict[int, _Flow] = {}
        self._totals: Counter[int] = Counter()
        self._busiest: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        self._quietest: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        """For each node, heaps of the extremes among the measurements since the last plan."""

    def place(self, number: int, node: int) -> None:
        """Record that a flow is on this node, or on its way there."""
        flow = self._flows.setdefault(number, _Flow(node))
        self._totals[flow.node] -= flow.rate
        self._totals[node] += flow.rate
        flow.node = node

    def remove(self, number: int) -> None:
        """Forget a flow."""
        if (flow := self._flows.pop(number, None)) is not None:
            self._totals[flow.node] -= flow.rate

    def measure(self, number: int, packets_per_s: int) -> None:
        """Record a flow's rate. It counts once it was seen twice, so a burst moves nothing."""
        if (flow := self._flows.get(number)) is None:
            return
        rate = min(flow.measured, packets_per_s)
        self._totals[flow.node] += rate - flow.rate
        flow.measured = packets_per_s
        flow.rate = rate
        for heaps, key in ((self._busiest, rate), (self._quietest, -packets_per_s)):
            heap = heaps[flow.node]
            (heapq.heappush if len(heap) < EXCHANGES_MAX else heapq.heappushpop)(
                heap, (key, number)
            )

    def plan(self, shares: Mapping[int, float]) -> dict[int, int]:
        """Return the new node of each flow that should move, starting with the busiest."""
        total = sum(self._totals[node] for node in shares)
        excess = {node: self._totals[node] - part * total for node, part in shares.items()}
        quiet = {node: self._candidates(self._quietest, node) for node in shares}
        busy = [number for node in shares for number in self._candidates(self._busiest, node)]
        self._busiest.clear()
        self._quietest.clear()
        moves: dict[int, int] = {}
        for number in sorted(busy, key=lambda number: -self._flows[number].rate):
            if len(moves) == 2 * EXCHANGES_MAX or not any(quiet.values()):
                break
            flow = self._flows[number]
            target = min((node for node in quiet if quiet[node]), key=excess.__getitem__)
            other = quiet[target][-1]
            gap = excess[flow.node] - excess[target]
            moved = flow.rate - self._flows[other].measured
            if (
                number not in moves
                and gap >= max(GAP_MIN * total, GAP_PACKETS_PER_S_MIN)
                and flow.rate / 2 < moved <= GAP_MOVED_MAX * gap
            ):
                moves |= {number: target, quiet[target].pop(): flow.node}
                quiet[flow.node] = [other for other in quiet[flow.node] if other != number]
                excess[flow.node] -= moved
                excess[target] += moved
        return moves

    def _candidates(self, heaps: Mapping[int, list[tuple[int, int]]], node: int) -> list[int]:
        """Return the flows of a node's heap that are still on the node, the most extreme last."""
        numbers = dict.fromkeys(number for _, number in sorted(heaps.get(node, ())))
        return [
            number
            for number in numbers
            if number in self._flows and self._flows[number].node == node
        ]
