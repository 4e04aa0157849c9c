"""TCP connections and FTP sessions through the lab's gateways, with both ends in this process.

Opening a session returns a `Check`. The check does what the session's user would do next, and
raises OSError if that fails within the given seconds. Only the parts of FTP that a gateway
inspects are implemented (RFC 959: PORT and PASV).
"""

from __future__ import annotations

import errno
import os
import re
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from hafw.lab.namespaces import call_in, namespace_of
from hafw.lab.probes.plan import WAN_PORT, Addresses
from tests.bench.harness import socket_in

SESSION_TIMEOUT_S = 4.0
"""Enough time for four retransmissions of data, or two of a SYN."""
OPEN_CONNECTIONS = 300
"""The number of connections that `Sessions.load` keeps open at once."""
Check = Callable[[float], None]
Ends = tuple[socket.socket, socket.socket]


class Sessions(ExitStack):
    """A factory of NAT and FTP test sessions that closes all their sockets on exit."""

    def __init__(self, place: Addresses) -> None:
        super().__init__()
        self._addresses = place

    def kinds(self) -> dict[str, Callable[[], Check]]:
        """Return a function that opens a session, for each kind. "busy" kinds are meant to be
        checked continuously.
        """
        return {
            "NAT: SNAT, idle": self._open_snat,
            "NAT: SNAT, busy": self._open_snat,
            "NAT: DNAT, idle": self._open_dnat,
            "NAT: DNAT, busy": self._open_dnat,
            **{
                f"FTP: {'active' if active else 'passive'}, {stage}": partial(opener, active)
                for active in (True, False)
                for stage, opener in (
                    ("between transfers", self._open_idle_ftp),
                    ("transfer announced", self._open_announced_ftp),
                    ("transfer busy", self._open_busy_ftp),
                )
            },
        }

    def load(self, rate: int, seconds: float) -> int:
        """Open, use and close `rate` connections per second through SNAT, and return how many were
        made.
        """
        listener = self._listen("server", self._addresses.server)
        held: deque[Ends] = deque()

        def run() -> int:
            began = time.monotonic()
            count = 0
            while (passed_s := time.monotonic() - began) < seconds:
                time.sleep(max(count / rate - passed_s, 0))
                near = socket.create_connection(listener.getsockname(), SESSION_TIMEOUT_S)
                held.append((listener.accept()[0], near))
                _exchange(held[-1], SESSION_TIMEOUT_S)
                count += 1
                for end in held.popleft() if len(held) > OPEN_CONNECTIONS else ():
                    end.close()
            return count

        self.callback(lambda: [end.close() for ends in held for end in ends])  # type: ignore[func-returns-value]
        return call_in(namespace_of("client"), run)

    def _open_snat(self) -> Check:
        """Open a connection from the client through SNAT, and return its check."""
        ends = self._connect("client", self._listen("server", self._addresses.server))
        return partial(_exchange, ends)

    def _open_dnat(self) -> Check:
        """Open a connection from the WAN through a port forward, and return its check."""
        listener = self._listen("client", self._addresses.inside, WAN_PORT)
        return partial(
            _exchange, self._connect("server", listener, (self._addresses.vip, WAN_PORT))
        )

    def _open_idle_ftp(self, active: bool) -> Check:
        """Open an idle FTP session, and return a check that makes a new transfer."""
        return partial(self._transfer, self._log_in(active), active)

    def _open_announced_ftp(self, active: bool) -> Check:
        """Open an FTP session with a transfer announced by PORT or PASV, and return a check that
        connects to it.
        """
        control = self._log_in(active)
        waiting = [self._announce(control, active)]

        def check(bound_s: float) -> None:
            if waiting:
                waiting.pop()()
            _round_trip(control, b"NOOP", b"200 fine", bound_s)

        return check

    def _open_busy_ftp(self, active: bool) -> Check:
        """Open an FTP session with an open data connection, and return a check that sends data
        over it.
        """
        return partial(_exchange, self._announce(self._log_in(active), active)())

    def _log_in(self, active: bool) -> Ends:
        """Open an FTP control connection and make one transfer, which must work on every
        system.
        """
        control = self._connect(
            "client", self._listen("server", self._addresses.server, 21), verify=False
        )
        _round_trip(control, b"USER anonymous", b"230 come in", SESSION_TIMEOUT_S)
        self._transfer(control, active, SESSION_TIMEOUT_S)
        return control

    def _transfer(self, control: Ends, active: bool, bound_s: float) -> None:
        """Announce, open, use and close one FTP data connection."""
        _round_trip(control, b"TYPE I", b"200 fine", bound_s)
        for end in self._announce(control, active)():
            end.close()

    def _announce(self, control: Ends, active: bool) -> Callable[[], Ends]:
        """Send PORT or PASV, and return a function that opens the announced data connection."""
        if not active:
            listener = self._listen("server", self._addresses.server)
            _round_trip(
                control, b"PASV", b"227 passive (%s)" % _ftp_host_port(listener), SESSION_TIMEOUT_S
            )
            return partial(self._connect, "client", listener)
        listener = self._listen("client", self._addresses.client)
        read = _round_trip(
            control, b"PORT " + _ftp_host_port(listener), b"200 fine", SESSION_TIMEOUT_S
        )
        vip = self._addresses.vip
        found = re.fullmatch(rb"PORT %s,(\d+),(\d+)" % vip.replace(".", ",").encode(), read)
        if found is None:
            raise OSError(errno.EPROTO, "PORT was not translated")
        return partial(
            self._connect, "server", listener, (vip, int(found[1]) << 8 | int(found[2]))
        )

    def _socket(self, host: str) -> socket.socket:
        """Create a TCP socket on a lab host."""
        sock = self.enter_context(socket_in(namespace_of(host)))
        sock.settimeout(SESSION_TIMEOUT_S)
        return sock

    def _listen(self, host: str, address: str, port: int = 0) -> socket.socket:
        """Create a listening TCP socket on a lab host."""
        listener = self._socket(host)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address, port))
        listener.listen()
        return listener

    def _connect(
        self, host: str, listener: socket.socket, destination: tuple[str, int] | None = None, *,
        verify: bool = True,
    ) -> Ends:  # fmt: skip
        """Connect from a lab host to a listener and return both ends, tested if `verify`."""
        with listener:
            near = self._socket(host)
            near.connect(destination or listener.getsockname())
            ends = near, self.enter_context(listener.accept()[0])
        if verify:
            _exchange(ends, SESSION_TIMEOUT_S)
        return ends


