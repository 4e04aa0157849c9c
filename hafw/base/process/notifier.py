"""Report a process's state to the service manager that started it (sd_notify(3)). Shell.

systemd names a socket in NOTIFY_SOCKET and reads datagrams of ``NAME=VALUE`` lines from it.
Without the variable nothing is sent.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import MutableMapping
from contextlib import suppress


class Notifier:
    """A client of systemd's notification socket.

    It removes its variables from `environment`, so that no child process can notify in hafwd's
    name.
    """

    def __init__(self, environment: MutableMapping[str, str]) -> None:
        names = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")
        self.variables = {name: environment.pop(name) for name in names if name in environment}
        """The removed variables, for a hafwd that replaces this one in the same process."""
        address, usec, pid = (self.variables.get(name, "") for name in names)
        if not address.startswith(("/", "@")):  # Unset, or vsock, which is for virtual machines.
            address = ""
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        self.has_socket = bool(address)
        watched = usec.isdecimal() and pid in ("", str(os.getpid()))
        self._watchdog_s = int(usec) / 1e6 / 3 if watched else float("inf")
        self._watchdog_sent_at = 0.0
        self._status = ""
        self._unsent: dict[str, str] = {}
        """The latest line of each kind that is not sent yet, because the socket was full or
        gone.
        """

    def ready(self) -> None:
        """Tell systemd that the start or a reload is complete."""
        self._send(state="READY=1")

    def reloading(self) -> None:
        """Tell systemd that a reload has begun; `ready` ends it."""
        self._send(state=f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self) -> None:
        """Tell systemd that the shutdown has begun."""
        self._send(state="STOPPING=1")

    def update(self, status: str) -> None:
        """Send the status line if it has changed, and the watchdog signal if it is due."""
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
        """Send these lines, together with those that an earlier call failed to send."""
        self._unsent |= lines
        if not self._address or not self._unsent:
            return
        with (
            suppress(OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sending,
        ):
            sending.sendto("\n".join(self._unsent.values()).encode(), self._address)
            self._unsent = {}
