"""Sends replication over a user segment while all links to a peer are cut. Pure.

Replication normally runs over links, and only its probes cross the users' segments. When *all*
links to a peer are cut, everything for that peer also goes over one segment, by unicast: deltas,
beacons, retransmissions and snapshots. Each node decides this by itself, for each peer::

              silent on all links, or the peer reports so     (0.2 s)
      LINKS ------------------------------------------------> DETOUR over a working segment
            <------------------------------------------------
              a link works in both directions for `BACK_S`

* Silence is counted only while this process runs, so a pause of its own does not look like a cut.
  Neither does the longer interval of a peer at rest (`sync.peers.beacon_pace`).
  Links that deliver multicast but no unicast (no probe for `HEARD_S`) count as silent, because
  retransmissions, session challenges and snapshots need unicast.
* A cut in one direction is visible at one end only. That end's beacon lists the peers that it
  does not receive over links (`deaf`), and they use a segment too. The list depends only on what
  arrives over links, so two nodes cannot keep each other in a detour.
* The segment is the first of `sync.segments` over which probes arrive in both directions. Probes
  are sent twice a second, but many silent segments take turns (`sync.peers.segment_turns`). The
  segment is kept as long as it works.
* A dead peer is silent too, so a segment is used only if it has delivered a probe since the links
  fell silent. Both ends send extra probes after half of the silence (`doubted`), so that this
  proof exists in time. A peer without it gets only challenges and other urgent messages.
* The links stay in use all the time, so nothing is lost when they return. Datagrams lost at the
  cut are retransmitted like any others (`sync.peers.incoming_stream`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

import msgspec

from sync.peers.link_state import OBSERVE_S, PROBE_S

CUT_S = 0.2
"""The silence on all links that counts as a cut, unless `CUT_BEACONS` beacons take longer."""
CUT_BEACONS = 5
DOUBTED_PROBES = 8
"""The extra probes per silence, one with each beacon, so that one passes even a lossy segment."""
BACK_S = 1.0
LINGER_S = 3.0
"""How long a node listens on segments after its detour, because the peer's may end later."""
HEARD_S = 3.5 * PROBE_S
TOLD_S = OBSERVE_S + 3 * PROBE_S
"""A peer keeps reporting a path as working for `OBSERVE_S` after the path has failed."""


_SEGMENT = "segment "


def segment_name(segment: str) -> str:
    """Return a segment's path name, which cannot clash with the name of a link."""
    return _SEGMENT + segment


def segment_of(path: str) -> str:
    """Return the name of the segment behind a path that `segment_name` has named."""
    return path.removeprefix(_SEGMENT)


def is_segment(way: str) -> bool:
    """Return True if a path name denotes a segment and not a link."""
    return way.startswith(_SEGMENT)


class _Segment(msgspec.Struct):
    """When a peer's probes arrived over one segment, and when the peer last confirmed ours."""

    heard_at: float
    first_at: float
    """Since when probes have arrived without interruption."""
    confirmed_at: float | None = None


class _Peer(msgspec.Struct):
    """The detour state of one peer: how long its links have been silent, and the segment in
    use.
    """

    silent_s: float = 0.0
    """The time since anything arrived over any link."""
    no_unicast_s: float = 0.0
    """The time since a probe arrived over a link."""
    unicast: bool = True
    """True if a probe has arrived over a link since the last silence."""
    reports_cut: bool = False
    asked: int = 0
    """The number of extra probes sent during this silence."""
    good_s: float = 0.0
    away: bool = False
    listens_until: float = 0.0
    """Until when the peer may connect over a segment, as far as this node can tell."""
    proven: bool = False
    """True if a segment worked while the links did not, which no stall can explain."""
    over: str = ""
    heard: frozenset[str] = frozenset()
    segments: dict[str, _Segment] = msgspec.field(default_factory=dict)