def _ftp_host_port(listener: socket.socket) -> bytes:
    """Format a listener's address and port as FTP's six comma-separated numbers."""
    address, port = listener.getsockname()
    return f"{address.replace('.', ',')},{port >> 8},{port & 0xFF}".encode()


def _exchange(ends: Ends, bound_s: float) -> None:
    """Send random data in both directions. Raise OSError if it is late or corrupted."""
    line = os.urandom(500).hex().encode()
    if _round_trip(ends, line, line[::-1], bound_s) != line:
        raise OSError(errno.EPROTO, "wrong bytes")


def _round_trip(ends: Ends, request: bytes, answer: bytes, bound_s: float) -> bytes:
    """Send a request and its reply over a connection, and return the request as it arrived."""
    arrived = _send_line(*ends, request, bound_s)
    if _send_line(*ends[::-1], answer, bound_s) != answer:
        raise OSError(errno.EPROTO, "wrong bytes")
    return arrived


def _send_line(source: socket.socket, sink: socket.socket, line: bytes, bound_s: float) -> bytes:
    """Send one line from `source`, and return the line that `sink` receives."""
    source.sendall(line + b"\r\n")
    sink.settimeout(bound_s)
    read = b""
    while not read.endswith(b"\n"):
        if not (more := sink.recv(4096)):
            raise OSError(errno.EPIPE, "closed")
        read += more
    return read.removesuffix(b"\r\n")
