"""Netlink sockets, and the framing of messages and attributes (netlink(7)).

A message is a header of 16 bytes and a body. An attribute is a length, a type and a value. Both
are padded to four bytes. Headers are in host byte order, and so are the values of rtnetlink. The
values of netfilter are in network byte order.

The daemons use this module instead of pyroute2, which takes longer to import than all of hafwd and
ten times as long to parse a message. A socket belongs to the network namespace of the thread that
opens it. The kernel handles a request inside send(2), so the reply is queued when that returns.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from hafw.base.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.socket_filter import attach_filter

NETLINK_NETFILTER = uapi.NETLINK_NETFILTER
NFTABLES = uapi.NFNL_SUBSYS_NFTABLES << 8
"""The upper byte of the type of an nf_tables message. The lower byte is an NFT_MSG_*."""
CTNETLINK = uapi.NFNL_SUBSYS_CTNETLINK << 8
NFLOG = uapi.NFNL_SUBSYS_ULOG << 8
HEADER_BYTES = 16
NFGENMSG_BYTES = 4
ATTRIBUTE_HEADER_BYTES = 4

Attributes = dict[int, bytes]
"""The values of attributes by their types."""

_NLMSGHDR = struct.Struct("=IHHII")
_NLATTR = struct.Struct("=HH")
_TYPE_MASK = 0x3FFF
"""NLA_TYPE_MASK: the type of an attribute without its flags."""
_REPLY_BYTES = 1 << 16
_DATAGRAM_BYTES = 1 << 18
_DUMP_BYTES_MAX = 256 << 20
_NOTIFICATIONS_MAX = 64


# ---- messages -----------------------------------------------------------------------------------


def message(kind: int, flags: int, content: bytes, sequence: int = 1) -> bytes:
    """Build a netlink message of the type `kind` with `content` as its body."""
    return _NLMSGHDR.pack(HEADER_BYTES + len(content), kind, flags, sequence, 0) + content


def messages_with_flags(datagram: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, flags and body of each message. A truncated message has a short body."""
    offset = 0
    while offset + HEADER_BYTES <= len(datagram):
        length, kind, flags, _, _ = _NLMSGHDR.unpack_from(datagram, offset)
        if length < HEADER_BYTES:
            return
        yield kind, flags, datagram[offset + HEADER_BYTES : offset + length]
        offset += length + 3 & ~3


