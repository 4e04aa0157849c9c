"""The server side of probe flows: answer UDP and TCP requests, and receive or send streams.

The servers also verify NAT. A peer address other than the expected ones (the WAN VIP, behind SNAT)
is reported as an error, and its datagrams are not answered.
"""

from __future__ import annotations

import select
import socket

import msgspec

from hafw.lab.probes.datagrams import RESOLUTION_NS, enlarge_receive_buffer
from hafw.lab.probes.flows import ProbeSocket, error_name
from hafw.lab.probes.loop import Loop, now_ns
from hafw.lab.probes.record import FlowRecorder, FlowReport, recorded_report
from hafw.lab.probes.stream import (
    ANSWER,
    FRAME_BYTES,
    HELLO_BYTES,
    REQUEST,
    HelloKind,
    ProbeHello,
    StreamCheck,
    decode_frame,
    decode_hello,
    encode_frame,
)
from hafw.lab.probes.tcp import READ_BYTES, StreamSource, stream_resolution_ns, tune_receiver

_READ_BURST = 64
"""Datagrams read per event. With only one, a busy agent would fall behind and drop requests."""
_ACCEPTED_MAX = 256
"""The most connections per server. Further connections are closed at once."""


class DatagramServer:
    """A UDP server that answers valid probe requests from the expected peer addresses."""

    def __init__(self, loop: Loop, address: str, port: int, peers: frozenset[str]) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._loop = loop
        self._peers = peers
        self._socket = socket.socket(family, socket.SOCK_DGRAM)
        enlarge_receive_buffer(self._socket)
        self._socket.setblocking(False)
        self._socket.bind((address, port))
        self._records: dict[int, FlowRecorder] = {}
        self._unknown = FlowRecorder(RESOLUTION_NS)
        loop.watch(self._socket.fileno(), self._on_event)

    def reports(self) -> list[FlowReport]:
        """Return one report per flow seen. Flow 0 collects datagrams that belong to no flow."""
        records = {0: self._unknown, **self._records}
        return [recorded_report(flow, record, "open") for flow, record in records.items()]

    def close(self) -> None:
        """Stop answering probe datagrams, and close the socket."""
        self._loop.forget(self._socket.fileno())
        self._socket.close()

    def _on_event(self, _mask: int) -> None:
        """Read and answer a batch of datagrams."""
        for _ in range(_READ_BURST):
            try:
                octets, peer = self._socket.recvfrom(2048)
            except OSError:
                return
            self._answer(octets, peer)

    def _answer(self, octets: bytes, peer: tuple[str, int]) -> None:
        """Verify a request and its source address, record it, and send the answer if it is
        valid.
        """
        frame = decode_frame(REQUEST, octets)
        if frame is None:
            self._unknown.mark_wrong(f"{len(octets)} bytes from {peer[0]} are not a request")
            return
        record = self._records.get(frame.flow)
        if record is None:
            record = self._records[frame.flow] = FlowRecorder(RESOLUTION_NS)
        if peer[0] not in self._peers:
            record.mark_wrong(f"the peer is seen as {peer[0]}, not {_expected(self._peers)}")
            return
        record.right(now_ns(), len(octets))
        try:
            self._socket.sendto(encode_frame(ANSWER, frame), peer)
        except OSError:
            return  # No route or no buffer. The client counts the answer as lost.


