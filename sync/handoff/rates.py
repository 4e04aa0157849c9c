"""Finds the flows that gateways should exchange, so that packets follow the shares too. Pure.

The quotas divide the number of flows, which can leave all busy ones on one gateway. Exchanging a
busy flow for a quiet one corrects that, and leaves every gateway with its quota.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Mapping

import msgspec

EXCHANGES_MAX = 20
"""The limit for one plan, which is also how many busy and quiet flows of a node it considers."""
GAP_MIN = 0.1
"""The fraction of all packets by which two gateways must be out of balance."""
GAP_PACKETS_PER_S_MIN = 200
GAP_MOVED_MAX = 0.75
"""An exchange that moved the whole gap would only reverse it, and would be undone by the next."""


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
