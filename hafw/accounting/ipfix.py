"""Records as IPFIX (RFC 7011) over UDP, both directions in one (RFC 5103). Shell."""

from __future__ import annotations

import errno
import os
import socket
import struct
import time
from collections.abc import Iterable, Iterator
from functools import lru_cache

from hafw.accounting.flows import Flow
from hafw.config.accounting import Collector

DATAGRAM_BYTES = 1232
"""What any path of IPv6 takes."""
WELL_TICKS = 4
"""Without an error, until a problem is over: ARP takes three seconds to give up."""
_HEADER = struct.Struct("!HHIII")
_REVERSE, _REVERSE_ENTERPRISE = 0x8000, 29305
_RULE = 335  # selectorName, of variable length
_ACTIVE_TIMEOUT = 2
"""flowEndReason; one more is "end of flow detected"."""
_SO_SNDBUFFORCE = 32
_RECVERR = {4: (socket.IPPROTO_IP, 11), 6: (socket.IPPROTO_IPV6, 25)}
_REST = {
    7: "H", 11: "H", 227: "H", 228: "H", 4: "B", 152: "Q", 153: "Q",
    2: "Q", 1: "Q", _REVERSE | 2: "Q", _REVERSE | 1: "Q", 3: "B", 136: "B",
}  # fmt: skip
_FIELDS = {
    4: dict.fromkeys((8, 12, 225, 226), "4s") | _REST,
    16: dict.fromkeys((27, 28, 281, 282), "16s") | _REST,
}
"""By the size of an address: information elements, in the order of `data_sets`."""
_TEMPLATE_IDS = {4: 256, 16: 257}
_PACK = {size: struct.Struct("!" + "".join(of.values())).pack for size, of in _FIELDS.items()}


def _set(number: int, content: bytes) -> bytes:
    return struct.pack("!HH", number, 4 + len(content)) + content


def _templates() -> Iterator[bytes]:
    for size, fields in _FIELDS.items():
        yield struct.pack("!HH", _TEMPLATE_IDS[size], len(fields) + 1)
        for element, form in fields.items():
            yield struct.pack("!HH", element, struct.calcsize(form))
            if element & _REVERSE:
                yield _REVERSE_ENTERPRISE.to_bytes(4)
        yield struct.pack("!HH", _RULE, 0xFFFF)


_TEMPLATES = _set(2, b"".join(_templates()))


@lru_cache(4096)
def _counted(rule: str | None) -> bytes:
    name = (rule or "").encode()[:254]
    return bytes([len(name)]) + name


def data_sets(flows: Iterable[Flow]) -> Iterator[tuple[bytes, int]]:
    """One for each datagram, and how many records it has."""
    records: dict[int, list[bytes]] = {4: [], 16: []}
    for f in flows:
        size = len(f.src)
        record = _PACK[size](
            f.src, f.dst, f.nat_src, f.nat_dst, f.sport, f.dport, f.nat_sport, f.nat_dport,
            f.protocol, f.start_ms or f.end_ms, f.end_ms, f.packets or 0, f.bytes or 0,
            f.reply_packets or 0, f.reply_bytes or 0, f.flows, _ACTIVE_TIMEOUT + f.flows,
        )  # fmt: skip
        records[size].append(record + _counted(f.rule))
    for size, found in records.items():
        most = (DATAGRAM_BYTES - _HEADER.size - 4) // max(map(len, found), default=1)
        for at in range(0, len(found), most):
            some = found[at : at + most]
            yield _set(_TEMPLATE_IDS[size], b"".join(some)), len(some)


class Exporter:
    """To one collector. Never waits, and raises nothing. After an error nothing is sent until
    the next `tick`; sequence numbers go on, so that the collector knows what it lacks."""

    def __init__(self, collector: Collector, domain: int) -> None:
        self._collector, self._domain = collector, domain
        self._socket: socket.socket | None = None
        self._sequence = self._last = self._lost = self._well = 0
        self._templates_due, self._resting = True, False
        self.problem = ""

    def send(self, data_set: bytes, records: int) -> None:
        try:
            if not self._resting:
                if self._templates_due:
                    self._last = 0
                    self._send(_TEMPLATES)
                    self._templates_due = False
                self._send(data_set)
                self._last = records
        except OSError as error:
            self._failed(error.errno or errno.EIO)
        self._lost += records * self._resting
        self._sequence = self._sequence + records & 0xFFFFFFFF

    def tick(self) -> int:
        """Each second; a collector that starts waits no longer for the templates. How many
        records are known to be lost since the last one."""
        if self._socket and (code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
            self._failed(code)
        self._well = 0 if self._resting else self._well + 1
        if self._well >= WELL_TICKS:
            self.problem = ""
        self._templates_due, self._resting = True, False
        if self.problem:  # A node without flows, too, must learn that it is over.
            self.send(_TEMPLATES, 0)
        lost, self._lost = self._lost, 0
        return lost

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _send(self, content: bytes) -> None:
        if self._socket is None:
            address, port = self._collector.address, self._collector.port
            family, *_, where = socket.getaddrinfo(str(address).encode(), port)[0]
            self._socket = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 4 << 20)
            self._socket.setsockopt(*_RECVERR[address.version], 1)  # Of a dead host, too.
            self._socket.connect(where)
        length = _HEADER.size + len(content)
        header = _HEADER.pack(10, length, int(time.time()), self._sequence, self._domain)
        self._socket.send(header + content)

    def _failed(self, code: int) -> None:
        why = "the way there is too slow"
        if code not in (errno.EAGAIN, errno.ENOBUFS):
            why = os.strerror(code).lower()
            self._lost, self._last = self._lost + self._last, 0  # The answer to that one.
            self.close()
        self._resting = True
        self.problem = f"collector {self._collector.address} port {self._collector.port}: {why}"
