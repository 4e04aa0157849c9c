"""Orders each peer's stream, requests lost datagrams, and verifies that a session is live. Pure.

A *session* is one run of a node's hafw-syncd, identified by 8 random bytes. Its datagrams have
``seq`` = 1, 2, 3, ... and travel over several links, so they can arrive twice, late, out of order,
or not at all. `StreamReceiver` guarantees:

* Nothing of a session is delivered until the session is *accepted*: its sender has answered a
  fresh random challenge. So a recording of an earlier run is never accepted.
* Within an accepted session, datagrams are delivered exactly once and in order, except across a
  `StreamBroken`, which means that some are lost for good and a snapshot is needed. `skip`
  leaves out datagrams of groups that this node does not replicate.
* A sender has one session. Accepting another retires the previous one permanently.

::

    unknown --seen--> challenged --reply--> accepted --another accepted--> retired
                       ^     |                  |
                       +-----+ every 50 ms      +-- gap --1 ms--> NACK, 2, 4 .. 64 ms --> broken

A gap is detected by a later datagram, or by the high-water mark in the sender's beacon. The sender
answers a NACK with the identical ciphertext from its ring (`sync.peers.ring`). If several
receivers miss the same datagram, the first NACK gets it retransmitted to all.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable

import msgspec

CHALLENGE_INTERVAL_S = 0.05
"""The shortest interval between challenges to one sender. After a few unanswered challenges it
doubles, up to a second.
"""
CHALLENGE_VALID_S = 2.0
"""The time limit for a reply. A later one may have been held back by an attacker."""
NACK_FIRST_S = 0.001
"""The wait before the first NACK, in case the datagram is only late on one of the links."""
NACK_SPREAD_S = 0.002
"""With more than two nodes, the first NACK is delayed by a random time up to this. The
retransmission for the earliest NACK goes to all, so the other nodes need not ask.
"""
NACK_BACKOFF_S_MAX = 0.064
NACK_ATTEMPTS_MAX = 14
"""The number of NACKs without progress after which a gap is given up (about 0.6 s)."""
NACK_RANGES_MAX = 64
REORDER_DATAGRAMS_MAX = 4096
"""The number of datagrams buffered behind a gap. With more, the gap is given up."""
RETIRED_SESSIONS_MAX = 64


class Deliver(msgspec.Struct, frozen=True):
    """Effect: deliver the next datagram of an accepted session, exactly once and in order."""

    sender_id: int
    session: int
    seq: int
    body: bytes


class SendChallenge(msgspec.Struct, frozen=True):
    """Effect: ask a sender, by unicast, to prove that its session is live."""

    sender_id: int
    nonce: bytes


class SendNack(msgspec.Struct, frozen=True):
    """Effect: ask a sender, by unicast, to retransmit datagrams. `attempt` selects the link."""

    sender_id: int
    session: int
    ranges: tuple[tuple[int, int], ...]
    attempt: int


class SessionAccepted(msgspec.Struct, frozen=True):
    """Effect: a sender's session is verified. Delivery starts after `position`; a snapshot is
    needed.
    """

    sender_id: int
    session: int
    position: int


class StreamBroken(msgspec.Struct, frozen=True):
    """Effect: datagrams `first` to `last` are lost for good, and delivery continues after them."""

    sender_id: int
    session: int
    first: int
    last: int
    reason: str


StreamEffect = Deliver | SendChallenge | SendNack | SessionAccepted | StreamBroken


class StreamView(msgspec.Struct, frozen=True):
    """A read-only summary of one sender's stream, for the status and for deciding "synced"."""

    session: int
    applied_seq: int
    high_water: int
    heard_at: float
    gap_since: float | None


class _Session(msgspec.Struct):
    """The receive state of one accepted session: position, reorder buffer and NACK timer."""

    session: int
    delivered: int
    high_water: int
    heard_at: float
    buffered: dict[int, bytes] = msgspec.field(default_factory=dict)
    low_water: int = 1
    gap_since: float | None = None
    nack_at: float | None = None
    attempt: int = 0


class _Challenges(msgspec.Struct):
    """The outstanding challenges to one sender.

    A challenge names no session, and the sender answers with its current one. So a flood of
    replayed sessions cannot prevent the live one from being challenged.
    """

    nonces: dict[bytes, float]
    """When each of the last few nonces was sent. A reply is valid for `CHALLENGE_VALID_S`."""
    attempt: int
    next_at: float


