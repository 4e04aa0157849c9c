"""Decides which peers get this node's deltas, and which datagrams a receiver may skip. Pure.

A node has one stream for all groups that it holds. Each peer's beacon names the groups that the
peer replicates, which puts the peer into one of three classes (ADR 0008):

========= ========================================= ===========================
class     the peer replicates                       it gets
========= ========================================= ===========================
listener  a group that this node holds              deltas, beacons and probes
partner   a group that this node replicates too     beacons and probes
other     no group that this node replicates        one beacon a second
========= ========================================= ===========================

Every listener is also a partner. A peer that names no groups replicates all, and always listens.

The beacon also has, for each group, the last seq that may concern it. A receiver that has all
datagrams up to those of its own groups skips the rest. Otherwise it requests them like any lost
datagram. So a sender that is wrong about a peer's groups delays flows, but cannot hide them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

OTHERS_BEACON_S = 1.0
"""The beacon interval for peers that are no partners. They need it for a key rotation."""

Groups = frozenset[int] | None
"""The indexes of the groups that a node replicates, or None for all."""


def _overlap(groups: Groups, other: Groups) -> bool:
    """Return True if two nodes replicate a common group, or one of them replicates all."""
    return groups is None or other is None or not groups.isdisjoint(other)


class Audience:
    """The listeners and partners of this node, and where each group ends in its stream."""

    def __init__(self, own: Groups, peers: Mapping[int, Groups]) -> None:
        """`peers` has the groups that each peer is assumed to replicate until it names them."""
        self.own = own
        self._peers = dict(peers)
        self._held: set[int] = set()
        self._released: dict[int, tuple[int, int]] = {}
        """The session and position of the stream when each group was last released."""
        self._others_at = 0.0
        self._classify()

    def _classify(self) -> None:
        """Compute the partners and listeners. The main loop resets `has_changed`."""
        held = frozenset(self._held)
        self.partners = frozenset(
            n for n, groups in self._peers.items() if _overlap(self.own, groups)
        )
        self.listeners = frozenset(n for n in self.partners if _overlap(held, self._peers[n]))
        self.is_selective = any(groups is not None for groups in self._peers.values())
        self.has_changed = True

    # -- as a sender

    def on_beacon(self, peer_id: int, groups: Collection[int] | None) -> None:
        """Record the groups that a peer's new beacon names."""
        named = None if groups is None else frozenset(groups)
        if named != self._peers[peer_id]:
            self._peers[peer_id] = named
            self._classify()

    def hold(self, group: int) -> None:
        """Record that this node is about to publish a group."""
        self._held.add(group)
        self._classify()

    def release(self, group: int, session: int, position: int) -> None:
        """Record that no datagram after `position` concerns a group."""
        self._held.discard(group)
        self._released[group] = session, position
        self._classify()

    def last_seqs(self, session: int, position: int) -> dict[int, int] | None:
        """Return the last seq that may concern each group, or None if all peers get all deltas."""
        if not self.is_selective:
            return None
        released = {
            group: seq
            for group, (released_session, seq) in self._released.items()
            if released_session == session
        }
        return released | dict.fromkeys(self._held, position)

    def beacon_copies(self, *, now: float) -> list[int]:
        """Return the peers besides the listeners that get the beacon which is being sent."""
        if now < self._others_at:
            return sorted(self.partners - self.listeners)
        self._others_at = now + OTHERS_BEACON_S
        return sorted(self._peers.keys() - self.listeners)

    def owes(self, peer_id: int, session: int, acked: int) -> bool:
        """Return True if datagrams after the one that a peer has acknowledged may concern it."""
        return peer_id in self.listeners or any(
            released_session == session and seq > acked and group in (self._peers[peer_id] or ())
            for group, (released_session, seq) in self._released.items()
        )

    # -- as a receiver

    def needs_until(self, last_seqs: Mapping[int, int]) -> int:
        """Return the last seq of a peer's stream that this node needs, by the peer's beacon."""
        own = last_seqs.keys() if self.own is None else self.own
        return max((seq for group, seq in last_seqs.items() if group in own), default=0)
