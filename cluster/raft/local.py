"""hafw-raftd's Unix socket, which takes one request per connection. Shell.

The socket is bound before privileges are dropped, in a directory that only root may enter. It
accepts `CONNECTIONS_MAX` clients at a time, and closes those that send nothing within
`REQUEST_TIMEOUT_S`.
"""

from __future__ import annotations

import socket
from collections import Counter
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.ipc.local_socket import bind_local
from hafw.ipc.messages import PACKET_BYTES_MAX, RaftMessage, decode_raft, encode_raft

CONNECTIONS_MAX = 16
REQUEST_TIMEOUT_S = 2.0
REPLY_TIMEOUT_S = 5.0


class Connection:
    """One local client's connection, which carries one request and one reply."""

    def __init__(self, opened: socket.socket, until: float) -> None:
        self.socket = opened
        self.until = until
        self.asked = False
        self.closed = False

    def answer(self, message: RaftMessage) -> None:
        """Send the reply and close the connection. A client that has gone away is ignored."""
        if not self.closed:
            with suppress(OSError):
                self.socket.send(encode_raft(message))
            self.close()

    def close(self) -> None:
        """Close the connection to a local client of hafw-raftd."""
        self.socket.close()
        self.closed = True


class LocalServer:
    """The listening Unix socket of hafw-raftd and its client connections."""

    def __init__(self, path: Path, counters: Counter[str]) -> None:
        self._counters = counters
        self._connections: list[Connection] = []
        self.socket = bind_local(path, socket.SOCK_SEQPACKET)
        self.socket.listen(CONNECTIONS_MAX)

    def sockets(self) -> list[socket.socket]:
        """Return the sockets to poll: the listener, and clients that have not sent a request."""
        return [self.socket, *(c.socket for c in self._connections if not c.asked)]

    def receive(self, now: float) -> list[tuple[Connection, RaftMessage]]:
        """Accept clients, close those that timed out, and return the new requests."""
        self._accept(now)
        found = []
        for connection in self._connections:
            if connection.asked or connection.closed:
                continue
            try:
                packet = connection.socket.recv(PACKET_BYTES_MAX)
            except BlockingIOError:
                if now > connection.until:
                    connection.close()
                continue
            except OSError:
                connection.close()
                continue
            try:
                found.append((connection, decode_raft(packet)))
                connection.asked = True
                connection.until = now + REPLY_TIMEOUT_S
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                if packet:
                    self._counters["local_malformed"] += 1
                connection.close()
        for connection in self._connections:
            if now > connection.until:
                connection.close()
        self._connections = [c for c in self._connections if not c.closed]
        return found

    def _accept(self, now: float) -> None:
        """Accept all waiting clients, and close those beyond `CONNECTIONS_MAX`."""
        while True:
            try:
                opened, _ = self.socket.accept()
            except BlockingIOError:
                return
            except OSError:
                self._counters["local_accept_errors"] += 1
                return
            opened.setblocking(False)
            if len(self._connections) >= CONNECTIONS_MAX:
                self._counters["local_busy"] += 1
                opened.close()
                continue
            self._connections.append(Connection(opened, now + REQUEST_TIMEOUT_S))

    def close(self) -> None:
        """Close hafw-raftd's local listening socket and its connections."""
        for connection in self._connections:
            connection.close()
        self.socket.close()
