"""Protect against replay with sessions: nothing recorded before a start is accepted after it.

Every process draws a random 63-bit session id. Each envelope carries that id, one sequence number
over all links, and the list of sessions that the sender has received from. An entry in the list is
*mutual* once that session has listed the sender's own id.

A peer's session is **proven** by an envelope that lists this process's id as mutual, because the
peer made it after learning that we receive from it. Until then an envelope is a hello: its session
is echoed, and the rest is ignored. ::

    A hello [] ----> B          B knows sA
    A <---- [A sA]   B          A sees itself echoed
    A [B sB mutual] -> B        B: sA is proven (sB could not be known before B started, and
    A <- [A sA mutual] B           mutual shows that B had received sA). A: sB is proven.

When a session is proven, all sessions of that peer that were first seen earlier are retired for
good, so a delayed datagram of a dead process is refused even though it echoes us. The mutual flag
makes this order reliable: a process can set it only after we have seen it, so a dead process that
set it was seen before its successor started. A session that is proven late, by a delayed datagram,
does not displace its successor, which was first seen after it.

At most `SESSIONS_MAX` sessions are remembered. At that bound this node draws a new id, which
invalidates every old echo, and forgets them all. Within a session, a window of `WINDOW` sequence
numbers refuses duplicates and anything older.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum

from cluster.lease.wire import Envelope, SessionAck
from hafw.base.crypto.replay_window import ReplayWindow

WINDOW = 1024
SESSIONS_MAX = 1024
ECHO_MAX = 4
"""The most sessions of one peer that an envelope echoes: the proven one and the latest others.
Replayed datagrams cannot push a newly started process out of the list.
"""


class SessionVerdict(Enum):
    """The replay check's decision on an envelope. The values of refusals are counter names."""

    ACT = "act"
    HELLO = "hello"
    RETIRED = "retired_session"
    REPLAYED = "replayed"


class _Session:
    """The replay window and handshake state of one session of a peer."""

    __slots__ = ("echoed_us", "heard_ns", "retired", "window")

    def __init__(self) -> None:
        self.window = ReplayWindow(WINDOW, highest=-1)
        self.heard_ns = 0
        self.echoed_us = False
        self.retired = False


class SessionTable:
    """The session handshake and replay protection of one process, for all its peers."""

    def __init__(self, node_id: int, draw: Callable[[], int]) -> None:
        self._node_id = node_id
        self._draw = draw
        self._known: dict[int, dict[int, _Session]] = {}
        self._proven: dict[int, int] = {}
        self.own = draw()
        self.redrawn = 0
        self._seq = 0
        self._heard_cache: list[SessionAck] | None = None
        """The cached result of `heard`. It is not cached while its order depends on time."""

    def next_seq(self) -> int:
        """Return the sequence number for the next datagram that this node sends."""
        self._seq += 1
        return self._seq

    def proven(self, node: int) -> int | None:
        """Return the id of the verified session of `node`, or None."""
        return self._proven.get(node)

    def belongs_to(self, session: int, node: int) -> bool:
        """Return True if `node` has sent an envelope of this session, verified or not."""
        return session in self._known.get(node, ())

    def heard(self) -> list[SessionAck]:
        """Return the peers' sessions to acknowledge in the next envelope."""
        if self._heard_cache is not None:
            return self._heard_cache
        entries: list[SessionAck] = []
        ordered_by_age = False
        for node in sorted(self._known):
            live = [
                (session_id != self._proven.get(node), -session.heard_ns, session_id)
                for session_id, session in self._known[node].items()
                if not session.retired
            ]
            ordered_by_age = ordered_by_age or len(live) > 1
            entries += [
                SessionAck(node, session_id, self._known[node][session_id].echoed_us)
                for _, _, session_id in sorted(live)[:ECHO_MAX]
            ]
        if not ordered_by_age:
            self._heard_cache = entries
        return entries

    def receive(
        self, sender: int, envelope: Envelope, *, now_ns: int
    ) -> tuple[SessionVerdict, bool]:
        """Run the handshake and replay check on an authenticated envelope.

        Return the verdict, and True if the handshake has advanced and the peer needs a reply soon.
        """
        sessions = self._known.get(sender, {})
        session = sessions.get(envelope.session)
        changed = session is None
        if session is None:
            if sum(map(len, self._known.values())) >= SESSIONS_MAX:
                self._redraw()
            session = _Session()
            self._known.setdefault(sender, {})[envelope.session] = session
            self._heard_cache = None
        if session.retired:
            return SessionVerdict.RETIRED, False
        if not session.window.accept(envelope.seq):
            return SessionVerdict.REPLAYED, False
        session.heard_ns = now_ns
        if self._proven.get(sender) == envelope.session:
            return SessionVerdict.ACT, False
        mutual = False
        for entry in envelope.heard:
            if entry.node == self._node_id and entry.session == self.own:
                if not session.echoed_us:
                    session.echoed_us = changed = True
                    self._heard_cache = None
                mutual = mutual or entry.mutual
        if not mutual:
            return SessionVerdict.HELLO, changed
        for other_id, other in self._known[sender].items():
            if other_id == envelope.session:
                break  # Sessions first seen later are not its predecessors.
            other.retired = True
        self._proven[sender] = envelope.session
        self._heard_cache = None
        return SessionVerdict.ACT, True

    def _redraw(self) -> None:
        """Draw a new session id for this process, and forget all the peers' sessions."""
        self.own = self._draw()
        self.redrawn += 1
        self._known.clear()
        self._proven.clear()
        self._heard_cache = None