class Detour:
    """The state machine that decides, for each peer, whether a segment replaces the cut links."""

    def __init__(self, segments: Mapping[int, Sequence[str]], *, beacon_s: float) -> None:
        """`segments` has the segments shared with each peer, in order of preference."""
        self._order = {peer_id: list(names) for peer_id, names in sorted(segments.items())}
        self._peers = {peer_id: _Peer() for peer_id in self._order}
        self._beacon_s = beacon_s
        self._cut_s = max(CUT_S, CUT_BEACONS * beacon_s)
        self._worked_at: float | None = None
        self._stale_until = 0.0
        """Until when a peer's report of a cut may stem from a stall of this node."""
        self.interval_s = beacon_s
        """The interval at which `work` is called now. It is longer while the node is at rest."""
        self.pressing = False
        """True if `work` should run at once: a peer has reported a cut, or was reached on a
        segment.
        """
        self.doubted: list[int] = []
        """The peers to probe on all segments now, because they may be dead or cut off."""
        self.counters: Counter[str] = Counter()

    def use_segments(self, segments: Mapping[int, Sequence[str]]) -> None:
        """Change the peers and their segments. A detour over a segment that stays goes on."""
        self._peers = {
            peer_id: self._peers.get(peer_id) or _Peer() for peer_id in sorted(segments)
        }
        for peer_id, peer in self._peers.items():
            names = self._order[peer_id] = list(segments[peer_id])
            peer.segments = {name: way for name, way in peer.segments.items() if name in names}
            peer.heard = peer.heard.intersection(names)
            peer.over = peer.over if peer.over in names else ""

    # -- authenticated input

    def on_beacon(self, peer_id: int, way: str | None, *, deaf: bool | None) -> None:
        """Record a peer's beacon and the path it came by.

        `deaf` is True if the peer receives this node over no link, and None for a duplicate
        beacon.
        """
        peer = self._peers.get(peer_id)
        if peer is None:
            return
        if way is not None and not is_segment(way):
            if peer.silent_s >= self._cut_s:
                peer.no_unicast_s = 0.0  # Give its probes time to arrive.
            peer.silent_s = 0.0
        if deaf is not None:
            peer.reports_cut = deaf
            self.pressing |= deaf and not peer.away

    def on_probe(self, peer_id: int, way: str, heard: Collection[str], *, now: float) -> None:
        """Record a peer's new probe. `heard` has the paths on which the peer receives our
        probes.
        """
        peer = self._peers.get(peer_id)
        if peer is None:
            return
        for name, segment in peer.segments.items():
            if name in heard:
                segment.confirmed_at = now
        if not is_segment(way):
            peer.silent_s = peer.no_unicast_s = 0.0
            peer.unicast = True
        elif way in self._order[peer_id]:
            known = peer.segments.get(way)
            if known is None or now - known.heard_at > HEARD_S:
                confirmed_at = None if known is None else known.confirmed_at
                known = peer.segments[way] = _Segment(now, now, confirmed_at)
            known.heard_at = now
            self.pressing |= peer.away and not peer.over

    # -- decisions

    def work(self, *, now: float) -> None:
        """Update each peer's silence, and begin, move or end its detour.

        Call it with each beacon, and whenever `pressing` is set.
        """
        self.pressing = False
        since_s = 0.0 if self._worked_at is None else now - self._worked_at
        passed_s = min(since_s, 2 * self._beacon_s)
        self._worked_at = now
        if since_s > max(self._cut_s, 2 * self.interval_s):
            self._stale_until = now + BACK_S
        self.doubted = []
        for peer_id, peer in self._peers.items():
            peer.silent_s += passed_s
            peer.no_unicast_s += min(since_s, 2 * self.interval_s)
            deaf = self._is_cut(peer)
            peer.unicast = peer.unicast and not deaf
            if deaf or peer.reports_cut:
                peer.good_s = 0.0
                if not peer.away:
                    peer.away = True
                    self.counters["detours_begun"] += 1
            elif peer.away:
                peer.good_s += passed_s
                if peer.good_s >= BACK_S and peer.unicast:
                    peer.away = False
                    self.counters["detours_ended"] += 1
            if peer.silent_s < self._cut_s / 2 and not peer.reports_cut:
                peer.asked = 0
            elif peer.asked < DOUBTED_PROBES:
                peer.asked += 1
                self.doubted.append(peer_id)
            peer.over = self._choose(peer_id, peer, now) if peer.away else ""
            is_cut = deaf or (peer.reports_cut and now >= self._stale_until)
            peer.proven = bool(peer.over) and (peer.proven or is_cut)
            if peer.away:
                peer.listens_until = now + LINGER_S
            peer.heard = frozenset(
                name
                for name, way in peer.segments.items()
                if now < peer.listens_until and now - way.heard_at <= HEARD_S
            )

    def _choose(self, peer_id: int, peer: _Peer, now: float) -> str:
        """Return the best working segment to a peer, preferring the current one; or an empty
        string.
        """
        ranks = {
            name: rank
            for name in self._order[peer_id]
            if name in peer.segments
            and self._proves_life(peer, peer.segments[name], now)
            and (rank := _rank(peer.segments[name], now)) is not None
        }
        best = min(ranks.values(), default=None)
        if peer.over in ranks and ranks[peer.over] == best:
            return peer.over
        return next((name for name, rank in ranks.items() if rank == best), "")

    def _proves_life(self, peer: _Peer, way: _Segment, now: float) -> bool:
        """Return True if the peer is evidently alive: on a link recently, or on this segment
        since.
        """
        return (
            peer.silent_s < self._cut_s or now - way.heard_at < peer.silent_s - 2 * self._beacon_s
        )

    def _is_cut(self, peer: _Peer) -> bool:
        """Return True if no link has delivered anything from the peer lately, or no unicast."""
        return peer.silent_s >= self._cut_s or peer.no_unicast_s >= max(HEARD_S, self._cut_s)

    @property
    def deaf(self) -> list[int]:
        """The peers from which no link delivers anything, or no unicast. The beacon lists them."""
        return [n for n, peer in self._peers.items() if self._is_cut(peer)]

    @property
    def multicast_alone(self) -> list[int]:
        """The peers whose links deliver multicast but no unicast."""
        return [n for n in self.deaf if self._peers[n].silent_s < self._cut_s]

    @property
    def away(self) -> dict[int, str]:
        """The segment for each peer that the links do not reach; an empty string if none works."""
        return {n: peer.over for n, peer in self._peers.items() if peer.away}

    def is_proven(self, peer_id: int) -> bool:
        """Return True if the links are to blame for a peer's detour, and not a stall."""
        return self._peers[peer_id].proven

    @property
    def asked_over(self) -> set[str]:
        """The segments on which the snapshot server must listen: all that reach a detoured peer.

        Each end chooses its own segment, so the peer may use another one than this node does.
        """
        return {name for peer in self._peers.values() for name in peer.heard}


def _rank(way: _Segment, now: float) -> int | None:
    """Rank a segment: 0 if it works both ways, 1 if that is not confirmed yet, None if it
    fails.
    """
    if now - way.heard_at > HEARD_S:
        return None
    if way.confirmed_at is None:
        return 1 if now - way.first_at <= TOLD_S else None
    return 0 if now - way.confirmed_at <= TOLD_S else None
