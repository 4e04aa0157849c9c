"""TCP connections and FTP sessions through the lab's gateways, with both ends in hand. Shell.

A session is opened, and then gives a `Check`: that does what its user would do next, within so
many seconds, and raises OSError if it cannot. Of FTP only what a gateway reads is spoken (RFC 959:
PORT, PASV).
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

BOUND_S = 4.0
"""Time for four retransmissions of data, and two of a SYN."""
HELD = 300
"""Connections of the load that are open at one time."""
Check = Callable[[float], None]
Ends = tuple[socket.socket, socket.socket]


class Sessions(ExitStack):
    """All sockets are closed with it."""

    def __init__(self, place: Addresses) -> None:
        super().__init__()
        self._place = place

    def kinds(self) -> dict[str, Callable[[], Check]]:
        """How to open one of each. Those that are `busy` are to be checked all the time."""
        return {
            "NAT: SNAT, idle": self._snat,
            "NAT: SNAT, busy": self._snat,
            "NAT: DNAT, idle": self._dnat,
            "NAT: DNAT, busy": self._dnat,
            **{
                f"FTP: {'active' if active else 'passive'}, {stage}": partial(opener, active)
                for active in (True, False)
                for stage, opener in (
                    ("between transfers", self._between),
                    ("transfer announced", self._announced),
                    ("transfer busy", self._transferring),
                )
            },
        }

    def load(self, rate: int, seconds: float) -> int:
        """Connections through SNAT that open, exchange something and close; how many."""
        listener = self._listen("server", self._place.server)
        held: deque[Ends] = deque()

        def run() -> int:
            began, count = time.monotonic(), 0
            while (passed_s := time.monotonic() - began) < seconds:
                time.sleep(max(count / rate - passed_s, 0))
                near = socket.create_connection(listener.getsockname(), BOUND_S)
                held.append((listener.accept()[0], near))
                _exchange(held[-1], BOUND_S)
                count += 1
                for end in held.popleft() if len(held) > HELD else ():
                    end.close()
            return count

        self.callback(lambda: [end.close() for ends in held for end in ends])  # type: ignore[func-returns-value]
        return call_in(namespace_of("client"), run)

    def _snat(self) -> Check:
        ends = self._connect("client", self._listen("server", self._place.server))
        return partial(_exchange, ends)

    def _dnat(self) -> Check:
        listener = self._listen("client", self._place.inside, WAN_PORT)
        return partial(_exchange, self._connect("server", listener, (self._place.vip, WAN_PORT)))

    def _between(self, active: bool) -> Check:
        return partial(self._transfer, self._log_in(active), active)

    def _announced(self, active: bool) -> Check:
        control = self._log_in(active)
        waiting = [self._announce(control, active)]

        def check(bound_s: float) -> None:
            if waiting:
                waiting.pop()()
            _say(control, b"NOOP", b"200 fine", bound_s)

        return check

    def _transferring(self, active: bool) -> Check:
        return partial(_exchange, self._announce(self._log_in(active), active)())

    def _log_in(self, active: bool) -> Ends:
        """And make a first transfer: without a fault every system must be able to."""
        control = self._connect(
            "client", self._listen("server", self._place.server, 21), tried=False
        )
        _say(control, b"USER anonymous", b"230 come in", BOUND_S)
        self._transfer(control, active, BOUND_S)
        return control

    def _transfer(self, control: Ends, active: bool, bound_s: float) -> None:
        _say(control, b"TYPE I", b"200 fine", bound_s)
        for end in self._announce(control, active)():
            end.close()

    def _announce(self, control: Ends, active: bool) -> Callable[[], Ends]:
        """What opens the data connection, to the address that the other side has read."""
        if not active:
            listener = self._listen("server", self._place.server)
            _say(control, b"PASV", b"227 passive (%s)" % _numbers(listener), BOUND_S)
            return partial(self._connect, "client", listener)
        listener = self._listen("client", self._place.client)
        read = _say(control, b"PORT " + _numbers(listener), b"200 fine", BOUND_S)
        vip = self._place.vip
        found = re.fullmatch(rb"PORT %s,(\d+),(\d+)" % vip.replace(".", ",").encode(), read)
        if found is None:
            raise OSError(errno.EPROTO, "PORT was not translated")
        return partial(
            self._connect, "server", listener, (vip, int(found[1]) << 8 | int(found[2]))
        )

    def _socket(self, host: str) -> socket.socket:
        made = self.enter_context(call_in(namespace_of(host), socket.socket))
        made.settimeout(BOUND_S)
        return made

    def _listen(self, host: str, address: str, port: int = 0) -> socket.socket:
        listener = self._socket(host)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address, port))
        listener.listen()
        return listener

    def _connect(
        self, host: str, listener: socket.socket, to: tuple[str, int] | None = None, *,
        tried: bool = True,
    ) -> Ends:  # fmt: skip
        with listener:
            near = self._socket(host)
            near.connect(to or listener.getsockname())
            ends = near, self.enter_context(listener.accept()[0])
        if tried:
            _exchange(ends, BOUND_S)
        return ends


def _numbers(listener: socket.socket) -> bytes:
    address, port = listener.getsockname()
    return f"{address.replace('.', ',')},{port >> 8},{port & 0xFF}".encode()


def _exchange(ends: Ends, bound_s: float) -> None:
    line = os.urandom(500).hex().encode()
    if _say(ends, line, line[::-1], bound_s) != line:
        raise OSError(errno.EPROTO, "wrong bytes")


def _say(ends: Ends, request: bytes, answer: bytes, bound_s: float) -> bytes:
    """The request as it arrived."""
    arrived = _carry(*ends, request, bound_s)
    if _carry(*ends[::-1], answer, bound_s) != answer:
        raise OSError(errno.EPROTO, "wrong bytes")
    return arrived


def _carry(source: socket.socket, sink: socket.socket, line: bytes, bound_s: float) -> bytes:
    source.sendall(line + b"\r\n")
    sink.settimeout(bound_s)
    read = b""
    while not read.endswith(b"\n"):
        if not (more := sink.recv(4096)):
            raise OSError(errno.EPIPE, "closed")
        read += more
    return read.removesuffix(b"\r\n")
