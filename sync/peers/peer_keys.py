"""Tracks which sync keys the peers have, from their beacons and rejected datagrams. Pure."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

UNKNOWN_KEY_S = 10.0
"""How long a datagram that was encrypted with an unknown key is remembered."""


class PeerKeysView(msgspec.Struct, frozen=True):
    """The keys of one peer.

    `seals` is the id of the key it has encrypted with since `since`. `opens` has the fingerprints
    of the keys it accepts, by id.
    """

    seals: int
    since: float
    opens: Mapping[int, int]


class PeerKeys:
    """Records the sync keys that each peer uses and accepts, and recent key mismatches.

    The beacons passed to it must be authentic and of accepted sessions. Mismatches are
    unauthenticated by nature.
    """

    def __init__(self) -> None:
        self._views: dict[int, PeerKeysView] = {}
        self._unknown: dict[int, tuple[int, float]] = {}
        self._other: dict[int, float] = {}

    def on_beacon(self, peer_id: int, key_id: int, opens: Mapping[int, int], now: float) -> None:
        """Record the keys in a peer's authentic beacon, and clear its mismatches."""
        known = self._views.get(peer_id)
        since = known.since if known is not None and known.seals == key_id else now
        self._views[peer_id] = PeerKeysView(key_id, since, opens)
        self._unknown.pop(peer_id, None)
        self._other.pop(peer_id, None)

    def on_unknown(self, peer_id: int, key_id: int, now: float) -> None:
        """Record that a peer's datagram named a key id that this node does not have."""
        self._unknown[peer_id] = key_id, now

    def on_other(self, peer_id: int, now: float) -> None:
        """Record that a peer's datagram failed authentication, as with another key of the same
        id.
        """
        self._other[peer_id] = now

    def view(self, peer_id: int) -> PeerKeysView | None:
        """Return a peer's keys according to its last beacon, or None."""
        return self._views.get(peer_id)

    def seals(self, peer_id: int) -> int | None:
        """Return the id of the key that a peer encrypts with, or None if it is not known."""
        view = self._views.get(peer_id)
        return None if view is None else view.seals

    def strangers(self, *, now: float) -> dict[int, int]:
        """Return the key id for each peer that recently used a key that this node does not
        have.
        """
        return {
            peer_id: key_id
            for peer_id, (key_id, seen_at) in sorted(self._unknown.items())
            if now - seen_at <= UNKNOWN_KEY_S
        }

    def others(self, *, now: float) -> list[int]:
        """Return the peers that recently used a different key with the id of a local key."""
        return [
            peer_id
            for peer_id, seen_at in sorted(self._other.items())
            if now - seen_at <= UNKNOWN_KEY_S
        ]
