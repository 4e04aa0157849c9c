"""Captures in the lab's switch: who forwards each flow, and what TCP sends twice. Shell.

`python -m hafw.lab.balance.capture GATEWAY...`, in the switch's namespace. Nothing is asked of
hafw. All TCP data that client and server send is read at their ports, in front of any fault. The
gateways' ports are read only during a look, which doubles the work.

A line on stdin is a number of flows, and is answered by a `Captured`: as soon as so many flows of
the load have left a gateway in both directions, or after `LOOK_S`.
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

from hafw.lab.balance.load import MAGIC, PORT, SO_RCVBUFFORCE
from hafw.lab.probes.loop import write_line
from hafw.socket_filter import Line, assemble, attach_filter

LOOK_S = 10.0
HOLES_MAX = 16
"""Of one sender. What fills an older one counts as sent twice."""
_READ_S = 0.02
_HEAD_BYTES = 128
_BUFFER_BYTES = 64 << 20
_SOL_PACKET, _PACKET_STATISTICS, _PACKET_IGNORE_OUTGOING, _ETH_P_ALL = 263, 6, 23, 3
_LDH, _LDB, _LD_LENGTH, _JEQ, _JGT = 0x28, 0x30, 0x80, 0x15, 0x25
_BULK_BYTES = 1000
_SYN = 2
_TCP = struct.Struct("!HHI4xBB")


class Captured(msgspec.Struct, frozen=True):
    """`gateways` by flow of the load; empty for one whose directions left by different ones.
    `bulk`: gateways that forwarded large segments. Since the last answer: TCP `segments` with
    data, the ports of those `repeated`, and how many frames the capture of them `missed`."""

    gateways: dict[int, str]
    bulk: set[str]
    segments: int
    repeated: list[str]
    missed: int


class Retransmissions:
    """Finds TCP segments with bytes that were sent before. Pure."""

    def __init__(self) -> None:
        self._next: dict[bytes, int] = {}
        self._holes: dict[bytes, list[tuple[int, int]]] = {}
        self.segments = 0
        self.repeated: list[str] = []

    def see(self, frame: bytes) -> None:
        """The head of a frame with TCP, without IP options or extension headers."""
        if frame[12] == 0x08:
            family, at, sender, size = 4, 34, frame[26:38], (frame[16] << 8 | frame[17]) - 20
        else:
            family, at, sender, size = 6, 54, frame[22:58], frame[18] << 8 | frame[19]
        sport, dport, seq, offset, flags = _TCP.unpack_from(frame, at)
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
        """Segments that two CPUs send can overtake each other on their way to the capture."""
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
    ethertype = (_LDH, "", "", 12)
    return assemble(
        [ethertype, (_JEQ, "", "v6", 0x0800), *v4, "v6", (_JEQ, "", "drop", 0x86DD), *v6]
    )


def _is_tcp(at: int) -> list[Line]:
    return [(_LDB, "", "", at), (_JEQ, "pass", "drop", socket.IPPROTO_TCP)]


def _is_load(at: int) -> list[Line]:
    source = [(_LDH, "", "", at), (_JEQ, "pass", "", PORT)]
    return [*source, (_LDH, "", "", at + 2), (_JEQ, "pass", "drop", PORT)]


def _tap(port: str, program: bytes) -> socket.socket:
    """What comes into the switch at this port."""
    tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    attach_filter(tap, program)
    tap.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
    tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, _BUFFER_BYTES)
    tap.bind((port, _ETH_P_ALL))
    return tap


def _frames(tap: socket.socket) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        while True:
            yield tap.recv(_HEAD_BYTES)


class _Capture:
    def __init__(self, gateways: Sequence[str]) -> None:
        self._gateways = gateways
        self._tcp = Retransmissions()
        program = _by_family(_is_tcp(23), _is_tcp(20))
        self._ends = [_tap(port, program) for port in ("client-lan0", "server-wan0")]

    def read_ends(self) -> None:
        for tap in self._ends:
            for frame in _frames(tap):
                self._tcp.see(frame)

    def _look(self, flows: int) -> tuple[dict[int, str], set[str]]:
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
            end = time.monotonic() + LOOK_S
            while min(len(lan), len(wan)) < flows and time.monotonic() < end:
                time.sleep(_READ_S)
                self.read_ends()
                bulk |= {gateway for tap, gateway in bulk_taps for _ in _frames(tap)}
                for tap, gateway, seen in taps:
                    for frame in _frames(tap):
                        if (at := frame.rfind(MAGIC)) > 0:
                            seen[int.from_bytes(frame[at + 4 : at + 8])] = gateway
        return {flow: name if wan.get(flow) == name else "" for flow, name in lan.items()}, bulk

    def take(self, flows: int) -> Captured:
        gateways, bulk = self._look(flows) if flows else ({}, set())
        self.read_ends()
        counts = [tap.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8) for tap in self._ends]
        missed = sum(struct.unpack("=II", count)[1] for count in counts)
        captured = Captured(gateways, bulk, self._tcp.segments, self._tcp.repeated, missed)
        self._tcp.segments, self._tcp.repeated = 0, []
        return captured


def main() -> None:
    """See the module's first lines."""
    capture = _Capture(sys.argv[1:])
    while True:
        # Not woken by the taps: that would cost more than the reading.
        while not select.select([0], [], [], _READ_S)[0]:
            capture.read_ends()
        if not (line := os.read(0, 4096)):
            return
        write_line(capture.take(int(line)))


if __name__ == "__main__":
    main()
