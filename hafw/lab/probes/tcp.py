"""TCP probes: echo flows (periodic or idle) and rate-limited streams, all verified."""

from __future__ import annotations

import errno
import select
import socket

from hafw.lab.probes.flows import MS, BaseFlow, FlowSpec, error_name, family_of
from hafw.lab.probes.loop import Loop, now_ns
from hafw.lab.probes.stream import (
    ANSWER,
    FRAME_BYTES,
    REQUEST,
    Frame,
    HelloKind,
    ProbeHello,
    StreamCheck,
    decode_frame,
    encode_frame,
    encode_hello,
    stream_slice,
)

BURST_FRAMES = 64
"""The number of requests that an idle flow sends each time it is triggered."""
SEND_BUFFER_BYTES = 1 << 20
"""The amount of undelivered data that a stream keeps buffered, and thus has pending at a cut."""
READ_BYTES = 128 * 1024
_RECEIVE_LOW_WATER_BYTES = 8192
_SO_SNDBUFFORCE = 32
_SO_MAX_PACING_RATE = 47
_RESOLUTION_NS = 2 * MS


class TcpFlow(BaseFlow):
    """The base class of TCP probes: connects without blocking and sends the hello first."""

    kind: HelloKind = HelloKind.ECHO

    def __init__(self, loop: Loop, spec: FlowSpec, resolution_ns: int) -> None:
        sock = socket.socket(family_of(spec), socket.SOCK_STREAM)
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.bind((spec.local, 0))
        super().__init__(loop, spec, sock, resolution_ns)
        code = sock.connect_ex((spec.remote, spec.port))
        if code not in (0, errno.EINPROGRESS):
            self._fail(errno.errorcode.get(code, str(code)))
            return
        loop.watch(self._fd, self._on_event, write=True)

    def tick(self, now: int) -> None:
        """Send periodic requests. Only echo flows implement this."""

    def on_open(self) -> None:
        """Start the probe's traffic. Called after the connection is up and the hello is sent."""

    def on_octets(self, octets: bytes) -> None:
        """Handle received bytes. By default any data is unexpected and is recorded as an error."""
        self._record.mark_wrong(f"{len(octets)} unexpected bytes")

    def on_writable(self) -> None:
        """Write more data when the socket has room. Only upload streams implement this."""

    def _on_event(self, mask: int) -> None:
        """Handle a socket event: finish connecting, read or write. An error fails the flow."""
        try:
            if self._state == "connecting":
                self._finish_connect()
                return
            if octets := self._receive(mask, READ_BYTES):
                self.on_octets(octets)
            if mask & select.EPOLLOUT and self._state == "open":
                self.on_writable()
        except BlockingIOError:
            return
        except OSError as error:
            self._fail(error_name(error))

    def _finish_connect(self) -> None:
        """Complete the non-blocking connect and send the hello, or fail the flow."""
        code = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            self._fail(errno.errorcode.get(code, str(code)))
            return
        self._state = "open"
        self._opened_ns = now_ns()
        spec = self.spec
        hello = ProbeHello(self.kind, spec.flow, spec.salt, spec.octets_s)
        self._socket.send(encode_hello(hello))
        self._loop.watch(self._fd, self._on_event)
        self.on_open()


