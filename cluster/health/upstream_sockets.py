"""Send the pings of `cluster.health.upstream` from the node's own address on a segment. Shell.

Each check has a raw socket that is bound to the interface, connected to the address, and filtered
to echo replies (RFC 792; RFC 4443, section 4). The kernel fills in the ICMPv6 checksum. A socket
is reopened after an error or an unanswered ping, because its interface may have been recreated.
"""

from __future__ import annotations

import os
import socket
import struct

from cluster.health.upstream import UpstreamChecks, UpstreamPlan
from hafw.base.checksum import checksum

_ECHO = struct.Struct("!BBHHH")
_ECHO4 = 8
_REPLY4 = 0
_ECHO6 = 128
_REPLY6 = 129
_ICMP_FILTER = 1  # linux/icmp.h, and the option's name at SOL_RAW.
_SOL_RAW = 255
_ICMP6_FILTER = 1
_SO_BINDTODEVICE = 25
_RECEIVE_BYTES = 2048
_DRAIN_MAX = 16


class UpstreamSockets:
    """The raw ICMP sockets that send and receive the pings of one node's upstream checks."""

    def __init__(self, plans: list[UpstreamPlan], now_ns: int) -> None:
        self._plans = plans
        self._watch = UpstreamChecks(plans, now_ns)
        self._sockets: list[socket.socket | None] = [None] * len(plans)
        self._seqs = [0] * len(plans)
        self._replied = [0] * len(plans)
        self._id = os.getpid() & 0xFFFF

    def replace(self, plans: list[UpstreamPlan], now_ns: int) -> None:
        """Run these checks from now on. An unchanged check keeps its state and its socket."""
        states = zip(self._sockets, self._seqs, self._replied, strict=True)
        old = dict(zip(self._plans, states, strict=True))
        kept = [old.pop(plan, (None, 0, 0)) for plan in plans]
        for sock, _, _ in old.values():
            if sock is not None:
                sock.close()
        self._plans = plans
        self._watch.replace(plans, now_ns)
        self._sockets = [sock for sock, _, _ in kept]
        self._seqs = [seq for _, seq, _ in kept]
        self._replied = [replied for _, _, replied in kept]

    def descriptors(self) -> list[int]:
        """Return the file descriptors on which replies may arrive."""
        return [sock.fileno() for sock in self._sockets if sock is not None]

    def deadlines(self) -> list[int]:
        """Return the times at which `turn` has a ping to send."""
        return self._watch.deadlines()

    def turn(self, now_ns: int) -> frozenset[tuple[int, str]]:
        """Read replies, send the pings that are due, and return the failing (group, segment)
        pairs.
        """
        if not self._plans:
            return frozenset()
        for index, sock in enumerate(self._sockets):
            if sock is not None:
                self._receive(index, sock)
        for index, seq in self._watch.due(now_ns):
            if self._replied[index] != self._seqs[index]:
                self._close(index)
            self._seqs[index] = seq
            self._ping(index, seq)
        return self._watch.failing()

    def close(self) -> None:
        """Close the ping sockets of all upstream checks."""
        for index in range(len(self._plans)):
            self._close(index)

    def _ping(self, index: int, seq: int) -> None:
        """Send a ping for the check with this index, opening its socket if necessary."""
        try:
            sock = self._sockets[index]
            plan = self._plans[index]
            if sock is None:
                sock = self._sockets[index] = open_ping_socket(plan.address, plan.device)
            sock.send(echo_request(sock.family, self._id, index, seq))
        except OSError:
            self._close(index)

    def _receive(self, index: int, sock: socket.socket) -> None:
        """Read the pending replies of the check with this index, and record the one that it
        awaits.
        """
        for _ in range(_DRAIN_MAX):
            try:
                packet = sock.recv(_RECEIVE_BYTES)
            except BlockingIOError:
                return
            except OSError:  # For example EHOSTUNREACH, caused by an earlier ping.
                return
            seq = self._seqs[index]
            if is_echo_reply(packet, sock.family, self._id, index, seq):
                self._replied[index] = seq
                self._watch.answered(index, seq)

    def _close(self, index: int) -> None:
        """Close the socket of the check with this index, if it is open."""
        sock = self._sockets[index]
        self._sockets[index] = None
        if sock is not None:
            sock.close()


def open_ping_socket(address: str, device: str, mark: int = 0) -> socket.socket:
    """Open a raw socket that receives only the echo replies of one host. Raises OSError.

    Without a `device`, the routing table chooses one. `mark` is the packet mark of the requests.
    """
    is_ipv6 = ":" in address
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
    if is_ipv6:
        sock = socket.socket(socket.AF_INET6, kind, socket.IPPROTO_ICMPV6)
    else:
        sock = socket.socket(socket.AF_INET, kind, socket.IPPROTO_ICMP)
    try:
        sock.setsockopt(socket.SOL_SOCKET, _SO_BINDTODEVICE, device.encode() + b"\0")
        if mark:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        if is_ipv6:
            # A set bit blocks the type.
            words = [0xFFFFFFFF] * 8
            words[_REPLY6 >> 5] &= ~(1 << (_REPLY6 & 31))
            sock.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, struct.pack("=8I", *words))
        else:
            blocked = 0xFFFFFFFF & ~(1 << _REPLY4)
            sock.setsockopt(_SOL_RAW, _ICMP_FILTER, struct.pack("=I", blocked))
        sock.connect((address, 0))  # A link-local address takes its scope from the device.
    except OSError:
        sock.close()
        raise
    return sock


def echo_request(family: int, ident: int, index: int, seq: int) -> bytes:
    """Build an ICMP or ICMPv6 echo request whose payload names the check and the sequence
    number.
    """
    kind = _ECHO6 if family == socket.AF_INET6 else _ECHO4
    body = struct.pack("!IQ", index, seq)
    head = _ECHO.pack(kind, 0, 0, ident, seq & 0xFFFF)
    summed = 0 if family == socket.AF_INET6 else checksum(head + body)
    return _ECHO.pack(kind, 0, summed, ident, seq & 0xFFFF) + body


def is_echo_reply(packet: bytes, family: int, ident: int, index: int, seq: int) -> bool:
    """Return True if the packet is the reply to that ping. An IPv4 packet has its IP header."""
    if family == socket.AF_INET:
        packet = packet[(packet[0] & 0xF) * 4 :] if packet else b""
    wanted = echo_request(family, ident, index, seq)
    kind = _REPLY6 if family == socket.AF_INET6 else _REPLY4
    # Everything after the type and the checksum must be echoed unchanged.
    return (
        len(packet) >= len(wanted) and packet[0] == kind and packet[4 : len(wanted)] == wanted[4:]
    )
