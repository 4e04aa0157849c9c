"""Passes each beacon and probe to the link state and to the detour. Pure."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from sync.peers.detour import Detour
from sync.peers.link_state import ArrivalPath, PathReport, PeerPaths


class PeerReachability(msgspec.Struct, frozen=True):
    """The link state and the detour together, which both learn from each beacon and probe."""

    paths: PeerPaths
    detour: Detour

    def on_beacon(
        self, peer_id: int, way: ArrivalPath | None, *, deaf: bool | None, now: float
    ) -> None:
        """Record an authentic beacon and the path it came by.

        `deaf` is True if the sender receives this node over no link, and None for a duplicate.
        """
        if way is not None and way[1]:
            self.paths.on_multicast(peer_id, way[0], now=now)
        self.detour.on_beacon(peer_id, way and way[0], deaf=deaf)

    def on_probe(
        self,
        peer_id: int,
        way: ArrivalPath,
        size: int,
        heard: Mapping[str, PathReport],
        *,
        now: float,
        full_age_ms: int | None = None,
    ) -> None:
        """Record a new probe of this size, and its report `heard` of what the sender receives."""
        self.paths.on_probe(peer_id, way[0], size, heard, now=now, full_age_ms=full_age_ms)
        self.detour.on_probe(peer_id, way[0], heard, now=now)