class EchoFlow(TcpFlow):
    """A TCP probe that sends one request at a time and verifies each echo.

    It sends every `interval_ms`. With an interval of 0 it is idle, and sends a burst when
    triggered.
    """

    def __init__(self, loop: Loop, spec: FlowSpec) -> None:
        self._buffer = b""
        self._waiting = False
        self._burst = BURST_FRAMES if spec.interval_ms == 0 else 0
        resolution_ns = max(3 * spec.interval_ms * MS // 2, _RESOLUTION_NS)
        super().__init__(loop, spec, resolution_ns)

    def tick(self, now: int) -> None:
        """Send the next periodic request, if it is due and the previous one was answered."""
        if (
            self.spec.interval_ms
            and self._state == "open"
            and self._due(now)
            and not self._waiting
        ):
            self._ask()

    def on_open(self) -> None:
        """Start the first burst of requests if this is an idle flow."""
        if self._burst:
            self._ask()

    def exchange(self) -> None:
        """Start a burst of requests if this is an idle flow and no burst is running."""
        if self.spec.interval_ms == 0 and self._state == "open" and not self._burst:
            self._burst = BURST_FRAMES
            self._ask()

    def on_octets(self, octets: bytes) -> None:
        """Verify a received echo, and send the next request if a burst is running."""
        self._buffer += octets
        if len(self._buffer) < FRAME_BYTES:
            return
        frame = decode_frame(ANSWER, self._buffer[:FRAME_BYTES])
        if frame is None or frame.flow != self.spec.flow or frame.seq != self._sent - 1:
            self._record.mark_wrong(f"answer {self._sent - 1} has wrong content")
            self._fail("wrong content")
            return
        self._buffer = self._buffer[FRAME_BYTES:]
        self._waiting = False
        self._record.right(now_ns(), FRAME_BYTES)
        if self._burst:
            self._burst -= 1
            if self._burst:
                self._ask()

    def _ask(self) -> None:
        """Send the next request frame."""
        frame = encode_frame(REQUEST, Frame(self.spec.flow, self._sent, now_ns()))
        self._sent += 1
        self._waiting = True
        try:
            self._socket.send(frame)
        except OSError as error:
            self._fail(error_name(error))


class StreamSource:
    """A writer of a test stream into a TCP socket, rate-limited by the kernel's pacing."""

    def __init__(self, sock: socket.socket, salt: int, octets_s: int) -> None:
        self._socket = sock
        self._salt = salt
        self.written = 0
        sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, SEND_BUFFER_BYTES // 2)
        sock.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, octets_s)

    def write(self) -> None:
        """Write as much of the stream as the socket accepts. Raises OSError unless it is just
        full.
        """
        try:
            self.written += self._socket.send(stream_slice(self._salt, self.written, READ_BYTES))
        except BlockingIOError:
            return


def tune_receiver(sock: socket.socket) -> None:
    """Set SO_RCVLOWAT, so that a stream's receiver wakes only for sizeable reads."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _RECEIVE_LOW_WATER_BYTES)


class StreamFlow(TcpFlow):
    """A TCP probe that uploads a rate-limited stream, or downloads and verifies one."""

    def __init__(self, loop: Loop, spec: FlowSpec) -> None:
        self.kind = HelloKind.UP if spec.kind == "tcp-up" else HelloKind.DOWN
        self._source: StreamSource | None = None
        self._check = StreamCheck(spec.salt)
        super().__init__(loop, spec, stream_resolution_ns(spec.octets_s))

    def on_open(self) -> None:
        """Start sending the upload, or tune the socket for the download."""
        if self.kind is HelloKind.UP:
            self._source = StreamSource(self._socket, self.spec.salt, self.spec.octets_s)
            self._loop.watch(self._fd, self._on_event, write=True)
        else:
            tune_receiver(self._socket)

    def on_writable(self) -> None:
        """Write more of the upload stream."""
        if self._source is not None:
            self._source.write()
            self._written = self._source.written

    def on_octets(self, octets: bytes) -> None:
        """Verify downloaded bytes. On an upload, any received data is an error."""
        if self.kind is HelloKind.UP:
            super().on_octets(octets)
            return
        wrong = self._check.feed(octets)
        if wrong:
            self._record.mark_wrong(wrong)
            self._fail("wrong content")
        else:
            self._record.right(now_ns(), len(octets))


def stream_resolution_ns(octets_s: int) -> int:
    """Return the longest gap between reads that is normal for a stream at this rate.

    A paced stream arrives in pieces of up to 64 KiB (tcp_tso_autosize in net/ipv4/tcp_output.c),
    so the time for one and a half pieces is allowed.
    """
    return max(10 * MS, 3 * 65536 * 1_000_000_000 // (2 * max(octets_s, 1)))
