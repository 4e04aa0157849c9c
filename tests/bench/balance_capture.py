"""Packet capture in the lab's switch: which gateway forwards each flow, and TCP retransmissions.

Run as `python -m tests.bench.balance_capture GATEWAY...` in the switch's namespace. It does not
rely on any hafw daemon. All TCP data of client and server is captured at their ports, before any
fault can drop it. The gateways' ports are captured only on request, because that doubles the work.

Each line on stdin is a number of flows. The reply is a `CaptureReport`, sent once that many flows
have left a gateway in both directions, or after a timeout.
"""

from __future__ import annotations

import os
import select
import socket
import struct
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress

import msgspec

from hafw.kernel import uapi
from hafw.kernel.socket_filter import Line, assemble, attach_filter
from hafw.lab.probes.datagrams import SO_RCVBUFFORCE
from hafw.lab.probes.loop import write_line
from tests.bench.balance_load import MAGIC, PORT

SAMPLE_TIMEOUT_S = 10.0
HOLES_MAX = 16
"""The most sequence gaps kept per sender. Data that fills an older gap counts as retransmitted."""
_READ_S = 0.02
_HEAD_BYTES = 128
_BUFFER_BYTES = 64 << 20
_PACKET_STATISTICS = 6
_PACKET_IGNORE_OUTGOING = 23
_ETH_P_ALL = 3
_LDH = 0x28
_LDB = 0x30
_LD_LENGTH = 0x80
_JEQ = 0x15
_JGT = 0x25
_BULK_BYTES = 1000
_SYN = 2
_TCP = struct.Struct("!HHI4xBB")


class CaptureReport(msgspec.Struct, frozen=True):
    """The reply of the capture process.

    `gateways` maps each load flow to its gateway, or to "" if the two directions used different
    gateways. `bulk` lists the gateways that forwarded large segments. The other fields cover the
    time since the last reply: the number of TCP data `segments`, the ports of the `repeated` ones,
    and the number of frames that the capture `missed`.
    """

    gateways: dict[int, str]
    bulk: set[str]
    segments: int
    repeated: list[str]
    missed: int


class RetransmissionDetector:
    """A detector of retransmitted TCP segments in captured frames."""

    def __init__(self) -> None:
        self._next: dict[bytes, int] = {}
        self._holes: dict[bytes, list[tuple[int, int]]] = {}
        self.segments = 0
        self.repeated: list[str] = []

    def add_frame(self, frame: bytes) -> None:
        """Count a captured TCP frame and record it if it is a retransmission.

        The frame must have no IP options or extension headers.
        """
        if frame[12] == 0x08:
            family = 4
            tcp_offset = 34
            sender = frame[26:38]
            size = (frame[16] << 8 | frame[17]) - 20
        else:
            family = 6
            tcp_offset = 54
            sender = frame[22:58]
            size = frame[18] << 8 | frame[19]
        sport, dport, seq, offset, flags = _TCP.unpack_from(frame, tcp_offset)
        size -= (offset >> 4) * 4
        if flags & _SYN:
            self._next[sender] = seq + 1
            self._holes.pop(sender, None)
        if not size:
            return
        self.segments += 1
        expected = self._next.get(sender, seq)
        start = expected + (seq - expected + 2**31) % 2**32 - 2**31
        self._next[sender] = max(expected, start + size)
        if start != expected and not self._is_new(sender, expected, start, start + size):
            self.repeated.append(f"IPv{family} port {sport} to {dport}")

    def _is_new(self, sender: bytes, expected: int, start: int, end: int) -> bool:
        """Return True if an out-of-order segment carries new data, and update the known gaps.

        Segments sent by two CPUs can overtake each other on the way to the capture.
        """
        holes = self._holes.setdefault(sender, [])
        del holes[:-HOLES_MAX]
        if start > expected:
            holes.append((expected, start))
            return True
        for place, (low, high) in enumerate(holes):
            if low <= start and end <= high:
                holes[place : place + 1] = [(low, start), (end, high)]
                return True
        return False


def _by_family(v4: list[Line], v6: list[Line]) -> bytes:
    """Assemble a socket filter that runs `v4` on IPv4 frames, `v6` on IPv6, and drops the rest."""
    ethertype = (_LDH, "", "", 12)
    return assemble(
        [ethertype, (_JEQ, "", "v6", 0x0800), *v4, "v6", (_JEQ, "", "drop", 0x86DD), *v6]
    )


