"""Exchange the nodes' status reports beside the Raft log. Pure.

hafwd posts a report when its node's status changes, and hafw-raftd treats it as opaque bytes. A
peer gets the latest report when it connects, after an important change, and every few seconds, so
a lost report needs no retransmission. Reports are neither committed nor stored (ADR 0021).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from hafw.base.ipc.messages import ReceivedReport

PAUSE_S = 0.1
"""The shortest interval between two reports to one peer."""
REPEAT_S = 5.0
"""The interval at which an unchanged report is repeated."""
SILENT_S = 5.0
"""If hafwd has not posted for this long, its report is no longer sent, and ages on the peers."""
REPLY_BYTES_MAX = 98_304
"""The most report bytes in one reply to hafwd. The rest follows with its next request."""


class _OwnReport(msgspec.Struct, frozen=True):
    """This node's latest status report, as hafwd posted it."""

    report: bytes
    change: int
    posted_at: float


class _PeerReport(msgspec.Struct, frozen=True):
    """A peer's latest status report, with its local sequence number and arrival time."""

    report: bytes
    number: int
    heard_at: float


class Reports:
    """This node's status report with its send schedule, and the latest report of each peer."""

    def __init__(self) -> None:
        self._own: _OwnReport | None = None
        self._sent: dict[int, tuple[int, float]] = {}
        """The change number last sent to each peer, and when."""
        self._heard: dict[int, _PeerReport] = {}
        self._number = 0

    def post(self, report: bytes, change: int, *, now: float) -> None:
        """Store this node's report. A new value of `change` makes it due for all peers soon."""
        self._own = _OwnReport(report, change, now)

    def due(self, connected: Iterable[int], *, now: float) -> list[tuple[int, bytes]]:
        """Return (peer, report) for each peer that should get the report now, and mark it sent."""
        peers = sorted(connected)
        self._sent = {peer: sent for peer, sent in self._sent.items() if peer in peers}
        own = self._own
        if own is None or now - own.posted_at > SILENT_S:
            return []
        found = []
        for peer in peers:
            change, sent_at = self._sent.get(peer, (None, now - REPEAT_S))
            if now - sent_at >= (REPEAT_S if change == own.change else PAUSE_S):
                self._sent[peer] = own.change, now
                found.append((peer, own.report))
        return found

    def heard(self, peer: int, report: bytes, *, now: float) -> None:
        """Store a report received from a peer, under a new sequence number."""
        # Numbers come from the clock, so that a restarted daemon never repeats one.
        self._number = max(self._number + 1, int(now * 1e3))
        self._heard[peer] = _PeerReport(report, self._number, now)

    def restarted(self, peer: int, *, now: float) -> None:
        """Discard a restarted peer's report, and make ours due for it again."""
        self._sent.pop(peer, None)
        self.heard(peer, b"", now=now)

    def known(self, have: Mapping[int, int], *, now: float) -> list[ReceivedReport]:
        """Return the peers' reports for a client. Those that it `have`s carry only their age."""
        found = []
        left = REPLY_BYTES_MAX
        for peer, heard in sorted(self._heard.items()):
            age_ms = (now - heard.heard_at) * 1e3
            if have.get(peer) == heard.number:
                found.append(ReceivedReport(peer, heard.number, age_ms))
            elif len(heard.report) <= left:
                left -= len(heard.report)
                found.append(ReceivedReport(peer, heard.number, age_ms, heard.report))
        return found
