"""A number a millisecond to every gateway, and who took it: what judges that send share. Shell.

Frames go straight out of the gateway's own port of the switch: past the bridge and its forwarding
table, which learns nothing from frames that leave by a port. AF_PACKET sockets with a filter see
what comes back. The clock of "together" is the kernel's receive stamp, not this process's. Each
line on stdin is answered by a `FrameRecord`, a line of JSON on stdout.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Callable, Sequence
from functools import partial

import msgspec

from hafw.config.model import ClusterConfig
from hafw.lab.judges.overlap import DualFrame
from hafw.lab.namespaces import PASS_MARK, SO_MARK, call_in
from hafw.lab.probes.loop import TICK_NS, Loop, become_realtime, now_ns, write_line
from hafw.lab.topology import port_name
from hafw.socket_filter import attach_filter

_SOL_PACKET, _PACKET_IGNORE_OUTGOING = 263, 23
_SO_TIMESTAMPNS = 35
_ETH_P_ALL = 3
_DUAL_MAX = 100_000
"""Numbers noted as forwarded twice; those beyond are counted and blind the judge."""
_READ_BURST = 64


class FrameRecord(msgspec.Struct, frozen=True):
    """Since the last report. `forwarded` by gateway; `strayed` counts frames seen at another
    gateway's WAN port than the one they were given to; `refused` sends the kernel refused;
    `unnoted` numbers forwarded twice that had no room in `dual`."""

    dual: list[DualFrame]
    injected: int
    forwarded: dict[str, int]
    distinct: int
    strayed: int
    refused: int
    late_ns_max: int
    unnoted: int


class Forwardings:
    """Who forwarded which number first, and which were forwarded by a second. Pure."""

    def __init__(self, dual_max: int = _DUAL_MAX) -> None:
        self._dual_max = dual_max
        self._dual: dict[int, DualFrame] = {}
        self._first: dict[int, tuple[int, int]] = {}
        self.unnoted = 0

    @property
    def dual(self) -> list[DualFrame]:
        return list(self._dual.values())

    @property
    def distinct(self) -> int:
        return len(self._first)

    def note(self, seq: int, sent_ns: int, number: int, stamp_ns: int) -> None:
        """Gateway `number` forwarded it at `stamp_ns`."""
        first = self._first.setdefault(seq, (number, stamp_ns))
        if first[0] == number or seq in self._dual:
            return
        if len(self._dual) < self._dual_max:
            self._dual[seq] = DualFrame(seq, sent_ns, abs(stamp_ns - first[1]))
        else:
            self.unnoted += 1


class Numbering:
    """Gives one number a tick to every gateway by its LAN port, and notes who took it by what
    comes in at its port of the segment `back`."""

    def __init__(
        self, loop: Loop, config: ClusterConfig, switch: str, back: str, program: bytes
    ) -> None:
        self.gateways = [n for n, node in config.nodes.items() if node.role == "gateway"]
        self._loop = loop
        self._senders: list[socket.socket] = []
        for number, name in enumerate(self.gateways):
            port, seen = (port_of(config, name, segment) for segment in ("lan", back))
            self._senders.append(call_in(switch, partial(_open_sender, port)))
            catcher = call_in(switch, partial(_open_catcher, seen, program))
            loop.watch(catcher.fileno(), partial(self._read, catcher, number))
        self.seq = 0
        self.reset()
        loop.every_tick(self.tick)

    def frames(self, seq: int, now: int) -> Sequence[bytes]:
        """What gives this number to each gateway."""
        raise NotImplementedError

    def on_frame(self, frame: bytes, number: int, stamp_ns: int) -> None:
        """This came back from the gateway `number`."""
        raise NotImplementedError

    def reset(self) -> None:
        self._notes = Forwardings()
        self._taken = [0] * len(self.gateways)
        self._injected = self._refused = self.strayed = 0
        self._loop.late_ns_max = 0

    def note(
        self, seq: int, sent_ns: int, number: int, stamp_ns: int, *, counts: bool = True
    ) -> None:
        self._taken[number] += counts
        self._notes.note(seq, sent_ns, number, stamp_ns)

    def take(self) -> FrameRecord:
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
        serve_records(self._loop, self.take)

    def tick(self, now: int) -> None:
        for sender, frame in zip(self._senders, self.frames(self.seq, now), strict=True):
            try:
                sender.send(frame)
            except OSError:
                self._refused += 1
        self.seq += 1
        self._injected += 1

    def _read(self, catcher: socket.socket, number: int, _mask: int) -> None:
        for _ in range(_READ_BURST):
            try:
                frame, ancillary, _, _ = catcher.recvmsg(2048, 64)
            except OSError:
                return
            self.on_frame(frame, number, _stamp_ns(ancillary))


def serve_records(loop: Loop, take: Callable[[], FrameRecord]) -> None:
    """Answer each line on stdin with a record on stdout, in real time, until stdin ends."""

    def on_request(_mask: int) -> None:
        if os.read(0, 4096):
            write_line(take())
        else:
            loop.stop()

    loop.watch(0, on_request)
    become_realtime()
    loop.run()


def port_of(config: ClusterConfig, node: str, segment: str) -> str:
    """The switch's port that this node is plugged into."""
    return port_name(node, config.nodes[node].segments[segment].device)


def _open_sender(port: str) -> socket.socket:
    """Frames straight out of this port of the caller's namespace; receives nothing."""
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)  # Protocol 0: receives nothing.
    # Through a drill's silence: a silenced gateway is judged like any other.
    sock.setsockopt(socket.SOL_SOCKET, SO_MARK, PASS_MARK)
    sock.bind((port, 0))
    sock.setblocking(False)
    return sock


def _open_catcher(port: str, program: bytes) -> socket.socket:
    """Frames that come in at this port and that the filter lets through, stamped."""
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    attach_filter(sock, program)
    sock.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
    sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    sock.bind((port, _ETH_P_ALL))
    sock.setblocking(False)
    return sock


def _stamp_ns(ancillary: list[tuple[int, int, bytes]]) -> int:
    """The kernel's receive time, CLOCK_REALTIME; only differences of it are used."""
    for level, kind, octets in ancillary:
        if level == socket.SOL_SOCKET and kind == _SO_TIMESTAMPNS:
            seconds, rest = struct.unpack_from("@ll", octets)
            return int(seconds) * 1_000_000_000 + int(rest)
    return now_ns()


assert TICK_NS == 1_000_000, "a sequence number is one millisecond"