class AcceptedConnection(ProbeSocket):
    """The server side of one TCP probe: echoes, receives or sends data, as the hello requests."""

    def __init__(self, loop: Loop, sock: socket.socket, wrong_peer: str) -> None:
        super().__init__(loop, sock, RESOLUTION_NS, "open")
        if wrong_peer:
            self._record.mark_wrong(wrong_peer)
        self._buffer = b""
        self._hello: ProbeHello | None = None
        self._check = StreamCheck(0)
        self._source: StreamSource | None = None
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        loop.watch(self._fd, self._on_event)

    def report(self) -> FlowReport:
        """Return the connection's state. Its flow number is 0 until the hello has arrived."""
        report = recorded_report(self._hello.flow if self._hello else 0, self._record, self._state)
        written = self._source.written if self._source else 0
        return msgspec.structs.replace(report, error=self._error, written=written)

    def _on_event(self, mask: int) -> None:
        """Read from the socket and write stream data to it, as the event mask allows."""
        try:
            if octets := self._receive(mask, READ_BYTES):
                self._on_octets(octets)
            if mask & select.EPOLLOUT and self._source and self._state == "open":
                self._source.write()
        except BlockingIOError:
            return
        except OSError as error:
            self._fail(error_name(error))

    def _on_octets(self, octets: bytes) -> None:
        """Process received bytes: first the hello, then echo requests or stream data."""
        if self._hello is None:
            self._buffer += octets
            if len(self._buffer) < HELLO_BYTES:
                return
            octets = self._buffer[HELLO_BYTES:]
            self._buffer = self._buffer[:HELLO_BYTES]
            self._hello = decode_hello(self._buffer)
            self._buffer = b""
            if self._hello is None:
                self._wrong("the first bytes are not a hello")
                return
            self._begin(self._hello)
        if octets and self._hello.kind is HelloKind.ECHO:
            self._echo(octets)
        elif octets and self._hello.kind is HelloKind.UP:
            wrong = self._check.feed(octets)
            if wrong:
                self._wrong(wrong)
            else:
                self._record.right(now_ns(), len(octets))

    def _begin(self, hello: ProbeHello) -> None:
        """Set the connection up to receive or to send a stream, as the hello requests."""
        if hello.kind is HelloKind.UP:
            self._check = StreamCheck(hello.salt)
            self._record.resolution_ns = stream_resolution_ns(hello.octets_s)
            tune_receiver(self._socket)
        elif hello.kind is HelloKind.DOWN:
            self._source = StreamSource(self._socket, hello.salt, hello.octets_s)
            self._loop.watch(self._fd, self._on_event, write=True)

    def _echo(self, octets: bytes) -> None:
        """Answer each complete request frame in the received bytes."""
        self._buffer += octets
        while len(self._buffer) >= FRAME_BYTES:
            frame = decode_frame(REQUEST, self._buffer[:FRAME_BYTES])
            self._buffer = self._buffer[FRAME_BYTES:]
            if frame is None:
                self._wrong("a request has wrong content")
                return
            self._record.right(now_ns(), FRAME_BYTES)
            self._socket.send(encode_frame(ANSWER, frame))

    def _wrong(self, why: str) -> None:
        """Record corrupt data and mark the connection as failed."""
        self._record.mark_wrong(why)
        self._fail("wrong content")


class TcpServer:
    """A TCP listener that accepts probe connections on one address."""

    def __init__(self, loop: Loop, address: str, port: int, peers: frozenset[str]) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._loop = loop
        self._peers = peers
        self._accepted: list[AcceptedConnection] = []
        self._socket = socket.socket(family, socket.SOCK_STREAM)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind((address, port))
        self._socket.listen(64)
        loop.watch(self._socket.fileno(), self._on_event)

    def reports(self) -> list[FlowReport]:
        """Return one report for each accepted connection."""
        return [accepted.report() for accepted in self._accepted]

    def close(self) -> None:
        """Close the listening socket and all accepted probe connections."""
        for accepted in self._accepted:
            accepted.close()
        self._loop.forget(self._socket.fileno())
        self._socket.close()

    def _on_event(self, _mask: int) -> None:
        """Accept one connection, recording an error if the peer address is unexpected."""
        try:
            sock, peer = self._socket.accept()
        except OSError:
            return  # The connection was closed before it was accepted.
        if len(self._accepted) >= _ACCEPTED_MAX:
            sock.close()
            return
        wrong = ""
        if peer[0] not in self._peers:
            wrong = f"the peer is seen as {peer[0]}, not {_expected(self._peers)}"
        self._accepted.append(AcceptedConnection(self._loop, sock, wrong))


def _expected(peers: frozenset[str]) -> str:
    """Format the expected peer addresses as "A or B"."""
    return " or ".join(sorted(peers))