def messages(datagram: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and body of each message in a netlink datagram."""
    return ((kind, body) for kind, _, body in messages_with_flags(datagram))


def message_type(datagram: bytes) -> int:
    """Return the type of the first message in a netlink datagram, or 0 if it is empty."""
    return host_number(datagram[4:6])


def errno_of(body: bytes) -> int:
    """Return the errno in the body of an NLMSG_ERROR or NLMSG_DONE message. 0 means success."""
    return -int.from_bytes(body[:4], sys.byteorder, signed=True)


def raise_for_errno(body: bytes) -> None:
    """Raise OSError if the body of an NLMSG_ERROR or NLMSG_DONE message reports a failure."""
    if code := errno_of(body):
        raise OSError(code, os.strerror(code))


def nfgenmsg(family: int = 0, resource: int = 0) -> bytes:
    """Build the header with which the body of every netfilter message begins."""
    return struct.pack("!BxH", family, resource)


def nflog_config(group: int, copy_bytes: int, settings: Mapping[int, bytes | int]) -> bytes:
    """Build the body that binds a socket to an NFLOG group, with further NFULA_CFG_* settings."""
    bind = attribute(uapi.NFULA_CFG_CMD, bytes([uapi.NFULNL_CFG_CMD_BIND]))
    mode = attribute(uapi.NFULA_CFG_MODE, struct.pack("!IBx", copy_bytes, uapi.NFULNL_COPY_PACKET))
    return nfgenmsg(resource=group) + bind + mode + pack_attributes(settings)


# ---- attributes ---------------------------------------------------------------------------------


def attribute(kind: int, value: bytes) -> bytes:
    """Build a netlink attribute of the type `kind`, with its padding."""
    return _NLATTR.pack(4 + len(value), kind) + value + bytes(-len(value) % 4)


def string(kind: int, value: str) -> bytes:
    """Build an attribute that holds a NUL-terminated string."""
    return attribute(kind, value.encode() + b"\0")


def u32(kind: int, value: int) -> bytes:
    """Build an attribute that holds a 32-bit number in host byte order."""
    return attribute(kind, value.to_bytes(4, sys.byteorder))


def be32(kind: int, value: int) -> bytes:
    """Build an attribute that holds a 32-bit number, signed or not, in network byte order."""
    return attribute(kind, value.to_bytes(4, signed=value < 0))


def pack_attributes(values: Mapping[int, bytes | int]) -> bytes:
    """Build one attribute for each item. Numbers are encoded as by `be32`."""
    return b"".join(
        be32(kind, value) if isinstance(value, int) else attribute(kind, value)
        for kind, value in values.items()
    )


def attribute_spans(content: bytes, start: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Yield the type, offset and length of each attribute in a range, including its header."""
    while start + 4 <= end:
        length, kind = _NLATTR.unpack_from(content, start)
        if length < 4:
            return
        yield kind & _TYPE_MASK, start, length
        start += length + 3 & ~3


def each_attribute(content: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of each attribute, also if a type occurs several times."""
    for kind, offset, length in attribute_spans(content, 0, len(content)):
        yield kind, content[offset + 4 : offset + length]


def attributes(content: bytes) -> Attributes:
    """Parse attributes into their values by type. If a type occurs twice, the last one counts."""
    # The loop of `attribute_spans` is repeated here because most parsing time is spent in it.
    found = {}
    offset = 0
    last = len(content) - 4
    unpack = _NLATTR.unpack_from
    while offset <= last:
        length, kind = unpack(content, offset)
        if length < 4:
            break
        found[kind & _TYPE_MASK] = content[offset + 4 : offset + length]
        offset += length + 3 & ~3
    return found


def text(value: bytes) -> str:
    """Decode the NUL-terminated string in an attribute."""
    return value.rstrip(b"\0").decode(errors="replace")


def host_number(value: bytes | None) -> int:
    """Decode an unsigned number in host byte order. A missing attribute gives 0."""
    return int.from_bytes(value or b"", sys.byteorder)


# ---- sockets ------------------------------------------------------------------------------------


def open_socket(
    protocol: int,
    groups: Iterable[int] = (),
    *,
    timeout_s: float | None = 5.0,
    receive_bytes: int = 0,
    filter_program: bytes = b"",
) -> socket.socket:
    """Open a netlink socket and join the multicast `groups`. Raises OSError.

    A timeout of 0 makes the socket non-blocking. `receive_bytes` sets the size of the receive
    buffer, which needs CAP_NET_ADMIN. `filter_program` is classic BPF."""
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
    try:
        sock.settimeout(timeout_s)
        if receive_bytes:
            sock.setsockopt(socket.SOL_SOCKET, uapi.SO_RCVBUFFORCE, receive_bytes)
        if filter_program:
            attach_filter(sock, filter_program)
        if mask := sum(1 << group - 1 for group in groups):
            sock.bind((0, mask))
    except OSError:
        sock.close()
        raise
    return sock


def notifications(sock: socket.socket, size: int = _DATAGRAM_BYTES) -> Iterator[bytes]:
    """Yield a bounded number of the datagrams that wait on a non-blocking socket.

    An empty datagram stands for messages that were lost (ENOBUFS). Datagrams are cut to `size`."""
    for _ in range(_NOTIFICATIONS_MAX):
        try:
            yield sock.recv(size)
        except BlockingIOError:
            return
        except OSError:
            yield b""


def notification_types(sock: socket.socket) -> set[int]:
    """Read pending notifications and return their types. 0 stands for messages that were lost."""
    return set(map(message_type, notifications(sock, HEADER_BYTES)))


def send_request(sock: socket.socket, kind: int, body: bytes, flags: int = 0) -> None:
    """Send a request without reading a reply. Raises OSError."""
    sock.send(message(kind, uapi.NLM_F_REQUEST | flags, body))


def request(sock: socket.socket, kind: int, body: bytes, flags: int = 0) -> bytes:
    """Send a request and return the body of the reply. Raises OSError if the kernel refuses.

    The kernel replies to a successful change only if `flags` has NLM_F_ACK."""
    send_request(sock, kind, body, flags)
    reply_kind, _, reply = next(messages_with_flags(sock.recv(_REPLY_BYTES)))
    if reply_kind == uapi.NLMSG_ERROR:
        raise_for_errno(reply)
    return reply


def try_request(protocol: int, kind: int, flags: int, body: bytes) -> int:
    """Send one request on a new socket. Return 0 if the kernel accepts it, or else the errno."""
    try:
        with open_socket(protocol) as sock:
            request(sock, kind, body, uapi.NLM_F_ACK | flags)
    except OSError as error:
        return error.errno or errno.ETIMEDOUT
    return 0


def change_routing(kind: int, flags: int, content: bytes, what: str) -> None:
    """Send one rtnetlink request. Raise a KernelError that names `what` if it is refused."""
    if code := try_request(uapi.NETLINK_ROUTE, kind, flags, content):
        raise KernelError(code, "a change of the routing", what)


def dump_datagrams(
    sock: socket.socket, kind: int, body: bytes, *, check_done: bool = True
) -> Iterator[list[tuple[int, bytes]]]:
    """Request a dump, and yield the types and bodies of its messages, one list per datagram.

    Read to the end before the socket is used again. Raises OSError. Without `check_done`, an errno
    in the final NLMSG_DONE is ignored: the kernel reports an unsupported family there."""
    send_request(sock, kind, body, uapi.NLM_F_DUMP)
    while True:
        received = list(messages(sock.recv(_DATAGRAM_BYTES)))
        last, status = received[-1]
        if last not in (uapi.NLMSG_DONE, uapi.NLMSG_ERROR):
            yield received
            continue
        yield received[:-1]
        if check_done or last == uapi.NLMSG_ERROR:
            raise_for_errno(status)
        return


@contextmanager
def _unless_family_is_unsupported() -> Iterator[None]:
    """Suppress EAFNOSUPPORT, which ends a dump of IPv6 rules on a kernel without IPv6."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT:
            raise


def dump(protocol: int, kind: int, asked: bytes, what: str) -> Iterator[tuple[int, bytes]]:
    """Request a dump on a new socket, and yield the type and body of each message.

    `asked` is the body of the request. A family that the kernel lacks has an empty dump. Any other
    failure, even after some messages, raises a KernelError that names `what`."""
    total = 0
    try:
        with open_socket(protocol) as sock, _unless_family_is_unsupported():
            for received in dump_datagrams(sock, kind, asked):
                yield from received
                total += sum(len(body) for _, body in received)
                if total >= _DUMP_BYTES_MAX:
                    raise KernelError(errno.E2BIG, "a netlink dump", what, "too much to read")
    except OSError as error:
        raise KernelError(error.errno or errno.ETIMEDOUT, "a netlink dump", what) from None


def dump_nftables(kind: int, family: int = 0, query: bytes = b"") -> Iterator[tuple[int, bytes]]:
    """Yield the family and the attributes of every object that the NFT_MSG_GET* `kind` lists.

    The attributes in `query` narrow the dump. Raises KernelError."""
    for _, body in dump(NETLINK_NETFILTER, NFTABLES | kind, nfgenmsg(family) + query, "nftables"):
        yield body[0], body[NFGENMSG_BYTES:]
