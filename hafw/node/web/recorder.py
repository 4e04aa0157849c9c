"""The worker process that keeps a gateway's latest refused packets for the API (ADR 0006). Shell.

It runs only while clients ask, and gives way to `hafwctl log`. A connection to its socket sends
one byte: `STOP`, or any other to get the packets.
"""

from __future__ import annotations

import os
import select
import socket
import sys
import time
from collections import deque
from contextlib import closing, suppress
from datetime import UTC, datetime

import msgspec

from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.base.process.privileges import Capability, drop_privileges, user_of
from hafw.features.operations.packet_reader import STOP, PacketReader
from hafw.node.web import model
from hafw.node.web.redaction import without_urls
from hafw.policy.compiler.log_points import DROPS

PACKETS_MAX = 100
"""How many packets are kept, and how many make the recorder pause until its next tick."""
GROUPS_MAX = 300
"""How many groups of similar packets are kept. The one that was seen longest ago makes room."""
TICK_S = 1.0
IDLE_S = 600.0


def _now() -> str:
    """Return the time in ISO 8601."""
    return datetime.now(UTC).isoformat(timespec="milliseconds")


class Recorder:
    """The latest refused packets. A flood is only sampled, so that the kernel need not copy it."""

    def __init__(self, reader: PacketReader) -> None:
        self._reader = reader
        self._packets: deque[model.RefusedPacket] = deque(maxlen=PACKETS_MAX)
        self._groups: dict[tuple[object, ...], model.RefusedGroup] = {}
        self._since = _now()
        self._sampled = False
        self._read_in_tick = 0

    @property
    def is_paused(self) -> bool:
        """True if the reader is unsubscribed until the next tick."""
        return self._read_in_tick >= PACKETS_MAX

    def read(self) -> None:
        """Record one batch of the queued packets."""
        for event in self._reader.read():
            self._read_in_tick += 1
            if event.action != "log":
                event.comment = (
                    without_urls(event.comment) if event.comment else DROPS.get(event.rule or "")
                )
                row = {"time": _now(), **msgspec.structs.asdict(event)}
                self._packets.appendleft(msgspec.convert(row, model.RefusedPacket))
                self._count(self._packets[0])
        if self.is_paused:
            self._sampled = True
            self._reader.pause()

    def _count(self, packet: model.RefusedPacket) -> None:
        """Add a packet to the group of those that differ from it only in time and source port."""
        key = tuple(str(value) for name, value in packet.items() if name not in ("time", "sport"))
        earlier = self._groups.pop(key, None)
        self._groups[key] = {**packet, "count": earlier["count"] + 1 if earlier else 1}
        if len(self._groups) > GROUPS_MAX:
            del self._groups[next(iter(self._groups))]

    def tick(self) -> None:
        """Subscribe again after a pause. Raises OSError."""
        if self.is_paused:
            self._reader.resume()
        self._read_in_tick = 0

    def document(self) -> model.RefusedPackets:
        """Return the API's document."""
        return {
            "node": self._reader.node,
            "since": self._since,
            "sampled": self._sampled,
            "packets": list(self._packets),
            "groups": list(reversed(self._groups.values())),
        }


def serve(reader: PacketReader, listener: socket.socket) -> None:
    """Record and answer until told to stop, until nobody asks any more, or until hafwd ends."""
    recorder = Recorder(reader)
    parent = os.getppid()
    last_request = time.monotonic()
    next_tick = 0.0
    while (now := time.monotonic()) < last_request + IDLE_S and os.getppid() == parent:
        if now >= next_tick:
            recorder.tick()
            next_tick = now + TICK_S
        watched = (
            [listener.fileno()] if recorder.is_paused else [listener.fileno(), reader.fileno()]
        )
        ready = select.select(watched, [], [], next_tick - now)[0]
        if not recorder.is_paused:
            recorder.read()
        if listener.fileno() in ready:
            last_request = now
            with suppress(OSError), listener.accept()[0] as client:
                client.settimeout(TICK_S)
                if client.recv(1) == STOP:
                    reader.close()  # The client subscribes as soon as its connection closes.
                    return
                client.sendall(msgspec.json.encode(recorder.document()) + b"\n")


def main(node: str) -> None:
    """Run the recorder of a gateway."""
    path = NodePaths(node).recorder_socket
    os.umask(0o077)
    try:
        with closing(PacketReader(node)) as reader, socket.socket(socket.AF_UNIX) as listener:
            path.unlink(missing_ok=True)
            listener.bind(str(path))
            listener.listen()
            # The packets come from strangers, and the parser is that of hafw-acctd.
            drop_privileges(user_of("acctd"), [Capability.NET_ADMIN])
            serve(reader, listener)
    except (HafwError, OSError) as error:
        sys.exit(f"hafw: error: {error}")


if __name__ == "__main__":
    main(sys.argv[1])
