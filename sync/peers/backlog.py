"""Measures how far each peer lags behind this node's stream, from its acknowledgements. Pure.

The stream is marked at each of this node's beacons. A peer lags by the age of the oldest mark that
it has not reached. While a peer needs a snapshot, it acknowledges no deltas. Its progress then
shows in the beacons that it has read, because those wait in the same sockets as the deltas.

Only a peer that advances is measured. Postponing flows would not help a dead or deaf one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Mapping

import msgspec

from sync.wire.control import Ack

MARKS_MAX = 1024
FROZEN_SPANS = 5
"""After this many spans without progress, a peer's acknowledgement of deltas is ignored."""
SILENT_SPANS = 20
"""After this many spans without any progress, the peer is ignored."""


class StreamMark(msgspec.Struct, frozen=True):
    """The state of this node's stream at one of its beacons."""

    at: float
    session: int
    beacon: int
    position: int
    published: int
    """The number of flows that this process has published so far."""


class Backlog(msgspec.Struct, frozen=True):
    """How far a peer was behind when it last advanced."""

    lag_s: float
    flows: int
    """The new flows that were waiting for the peer."""
    confirmed: int
    """The value of `StreamMark.published` that the peer had reached."""
    pace: int
    """The number of new flows that the peer had applied within the last span."""


class _Progress(msgspec.Struct):
    """One peer's latest acknowledgement, and when it has advanced."""

    ack: Ack
    seq_at: float
    reached: deque[tuple[float, int]] = msgspec.field(default_factory=deque)
    """The times and values of `Backlog.confirmed`, reaching back one span."""
    backlog: Backlog | None = None


class BacklogMeter:
    """The recent marks of the stream, and the peers' progress through them."""

    def __init__(self, span_s: float) -> None:
        self._span_s = span_s
        self._marks: deque[StreamMark] = deque(maxlen=MARKS_MAX)
        self._peers: dict[int, _Progress] = {}

    def on_beacon(self, mark: StreamMark, acks: Mapping[int, Ack]) -> dict[int, Backlog]:
        """Record a mark, and return the backlog of each peer that has advanced recently."""
        if self._marks and self._marks[-1].session != mark.session:
            self._marks.clear()
            self._peers.clear()
        self._marks.append(mark)
        backlogs = {}
        for peer_id, ack in acks.items():
            if ack.session != mark.session:
                continue
            peer = self._peers.setdefault(peer_id, _Progress(ack, mark.at))
            self._advance(peer, ack, mark.at)
            if peer.backlog and mark.at - peer.reached[-1][0] < SILENT_SPANS * self._span_s:
                backlogs[peer_id] = peer.backlog
        return backlogs

    def _advance(self, peer: _Progress, ack: Ack, now: float) -> None:
        """Measure a peer's backlog again if its acknowledgement shows progress."""
        before = peer.ack
        peer.ack = ack
        marks = self._marks
        if ack.seq > before.seq or ack.seq == marks[-1].position:
            peer.seq_at = now
            passed = bisect_right(marks, ack.seq, key=lambda mark: mark.position)
        elif ack.beacon > before.beacon and now - peer.seq_at > FROZEN_SPANS * self._span_s:
            passed = bisect_right(marks, ack.beacon, key=lambda mark: mark.beacon)
        else:
            return
        confirmed = marks[max(passed - 1, 0)].published
        waiting = marks[min(passed, len(marks) - 1)]
        peer.reached.append((now, confirmed))
        while now - peer.reached[0][0] > self._span_s:
            peer.reached.popleft()
        peer.backlog = Backlog(
            lag_s=now - waiting.at,
            flows=marks[-1].published - confirmed,
            confirmed=confirmed,
            pace=confirmed - peer.reached[0][1],
        )