class StreamReceiver:
    """The state machine that orders each peer's datagrams, sends NACKs and challenges sessions.

    Pass it authenticated datagrams only.
    """

    def __init__(
        self, *, draw_nonce: Callable[[], bytes], spread: Callable[[], float] = lambda: 0.0
    ) -> None:
        """`spread` returns a random number from 0 to 1, the fraction of `NACK_SPREAD_S` to
        wait.
        """
        self._draw_nonce = draw_nonce
        self._spread = spread
        self._accepted: dict[int, _Session] = {}
        self._proofs: dict[int, _Challenges] = {}
        self._asked_at: dict[int, float] = {}
        self._answered: dict[int, bytes] = {}
        self._retired: dict[int, OrderedDict[int, None]] = {}
        self.counters: Counter[str] = Counter()

    # -- views

    def accepted_session(self, sender_id: int) -> int | None:
        """Return the id of the sender's accepted session, or None."""
        session = self._accepted.get(sender_id)
        return None if session is None else session.session

    def view(self, sender_id: int) -> StreamView | None:
        """Return the state of the sender's accepted session, or None if there is none."""
        s = self._accepted.get(sender_id)
        if s is None:
            return None
        return StreamView(s.session, s.delivered, s.high_water, s.heard_at, s.gap_since)

    def standings(self) -> list[tuple[int, int, int, bool]]:
        """Return (sender, session, delivered seq, gapless) for each accepted session.

        For a gapless session, the caller may deliver the next datagrams itself and then call
        `taken_until`.
        """
        return [
            (sender_id, s.session, s.delivered, s.gap_since is None and not s.buffered)
            for sender_id, s in self._accepted.items()
        ]

    def taken_until(self, sender_id: int, seq: int, *, now: float) -> None:
        """Advance a gapless session to `seq`, after the native codec has delivered its
        datagrams.
        """
        s = self._accepted[sender_id]
        assert s.gap_since is None, s
        assert not s.buffered, s
        assert seq > s.delivered, (seq, s)
        s.delivered = seq
        s.high_water = max(s.high_water, seq)
        s.heard_at = now

    # -- input

    def on_datagram(
        self, sender_id: int, session: int, seq: int, body: bytes, *, now: float
    ) -> list[StreamEffect]:
        """Accept a DELTAS datagram: deliver it, buffer it, or challenge its unknown session."""
        s = self._accepted.get(sender_id)
        if s is None or s.session != session:
            self.counters["deltas_unaccepted_session"] += 1
            return self._challenge(sender_id, session, now)
        s.heard_at = now
        if seq <= s.delivered or seq in s.buffered:
            self.counters["datagrams_duplicate"] += 1
            return []
        s.high_water = max(s.high_water, seq)
        if seq == s.delivered + 1 and not s.buffered:
            s.delivered = seq
            if s.gap_since is not None:
                self._progressed(s, now)
            return [Deliver(sender_id, session, seq, body)]
        s.buffered[seq] = body
        effects = self._advance(sender_id, s, now)
        if len(s.buffered) > REORDER_DATAGRAMS_MAX:
            effects += self._give_up(sender_id, s, "reorder buffer full", now)
        return effects

    def on_beacon(
        self, sender_id: int, session: int, high_water: int, low_water: int, *, now: float
    ) -> list[StreamEffect]:
        """Detect gaps from a beacon's newest sent seq and oldest retransmittable seq."""
        s = self._accepted.get(sender_id)
        if s is None or s.session != session:
            return self._challenge(sender_id, session, now)
        s.heard_at = now
        s.high_water = max(s.high_water, high_water)
        s.low_water = max(s.low_water, low_water)
        if s.delivered + 1 < s.low_water and (s.delivered + 1) not in s.buffered:
            return self._give_up(sender_id, s, "beyond the sender's ring", now)
        self._watch_gap(s, now)
        return []

    def skip(self, sender_id: int, after: int, until: int, *, now: float) -> list[StreamEffect]:
        """Skip the datagrams from `after` + 1 to `until` of the sender's accepted session.

        Nothing is skipped while a datagram up to `after` is missing.
        """
        s = self._accepted[sender_id]
        if not after <= s.delivered < until:
            return []
        self.counters["datagrams_skipped"] += until - s.delivered
        s.delivered = until
        s.high_water = max(s.high_water, until)
        s.buffered = {seq: body for seq, body in s.buffered.items() if seq > until}
        s.gap_since = s.nack_at = None
        return self._advance(sender_id, s, now)

    def on_sign(self, sender_id: int, session: int, *, now: float) -> list[StreamEffect]:
        """Challenge the sender of any other datagram if its session is not the accepted one."""
        s = self._accepted.get(sender_id)
        if s is None or s.session != session:
            return self._challenge(sender_id, session, now)
        return []

    def on_challenge_reply(
        self, sender_id: int, session: int, nonce: bytes, position: int, *, now: float
    ) -> list[StreamEffect]:
        """Accept the sender's session if the reply matches a recent challenge.

        The reply must have been authenticated with that session's key.
        """
        proof = self._proofs.get(sender_id)
        sent_at = None if proof is None else proof.nonces.get(nonce)
        if sent_at is None and self._answered.get(sender_id) == nonce:
            return []  # A copy of the reply, from another link.
        if sent_at is None or now - sent_at > CHALLENGE_VALID_S:
            self.counters["challenge_replies_refused"] += 1
            return []
        del self._proofs[sender_id]
        self._answered[sender_id] = nonce
        old = self._accepted.get(sender_id)
        if old is not None and old.session == session:
            # Another session of this sender was replayed. The known one is still live.
            return []
        if old is not None:
            self._retire(sender_id, old.session)
        self._accepted[sender_id] = _Session(session, position, position, now)
        self.counters["sessions_accepted"] += 1
        return [SessionAccepted(sender_id, session, position)]

    # -- time

    def deadline(self) -> float | None:
        """Return when `tick` is next due, or None."""
        times = [s.nack_at for s in self._accepted.values() if s.nack_at is not None]
        return min(times, default=None)

    def tick(self, *, now: float) -> list[StreamEffect]:
        """Send the NACKs that are due, and give up gaps that stay unanswered."""
        effects: list[StreamEffect] = []
        for sender_id in sorted(self._accepted):
            s = self._accepted[sender_id]
            if s.nack_at is None or s.nack_at > now:
                continue
            if s.attempt >= NACK_ATTEMPTS_MAX:
                effects += self._give_up(sender_id, s, "no answer to NACKs", now)
                continue
            ranges = self._missing(s)
            effects.append(SendNack(sender_id, s.session, ranges, s.attempt))
            self.counters["nacks_sent"] += 1
            backoff = NACK_FIRST_S * (2 << s.attempt)
            s.attempt += 1
            s.nack_at = now + min(backoff, NACK_BACKOFF_S_MAX)
        return effects

    # -- internals

    def _challenge(self, sender_id: int, session: int, now: float) -> list[StreamEffect]:
        """Return a challenge for an unaccepted session, unless it is retired or one was just
        sent.
        """
        retired = self._retired.get(sender_id)
        if retired is not None and session in retired:
            self.counters["datagrams_retired_session"] += 1
            return []
        proof = self._proofs.get(sender_id)
        next_at = self._asked_at.get(sender_id, -1.0) + CHALLENGE_INTERVAL_S
        if now < (next_at if proof is None else proof.next_at):
            return []
        attempt = 0 if proof is None else proof.attempt + 1
        nonce = self._draw_nonce()
        nonces = {} if proof is None else dict(list(proof.nonces.items())[-3:])
        nonces[nonce] = now
        wait = min(CHALLENGE_INTERVAL_S * (1 << min(max(attempt - 4, 0), 5)), 1.0)
        self._proofs[sender_id] = _Challenges(nonces, attempt, now + wait)
        self._asked_at[sender_id] = now
        self.counters["challenges_sent"] += 1
        return [SendChallenge(sender_id, nonce)]

    def _retire(self, sender_id: int, session: int) -> None:
        """Remember a sender's replaced session, so that its datagrams are ignored."""
        retired = self._retired.setdefault(sender_id, OrderedDict())
        retired[session] = None
        while len(retired) > RETIRED_SESSIONS_MAX:
            retired.popitem(last=False)  # It would be challenged again, but never accepted.

    def _advance(self, sender_id: int, s: _Session, now: float) -> list[StreamEffect]:
        """Deliver the buffered datagrams that are now in sequence, and update the gap timer."""
        effects: list[StreamEffect] = []
        while (body := s.buffered.pop(s.delivered + 1, None)) is not None:
            s.delivered += 1
            effects.append(Deliver(sender_id, s.session, s.delivered, body))
        if effects:
            self._progressed(s, now)
        else:
            self._watch_gap(s, now)
        return effects

    def _progressed(self, s: _Session, now: float) -> None:
        """Restart the gap timer and the NACK back-off after a delivery."""
        s.gap_since = s.nack_at = None
        s.attempt = 0
        self._watch_gap(s, now)

    def _watch_gap(self, s: _Session, now: float) -> None:
        """Schedule the first NACK if a gap has opened, or cancel it if nothing is missing."""
        if s.delivered >= s.high_water:
            s.gap_since = s.nack_at = None
            s.attempt = 0
        elif s.gap_since is None:
            self.counters["gaps"] += 1
            s.gap_since = now
            s.nack_at = now + NACK_FIRST_S + NACK_SPREAD_S * self._spread()
            s.attempt = 0

    def _missing(self, s: _Session) -> tuple[tuple[int, int], ...]:
        """Return the ranges of missing sequence numbers, for a NACK."""
        ranges: list[tuple[int, int]] = []
        first = s.delivered + 1
        for seq in [*sorted(s.buffered), s.high_water + 1]:
            if seq > first:
                ranges.append((first, seq - 1))
                if len(ranges) == NACK_RANGES_MAX:
                    break
            first = seq + 1
        return tuple(ranges)

    def _give_up(self, sender_id: int, s: _Session, reason: str, now: float) -> list[StreamEffect]:
        """Skip a gap that cannot be filled, report the stream as broken, and deliver what
        follows.
        """
        first = s.delivered + 1
        # Resume at the first buffered datagram, or the first that can still be retransmitted.
        resume = min(s.buffered, default=s.high_water + 1)
        if s.low_water > first:
            resume = min(resume, s.low_water)
        assert resume > first, (resume, first)
        s.delivered = resume - 1
        s.high_water = max(s.high_water, s.delivered)
        self.counters["streams_broken"] += 1
        effects: list[StreamEffect] = [
            StreamBroken(sender_id, s.session, first, resume - 1, reason)
        ]
        self._progressed(s, now)
        return effects + self._advance(sender_id, s, now)
