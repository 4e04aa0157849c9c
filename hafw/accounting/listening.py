"""hafw-acctd's sockets to the kernel. Shell.

None asks for reliable delivery: with that, a reader that hangs would keep entries in the table.
What finds no room in a queue is dropped, and counted.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import repeat

from hafw.accounting.flows import ATTRIBUTES_AT, BY_SYNCD
from hafw.kernel import netlink, uapi
from hafw.kernel.netlink import CTNETLINK, HEADER_BYTES, NFGENMSG_BYTES, message, messages
from hafw.socket_filter import Line, assemble, attach_filter

QUEUE_BYTES = 128 << 20
"""The kernel doubles it, and takes only what is filled: some 200,000 ends. Its collector finds
expired flows in bursts."""
LOG_QUEUE_BYTES = 4 << 20
SLICE = 1000
_CT_NEW = CTNETLINK | uapi.IPCTNL_MSG_CT_NEW
_KEY_ATTRIBUTES = (uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_REPLY, uapi.CTA_ZONE)
_COPY_BYTES, _LOG_DELAY_CENTISECONDS = 256, 1


def netfilter_socket(queue_bytes: int = 4 << 20) -> socket.socket:
    """Open a non-blocking netfilter socket that drops silently when full. Raises OSError."""
    sock = netlink.open_socket(uapi.NETLINK_NETFILTER, timeout_s=0, receive_bytes=queue_bytes)
    sock.setsockopt(uapi.SOL_NETLINK, uapi.NETLINK_NO_ENOBUFS, 1)
    return sock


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
    for counters, if_none in ((uapi.CTA_COUNTERS_ORIG, ""), (uapi.CTA_COUNTERS_REPLY, "drop")):
        lines += [(number, "", "", ATTRIBUTES_AT), (number_x, "", "", counters), find]
        lines += [(equals, "drop", "", 0), (number_x, "", "", uapi.CTA_COUNTERS_PACKETS)]
        lines += [find_inside, (to_x, "", "", 0)]
        lines += [(load_x, "", "", 4), (equals, "", "pass", 0)]
        lines += [(load_x, "", "", 8), (equals, if_none, "pass", 0)]
    return assemble(lines)


class Ends:
    """Entries that leave the table."""

    def __init__(self, queue_bytes: int = QUEUE_BYTES) -> None:
        self.socket = netfilter_socket(queue_bytes)
        attach_filter(self.socket, _without_replicas())
        self.socket.bind((0, 1 << uapi.NFNLGRP_CONNTRACK_DESTROY - 1))
        self._dropped = 0

    def read(self) -> list[bytes]:
        return _waiting(self.socket, SLICE, 1024)

    def take_lost(self) -> int:
        meminfo = self.socket.getsockopt(socket.SOL_SOCKET, uapi.SO_MEMINFO, 36)
        before, self._dropped = self._dropped, struct.unpack("=9I", meminfo)[8]
        return (self._dropped - before) % (1 << 32)


def take_counts(has_news: Callable[[bytes], bool]) -> Iterator[list[bytes]]:
    """Such entries, a few at a time; their counters begin anew. Each is asked for by itself: a
    dump that zeroes loses the counts of every entry that does not fit its datagram."""
    with netfilter_socket() as dump, netfilter_socket() as asking:
        dump.settimeout(5)
        get, get_and_zero = uapi.IPCTNL_MSG_CT_GET, uapi.IPCTNL_MSG_CT_GET_CTRZERO
        dumped = netlink.dump_datagrams(
            dump, CTNETLINK | get, netlink.nfgenmsg(), check_done=False
        )
        for received in dumped:
            requests = [
                message(CTNETLINK | get_and_zero, uapi.NLM_F_REQUEST, _key(content))
                for kind, content in received
                if kind == _CT_NEW and has_news(bytes(HEADER_BYTES) + content)
            ]
            if requests:
                asking.send(b"".join(requests))
            answers = _waiting(asking, len(requests), 4096)
            yield [one for one in answers if netlink.message_type(one) == _CT_NEW]


def _key(content: bytes) -> bytes:
    """Return the family, tuples and zone that begin a dumped entry (ctnetlink_fill_info)."""
    spans = netlink.attribute_spans(content, NFGENMSG_BYTES, len(content))
    return content[: next(at for kind, at, _ in spans if kind not in _KEY_ATTRIBUTES)]


class LogGroup:
    """Packets of an NFLOG group. It has one reader at most."""

    def __init__(self, group: int, queue_bytes: int = LOG_QUEUE_BYTES) -> None:
        self.socket = netfilter_socket(queue_bytes)
        self._next = self._lost = 0
        settings: dict[int, bytes | int] = {
            uapi.NFULA_CFG_TIMEOUT: _LOG_DELAY_CENTISECONDS,
            uapi.NFULA_CFG_FLAGS: uapi.NFULNL_CFG_F_SEQ.to_bytes(2),
        }
        try:
            body = netlink.nflog_config(group, _COPY_BYTES, settings)
            netlink.send_request(self.socket, netlink.NFLOG | uapi.NFULNL_MSG_CONFIG, body)
            with suppress(BlockingIOError):
                kind, content = next(messages(self.socket.recv(64, socket.MSG_PEEK)))
                if kind == uapi.NLMSG_ERROR:
                    netlink.raise_for_errno(content)
        except OSError as error:
            self.socket.close()
            if error.errno in (errno.EPERM, errno.EBUSY):
                error.strerror = "another program has it: cat /proc/net/netfilter/nfnetlink_log"
            raise

    def read(self) -> list[dict[int, bytes]]:
        found = [
            netlink.attributes(content[NFGENMSG_BYTES:])
            for datagram in _waiting(self.socket, 16, 1 << 16)
            for kind, content in messages(datagram)
            if kind == netlink.NFLOG | uapi.NFULNL_MSG_PACKET
        ]
        for number in (int.from_bytes(s[uapi.NFULA_SEQ]) for s in found if uapi.NFULA_SEQ in s):
            self._lost += (number - self._next) % (1 << 32)
            self._next = number + 1
        return found

    def take_lost(self) -> int:
        """A loss shows with the next packet."""
        lost, self._lost = self._lost, 0
        return lost
