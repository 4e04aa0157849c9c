"""The common base of the checkers that inject a numbered frame into every gateway each
millisecond.

Frames are sent directly out of each gateway's switch port, so the bridge neither forwards them nor
learns from them. Filtered packet sockets capture the responses, with the kernel's receive
timestamps. Each line on stdin is answered with a `FrameRecord` as one line of JSON.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Callable, Sequence
from functools import partial

import msgspec

from hafw.config.model import ClusterConfig
from hafw.kernel import uapi
from hafw.kernel.socket_filter import attach_filter
from hafw.lab.checkers.overlap import DualFrame
from hafw.lab.namespaces import PASS_MARK, SO_MARK, call_in
from hafw.lab.probes.loop import TICK_NS, Loop, become_realtime, now_ns, write_line
from hafw.lab.topology import port_name

_PACKET_IGNORE_OUTGOING = 23
_SO_TIMESTAMPNS = 35
_ETH_P_ALL = 3
_DUAL_MAX = 100_000
"""The most duplicate numbers recorded. Further ones are only counted, and void the verdict."""
_READ_BURST = 64


class FrameRecord(msgspec.Struct, frozen=True):
    """What a frame-injecting checker observed since its last report.

    `dual` lists the numbers that two gateways forwarded, and `unnoted` counts those that did not
    fit. `forwarded` counts frames by gateway. `strayed` counts frames that came out of a different
    gateway than they went into. `refused` counts failed sends.
    """

    dual: list[DualFrame]
    injected: int
    forwarded: dict[str, int]
    distinct: int
    strayed: int
    refused: int
    late_ns_max: int
    unnoted: int


class ForwardingLog:
    """A record of the first gateway to forward each sequence number, and of duplicates."""

    def __init__(self, dual_max: int = _DUAL_MAX) -> None:
        self._dual_max = dual_max
        self._dual: dict[int, DualFrame] = {}
        self._first: dict[int, tuple[int, int]] = {}
        self.unnoted = 0

    @property
    def dual(self) -> list[DualFrame]:
        """The sequence numbers that two different gateways forwarded."""
        return list(self._dual.values())

    @property
    def distinct(self) -> int:
        """The count of different sequence numbers that any gateway forwarded."""
        return len(self._first)

    def note(self, seq: int, sent_ns: int, number: int, stamp_ns: int) -> None:
        """Record that gateway `number` forwarded sequence number `seq` at `stamp_ns`."""
        first = self._first.setdefault(seq, (number, stamp_ns))
        if first[0] == number or seq in self._dual:
            return
        if len(self._dual) < self._dual_max:
            self._dual[seq] = DualFrame(seq, sent_ns, abs(stamp_ns - first[1]))
        else:
            self.unnoted += 1


class SequenceInjector:
    """A base class that injects a numbered frame into every gateway per tick and records
    responses.

    Frames go in at the LAN ports, and responses are captured at the ports of segment `back`.
    """

    def __init__(
        self, loop: Loop, config: ClusterConfig, switch: str, back: str, program: bytes
    ) -> None:
        self.gateways = [n for n, node in config.nodes.items() if node.role == "gateway"]
        self._loop = loop
        self._senders: list[socket.socket] = []
        for number, name in enumerate(self.gateways):
            port, seen = (port_of(config, name, segment) for segment in ("lan", back))
            self._senders.append(call_in(switch, partial(_open_sender, port)))
            capture = call_in(switch, partial(_open_capture, seen, program))
            loop.watch(capture.fileno(), partial(self._read, capture, number))
        self.seq = 0
        self.reset()
        loop.every_tick(self.tick)

    def frames(self, seq: int, now: int) -> Sequence[bytes]:
        """Return the frames that carry sequence number `seq`, one for each gateway."""
        raise NotImplementedError

    def on_frame(self, frame: bytes, number: int, stamp_ns: int) -> None:
        """Handle a frame captured from gateway `number`."""
        raise NotImplementedError

    def reset(self) -> None:
        """Clear all counters and records."""
        self._notes = ForwardingLog()
        self._taken = [0] * len(self.gateways)
        self._injected = self._refused = self.strayed = 0
        self._loop.late_ns_max = 0

    def note(
        self, seq: int, sent_ns: int, number: int, stamp_ns: int, *, counts: bool = True
    ) -> None:
        """Record a response of gateway `number`, adding it to that gateway's total if `counts`."""
        self._taken[number] += counts
        self._notes.note(seq, sent_ns, number, stamp_ns)

    def take(self) -> FrameRecord:
        """Return the record of everything since the last call, and reset it."""
        record = FrameRecord(
            dual=self._notes.dual,
            injected=self._injected,
            forwarded=dict(zip(self.gateways, self._taken, strict=True)),
            distinct=self._notes.distinct,
            strayed=self.strayed,
            refused=self._refused,
            late_ns_max=self._loop.late_ns_max,
            unnoted=self._notes.unnoted,
        )
        self.reset()
        return record

    def serve(self) -> None:
        """Run the loop, answering each line on stdin with a record, until stdin ends."""
        serve_records(self._loop, self.take)

    def tick(self, now: int) -> None:
        """Send the next sequence number to every gateway."""
        for sender, frame in zip(self._senders, self.frames(self.seq, now), strict=True):
            try:
                sender.send(frame)
            except OSError:
                self._refused += 1
        self.seq += 1
        self._injected += 1

    def _read(self, capture: socket.socket, number: int, _mask: int) -> None:
        """Pass the frames queued on a gateway's capture socket to `on_frame`."""
        for _ in range(_READ_BURST):
            try:
                frame, ancillary, _, _ = capture.recvmsg(2048, 64)
            except OSError:
                return
            self.on_frame(frame, number, _stamp_ns(ancillary))


def serve_records(loop: Loop, take: Callable[[], FrameRecord]) -> None:
    """Run the loop at real-time priority, answering each line on stdin with `take()`."""

    def on_request(_mask: int) -> None:
        if os.read(0, 4096):
            write_line(take())
        else:
            loop.stop()

    loop.watch(0, on_request)
    become_realtime()
    loop.run()


def port_of(config: ClusterConfig, node: str, segment: str) -> str:
    """Return the name of the switch port that connects a node to a segment."""
    return port_name(node, config.nodes[node].segments[segment].device)


def _open_sender(port: str) -> socket.socket:
    """Open a send-only packet socket on a switch port of the current namespace."""
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)  # Protocol 0: receives nothing.
    # Bypass injected faults, so that a silenced gateway is checked like any other.
    sock.setsockopt(socket.SOL_SOCKET, SO_MARK, PASS_MARK)
    sock.bind((port, 0))
    sock.setblocking(False)
    return sock


def _open_capture(port: str, program: bytes) -> socket.socket:
    """Open a socket that captures, with timestamps, the filtered frames entering a port."""
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    attach_filter(sock, program)
    sock.setsockopt(uapi.SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
    sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    sock.bind((port, _ETH_P_ALL))
    sock.setblocking(False)
    return sock


def _stamp_ns(ancillary: list[tuple[int, int, bytes]]) -> int:
    """Return the kernel's receive timestamp (CLOCK_REALTIME) from a frame's ancillary data."""
    for level, kind, octets in ancillary:
        if level == socket.SOL_SOCKET and kind == _SO_TIMESTAMPNS:
            seconds, rest = struct.unpack_from("@ll", octets)
            return int(seconds) * 1_000_000_000 + int(rest)
    return now_ns()


assert TICK_NS == 1_000_000, "a sequence number is one millisecond"
