"""Tell hafw-roled the node's roles: in the gate's page, where no reader holds the loop up. Shell.

A term is an unbroken time as ACTIVE, named by its first epoch. It goes on when the holder takes a
new epoch for a restarted syncd (ADR 0012).
"""

from __future__ import annotations

import socket
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from cluster.gate.deadlines import GateWriter
from hafw.messages import RoleChange
from hafw.paths import NodePaths
from hafw.root_helper import AsRoot


def wake_socket(paths: NodePaths) -> Path:
    """Any datagram there makes hafw-roled look at the page."""
    return paths.run / "roled.sock"


class Terms:
    """`followed`: the indexes of the groups for which hafw-roled is woken."""

    def __init__(self, gate: GateWriter, paths: NodePaths, followed: Collection[int]) -> None:
        self._gate, self._to = gate, str(wake_socket(paths))
        self._terms: dict[int, int] = {}
        self._woken = dict.fromkeys(followed, 0)
        self._wake_roled = AsRoot(self._send_wakeup)

    def store(self, role: RoleChange) -> None:
        term = (self._terms.get(role.group) or role.epoch) if role.active else 0
        self._terms[role.group] = term
        self._gate.store_term(role.group, term=term, epoch=role.epoch)
        self.wake(role.group)

    def wake(self, group: int) -> None:
        """If a term has begun or ended."""
        if group in self._woken and self._woken[group] != (term := self._gate.term(group)):
            self._woken[group] = term
            self._wake_roled.post()

    def _send_wakeup(self) -> None:
        # Not by the loop's socket: what a stopped reader leaves unread is charged to it.
        kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
        with suppress(OSError), socket.socket(socket.AF_UNIX, kind) as waking:
            waking.sendto(b"!", self._to)
