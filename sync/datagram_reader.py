"""Reads the peers' datagrams and passes them to the follower, natively where possible.

In Python, each datagram goes to `Inbox`, and the result to `Follower`. With the native codec,
`sync.native._codec.Arrivals` reads a socket, decrypts the next datagram of an accepted session,
and adds its deltas to the batch. It stops at anything unusual. That datagram, or the rest of its
deltas, goes through the Python classes, and the codec then continues, so everything is applied in
delivery order. `StreamReceiver` remains the owner of each session's position.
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
from sync.peers.inbox import Inbox, Incoming, ReceivedDeltas
from sync.peers.link_state import ArrivalPath
from sync.peers.transport import Transport

if TYPE_CHECKING:
    from sync.native._codec import Arrivals


DATAGRAMS_IN_PYTHON = 8
DATAGRAMS_NATIVELY = 16
"""The number of datagrams read from a socket at once: about a millisecond of work if full."""
_SENDER_FIELDS = struct.Struct(">12xBB2xQ8xQ")
"""Sender, key id, session and seq of a datagram (`sync.wire.datagram`)."""


class DatagramReader:
    """Reads datagrams from the peers' sockets and delivers their deltas to the follower in
    order.
    """

    def __init__(
        self, transport: Transport, inbox: Inbox, follower: Follower, arrivals: Arrivals | None
    ) -> None:
        self._transport = transport
        self._inbox = inbox
        self._follower = follower
        self._arrivals = arrivals
        self._copies = 0
        self.unusual = 0
        """The number of items that the Python path has passed to the follower."""
        self.has_more = False
        """True if `wait` may have left something for `deliver`."""
        self.applied_at: float | None = None
        """When `wait` last wrote deltas to the kernel; None if others were delivered since."""
        self._way: ArrivalPath | None = None
        """The path on which the datagrams loaded into `Arrivals` were received."""
        self._waiting: deque[Incoming] = deque()
        """The items waiting to be delivered to the follower."""

    def read(self, sock: socket.socket, *, now: float) -> bool:
        """Read a batch of datagrams from a socket, and return True if more may be waiting.

        Call `deliver` afterwards.
        """
        self._way = self._transport.way(sock)
        if self._arrivals is None:
            datagrams = self._transport.receive(sock, DATAGRAMS_IN_PYTHON)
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
        """Request missing datagrams, or give up on them. Call `deliver` afterwards."""
        self._waiting += self._inbox.tick(now=now)

    def deliver(self, *, now: float) -> Superseded | None:
        """Pass everything that was read to the follower. Call `Follower.flush` afterwards.

        If a delta has a newer epoch, stop and return it. The caller then flushes, updates the
        roles, and calls again.
        """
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
            self._run_natively(self._arrivals, now)

    def _run_natively(self, arrivals: Arrivals, now: float) -> None:
        """Process the loaded datagrams natively, up to the first that needs the Python path."""
        follower = self._follower
        follower.processor.apply_asked()
        self._load_positions(arrivals)
        why = arrivals.run()
        if self._account(arrivals, now):
            self.applied_at = None
        if why == arrivals.FULL:
            follower.processor.send()
        elif why == arrivals.REST:
            # Its delay has already been measured.
            self._waiting.append(ReceivedDeltas(*arrivals.rest(), delay_from_ns=0))
        elif why != arrivals.EMPTY:
            datagram = arrivals.last()
            self._open(datagram, now)
            if why == arrivals.UNKEYED:
                self._share_key(arrivals, datagram)

    def _load_positions(self, arrivals: Arrivals) -> None:
        """Copy each session's stream position to the native reader."""
        for sender_id, session, delivered, plain in self._inbox.stream.standings():
            arrivals.stand(sender_id, session, delivered, plain)

    def _account(self, arrivals: Arrivals, now: float) -> bool:
        """Copy the native reader's progress to the Python objects. Return True if a stream
        advanced.
        """
        inbox = self._inbox
        follower = self._follower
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
        """Receive and apply deltas in native code until the main loop has something to do.

        The wait ends when a descriptor in `others` is readable, at `until`, or when a datagram
        needs Python. Call `deliver` afterwards. Return False if a native wait is not possible.
        """
        arrivals = self._arrivals
        ours = list(peers)
        if arrivals is None or not 0 < len(ours) <= arrivals.DESCRIPTORS_MAX - len(others):
            return False
        self._follower.processor.apply_asked()
        self._load_positions(arrivals)
        try:
            last, *done = arrivals.turns(ours, others, applier.fileno(), until, DATAGRAMS_NATIVELY)
        except OSError as error:
            self._transport.receive_failed(error)
        else:
            self._way = self._transport.way(peers[ours[last]])
            applier.note_done(*done)
        self._follower.processor.send()
        if self._account(arrivals, time.monotonic()):
            self.applied_at = arrivals.applied_at
        self.has_more = True
        return True

    def forget_keys(self) -> None:
        """Make the native reader discard its session keys, because the keyring has changed."""
        if self._arrivals is not None:
            self._arrivals.forget_keys()

    def _open(self, datagram: bytes, now: float) -> None:
        """Decrypt and order one datagram in Python, and queue the results for the follower."""
        self._waiting += self._inbox.on_datagram(datagram, now=now, way=self._way)

    def _share_key(self, arrivals: Arrivals, datagram: bytes) -> None:
        """Give the native reader the session key of a datagram that Python has just accepted."""
        sender_id, key_id, session, seq = _SENDER_FIELDS.unpack_from(datagram)
        view = self._inbox.stream.view(sender_id)
        if view is None or view.session != session or view.applied_seq < seq:
            return
        key = self._inbox.opener.key_of(key_id, sender_id, session)
        if key is not None:
            arrivals.use_key(sender_id, session, key_id, key)
