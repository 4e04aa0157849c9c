"""Keeps the probes on many segments from causing bursts of ARP (ADR 0032). Pure.

The kernel asks for a peer's MAC on each probed segment, again when its entry has aged, and every
second while the peer is dead. A peer that boots asks too, to answer each probe with an ICMP error.

With more than a few segments, the probes therefore confirm the kernel's entries, and the segments
on which a peer is silent take turns within the gateway's budget. The preferred segment never
waits, nor does one on which the peer's probes arrive.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from hafw.kernel.neighbours.budget import Share, TakeFrames
from sync.peers.link_state import PeerPaths

FEW = 4
"""Up to this many segments to a peer are left to the kernel."""
TURN_S = 1.0

PeerSegments = frozenset[tuple[int, str]]
"""Pairs of a peer's id and a segment's path name."""


class SegmentTurns:
    """Decides which segments to each peer are left idle for now, and which are confirmed."""

    def __init__(self, paths: PeerPaths, take: TakeFrames) -> None:
        self._paths = paths
        self._take = take
        self._began_at: dict[tuple[int, str], float] = {}
        self._turn: tuple[int, str] | None = None
        self._ends_at = 0.0

    def choose(
        self, segments: Mapping[int, Sequence[str]], *, now: float
    ) -> tuple[PeerSegments, PeerSegments]:
        """Return the idle and the confirmed ones of these segments, given in order of preference.

        A segment that the peer has ceased to report is not confirmed, so that the kernel can
        replace a wrong MAC.
        """
        many = {peer: names for peer, names in segments.items() if len(names) > FEW}
        silent = [
            (peer, name)
            for peer, names in many.items()
            for name in names[1:]
            if self._paths.is_silent(peer, name, now=now)
        ]
        if now >= self._ends_at:
            self._turn = None
            if silent and self._take(Share.ROUTINE, 1):
                self._turn = min(silent, key=lambda way: self._began_at.get(way, -math.inf))
                self._began_at[self._turn] = now
                self._ends_at = now + TURN_S
        idle = frozenset(way for way in silent if way != self._turn)
        confirmed = frozenset(
            (peer, name)
            for peer, names in many.items()
            for name in names
            if not self._paths.is_forgotten(peer, name)
        )
        return idle, confirmed
