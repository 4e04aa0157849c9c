"""Waits for input on behalf of the main loop. Shell.

As long as only events of ordinary flows arrive, the native event reader waits, publishes and sends
by itself, and no Python runs. On a node that holds no group, the native datagram reader does the
same for ordinary deltas. Any other input ends the native wait, and a poll over all sockets then
tells the loop what is readable.

The descriptor of a ZeroMQ socket is edge-triggered: it signals only changes since the socket was
last queried. So the socket is always queried first, and its descriptor is waited on afterwards.
"""

from __future__ import annotations

import math
import socket
import time

import zmq

from sync.assembly import SyncdParts
from sync.event_reader import EventReader


class SyncdPoller:
    """Waits until any socket of hafw-syncd is readable, in the native codec where possible."""

    def __init__(self, parts: SyncdParts) -> None:
        self._parts = parts
        self._reader: EventReader = parts.reader
        self._poller = zmq.Poller()
        self._polled: tuple[int, object] | None = None
        self._others: list[int] = []
        """All descriptors except the event socket and `peers`."""
        self.peers: dict[int, socket.socket] = {}
        self.usual: set[object] = set()
        """The descriptors of routine input: `peers`, the event socket and the local socket."""
        self._queues: list[tuple[zmq.Socket[bytes], int]] = []

    def ready(self, until: float, *, natively: bool = True) -> set[object]:
        """Wait for input or until `until`, and return the readable descriptors and ZeroMQ sockets.

        Without `natively`, even an ordinary event or delta ends the wait. Raises Overrun and
        KernelError, as reading events does.
        """
        self._update_poller()
        left = until - time.monotonic()
        if natively and left > 0 and not zmq.zmq_poll(self._queues, 0):
            parts = self._parts
            if parts.holder.held or self._reader.pending:
                if self._reader.waits:
                    self._reader.wait([*self._others, *self.peers], until)
                    left = 0.0
            elif parts.reception.wait(
                self.peers, [*self._others, parts.events.fileno()], parts.applier, until
            ):
                left = 0.0
        # Rounded up: a millisecond late is harmless, a busy loop is not.
        return {source for source, _ in self._poller.poll(max(0, math.ceil(left * 1e3)))}

    def _update_poller(self) -> None:
        """Rebuild the poller if the set of sockets has changed."""
        parts = self._parts
        polled = parts.transport.generation, parts.client.socket
        if polled == self._polled:
            return
        wanted: tuple[object, ...] = (
            parts.bus.socket,
            parts.events,
            parts.waker,
            *parts.transport.sockets(),
            *parts.server.sockets,
            *(parts.fast_path.sockets if parts.fast_path else ()),
            *((parts.client.socket,) if parts.client.socket is not None else ()),
        )
        self._poller = zmq.Poller()
        self._others = []
        self.peers = {sock.fileno(): sock for sock in parts.transport.sockets()}
        self.usual = {*self.peers, parts.events.fileno(), parts.bus.socket.fileno()}
        self._queues = [
            (source, int(zmq.POLLIN)) for source in wanted if isinstance(source, zmq.Socket)
        ]
        for source in wanted:
            # Anything other than a ZeroMQ socket is polled by its descriptor.
            by_itself = isinstance(source, zmq.Socket)
            number: int = source.FD if by_itself else source.fileno()  # type: ignore[attr-defined]
            self._poller.register(source if by_itself else number, int(zmq.POLLIN))
            if source is not parts.events and number not in self.peers:
                self._others.append(number)
        self._polled = polled