def _is_tcp(offset: int) -> list[Line]:
    """Return filter instructions that accept a frame if the protocol byte at `at` is TCP."""
    return [(_LDB, "", "", offset), (_JEQ, "pass", "drop", socket.IPPROTO_TCP)]


def _is_load(offset: int) -> list[Line]:
    """Return filter instructions that accept a frame if either port at `at` is the load's."""
    source = [(_LDH, "", "", offset), (_JEQ, "pass", "", PORT)]
    return [*source, (_LDH, "", "", offset + 2), (_JEQ, "pass", "drop", PORT)]


def _tap(port: str, program: bytes) -> socket.socket:
    """Open a packet socket that captures the filtered frames entering the switch at a port."""
    tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    attach_filter(tap, program)
    tap.setsockopt(uapi.SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
    tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, _BUFFER_BYTES)
    tap.bind((port, _ETH_P_ALL))
    return tap


def _frames(tap: socket.socket) -> Iterator[bytes]:
    """Yield the first bytes of each frame queued on a capture socket, without blocking."""
    with suppress(BlockingIOError):
        while True:
            yield tap.recv(_HEAD_BYTES)


class _SwitchCapture:
    """The capture sockets at the client's and the server's ports, and their counters."""

    def __init__(self, gateways: Sequence[str]) -> None:
        self._gateways = gateways
        self._tcp = RetransmissionDetector()
        program = _by_family(_is_tcp(23), _is_tcp(20))
        self._ends = [_tap(port, program) for port in ("client-lan0", "server-wan0")]

    def read_endpoints(self) -> None:
        """Feed the frames captured from client and server to the retransmission detector."""
        for tap in self._ends:
            for frame in _frames(tap):
                self._tcp.add_frame(frame)

    def _sample_gateways(self, flows: int) -> tuple[dict[int, str], set[str]]:
        """Capture at the gateways' ports until `flows` flows were seen, or until the timeout.

        Return the gateway of each flow, and the gateways that forwarded large segments.
        """
        bulk: set[str] = set()
        lan: dict[int, str] = {}
        wan: dict[int, str] = {}
        program = _by_family(_is_load(34), _is_load(54))
        large = [(_LD_LENGTH, "", "", 0), (_JGT, "", "drop", _BULK_BYTES)]
        bulky = _by_family(large + _is_tcp(23), large + _is_tcp(20))
        with ExitStack() as stack:
            ports = [
                (f"{gateway}-{device}", gateway, seen)
                for gateway in self._gateways
                for device, seen in (("lan0", lan), ("wan0", wan))
            ]
            taps = [(stack.enter_context(_tap(p, program)), name, seen) for p, name, seen in ports]
            bulk_taps = [(stack.enter_context(_tap(p, bulky)), name) for p, name, _ in ports]
            end = time.monotonic() + SAMPLE_TIMEOUT_S
            while min(len(lan), len(wan)) < flows and time.monotonic() < end:
                time.sleep(_READ_S)
                self.read_endpoints()
                bulk |= {gateway for tap, gateway in bulk_taps for _ in _frames(tap)}
                for tap, gateway, seen in taps:
                    for frame in _frames(tap):
                        if (offset := frame.rfind(MAGIC)) > 0:
                            seen[int.from_bytes(frame[offset + 4 : offset + 8])] = gateway
        return {flow: name if wan.get(flow) == name else "" for flow, name in lan.items()}, bulk

    def take(self, flows: int) -> CaptureReport:
        """Find the gateways of `flows` flows, return the report, and reset the counters."""
        gateways, bulk = self._sample_gateways(flows) if flows else ({}, set())
        self.read_endpoints()
        counts = [tap.getsockopt(uapi.SOL_PACKET, _PACKET_STATISTICS, 8) for tap in self._ends]
        missed = sum(struct.unpack("=II", count)[1] for count in counts)
        captured = CaptureReport(gateways, bulk, self._tcp.segments, self._tcp.repeated, missed)
        self._tcp.segments = 0
        self._tcp.repeated = []
        return captured


def main() -> None:
    """Capture frames and answer each request on stdin with a report."""
    capture = _SwitchCapture(sys.argv[1:])
    while True:
        # Poll the capture sockets: waking up for each frame would cost more than reading it.
        while not select.select([0], [], [], _READ_S)[0]:
            capture.read_endpoints()
        if not (line := os.read(0, 4096)):
            return
        write_line(capture.take(int(line)))


if __name__ == "__main__":
    main()
