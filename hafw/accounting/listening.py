"""hafw-acctd's sockets to the kernel. Shell.

None asks for reliable delivery: with that, a reader that hangs would keep entries in the table.
What finds no room in a queue is dropped, and counted.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice, repeat

from hafw.accounting.flows import ATTRIBUTES_AT, BY_SYNCD
from hafw.kernel.netlink import NETLINK_NETFILTER, attribute, attributes, message, messages
from hafw.socket_filter import Line, assemble, attach_filter

QUEUE_BYTES = 128 << 20
"""The kernel doubles it, and takes only what is filled: some 200,000 ends. Its collector finds
expired flows in bursts."""
LOG_QUEUE_BYTES = 4 << 20
SLICE = 1000
_SO_RCVBUFFORCE, _SO_MEMINFO, _SOL_NETLINK, _NO_ENOBUFS = 33, 55, 270, 5
_DESTROY_GROUP = 1 << 2
_ERROR, _DONE, _CT_NEW, _CT_GET, _CT_GET_CTRZERO = 2, 3, 0x100, 0x101, 0x103
_LOG_PACKET, _LOG_CONFIG, _LOG_SEQUENCE = 0x400, 0x401, 12
_REQUEST, _DUMP = 0x1, 0x300


def netfilter_socket(queue_bytes: int = 4 << 20) -> socket.socket:
    """Raises OSError, as all here does."""
    made = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    made.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, queue_bytes)
    made.setsockopt(_SOL_NETLINK, _NO_ENOBUFS, 1)
    made.setblocking(False)
    return made


def _waiting(sock: socket.socket, most: int, size: int) -> list[bytes]:
    found: list[bytes] = []
    with suppress(BlockingIOError):
        found.extend(map(sock.recv, repeat(size, most)))
    return found


def _without_replicas() -> bytes:
    """Classic BPF that drops what hafw-syncd deleted, unless it has counted packets: so a BACKUP
    is not woken. See `sync.conntrack.event_filter`."""
    load, load_x, number, number_x, to_x, equals = 0x20, 0x40, 0x00, 0x01, 0x07, 0x15
    find, find_inside = (load, "", "", 0xFFFFF00C), (load, "", "", 0xFFFFF010)
    lines: list[Line | str] = [(load, "", "", 12), (equals, "", "pass", int.from_bytes(BY_SYNCD))]
    for counters, if_none in ((9, ""), (10, "drop")):
        lines += [(number, "", "", ATTRIBUTES_AT), (number_x, "", "", counters), find]
        lines += [(equals, "drop", "", 0), (number_x, "", "", 1), find_inside, (to_x, "", "", 0)]
        lines += [(load_x, "", "", 4), (equals, "", "pass", 0)]
        lines += [(load_x, "", "", 8), (equals, if_none, "pass", 0)]
    return assemble(lines)


class Ends:
    """Entries that leave the table."""

    def __init__(self, queue_bytes: int = QUEUE_BYTES) -> None:
        self.socket = netfilter_socket(queue_bytes)
        attach_filter(self.socket, _without_replicas())
        self.socket.bind((0, _DESTROY_GROUP))
        self._dropped = 0

    def read(self) -> list[bytes]:
        return _waiting(self.socket, SLICE, 1024)

    def take_lost(self) -> int:
        meminfo = self.socket.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, 36)
        before, self._dropped = self._dropped, struct.unpack("=9I", meminfo)[8]
        return (self._dropped - before) % (1 << 32)


def take_counts(has_news: Callable[[bytes], bool]) -> Iterator[list[bytes]]:
    """Such entries, a few at a time; their counters begin anew. Each is asked for by itself: a
    dump that zeroes loses the counts of every entry that does not fit its datagram."""
    with netfilter_socket() as dump, netfilter_socket() as asking:
        dump.settimeout(5)
        dump.send(message(_CT_GET, _REQUEST | _DUMP, bytes(4)))
        kind = _CT_NEW
        while kind != _DONE:
            requests = []
            for kind, content in messages(dump.recv(1 << 15)):
                if kind == _ERROR:
                    _raise_if_refused(content)
                if kind == _CT_NEW and has_news(bytes(16) + content):
                    requests.append(message(_CT_GET_CTRZERO, _REQUEST, _key(content)))
            if requests:
                asking.send(b"".join(requests))
            answers = _waiting(asking, len(requests), 4096)
            yield [one for one in answers if struct.unpack_from("=4xH", one)[0] == _CT_NEW]


def _key(content: bytes) -> bytes:
    """Family, tuples and zone, with which an entry of a dump begins (ctnetlink_fill_info)."""
    at = 4
    while (head := struct.unpack_from("=HH", content, at))[1] & 0x3FFF in (1, 2, 18):
        at += head[0] + -head[0] % 4
    return content[:at]


def _raise_if_refused(content: bytes) -> None:
    if code := -struct.unpack_from("=i", content)[0]:
        raise OSError(code, os.strerror(code))


class LogGroup:
    """Packets of an NFLOG group. It has one reader at most."""

    def __init__(self, group: int, queue_bytes: int = LOG_QUEUE_BYTES) -> None:
        self.socket = netfilter_socket(queue_bytes)
        self._next = self._lost = 0
        # NFULA_CFG_CMD: bind; _MODE: copy 256 bytes; _TIMEOUT: 10 ms; _FLAGS: number them.
        wanted = {1: b"\1", 2: struct.pack("!IBx", 256, 2), 4: (1).to_bytes(4), 6: b"\0\1"}
        body = struct.pack("!2xH", group) + b"".join(attribute(*w) for w in wanted.items())
        try:
            self.socket.send(message(_LOG_CONFIG, _REQUEST, body))
            with suppress(BlockingIOError):
                for kind, content in islice(messages(self.socket.recv(64, socket.MSG_PEEK)), 1):
                    if kind == _ERROR:
                        _raise_if_refused(content)
        except OSError as error:
            self.socket.close()
            if error.errno in (errno.EPERM, errno.EBUSY):
                error.strerror = "another program has it: cat /proc/net/netfilter/nfnetlink_log"
            raise

    def read(self) -> list[dict[int, bytes]]:
        found = [
            attributes(content[4:])
            for datagram in _waiting(self.socket, 16, 1 << 16)
            for kind, content in messages(datagram)
            if kind == _LOG_PACKET
        ]
        for number in (int.from_bytes(s[_LOG_SEQUENCE]) for s in found if _LOG_SEQUENCE in s):
            self._lost += (number - self._next) % (1 << 32)
            self._next = number + 1
        return found

    def take_lost(self) -> int:
        """A loss shows with the next packet."""
        lost, self._lost = self._lost, 0
        return lost
