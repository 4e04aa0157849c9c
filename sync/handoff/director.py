"""Which flow goes to which owner, and when its packets may follow. Pure.

Make before break::

    here --offered--> (the owner readies its entry) --confirmed--> dispatched
      ^                                  | refused, too late            | weights, its end,
      +------------- rests --------------+------------------------------+ the owner is lost

One order at a time is under way to each owner, and is repeated until it is answered; so orders are
carried out in turn, whatever the network loses or reorders. An order names the owner's *run*,
which is another one whenever the owner has let go of all its flows.

Invariant: packets go to an owner only for flows that it has confirmed in its present run, and that
were not released since. The kernel dispatches until two times `patience_s` after an answered order
was first sent; the owner keeps its flows for three. Once packets may have passed here instead, the
owner's TCP windows are out of date: all its flows come back before it gets any again.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping

import msgspec

from sync.handoff.shares import LinkRoom, quotas, shares
from sync.wire.control import Answer, End, Offer, Order

MOVES_PER_TICK = 20
"""Flows that are offered, and flows that are called back for the weights' sake."""
LOST_PER_TICK = 40
"""Flows of a lost owner. Their packets are here already: this is the book-keeping."""
RELEASES_PER_OFFER = 7
"""They take the same room in a datagram."""
REST_S = 1.0
"""Before a flow that came back is offered again: no packet of it is under way by then."""
SLACK = 0.005
"""Of all flows: so many more than its share an owner keeps."""
IDLE_POLLS = 10
"""An owner without flows is asked so many times more rarely."""
SILENT, NO_LINK = "its hafw-syncd does not answer", "no link carries dispatched packets to it"


class Send(msgspec.Struct, frozen=True):
    order: Order


class Open(msgspec.Struct, frozen=True):
    """The kernel dispatches to this owner until then; 0: no more."""

    owner: int
    until: float


class Dispatch(msgspec.Struct, frozen=True):
    flow: int
    owner: int


class TakeBack(msgspec.Struct, frozen=True):
    flow: int


Effect = Send | Open | Dispatch | TakeBack | End


class Flow(msgspec.Struct):
    offer: Offer
    pinned: int
    """To this node; 0: to none."""
    owner: int = 0
    """Who has it, or is asked to take it; 0: it is here."""


class Peer(msgspec.Struct):
    """A gateway that may be an owner."""

    node: int
    flows: dict[int, None] = {}
    pinned: dict[int, None] = {}
    """Both: what is dispatched to it."""
    releases: list[int] = []
    order: Order | None = None
    """Not answered yet."""
    first_sent_at: float = 0.0
    sent_at: float = float("-inf")
    answer: Answer | None = None
    trusted_until: float = 0.0
    linked: bool = False
    barred: str = ""
    """Why the director itself gives it no flows."""
    room: LinkRoom = msgspec.field(default_factory=LinkRoom)
    lost: bool = False
    """Nothing is dispatched to it, and its flows are being taken back."""

    @property
    def count(self) -> int:
        return len(self.flows) + len(self.pinned)

    def why_not(self, now: float) -> str:
        if self.answer is None or now >= self.trusted_until:
            return SILENT
        return self.answer.why_not or self.barred or ("" if self.linked else NO_LINK)


