"""Accompany a holder's announcements with requests to its routers (ADR 0073). Shell.

The requests are sent beside the lease loop, because looking up the routers may block. The gate
drops them after the lease has ended, so a late one does no harm.
"""

from __future__ import annotations

import socket  # noqa: TID251 a shell
from collections.abc import Iterable
from concurrent.futures import Future

from cluster.blocking_calls import BlockingCallExecutor
from hafw.kernel.neighbours.asking import GroupSender, update_routers


class RouterUpdates:
    """The sender of these requests for all groups of a gateway."""

    def __init__(self, executor: BlockingCallExecutor) -> None:
        self._executor = executor
        self._socket: socket.socket | None = None
        self._sending: dict[int, Future[None]] = {}

    def send(self, group: int, senders: Iterable[GroupSender], *, is_burst: bool) -> None:
        """Ask a group's routers, unless the previous requests still wait.

        After the burst, only `own_mac` needs more, because a virtual MAC never changes.
        """
        due = [sender for sender in senders if sender.group == group]
        if not is_burst:
            due = [sender for sender in due if sender.own_mac]
        previous = self._sending.get(group)
        if due and (previous is None or previous.done()):
            self._sending[group] = self._executor.submit(self._send, due)

    def close(self) -> None:
        """Close the socket after the last requests."""
        self._executor.submit(self._close)

    def _send(self, senders: list[GroupSender]) -> None:
        """Send the requests. This runs beside the lease loop."""
        if self._socket is None:
            try:
                kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
                self._socket = socket.socket(socket.AF_PACKET, kind, 0)
            except OSError:  # The next announcement tries again.
                return
        update_routers(self._socket, senders)

    def _close(self) -> None:
        """Close the socket. This runs beside the lease loop."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
