"""Netlink's framing, for whoever speaks it by hand. Pure but for dumps and requests.

linux/netlink.h: a message is length, type, flags, sequence and port (16 bytes) and its content; an
attribute is length, type and value; both are padded to four bytes. nfnetlink's content begins with
family, version and resource id (4 bytes).
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator

from hafw.errors import KernelError

NETLINK_NETFILTER = 12
NFTABLES = 10 << 8
"""NFNL_SUBSYS_NFTABLES, to be joined with an NFT_MSG_*."""
_TYPE_MASK = 0x3FFF
_ERROR, _DONE = 2, 3
_REQUEST_DUMP, _REQUEST_ACK = 0x301, 0x5
_DUMP_BYTES_MAX = 256 << 20


def message(kind: int, flags: int, content: bytes, sequence: int = 1) -> bytes:
    return struct.pack("=IHHII", 16 + len(content), kind, flags, sequence, 0) + content


def messages(datagram: bytes) -> Iterator[tuple[int, bytes]]:
    """Type and content of each message."""
    offset = 0
    while offset + 16 <= len(datagram):
        length, kind = struct.unpack_from("=IH", datagram, offset)
        if length < 16:
            return
        yield kind, datagram[offset + 16 : offset + length]
        offset += length + -length % 4


def attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def each_attribute(content: bytes) -> Iterator[tuple[int, bytes]]:
    """Type, without its flags, and value."""
    offset = 0
    while offset + 4 <= len(content):
        length, kind = struct.unpack_from("=HH", content, offset)
        if length < 4:
            return
        yield kind & _TYPE_MASK, content[offset + 4 : offset + length]
        offset += length + -length % 4


def attributes(content: bytes) -> dict[int, bytes]:
    return dict(each_attribute(content))


def text(value: bytes) -> str:
    return value.rstrip(b"\0").decode(errors="replace")


def dump(protocol: int, kind: int, asked: bytes, what: str) -> Iterator[tuple[int, bytes]]:
    """Type and content of every message that answers a dump, in the network namespace of the
    calling thread. Raises KernelError."""
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol) as netlink:
            netlink.settimeout(5)
            netlink.send(message(kind, _REQUEST_DUMP, asked))
            read = 0
            while read < _DUMP_BYTES_MAX:
                answer = netlink.recv(1 << 18)
                read += len(answer)
                for code, content in messages(answer):
                    if code == _DONE:
                        return
                    if code == _ERROR:
                        raise OSError(-struct.unpack_from("=i", content)[0], "")
                    yield code, content
    except OSError as error:
        raise KernelError(error.errno or errno.ETIMEDOUT, "a netlink dump", what) from None
    raise KernelError(errno.E2BIG, "a netlink dump", what, "too much to read")


def change_routing(kind: int, flags: int, content: bytes, what: str) -> None:
    """One request of rtnetlink, in the calling thread's network namespace. Raises KernelError."""
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
            netlink.settimeout(5)
            netlink.send(message(kind, _REQUEST_ACK | flags, content))
            code = -struct.unpack_from("=i", netlink.recv(1 << 16), 16)[0]
    except OSError as error:
        code = error.errno or errno.ETIMEDOUT
    if code:
        raise KernelError(code, "a change of the routing", what)


def dump_nftables(kind: int, family: int = 0, query: bytes = b"") -> Iterator[tuple[int, bytes]]:
    """Family and attributes of every object that NFT_MSG_GET* `kind` lists. `query` is attributes
    that narrow it. Raises KernelError."""
    asked = struct.pack("=BBH", family, 0, 0) + query
    for _, content in dump(NETLINK_NETFILTER, NFTABLES | kind, asked, "nftables"):
        yield content[0], content[4:]
