"""A gateway's conntrack table for hafwctl: filtered dumps, lookups and deletions. Shell.

A flush by filter is never sent. It would not report how many flows it deleted, so a dump is needed
anyway. And a kernel that ignores part of the filter would delete other flows too.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import islice
from typing import Annotated

import msgspec

from hafw.base.errors import KernelError
from hafw.base.flow import GROUP_MASK, GROUP_SHIFT, SENTINELS, FlowEntry, FlowKey, mark_group
from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, dump, message, nfgenmsg
from hafw.kernel.rtnetlink import DUMP_REQUESTS
from sync.conntrack import attributes as nl
from sync.conntrack.requests import build_delete
from sync.conntrack.sockets import Gather, RequestSocket

_Byte = Annotated[int, msgspec.Meta(ge=0, le=0xFF)]
_Port = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
_Word = Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)]
_NETWORK = (
    uapi.RTM_GETLINK,
    uapi.RTM_GETADDR,
    uapi.RTM_GETROUTE,
    uapi.RTM_GETRULE,
    uapi.RTM_GETNEIGH,
)
_MESSAGES_PER_CHUNK = 200


class TupleFilter(msgspec.Struct, frozen=True):
    """The fields of one tuple that the kernel can filter a dump by. Empty or 0 matches anything.

    Addresses are IPv4 only, because some kernels invert the match for IPv6 addresses.
    """

    src: bytes = b""
    dst: bytes = b""
    proto: _Byte = 0
    sport: _Port = 0
    dport: _Port = 0


class DumpFilter(msgspec.Struct, frozen=True):
    """A filter that the kernel applies to a conntrack dump.

    Tuples need a family, and ports need a protocol. `status` has the bits that must be set.
    """

    family: _Byte = 0
    mark: _Word = 0
    mask: _Word = 0
    status: _Word = 0
    orig: TupleFilter = TupleFilter()
    reply: TupleFilter = TupleFilter()

    def request(self) -> bytes:
        """Build the ctnetlink dump request for this filter."""
        values = {nl.CTA_MARK: self.mark, nl.CTA_MARK_MASK: self.mask} if self.mask else {}
        if self.status:
            values |= {nl.CTA_STATUS: self.status, nl.CTA_STATUS_MASK: self.status}
        body = b"".join(attribute(kind, value.to_bytes(4)) for kind, value in values.items())
        flags = b""
        # CTA_FILTER_ORIG_FLAGS and _REPLY_FLAGS have the numbers of their tuples.
        for kind, flow_tuple in ((nl.CTA_TUPLE_ORIG, self.orig), (nl.CTA_TUPLE_REPLY, self.reply)):
            given = (
                flow_tuple.src,
                flow_tuple.dst,
                None,
                flow_tuple.proto,
                flow_tuple.sport,
                flow_tuple.dport,
            )  # CTA_FILTER_F_*
            if bits := sum(1 << bit for bit, value in enumerate(given) if value):
                keys = (
                    flow_tuple.proto.to_bytes(1),
                    flow_tuple.sport.to_bytes(2),
                    flow_tuple.dport.to_bytes(2),
                )
                parts = _nest(nl.CTA_TUPLE_IP, flow_tuple.src, flow_tuple.dst) + _nest(
                    nl.CTA_TUPLE_PROTO, *keys
                )
                body += attribute(kind | nl.NLA_F_NESTED, parts)
                flags += attribute(kind, struct.pack("=I", bits))
        if flags:
            body += attribute(nl.CTA_FILTER | nl.NLA_F_NESTED, flags)
        head = nfgenmsg(self.family)
        return message(nl.CT_GET, nl.NLM_F_REQUEST | nl.NLM_F_DUMP, head + body)


def _nest(kind: int, *values: bytes) -> bytes:
    """Encode a nested attribute with the non-empty values, whose types count from 1."""
    inner = b"".join(attribute(field, value) for field, value in enumerate(values, 1) if value)
    return attribute(kind | nl.NLA_F_NESTED, inner)


class LocalConntrackTable:
    """The conntrack table of the current network namespace. All methods raise KernelError."""

    def __init__(self, gather: Gather | None = None) -> None:
        self._requests = RequestSocket()
        self._gather = gather

    def close(self) -> None:
        """Close the ctnetlink socket to this node's conntrack table."""
        self._requests.close()

    def dump(self, only: DumpFilter) -> Iterator[bytes]:
        """Yield the unparsed netlink data of the entries that pass a kernel filter."""
        return self._requests.dump_by(only.request(), self._gather)

    def get(self, keys: Sequence[FlowKey]) -> list[FlowEntry]:
        """Return the existing entries for these keys. Either tuple of an entry finds it."""
        return list(filter(None, map(self._requests.get, keys)))

    def delete(self, keys: Sequence[FlowKey]) -> int:
        """Delete flows and return how many existed.

        Sentinels are skipped, because hafw-syncd would take their loss for a flush and restore
        all.
        """
        spared = set(SENTINELS.values())
        codes = self._requests.execute([build_delete(key) for key in keys if key not in spared])
        if refused := set(codes) - {0, errno.ENOENT}:
            raise KernelError(min(refused), "a deletion", "the conntrack table")
        return codes.count(0)

    def network(self) -> Iterator[bytes]:
        """Yield rtnetlink dumps of the devices, addresses, routes, routing rules and neighbours.

        `hafw.policy.trace.sandbox` needs them to reproduce how flows are routed.
        """
        for kind in _NETWORK:
            dumped = dump(uapi.NETLINK_ROUTE, kind, DUMP_REQUESTS[kind], "the network")
            found = (message(answer, 0, body) for answer, body in dumped)
            with self._requests.namespace():  # The first read opens the socket.
                chunk = next(found, b"")
            while chunk:
                yield chunk
                chunk = b"".join(islice(found, _MESSAGES_PER_CHUNK))


def delete_group(index: int) -> None:
    """Delete the entries of a group that no longer exists. Raises KernelError."""
    with closing(RequestSocket()) as requests:
        for entries in requests.dump(index << GROUP_SHIFT, GROUP_MASK):
            keys = [entry.key for entry in entries if mark_group(entry.mark) == index]
            requests.execute([build_delete(key) for key in keys])
