"""Datagram probes: UDP and ICMP echo requests at a fixed rate, with every answer verified."""

from __future__ import annotations

import os
import socket
import struct
from array import array
from contextlib import suppress

import msgspec

from hafw.base.checksum import checksum
from hafw.lab.probes.flows import MS, BaseFlow, FlowSpec, family_of
from hafw.lab.probes.loop import Loop, now_ns
from hafw.lab.probes.record import FlowReport
from hafw.lab.probes.stream import ANSWER, REQUEST, Frame, decode_frame, encode_frame

RESOLUTION_NS = 2_000_000
"""The longest gap that is not recorded. At one frame per millisecond, such gaps are normal."""
MISSING_MAX = 100
"""The most unanswered frames whose send times are reported."""
SO_RCVBUFFORCE = 33
_ICMP_FILTER = 1  # linux/icmp.h, level SOL_RAW
_SOL_RAW = 255
_ICMP6_FILTER = 1  # linux/icmpv6.h, level SOL_ICMPV6
_ICMP_ECHO = 8
_ICMP_ECHOREPLY = 0
_ICMP6_ECHO = 128
_ICMP6_ECHOREPLY = 129


def enlarge_receive_buffer(sock: socket.socket) -> None:
    """Make room for several seconds of datagrams, so that a late agent does not drop any itself.

    The default buffer is full after a quarter of a second. It stays if CAP_NET_ADMIN is missing.
    """
    with suppress(PermissionError):
        sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 4 << 20)


class DatagramFlow(BaseFlow):
    """A UDP probe that sends requests at a fixed rate and detects wrong or duplicate answers."""

    def __init__(self, loop: Loop, spec: FlowSpec, sock: socket.socket | None = None) -> None:
        if sock is None:
            sock = socket.socket(family_of(spec), socket.SOCK_DGRAM)
        sock.setblocking(False)
        enlarge_receive_buffer(sock)
        sock.bind((spec.local, 0))
        sock.connect((spec.remote, spec.port))
        super().__init__(loop, spec, sock, max(RESOLUTION_NS, 3 * spec.interval_ms * MS // 2))
        self._answered = bytearray()
        self._sent_ns = array("q")
        self._answers_ns = array("q")
        self._quiet = False
        self._state = "open"
        loop.watch(self._fd, self._on_event)

    def tick(self, now: int) -> None:
        """Send the next request if it is due."""
        if self._quiet or self._state != "open" or not self._due(now):
            return
        # A frame that the kernel refuses (no route, no buffer) counts as lost, not as an error.
        self._answered.append(0)
        self._sent_ns.append(now)
        frame = encode_frame(REQUEST, Frame(self.spec.flow, self._sent, now))
        self._sent += 1
        try:
            self._send(frame)
        except OSError:
            return

    def quiet(self) -> None:
        """Stop sending requests."""
        self._quiet = True

    def report(self) -> FlowReport:
        """Return the flow's state, including unanswered requests once it has stopped sending."""
        report = super().report()
        if not self._quiet:
            return report
        sent = zip(self._sent_ns, self._answered, strict=True)
        missing = [at_ns for at_ns, answered in sent if not answered]
        return msgspec.structs.replace(
            report, missing_ns=missing[:MISSING_MAX], answers_ns=self._answers_ns.tolist()
        )

    def _send(self, frame: bytes) -> None:
        """Send one request frame."""
        self._socket.send(frame)

    def _unwrap(self, octets: bytes) -> Frame | None:
        """Decode a received datagram as an answer frame, or return None if it is invalid."""
        return decode_frame(ANSWER, octets)

    def _on_event(self, _mask: int) -> None:
        """Read one answer and record it as correct, duplicate or unexpected."""
        try:
            octets = self._socket.recv(2048)
        except OSError:
            return  # An ICMP error for an earlier frame, which already counts as unanswered.
        now = now_ns()
        frame = self._unwrap(octets)
        if frame is None or frame.flow != self.spec.flow or frame.seq >= self._sent:
            self._record.mark_wrong(f"an unexpected answer of {len(octets)} bytes")
        elif self._answered[frame.seq]:
            self._record.mark_wrong(f"answer {frame.seq} came twice")
        else:
            self._answered[frame.seq] = 1
            self._answers_ns.append(now)
            if not self._opened_ns:
                self._opened_ns = now
            self._record.right(now, len(octets))


class IcmpFlow(DatagramFlow):
    """A ping probe (ICMP or ICMPv6) with a fixed identifier, so that it is one conntrack flow."""

    def __init__(self, loop: Loop, spec: FlowSpec) -> None:
        self._v6 = spec.family == 6
        proto = socket.IPPROTO_ICMPV6 if self._v6 else socket.IPPROTO_ICMP
        sock = socket.socket(family_of(spec), socket.SOCK_RAW, proto)
        if self._v6:
            # struct icmp6_filter: a set bit blocks its type.
            blocked = [0xFFFFFFFF] * 8
            blocked[_ICMP6_ECHOREPLY // 32] ^= 1 << _ICMP6_ECHOREPLY % 32
            sock.setsockopt(proto, _ICMP6_FILTER, struct.pack("@8I", *blocked))
        else:
            blocked_v4 = 0xFFFFFFFF ^ 1 << _ICMP_ECHOREPLY
            sock.setsockopt(_SOL_RAW, _ICMP_FILTER, struct.pack("@I", blocked_v4))
        self._ident = (os.getpid() * 16 + spec.flow) & 0xFFFF
        super().__init__(loop, msgspec.structs.replace(spec, port=0), sock)

    def report(self) -> FlowReport:
        """Return the flow's state, with the echo identifier in place of the local port."""
        report = super().report()
        return msgspec.structs.replace(report, local=(report.local[0], self._ident))

    def _send(self, frame: bytes) -> None:
        """Send a frame as the payload of an echo request."""
        kind = _ICMP6_ECHO if self._v6 else _ICMP_ECHO
        seq = (self._sent - 1) & 0xFFFF
        message = struct.pack("!BBHHH", kind, 0, 0, self._ident, seq) + frame
        if not self._v6:  # The kernel computes the ICMPv6 checksum.
            message = message[:2] + struct.pack("!H", checksum(message)) + message[4:]
        self._socket.send(message)

    def _on_event(self, mask: int) -> None:
        """Process an echo reply if it has this flow's identifier, and discard it otherwise."""
        # Every raw socket receives every echo reply from its peer.
        try:
            octets = self._socket.recv(2048, socket.MSG_PEEK)
        except OSError:
            return
        start = 0 if self._v6 else (octets[0] & 0xF) * 4
        if len(octets) < start + 8 or octets[start + 4 : start + 6] != self._ident.to_bytes(2):
            self._socket.recv(2048)
            return
        super()._on_event(mask)

    def _unwrap(self, octets: bytes) -> Frame | None:
        """Decode the frame in an echo reply's payload, or return None if it is invalid."""
        start = 0 if self._v6 else (octets[0] & 0xF) * 4
        return decode_frame(REQUEST, octets[start + 8 :])
