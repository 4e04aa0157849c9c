"""The Unix socket on which a daemon talks to the other programs of its node. Shell.

The run directory is open to root only, so an unprivileged daemon sends its local datagrams through
its root helper. For the one peer that it talks to all the time, the helper returns a handle of the
peer's socket, and further datagrams go there directly.
"""

from __future__ import annotations

import os
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from hafw.base.ipc.messages import DATAGRAM_BYTES_MAX
from hafw.base.process.root_helper import AsRoot, Descriptor

_RECEIVE_MAX = 64
"""Datagrams read per wake-up, so that a flood cannot stall the daemon's loop."""

Message = TypeVar("Message")


def bind_local(path: Path, kind: socket.SocketKind) -> socket.socket:
    """Bind a non-blocking Unix socket that only its owner may write to.

    The caller holds the daemon's lock, so an existing file is stale and is replaced.
    """
    bound = socket.socket(socket.AF_UNIX, kind | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    with suppress(FileNotFoundError):
        path.unlink()
    bound.bind(str(path))
    path.chmod(0o600)
    return bound


class LocalSocket(Generic[Message]):
    """A daemon's Unix datagram socket for local messages, which `decode` parses.

    `peer` is the socket of the daemon that this one talks to most.
    """

    def __init__(
        self,
        path: Path,
        decode: Callable[[bytes], Message],
        counters: Counter[str],
        peer: Path | None = None,
    ) -> None:
        self._path = path
        self._decode = decode
        self.counters = counters
        self.socket = bind_local(path, socket.SOCK_DGRAM)
        self._directory = str(path.parent)
        self._peer = str(peer or "")
        self._peer_fd: int | None = None
        self._is_direct = False
        self._forward = AsRoot(self._send_as_root, uses=[self.socket.fileno()])
        self._remove = AsRoot(self._unlink)

    def receive(self) -> list[tuple[Message, str]]:
        """Return the waiting messages, each with its sender's address ("" if unbound).

        Datagrams that cannot be decoded are counted and dropped.
        """
        messages: list[tuple[Message, str]] = []
        for _ in range(_RECEIVE_MAX):
            try:
                datagram, sender = self.socket.recvfrom(DATAGRAM_BYTES_MAX)
            except BlockingIOError:
                break
            except OSError:
                self.counters["local_receive_errors"] += 1
                break
            try:
                message = self._decode(datagram)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                self.counters["local_malformed"] += 1
                continue
            messages.append((message, sender if isinstance(sender, str) else ""))
        return messages

    def send(self, datagram: bytes, to: str) -> bool:
        """Send a datagram without blocking. Return False if the receiver is absent or full."""
        if not to:
            return False
        if self._forward.channel is not None and not to.startswith("\0"):
            return self._send_unprivileged(datagram, to)
        try:
            self.socket.sendto(datagram, to)
        except OSError:
            return False
        return True

    def on_undelivered(self) -> None:
        """Handle a datagram that the root helper could not deliver. Subclasses override this."""

    def close(self) -> None:
        """Close the Unix socket and remove its file."""
        self._forget_peer()
        self.socket.close()
        with suppress(OSError):
            self._remove()

    def _send_unprivileged(self, datagram: bytes, recipient: str) -> bool:
        """Send through the root helper, or directly if we have a handle of the peer's socket."""
        for outcome in self._forward.finished():
            if isinstance(outcome, Descriptor):
                self._forget_peer()
                self._peer_fd = outcome
            elif outcome is not None:
                self.on_undelivered()
        if self._peer_fd is not None and not self._forward.pending:
            self._is_direct = True  # No datagram is left in the helper that could be overtaken.
        if recipient == self._peer and self._is_direct:
            try:
                self.socket.sendto(datagram, f"/proc/self/fd/{self._peer_fd}")
            except BlockingIOError:
                return False
            except OSError:  # The peer has ended; its successor has another socket.
                self._forget_peer()
            else:
                return True
        return len(datagram) <= DATAGRAM_BYTES_MAX and self._forward.post(datagram, recipient)

    def _forget_peer(self) -> None:
        """Close the handle of the peer's socket, so that sends use the root helper again."""
        if self._peer_fd is not None:
            os.close(self._peer_fd)
        self._peer_fd = None
        self._is_direct = False

    def _send_as_root(self, datagram: bytes, recipient: str) -> Descriptor | None:
        """Send a datagram, and return a handle of the receiving socket if that is the peer's."""
        if os.path.dirname(recipient) != self._directory:
            # A client may bind anywhere, but other services must get nothing that they understand.
            try:
                self._decode(datagram)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                raise PermissionError(recipient) from None
        self.socket.sendto(datagram, recipient)
        if recipient != self._peer:
            return None
        # The helper's saved user id is the daemon's. Nobody else can enter the directory.
        os.chown(recipient, os.getresuid()[2], -1, follow_symlinks=False)
        return Descriptor(os.open(recipient, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))

    def _unlink(self) -> None:
        """Remove the socket's file. This runs in the root helper."""
        self._path.unlink(missing_ok=True)
