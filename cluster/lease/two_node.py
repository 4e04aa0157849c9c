r"""Decide when one of two nodes without a witness may act alone (`quorum: two-node`).

Two voters need both votes, so the survivor of a failure would have to stop. In this mode a node's
own vote is enough while it is *alone*: its peer has been silent on every path for long enough. The
guarantee is weaker than a majority's:

*Both nodes are ACTIVE at once only while no message of either reaches the other, and for at most a
lease and three heartbeats after contact returns.* Then the node with the lower epoch closes its
gate at once (`NodeView.outranked`). If only one of the two receives, that one can no longer renew.
::

    contact -- T/2 of silence ----> may hold on (renew a lease that it has)
      \------- T(1+ε) of silence -> may claim

Silence is evidence only if the peer causes it. The silence timer restarts:

1. With every authentic envelope of any session but a retired one, proven or not. The exception is
   a peer that reports that it does not vote and that its gates are closed. It started less than M
   ago, and can neither win nor keep a lease.
2. When our own loop woke or worked more than `late_ns` too long, or one of our carriers changed. A
   node that was frozen has a socket full of unread datagrams, and one without cables receives
   nothing. After a delay, a claim also waits for the late heartbeat to be sent, delivered and
   read, because a holder may renew alone until then.
3. For a claim, when this node began to vote. The wait is then two leases and two heartbeats, after
   which a peer that holds on alone has either learned that this node votes or cannot receive from
   it.

T/2 and `late_ns` are chosen so that a holder never mistakes the gap between two heartbeats for
silence. That gap is at most a heartbeat, plus `late_ns` for waking up and `late_ns` for sending,
and the holder may read the datagram `late_ns` late. So ``heartbeat + 3 late_ns + heartbeat / 4 = T
/ 2``, where the quarter is for the network. This is why the configuration requires ``lease >= 4
heartbeats``.

A node grants its own request only in the iteration after the one that sent it. Only then does it
know that the request left in time, and so has restarted the timer of a peer that can receive.

A datagram without a fresh grant ends the holder's silence but does not extend its lease, so a
second gap could end that lease. Three rules avoid such datagrams:

- A node without a lease sends its heartbeats with its grants (`cluster.lease.heartbeat_timer`).
  The sixteenth of a heartbeat that it waits for a request counts towards its `late_ns`.
- A node that was late reads its backlog first, and then grants only the newest request.
- The holder repeats its request quickly towards the end of a gap, and at once after the gap.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from cluster.lease.wire import Beat, Envelope, ForwardedMove, MoveAnswer, Propose

if TYPE_CHECKING:
    from collections.abc import Set

    from cluster.lease.events import GroupParams, LeaseParams

RETRIES_PER_HEARTBEAT = 8
"""How often a holder repeats its request shortly before it may continue alone."""


def would_hear_peer(group: GroupParams, dead: Set[str]) -> bool:
    """Return True if a node may act alone for the group although the `dead` segments are down.

    Two nodes that both pass this test either have carrier on a common segment with heartbeats, and
    so hear each other, or have no segment in common on which they could both answer.
    """
    live = {name for name, _ in group.segments} - dead
    if live and live <= group.heartbeat_segments:
        return True
    optional = {name for name, weight in group.weights if not weight}
    required = group.heartbeat_segments - optional
    return 2 * len(required & live) > len(required)


class PeerSilenceTimer:
    """The two-node timer that measures the peer's silence, discounting our own stalls."""

    def __init__(self, params: LeaseParams, now_ns: int) -> None:
        heartbeat_ns = params.heartbeat_ns
        self._gap_ns = heartbeat_ns + heartbeat_ns // 2
        self._hold_ns = params.lease_ns // 2
        self._claim_ns = params.longer(params.lease_ns)
        self._params = params
        self._peer_lease_ends_ns = now_ns
        """When the peer's own vote stops covering its last request, whose lease may be longer."""
        self._voting_ns = 2 * params.longer(params.lease_ns + heartbeat_ns)
        self.late_ns = (self._hold_ns - heartbeat_ns - heartbeat_ns // 4) // 3
        assert self.late_ns > 0, "lease >= 4 heartbeats"
        self._silent_since_ns = now_ns
        self._transit_ns = heartbeat_ns // 4 + 2 * self.late_ns
        self._heard_by_ns = now_ns
        """When the peer has read the heartbeat that followed our latest delay, if it can."""
        self._has_backlog = False
        """True until this node has read the requests that arrived during its latest delay."""
        self._is_peer_bystander = False
        self._retry_from_ns = max(self._gap_ns, self._hold_ns - self._gap_ns)
        self._retry_interval_ns = heartbeat_ns // RETRIES_PER_HEARTBEAT
        self._retried_ns = now_ns
        self._is_holder = False
        self._again_ns = now_ns
        self._voting_since_ns: int | None = None
        self._due_ns = now_ns
        self._ticked_ns = now_ns
        self._turned_ns: int | None = None
        """When the current loop iteration began, or None between iterations."""

    # ---- evidence -----------------------------------------------------------------------------

    def on_envelope(self, envelope: Envelope, now_ns: int) -> bool:
        """Restart the silence timer for a fresh envelope, unless the peer is only a bystander.

        Return True if that ends a gap in which a heartbeat was missed.
        """
        if not _is_about_moves(envelope):
            self._is_peer_bystander = _is_bystander(envelope)
        if self._is_peer_bystander:
            return False
        for message in envelope.messages:
            if isinstance(message, Propose):
                ends_ns = now_ns + self._params.longer(message.lease_ns)
                self._peer_lease_ends_ns = max(self._peer_lease_ends_ns, ends_ns)
        ends_gap = now_ns - self._silent_since_ns > self._gap_ns
        self._silent_since_ns = now_ns
        return ends_gap

    def postpone(self, gain_ns: int) -> None:
        """Let the peer's lease last longer by the time that our clock has gained."""
        self._peer_lease_ends_ns += gain_ns

    def doubt(self, now_ns: int) -> None:
        """Restart the silence timer: our carriers changed, or a datagram may be the peer's."""
        self._silent_since_ns = now_ns

    def turn(self, now_ns: int, *, votes: bool) -> bool:
        """Start a loop iteration. If it is late, restart the silence timer and return True."""
        late = now_ns - self._due_ns > self.late_ns or self._iteration_overran(now_ns)
        if late:
            self._on_late(now_ns)
        self._turned_ns = now_ns
        if not votes:
            self._voting_since_ns = None
        elif self._voting_since_ns is None:
            self._voting_since_ns = now_ns
        return late

    def ticked(self, now_ns: int, beat_ns: int) -> None:
        """Record a finished tick, and when the loop is due next (by `beat_ns` at the latest)."""
        self._ticked_ns = now_ns
        self._due_ns = min(beat_ns, self._next_ns() or beat_ns)

    def tick_again(self, now_ns: int) -> None:
        """Ask for another tick as soon as the effects of this one have been carried out."""
        self._again_ns = now_ns + 1

    def reads_backlog(self, now_ns: int, *, has_read_input: bool) -> bool:
        """Return True if grants must wait for the tick that follows the waiting datagrams."""
        if has_read_input:
            self._has_backlog = False
        elif self._has_backlog:
            self.tick_again(now_ns)
        return self._has_backlog

    def wait(self, now_ns: int) -> int | None:
        """End a loop iteration. Return when `alone` may change or a retry is due, or None."""
        if self._iteration_overran(now_ns):
            self._on_late(now_ns)
        self._turned_ns = None
        # A late retry is harmless, so it does not count towards `_due_ns`.
        return min(filter(None, (self._next_ns(), self._retry_at_ns())), default=None)

    def retry_due(self, now_ns: int, *, holding: bool) -> bool:
        """Return True, and advance the timer, if a holder should repeat its request now."""
        self._is_holder = holding
        at_ns = self._retry_at_ns()
        if at_ns is None or now_ns < at_ns:
            return False
        self._retried_ns = now_ns
        return True

    def _on_late(self, now_ns: int) -> None:
        """Restart the silence timer, because the peer may have taken our delay for silence."""
        self._silent_since_ns = now_ns
        self._heard_by_ns = now_ns + self._transit_ns
        self._has_backlog = True

    # ---- answers ------------------------------------------------------------------------------

    def alone(self, now_ns: int, *, holding: bool) -> bool:
        """Return True if the peer has been silent long enough to renew (`holding`) or to claim."""
        at_ns = self._hold_at_ns() if holding else self._claim_at_ns()
        return at_ns is not None and now_ns >= at_ns

    def _iteration_overran(self, now_ns: int) -> bool:
        """Return True if the current loop iteration has taken longer than `late_ns`."""
        return self._turned_ns is not None and now_ns - self._turned_ns > self.late_ns

    def _next_ns(self) -> int | None:
        """Return the first time after the last tick at which `alone` changes. It may be past."""
        if self._again_ns > self._ticked_ns:
            return self._again_ns
        hold_ns = self._hold_at_ns()
        if hold_ns > self._ticked_ns:
            return hold_ns  # A claimant waits longer than a holder.
        claim_ns = self._claim_at_ns()
        return claim_ns if claim_ns is not None and claim_ns > self._ticked_ns else None

    def _retry_at_ns(self) -> int | None:
        """Return when to repeat the request. None unless a holder still needs its peer then."""
        first_ns = self._silent_since_ns + self._retry_from_ns
        at_ns = max(first_ns, self._retried_ns + self._retry_interval_ns)
        return at_ns if self._is_holder and at_ns < self._hold_at_ns() else None

    def _hold_at_ns(self) -> int:
        """Return when the silence will be long enough to renew a lease alone."""
        return self._silent_since_ns + self._hold_ns

    def _claim_at_ns(self) -> int | None:
        """Return when the silence will be long enough to claim alone. None if we do not vote."""
        if self._voting_since_ns is None:
            return None
        silent_ns = max(self._silent_since_ns, self._heard_by_ns) + self._claim_ns
        return max(silent_ns, self._peer_lease_ends_ns, self._voting_since_ns + self._voting_ns)


def _is_about_moves(envelope: Envelope) -> bool:
    """Return True if the envelope only asks for a move or answers one, as any node may."""
    messages = envelope.messages
    return bool(messages) and all(
        isinstance(message, ForwardedMove | MoveAnswer) for message in messages
    )


def _is_bystander(envelope: Envelope) -> bool:
    """Return True if the envelope has only heartbeats of a non-voter with all gates closed."""
    messages = envelope.messages
    return bool(messages) and all(
        isinstance(message, Beat)
        and not message.votes
        and not any(group.active for group in message.groups)
        for message in messages
    )
