"""Accompany a holder's announcements with requests to its routers (ADR 0073). Shell.

The routers are looked up beside the lease loop, because that may block. Neighbour solicitations
are sent from there, and ARP requests are handed to the loop, which paces them. The gate drops both
after the lease has ended, so a late one does no harm.
"""

from __future__ import annotations

import socket  # noqa: TID251 a shell
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress

from cluster.blocking_calls import BlockingCallExecutor
from cluster.leased.arp_schedule import Frame
from hafw.base.frames import is_arp
from hafw.kernel.neighbours.asking import GroupSender, router_updates


class RouterUpdates:
    """The source of these requests for all groups of a gateway."""

    def __init__(self, executor: BlockingCallExecutor) -> None:
        self.senders: Sequence[GroupSender] = ()
        self._executor = executor
        self._socket: socket.socket | None = None
        self._asking: dict[int, tuple[Future[list[Frame]], bool]] = {}

    @property
    def is_pending(self) -> bool:
        """True until `finished` has returned all that was asked for."""
        return bool(self._asking)

    def ask(self, group: int, *, is_burst: bool) -> None:
        """Look up a group's routers, unless the previous lookup still waits.

        After the burst, only `own_mac` needs more, because a virtual MAC never changes.
        """
        due = [sender for sender in self.senders if sender.group == group]
        if not is_burst:
            due = [sender for sender in due if sender.own_mac]
        if due and group not in self._asking:
            self._asking[group] = self._executor.submit(self._solicit, due), is_burst

    def finished(self) -> Iterator[tuple[int, list[Frame], bool]]:
        """Yield the group, the ARP requests and `is_burst` of each lookup that has ended."""
        for group, (lookup, is_burst) in list(self._asking.items()):
            if lookup.done():
                del self._asking[group]
                yield group, lookup.result(), is_burst

    def close(self) -> None:
        """Close the socket after the last requests."""
        self._executor.submit(self._close)

    def _solicit(self, senders: list[GroupSender]) -> list[Frame]:
        """Send the solicitations, and return the ARP requests. This runs beside the lease loop."""
        requests = []
        for interface, frame in router_updates(senders):
            if is_arp(frame):
                requests.append((interface, frame))
                continue
            with suppress(OSError):  # The gate is closed, or the interface is down.
                if self._socket is None:
                    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
                    self._socket = socket.socket(socket.AF_PACKET, kind, 0)
                self._socket.sendto(frame, (interface, int.from_bytes(frame[12:14])))
        return requests

    def _close(self) -> None:
        """Close the socket. This runs beside the lease loop."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
