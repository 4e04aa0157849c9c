"""Tell the service manager that started hafwd how it is (sd_notify(3)). Shell.

systemd names a socket in NOTIFY_SOCKET and takes datagrams of ``NAME=VALUE`` lines there: READY
once hafwd answers `hafwctl`, after it has shut what no policy filters; STATUS; STOPPING; RELOADING
until the policy is loaded again; WATCHDOG while the loop turns. Without the variable nothing is
said, and nothing else differs.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import MutableMapping
from contextlib import suppress
from typing import TYPE_CHECKING

from hafw.node.local.beat import beat_or

if TYPE_CHECKING:
    from hafw.node.node import Node


class Notifier:
    """Takes its variables out of `environment`, so that no child can speak for hafwd."""

    def __init__(self, environment: MutableMapping[str, str]) -> None:
        address = environment.pop("NOTIFY_SOCKET", "")
        usec = environment.pop("WATCHDOG_USEC", "")
        pid = environment.pop("WATCHDOG_PID", "")
        if not address.startswith(("/", "@")):  # Nothing, or vsock: that is for virtual machines.
            address = ""
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        self.is_heard = bool(address)
        watched = usec.isdecimal() and pid in ("", str(os.getpid()))
        self._beat_s = int(usec) / 1e6 / 3 if watched else float("inf")
        self._beaten = 0.0
        self._status = ""
        self._unsaid: dict[str, str] = {}
        """By kind, the last word: a socket that is full or gone is tried again."""

    def ready(self) -> None:
        self._say(state="READY=1")

    def reloading(self) -> None:
        """Until `ready`."""
        self._say(state=f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self) -> None:
        self._say(state="STOPPING=1")

    def turn(self, status: str) -> None:
        """The loop turns, and `status` is how the node is, in one line."""
        said = {}
        if status != self._status:
            self._status = status
            said["status"] = f"STATUS={status}"
        now = time.monotonic()
        if now - self._beaten >= self._beat_s:
            self._beaten = now
            said["watchdog"] = "WATCHDOG=1"
        self._say(**said)

    def _say(self, **said: str) -> None:
        self._unsaid |= said
        if not self._address or not self._unsaid:
            return
        with (
            suppress(OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sending,
        ):
            sending.sendto("\n".join(self._unsaid.values()).encode(), self._address)
            self._unsaid = {}


async def keep_notified(node: Node, notifier: Notifier) -> None:
    """Until the node is to stop."""
    await node.serving.wait()
    notifier.ready()
    while notifier.is_heard and not node.to_stop.is_set():
        notifier.turn(node.in_a_line())
        await beat_or(node.to_stop)
    notifier.stopping()
