"""Decides which gateways' engines inspect a group's flows, and in which proportions. Pure.

The kernel gives a flow the owner that the *slots* name for its hash, and keeps that owner until
its deadline passes (ADR 0025). So the shares apply to new flows only. An owner needs no routes,
segments or replicas, because it only returns the packets that its engine accepts.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from functools import cache

from sync.handoff.director import NO_LINK, SILENT, Director, OwnerPeer
from sync.handoff.shares import shares

NO_ENGINE = "its engine does not work, or its hafwd does not watch it"
LEFT_OUT = "it is not online, or differs from the director"
BACKLOG_MIN = 16
"""Above this many waiting packets, an engine's weight is inversely proportional to their number.

A queue already sums up the excess, so a weight that changed step by step would oscillate.
"""


class EngineShares:
    """The director's choice among the engines, from what the `Director` knows of its peers."""

    def __init__(self, director: Director, node: int) -> None:
        self._director = director
        self._node = node

    def why_not(self, peer: OwnerPeer, now: float) -> str:
        """Return why a peer must not inspect any flow, or an empty string."""
        if peer.answer is None or peer.is_silent(now):
            return SILENT
        if peer.answer.backlog is None:
            return NO_ENGINE
        if peer.node not in self._director.weights:
            return LEFT_OUT
        return "" if peer.linked else NO_LINK

    def deadline(self, peer: OwnerPeer, now: float) -> float:
        """Return until when the kernel may send packets to a peer, even if this daemon dies."""
        return 0.0 if self.why_not(peer, now) else peer.trusted_until

    def backlogs(self, own: int | None, now: float) -> dict[int, int]:
        """Return the backlog of each usable engine. `own` is None if the local one has failed."""
        found = {self._node: own} | {
            peer.node: peer.answer.backlog
            for peer in self._director.peers.values()
            if peer.answer is not None and not self.why_not(peer, now)
        }
        return {node: backlog for node, backlog in found.items() if backlog is not None}

    def shares(self, backlogs: Mapping[int, int]) -> dict[int, float]:
        """Return each node's fraction of new flows, by weight, CPU, queue and link congestion."""
        peers = self._director.peers
        loads = {self._node: self._director.load}
        loads |= {node: peer.answer.load for node, peer in peers.items() if peer.answer}
        parts = shares(self._director.weights, {node: loads[node] for node in backlogs})
        for node in parts:
            parts[node] *= peers[node].room.part if node in peers else 1
            parts[node] /= max(BACKLOG_MIN, backlogs[node])
        total = sum(parts.values())
        return {node: part / total for node, part in parts.items() if part} or {self._node: 1.0}


def assign_slots(parts: Mapping[int, float], slots: int) -> list[int]:
    """Return the node of each slot, by weighted rendezvous hashing.

    Every director gets the same result, and a node that leaves changes only its own slots.
    """
    scores = [
        [(draw / part, node) for draw in _draws(node, slots)] for node, part in parts.items()
    ]
    return [min(offers)[1] for offers in zip(*scores, strict=True)]


@cache
def _draws(node: int, slots: int) -> list[float]:
    """Return the quantiles of an exponential distribution, in an order that depends on `node`."""
    ranks = sorted(range(slots), key=lambda n: hashlib.sha256(f"{node} {n}".encode()).digest())
    return [-math.log((rank + 0.5) / slots) for rank in ranks]