class Director:
    """Of one group."""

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
        """`first_number` is drawn at each start, so that a late answer to an earlier process does
        not confirm an order of this one."""
        self._group, self._node = group, node
        self._poll_s, self._patience_s = poll_s, patience_s
        self.peers = {peer: Peer(peer) for peer in peers}
        self.flows: dict[int, Flow] = {}
        self.weights: Mapping[int, int] = {}
        self.load = 0.0
        self.offers_max = MOVES_PER_TICK
        """That a datagram has room for."""
        self._here: defaultdict[int, dict[int, None]] = defaultdict(dict)
        """What may be offered, by whom it is pinned to."""
        self._resting: deque[tuple[float, int]] = deque()
        self._unpinned = 0
        self._number = first_number
        self.counters: Counter[str] = Counter()

    def add(self, offer: Offer, pinned: int = 0) -> None:
        """A flow is long enough. Its number is never used again."""
        self.flows[offer.flow] = Flow(offer, pinned)
        self._here[pinned][offer.flow] = None
        self._unpinned += not pinned

    def remove(self, number: int) -> list[Effect]:
        flow = self.flows.pop(number, None)
        if flow is None:
            return []
        self._unpinned -= not flow.pinned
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
        """Whether any link brings dispatched packets to it."""
        self.peers[node].linked = linked
        return self._judge(self.peers[node], now)

    def on_barred(self, node: int, why: str, *, now: float) -> list[Effect]:
        """Take all flows back from a node and give it none, until `why` is empty again."""
        self.peers[node].barred = why
        return self._judge(self.peers[node], now)

    def lose_all(self) -> list[Effect]:
        """Packets of any flow may have passed here."""
        return [effect for peer in self.peers.values() for effect in self._lose(peer)]

    def on_answer(self, node: int, answer: Answer, *, now: float) -> list[Effect]:
        peer = self.peers.get(node)
        if peer is None or peer.order is None or answer.number != peer.order.number:
            return []
        order, peer.order, peer.answer = peer.order, None, answer
        peer.trusted_until = peer.first_sent_at + self._patience_s
        carried_out = answer.run == order.run
        if not carried_out:
            peer.releases[:0] = order.releases
        effects = self._judge(peer, now) if carried_out else self._lose(peer)
        takes = carried_out and not peer.lost and not peer.why_not(now)
        if takes:
            effects.append(Open(node, peer.first_sent_at + 2 * self._patience_s))
        for number in (offer.flow for offer in order.offers if offer.flow in self.flows):
            if takes and number not in answer.refused:
                (peer.pinned if self.flows[number].pinned else peer.flows)[number] = None
                self.counters["handoff_made"] += 1
                effects.append(Dispatch(number, node))
            else:
                self.counters["handoff_refused"] += 1
                self._rest(peer, number, now)
        return [*effects, *(end for end in answer.ends if end.flow in self.flows)]

    def tick(self, *, now: float) -> list[Effect]:
        """The rate of ticks bounds that of moves."""
        while self._resting and self._resting[0][0] <= now:
            number = self._resting.popleft()[1]
            if number in self.flows:
                self._here[self.flows[number].pinned][number] = None
        effects: list[Effect] = []
        wanted = quotas(self.shares(now), self._unpinned)
        moves = MOVES_PER_TICK
        for peer in sorted(self.peers.values(), key=lambda peer: peer.sent_at):
            effects += self._judge(peer, now)
            effects += self._call_back(peer, wanted.get(peer.node), now)
            if peer.order is None:
                moves -= self._next_order(peer, wanted.get(peer.node, 0), moves, now)
            if peer.order is not None and (peer.first_sent_at == now or self._is_due(peer, now)):
                peer.sent_at = now
                effects.append(Send(peer.order))
        return effects

    def _is_due(self, peer: Peer, now: float) -> bool:
        return now - peer.sent_at >= self._poll_s * (1 if peer.count else IDLE_POLLS)

    def _judge(self, peer: Peer, now: float) -> list[Effect]:
        return self._lose(peer) if peer.why_not(now) else []

    def _lose(self, peer: Peer) -> list[Effect]:
        if peer.lost or not peer.count:
            return []
        peer.lost = True
        self.counters["handoff_owners_lost"] += 1
        return [Open(peer.node, 0.0)]

    def _call_back(self, peer: Peer, quota: int | None, now: float) -> list[Effect]:
        if peer.lost or peer.node not in self.weights:
            surplus = peer.count
        elif quota is None:
            surplus = len(peer.flows)
        else:
            surplus = len(peer.flows) - quota - int(SLACK * self._unpinned)
        effects: list[Effect] = []
        for _ in range(min(surplus, LOST_PER_TICK if peer.lost else MOVES_PER_TICK)):
            number, _ = (peer.flows or peer.pinned).popitem()
            self._rest(peer, number, now)
            effects.append(TakeBack(number))
        peer.lost = peer.lost and peer.count > 0
        return effects

    def _rest(self, peer: Peer, number: int, now: float) -> None:
        self.flows[number].owner = 0
        peer.releases.append(number)
        self._resting.append((now + REST_S, number))

    def _next_order(self, peer: Peer, quota: int, moves: int, now: float) -> int:
        """Releases first: an offer must not overtake one. How many flows are offered."""
        releases = peer.releases[: self.offers_max * RELEASES_PER_OFFER]
        del peer.releases[: len(releases)]
        room = min(moves, self.offers_max + -len(releases) // RELEASES_PER_OFFER)
        offers: list[Offer] = []
        if not peer.lost and not peer.why_not(now) and peer.node in self.weights:
            for pinned, lacking in ((peer.node, room), (0, quota - len(peer.flows))):
                here = self._here[pinned]
                for _ in range(min(lacking, len(here), room - len(offers))):
                    flow = self.flows[here.popitem()[0]]
                    flow.owner = peer.node
                    offers.append(flow.offer)
        if releases or offers or self._is_due(peer, now):
            self._number += 1
            run = 0 if peer.answer is None else peer.answer.run
            peer.order = Order(peer.node, self._group, self._number, run, releases, offers)
            peer.first_sent_at = now
        return len(offers)
