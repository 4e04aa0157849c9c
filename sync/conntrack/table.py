"""A gateway's conntrack table as hafwctl uses it: dumps by the kernel's filters, look-ups, and
deletions by tuple. Shell.

No flush by filter is ever sent. It would not say how many it took, so a dump is needed anyway; and
where a kernel ignores a part of the filter, it takes flows that nobody meant.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Annotated

import msgspec

from hafw.errors import KernelError
from hafw.flow import SENTINELS, FlowEntry, FlowKey
from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, dump, message, nfgenmsg
from hafw.kernel.rtnetlink import DUMP_REQUESTS
from sync.conntrack import attributes as nl
from sync.conntrack.requests import build_delete
from sync.conntrack.sockets import Gather, RequestSocket

_Byte = Annotated[int, msgspec.Meta(ge=0, le=0xFF)]
_Port = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
_Word = Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)]
_NETWORK = (uapi.RTM_GETLINK, uapi.RTM_GETADDR, uapi.RTM_GETROUTE, uapi.RTM_GETRULE)
_MESSAGES_PER_CHUNK = 200


class TupleFilter(msgspec.Struct, frozen=True):
    """Empty or 0: any. Addresses are IPv4: of IPv6 ones, some kernels show all the others."""

    src: bytes = b""
    dst: bytes = b""
    proto: _Byte = 0
    sport: _Port = 0
    dport: _Port = 0


class DumpFilter(msgspec.Struct, frozen=True):
    """What a kernel can choose by. Tuples need a family, and ports a protocol. `status`: bits that
    must be set."""

    family: _Byte = 0
    mark: _Word = 0
    mask: _Word = 0
    status: _Word = 0
    orig: TupleFilter = TupleFilter()
    reply: TupleFilter = TupleFilter()

    def request(self) -> bytes:
        said = {nl.CTA_MARK: self.mark, nl.CTA_MARK_MASK: self.mask} if self.mask else {}
        if self.status:
            said |= {nl.CTA_STATUS: self.status, nl.CTA_STATUS_MASK: self.status}
        body = b"".join(attribute(kind, value.to_bytes(4)) for kind, value in said.items())
        flags = b""
        # CTA_FILTER_ORIG_FLAGS and _REPLY_FLAGS have the numbers of their tuples.
        for kind, of in ((nl.CTA_TUPLE_ORIG, self.orig), (nl.CTA_TUPLE_REPLY, self.reply)):
            given = (of.src, of.dst, None, of.proto, of.sport, of.dport)  # CTA_FILTER_F_*
            if bits := sum(1 << at for at, value in enumerate(given) if value):
                keys = of.proto.to_bytes(1), of.sport.to_bytes(2), of.dport.to_bytes(2)
                parts = _nest(nl.CTA_TUPLE_IP, of.src, of.dst) + _nest(nl.CTA_TUPLE_PROTO, *keys)
                body += attribute(kind | nl.NLA_F_NESTED, parts)
                flags += attribute(kind, struct.pack("=I", bits))
        if flags:
            body += attribute(nl.CTA_FILTER | nl.NLA_F_NESTED, flags)
        head = nfgenmsg(self.family)
        return message(nl.CT_GET, nl.NLM_F_REQUEST | nl.NLM_F_DUMP, head + body)


def _nest(kind: int, *values: bytes) -> bytes:
    inner = b"".join(attribute(at, value) for at, value in enumerate(values, 1) if value)
    return attribute(kind | nl.NLA_F_NESTED, inner)


class Table:
    """Of the network namespace in which it is made. All methods raise KernelError."""

    def __init__(self, gather: Gather | None = None) -> None:
        self._requests = RequestSocket()
        self._gather = gather

    def close(self) -> None:
        self._requests.close()

    def dump(self, only: DumpFilter) -> Iterator[bytes]:
        return self._requests.dump_by(only.request(), self._gather)

    def get(self, keys: Sequence[FlowKey]) -> list[FlowEntry]:
        """The kernel finds an entry by either of its tuples."""
        return list(filter(None, map(self._requests.get, keys)))

    def delete(self, keys: Sequence[FlowKey]) -> int:
        """How many were there. Never a sentinel: hafw-syncd would put all flows back."""
        spared = set(SENTINELS.values())
        codes = self._requests.execute([build_delete(key) for key in keys if key not in spared])
        if refused := set(codes) - {0, errno.ENOENT}:
            raise KernelError(min(refused), "a deletion", "the conntrack table")
        return codes.count(0)

    def network(self) -> Iterator[bytes]:
        """Devices, addresses, routes and their rules, as rtnetlink's messages: what it takes to
        tell these flows' ways (`hafw.trace.twin`)."""
        for kind in _NETWORK:
            dumped = dump(uapi.NETLINK_ROUTE, kind, DUMP_REQUESTS[kind], "the network")
            found = (message(answer, 0, body) for answer, body in dumped)
            with self._requests.namespace():  # Where its socket is opened.
                chunk = next(found, b"")
            while chunk:
                yield chunk
                chunk = b"".join(islice(found, _MESSAGES_PER_CHUNK))
