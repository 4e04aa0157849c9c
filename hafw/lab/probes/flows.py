"""The specification, state and report shared by the client side of all probe flows.

Each flow owns one socket and a recorder. Network failures never raise: a refused or reset
connection puts the flow in state `failed` with the errno's name, and it counts as lost.
"""

from __future__ import annotations

import errno
import select
import socket
from typing import Protocol

import msgspec

from hafw.lab.probes.loop import Loop
from hafw.lab.probes.record import FlowRecorder, FlowReport, recorded_report

MS = 1_000_000


class FlowSpec(msgspec.Struct, frozen=True):
    """The parameters of a probe flow. `kind` is udp, icmp, tcp-echo, tcp-idle, tcp-up or
    tcp-down.
    """

    flow: int
    kind: str
    family: int
    local: str
    remote: str
    port: int
    salt: int
    interval_ms: int
    octets_s: int


class ProbeFlow(Protocol):
    """The interface through which the agent drives any probe flow."""

    def tick(self, now: int) -> None:
        """Send whatever is due at this time."""

    def exchange(self) -> None:
        """Send a burst of requests over an idle flow."""

    def quiet(self) -> None:
        """Stop sending, so that losses can be counted."""

    def report(self) -> FlowReport:
        """Return the flow's current state and counters."""

    def forget(self) -> None:
        """Clear the recorded gaps."""

    def close(self) -> None:
        """Close the flow's socket."""


def error_name(error: OSError) -> str:
    """Return the symbolic name of an error's errno, such as ECONNRESET."""
    return errno.errorcode.get(error.errno or 0, str(error.errno))


class ProbeSocket:
    """The client's or the server's end of a probe flow: its socket, recorder and state."""

    def __init__(self, loop: Loop, sock: socket.socket, resolution_ns: int, state: str) -> None:
        self._loop = loop
        self._socket = sock
        self._fd = sock.fileno()
        self._record = FlowRecorder(resolution_ns)
        self._state = state
        self._error = ""

    def close(self) -> None:
        """Stop watching the flow's socket, and close it."""
        self._loop.forget(self._fd)
        self._socket.close()

    def _fail(self, why: str) -> None:
        """Mark the flow as failed, keeping the first reason, and stop watching its socket."""
        if self._state != "failed":
            self._state = "failed"
            self._error = why
            self._loop.forget(self._fd)

    def _receive(self, mask: int, size: int) -> bytes:
        """Read from a stream if the event mask allows. Its end fails the flow. Raises OSError."""
        if not mask & (select.EPOLLIN | select.EPOLLHUP | select.EPOLLERR):
            return b""
        octets = self._socket.recv(size)
        if not octets:
            self._fail("closed by the other side")
        return octets


class BaseFlow(ProbeSocket):
    """The base class of client-side probe flows, with their socket, state and report."""

    def __init__(
        self, loop: Loop, spec: FlowSpec, sock: socket.socket, resolution_ns: int
    ) -> None:
        super().__init__(loop, sock, resolution_ns, "connecting")
        self.spec = spec
        self._opened_ns = 0
        self._sent = 0
        self._written = 0
        self._next_ns = 0

    def exchange(self) -> None:
        """Trigger a burst of requests. Only idle flows implement this."""

    def quiet(self) -> None:
        """Stop sending, so that losses can be counted. Only datagram flows implement this."""

    def report(self) -> FlowReport:
        """Return the flow's current state and counters."""
        local = ("", 0)
        if self._state != "failed":
            local = self._socket.getsockname()[:2]
        return msgspec.structs.replace(
            recorded_report(self.spec.flow, self._record, self._state),
            error=self._error,
            local=local,
            remote=(self.spec.remote, self.spec.port),
            opened_ns=self._opened_ns,
            written=self._written,
            sent=self._sent,
        )

    def forget(self) -> None:
        """Clear the recorded gaps."""
        self._record.gaps = []

    def _due(self, now: int) -> bool:
        """Return True if the next request is due, and if so schedule the one after it."""
        if now < self._next_ns:
            return False
        interval_ns = self.spec.interval_ms * MS
        # After a late tick, restart the schedule instead of sending a burst.
        self._next_ns = max(self._next_ns + interval_ns, now + interval_ns // 2)
        return True


def family_of(spec: FlowSpec) -> socket.AddressFamily:
    """Return the socket address family for a flow's IP version."""
    return socket.AF_INET6 if spec.family == 6 else socket.AF_INET
