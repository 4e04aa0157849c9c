"""From a peer's datagram to the registry: natively what is next and plain, else the reference.

Each datagram goes to `Inbox`, and what comes out to `Follower`. With the native codec
`sync.native._codec.Arrivals` reads a socket, opens what is next of an accepted session and walks
its deltas into the batch; it stops at what it leaves to the reference. That datagram, or the rest
of its deltas, goes through the Python classes, and the codec goes on after it: so all is applied
in the order in which it was delivered. `StreamReceiver` stays the owner of where each session
stands.
"""

from __future__ import annotations

import socket
import struct
import time
from collections import deque
from typing import TYPE_CHECKING

from sync.conntrack.applier import Applier
from sync.groups.follower import Follower
from sync.groups.replica import Superseded
from sync.peers.inbox import Arrived, Inbox, Incoming
from sync.peers.link_state import Way
from sync.peers.transport import Transport

if TYPE_CHECKING:
    from sync.native._codec import Arrivals


DATAGRAMS_BY_REFERENCE = 8
DATAGRAMS_NATIVELY = 16
"""At a time from one socket: of full ones about a millisecond of work."""
_WHO = struct.Struct(">12xBB2xQ8xQ")
"""Sender, key id, session and seq of a datagram (`sync.wire.datagram`)."""


class Reception:
    """Of all peers."""

    def __init__(
        self, transport: Transport, inbox: Inbox, follower: Follower, arrivals: Arrivals | None
    ) -> None:
        self._transport = transport
        self._inbox = inbox
        self._follower = follower
        self._arrivals = arrivals
        self._copies = 0
        self.unusual = 0
        """How often the follower was told anything."""
        self.has_more = False
        """`wait` may have left something to `deliver`."""
        self.applied_at: float | None = None
        """When the last deltas went into the kernel, if `wait` put them there."""
        self._way: Way | None = None
        """How that came which `Arrivals` has loaded."""
        self._waiting: deque[Incoming] = deque()
        """For the follower."""

    def read(self, sock: socket.socket, *, now: float) -> bool:
        """Take some of what waits in a socket; whether more may wait. Then `deliver`."""
        self._way = self._transport.way(sock)
        if self._arrivals is None:
            datagrams = self._transport.receive(sock, DATAGRAMS_BY_REFERENCE)
            for datagram in datagrams:
                self._open(datagram, now)
            return bool(datagrams)
        try:
            count = self._arrivals.load(sock.fileno(), DATAGRAMS_NATIVELY)
        except OSError as error:
            self._transport.receive_failed(error)
            return False
        return count == DATAGRAMS_NATIVELY

    def tick(self, *, now: float) -> None:
        """Ask for what is missing, or give it up. Then `deliver`."""
        self._waiting += self._inbox.tick(now=now)

    def deliver(self, *, now: float) -> Superseded | None:
        """Hand all that was taken to the follower; then `Follower.flush`. At a newer epoch it
        stops: flush, tell the roles, and call it again."""
        self.has_more = False
        while True:
            while self._waiting:
                self.applied_at = None
                self.unusual += 1
                stopped = self._follower.on_incoming(self._waiting.popleft(), now=now)
                if stopped is not None:
                    self._waiting.appendleft(stopped.rest)
                    return stopped.newer
            if self._arrivals is None or not self._arrivals.pending:
                return None
            self._run(self._arrivals, now)

    def _run(self, arrivals: Arrivals, now: float) -> None:
        """What is loaded, up to what is for the reference."""
        follower = self._follower
        follower.intake.apply_asked()
        self._stand(arrivals)
        why = arrivals.run()
        if self._account(arrivals, now):
            self.applied_at = None
        if why == arrivals.FULL:
            follower.intake.send()
        elif why == arrivals.REST:
            # Its delay is measured already.
            self._waiting.append(Arrived(*arrivals.rest(), delay_from_ns=0))
        elif why != arrivals.EMPTY:
            datagram = arrivals.last()
            self._open(datagram, now)
            if why == arrivals.UNKEYED:
                self._teach(arrivals, datagram)

    def _stand(self, arrivals: Arrivals) -> None:
        for sender_id, session, delivered, plain in self._inbox.stream.standings():
            arrivals.stand(sender_id, session, delivered, plain)

    def _account(self, arrivals: Arrivals, now: float) -> bool:
        """What was done natively, to the owners of the state. Whether anything was."""
        inbox, follower = self._inbox, self._follower
        moved, stamps = arrivals.moved()
        for sender_id, seq in moved:
            inbox.stream.taken_until(sender_id, seq, now=now)
        for sender_id, sent_ns, applied_ns in stamps:
            follower.delays.arrived(sender_id, inbox.comparable(sender_id, sent_ns), applied_ns)
        if arrivals.copies != self._copies:
            inbox.counters["datagrams_copies"] += arrivals.copies - self._copies
            self._copies = arrivals.copies
        follower.count_deltas()
        return bool(moved)

    def wait(
        self, peers: dict[int, socket.socket], others: list[int], applier: Applier, until: float
    ) -> bool:
        """Apply what comes, as it comes, until one of these descriptors is readable, it is
        `until`, or something is for the reference. Then `deliver`. False if it cannot wait."""
        arrivals, ours = self._arrivals, list(peers)
        if arrivals is None or not 0 < len(ours) <= arrivals.DESCRIPTORS_MAX - len(others):
            return False
        self._follower.intake.apply_asked()
        self._stand(arrivals)
        try:
            last, *done = arrivals.turns(ours, others, applier.fileno(), until, DATAGRAMS_NATIVELY)
        except OSError as error:
            self._transport.receive_failed(error)
        else:
            self._way = self._transport.way(peers[ours[last]])
            applier.note_done(*done)
        self._follower.intake.send()
        if self._account(arrivals, time.monotonic()):
            self.applied_at = arrivals.applied_at
        self.has_more = True
        return True

    def forget_keys(self) -> None:
        """The cluster has other keys now."""
        if self._arrivals is not None:
            self._arrivals.forget_keys()

    def _open(self, datagram: bytes, now: float) -> None:
        self._waiting += self._inbox.on_datagram(datagram, now=now, way=self._way)

    def _teach(self, arrivals: Arrivals, datagram: bytes) -> None:
        """The reference has opened this datagram and delivered it: its key is the session's."""
        sender_id, key_id, session, seq = _WHO.unpack_from(datagram)
        view = self._inbox.stream.view(sender_id)
        if view is None or view.session != session or view.applied_seq < seq:
            return
        key = self._inbox.opener.key_of(key_id, sender_id, session)
        if key is not None:
            arrivals.use_key(sender_id, session, key_id, key)
