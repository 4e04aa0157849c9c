"""The record of the flows that hafw has ended, none of which may return.

A connection that was carrying data retransmits ever more rarely, and would miss a takeover. So
each path that a step can refuse also has an idle connection. Once that has been ended, both of its
ends send a keepalive every second for the rest of the run, and so after every move.
"""

import socket
import struct
from typing import NamedTuple

from tests.site.features import FEATURES
from tests.site.paths import Probe

REFUSABLE = frozenset(
    path
    for each in FEATURES.values()
    if each.changed_by in ("apply", "set")
    for path in (*each.opens, *each.closes)
)
_TCP_INFO = struct.Struct("=B139xI")
"""tcpi_state and tcpi_segs_in of struct tcp_info."""
_ESTABLISHED = 1


class _End(NamedTuple):
    probe: Probe
    socket: socket.socket
    segments: int
    """How many segments it had received when the connection was ended."""


class EndedConnections:
    """The ended TCP connections. The caller keeps their sockets open."""

    def __init__(self):
        self._ends = []

    def add(self, probe, ends):
        for end in ends:
            self._ends.append(_End(probe, end, _read_info(end)[1]))
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
            end.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def sockets(self):
        return [end.socket for end in self._ends]

    def returned(self):
        """Return the probes on whose connection an end has got anything but a reset."""
        found = set()
        for end in self._ends:
            state, segments = _read_info(end.socket)
            if state == _ESTABLISHED and segments > end.segments:
                found.add(end.probe)
        return frozenset(found)


def _read_info(end):
    return _TCP_INFO.unpack(end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
