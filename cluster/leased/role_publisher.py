"""Publish this node's roles to hafw-roled. Shell.

The roles are stored in the gate's shared page, where a slow reader cannot stall the lease loop. A
term is an unbroken period as ACTIVE, identified by its first epoch. It continues when the holder
takes a new epoch for a restarted hafw-syncd (ADR 0008).
"""

from __future__ import annotations

import socket
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from cluster.gate.deadlines import GateWriter
from hafw.base.ipc.messages import RoleChange
from hafw.base.paths import NodePaths
from hafw.base.process.root_helper import AsRoot


def wake_socket(paths: NodePaths) -> Path:
    """Return the path of hafw-roled's socket. Any datagram there makes it reread the roles."""
    return paths.run / "roled.sock"


def lines_wake_socket(paths: NodePaths) -> Path:
    """Return the path of the socket that wakes hafwd's component for providers in the same way."""
    return paths.run / "lines.sock"


def wake_roled(paths: NodePaths) -> None:
    """Make hafw-roled read the roles again, if it runs."""
    _send_to(str(wake_socket(paths)))


def _send_to(path: str) -> None:
    """Send one datagram to a Unix socket without waiting."""
    # Use a new socket, because datagrams that a stopped reader leaves unread are charged to
    # the sender's buffer.
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    with suppress(OSError), socket.socket(socket.AF_UNIX, kind) as waking:
        waking.sendto(b"!", path)


class RolePublisher:
    """A publisher that stores each group's role in the gate's page and wakes hafw-roled.

    hafw-roled is woken for the terms of the group indexes in `followed`. If there are any, it is
    also woken for each new epoch of another node, on which the metric of shards depends.
    """

    def __init__(self, gate: GateWriter, paths: NodePaths, followed: Collection[int]) -> None:
        self._gate = gate
        self._to = str(wake_socket(paths)), str(lines_wake_socket(paths))
        self._terms: dict[int, int] = {}
        self._woken = dict.fromkeys(followed, 0)
        self._wake_roled = AsRoot(self._send_wakeup)

    def follow(self, followed: Collection[int]) -> None:
        """Wake hafw-roled for these groups too. It may still follow the earlier ones."""
        self._woken = dict.fromkeys(followed, 0) | self._woken

    def store(self, role: RoleChange) -> None:
        """Store the group's term and epoch in the page, and wake hafw-roled if the term
        changed.
        """
        term = (self._terms.get(role.group) or role.epoch) if role.active else 0
        self._terms[role.group] = term
        # A new process knows no epoch yet, and the relay must keep sending to the last holder.
        epoch = role.epoch or self._gate.epoch(role.group)
        is_news = not term and epoch != self._gate.epoch(role.group)
        self._gate.store_term(role.group, term=term, epoch=epoch)
        self.wake(role.group)
        if is_news and self._woken:
            self._wake_roled.post()

    def wake(self, group: int) -> None:
        """Wake hafw-roled if a term of the group has begun or ended since the last wake-up."""
        if group in self._woken and self._woken[group] != (term := self._gate.term(group)):
            self._woken[group] = term
            self._wake_roled.post()

    def _send_wakeup(self) -> None:
        """Send the datagram that tells hafw-roled and hafwd to read the roles again."""
        for path in self._to:
            _send_to(path)
