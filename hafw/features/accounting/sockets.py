"""The netlink sockets on which hafw-acctd receives from the kernel. Shell.

No socket requests reliable delivery, because a hung reader would then keep entries in the
conntrack table. Messages that do not fit into a queue are dropped and counted.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Iterator

from hafw.features.accounting.flows import ATTRIBUTES_AT, BY_SYNCD
from hafw.kernel import netlink, uapi
from hafw.kernel.netlink import CTNETLINK, HEADER_BYTES, NFGENMSG_BYTES, message
from hafw.kernel.nflog import netfilter_socket, receive_queued
from hafw.kernel.socket_filter import Line, Op, assemble, attach_filter

QUEUE_BYTES = 128 << 20
"""The queue size for destroy events, enough for about 200,000, because the kernel's garbage
collector expires flows in bursts. The kernel doubles the value and allocates only what is used.
"""
EVENTS_PER_BATCH = 1000
_CT_NEW = CTNETLINK | uapi.IPCTNL_MSG_CT_NEW
_KEY_ATTRIBUTES = (uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_REPLY, uapi.CTA_ZONE)


def _replica_filter() -> bytes:
    """Return a classic BPF filter that drops the events for packetless entries deleted by
    hafw-syncd.

    This keeps replicas from waking a BACKUP node. See `sync.conntrack.event_filter`.
    """
    find = (Op.LOAD_WORD, "", "", 0xFFFFF00C)
    find_inside = (Op.LOAD_WORD, "", "", 0xFFFFF010)
    lines: list[Line | str] = [
        (Op.LOAD_WORD, "", "", 12),
        (Op.IF_EQUAL, "", "pass", int.from_bytes(BY_SYNCD)),
    ]
    for counters, if_none in ((uapi.CTA_COUNTERS_ORIG, ""), (uapi.CTA_COUNTERS_REPLY, "drop")):
        lines += [(Op.LOAD_CONSTANT, "", "", ATTRIBUTES_AT), (Op.SET_X, "", "", counters), find]
        lines += [(Op.IF_EQUAL, "drop", "", 0), (Op.SET_X, "", "", uapi.CTA_COUNTERS_PACKETS)]
        lines += [find_inside, (Op.COPY_TO_X, "", "", 0)]
        lines += [(Op.LOAD_WORD_AT_X, "", "", 4), (Op.IF_EQUAL, "", "pass", 0)]
        lines += [(Op.LOAD_WORD_AT_X, "", "", 8), (Op.IF_EQUAL, if_none, "pass", 0)]
    return assemble(lines)


class DestroyEventSocket:
    """A subscription to the events that conntrack sends when it destroys an entry."""

    def __init__(self, queue_bytes: int = QUEUE_BYTES) -> None:
        self.socket = netfilter_socket(queue_bytes)
        attach_filter(self.socket, _replica_filter())
        self.socket.bind((0, 1 << uapi.NFNLGRP_CONNTRACK_DESTROY - 1))
        self._dropped = 0

    def read(self) -> list[bytes]:
        """Return one batch of the queued events without blocking."""
        return receive_queued(self.socket, EVENTS_PER_BATCH, 1024)

    def take_lost(self) -> int:
        """Return the number of events that the kernel has dropped since the last call."""
        meminfo = self.socket.getsockopt(socket.SOL_SOCKET, uapi.SO_MEMINFO, 36)
        before = self._dropped
        self._dropped = int(struct.unpack("=9I", meminfo)[8])
        return (self._dropped - before) % (1 << 32)


def read_and_reset_counters(has_news: Callable[[bytes], bool]) -> Iterator[list[bytes]]:
    """Read and reset the counters of the conntrack entries that `has_news` selects, in batches.

    Each entry is requested separately, because a dump that zeroes counters loses those of every
    entry that does not fit into its datagram.
    """
    with netfilter_socket() as dump, netfilter_socket() as requester:
        dump.settimeout(5)
        get = uapi.IPCTNL_MSG_CT_GET
        get_and_zero = uapi.IPCTNL_MSG_CT_GET_CTRZERO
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
                requester.send(b"".join(requests))
            answers = receive_queued(requester, len(requests), 4096)
            yield [answer for answer in answers if netlink.message_type(answer) == _CT_NEW]


def _key(content: bytes) -> bytes:
    """Return the family, tuples and zone that begin a dumped entry (ctnetlink_fill_info)."""
    spans = netlink.attribute_spans(content, NFGENMSG_BYTES, len(content))
    return content[: next(offset for kind, offset, _ in spans if kind not in _KEY_ATTRIBUTES)]
