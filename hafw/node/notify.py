"""Tell the service manager that started hafwd how it is (sd_notify(3)). Shell.

systemd names a socket in NOTIFY_SOCKET and takes datagrams of ``NAME=VALUE`` lines there: READY
once hafwd answers `hafwctl`, after it has shut what no policy filters; STATUS; STOPPING; RELOADING
until the policy is loaded again; WATCHDOG while the loop turns. Without the variable nothing is
lines, and nothing else differs.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, MutableMapping
from contextlib import suppress

from hafw.node.runtime.component import (
    ON_TICK,
    NextPass,
    NodeEvent,
    Reconciler,
    StopRequested,
)


class Notifier:
    """Takes its variables out of `environment`, so that no child can speak for hafwd."""

    def __init__(self, environment: MutableMapping[str, str]) -> None:
        address = environment.pop("NOTIFY_SOCKET", "")
        usec = environment.pop("WATCHDOG_USEC", "")
        pid = environment.pop("WATCHDOG_PID", "")
        if not address.startswith(("/", "@")):  # Nothing, or vsock: that is for virtual machines.
            address = ""
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        self.has_socket = bool(address)
        watched = usec.isdecimal() and pid in ("", str(os.getpid()))
        self._watchdog_s = int(usec) / 1e6 / 3 if watched else float("inf")
        self._watchdog_sent_at = 0.0
        self._status = ""
        self._unsent: dict[str, str] = {}
        """By kind, the last word: a socket that is full or gone is tried again."""

    def ready(self) -> None:
        self._send(state="READY=1")

    def reloading(self) -> None:
        """Until `ready`."""
        self._send(state=f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self) -> None:
        self._send(state="STOPPING=1")

    def update(self, status: str) -> None:
        """The loop turns, and `status` is how the node is, in one line."""
        lines = {}
        if status != self._status:
            self._status = status
            lines["status"] = f"STATUS={status}"
        now = time.monotonic()
        if now - self._watchdog_sent_at >= self._watchdog_s:
            self._watchdog_sent_at = now
            lines["watchdog"] = "WATCHDOG=1"
        self._send(**lines)

    def _send(self, **lines: str) -> None:
        self._unsent |= lines
        if not self._address or not self._unsent:
            return
        with (
            suppress(OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sending,
        ):
            sending.sendto("\n".join(self._unsent.values()).encode(), self._address)
            self._unsent = {}


class ServiceStatus(Reconciler):
    """The component that sends systemd hafwd's readiness, status line and watchdog signal."""

    def __init__(self, notifier: Notifier, summary: Callable[[], str]) -> None:
        super().__init__()
        self._notifier, self._summary = notifier, summary

    async def run(self) -> None:
        """Announce that hafwd is ready, then update systemd on every tick until cancelled."""
        self._notifier.ready()
        if self._notifier.has_socket:
            await super().run()

    async def reconcile(self) -> NextPass:
        """Send the status line if it has changed, and the watchdog signal if it is due."""
        self._notifier.update(self._summary())
        return ON_TICK

    def on_event(self, event: NodeEvent) -> None:
        """Tell systemd when hafwd begins to shut down."""
        if isinstance(event, StopRequested):
            self._notifier.stopping()
