"""Keep the kernel translating established flows while hafw's nftables tables are gone.

The kernel translates, and tracks connections at all, only as long as some rule needs it. After
``nft flush ruleset`` a packet for a VIP would reach the gateway's own TCP, which resets the
connection, before anybody can shut the gate. So a process holds one table with one rule that
does nothing but need both. The table belongs to the socket that made it (NFT_TABLE_F_OWNER,
net/netfilter/nf_tables_api.c): a flush by others leaves it out, and it goes with the socket.

What nft shows of it::

    table inet hafw_nat {
        flags owner
        chain anchor {
            type nat hook prerouting priority dstnat + 1; policy accept;
            ct mark 0x00000000 comment "established flows stay translated if tables are flushed"
"""

from __future__ import annotations

import os
import socket
import struct

from hafw.errors import KernelError
from hafw.kernel.netlink import NETLINK_NETFILTER, NFTABLES, attribute, message

ANCHOR_TABLE = "hafw_nat"
_BEGIN, _END = 0x10, 0x11
_NEWTABLE, _NEWCHAIN, _NEWRULE = 0, 3, 6
_REQUEST, _ACK, _CREATE, _APPEND = 0x1, 0x4, 0x400, 0x800
_NESTED = 0x8000
_NFPROTO_INET = 1
_OWNER = 2
_PREROUTING, _AFTER_DSTNAT = 0, -99
_CT_MARK = 3
_COMMENT = b"established flows stay translated if tables are flushed\0"
_ANSWER_S_MAX = 1.0


def hold_translations() -> socket.socket:
    """In the network namespace of the calling thread, until the socket is closed. Raises
    KernelError."""
    holding = socket.socket(
        socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, NETLINK_NETFILTER
    )
    try:
        holding.bind((0, 0))
        holding.settimeout(_ANSWER_S_MAX)
        changes = (_table(), _chain(), _rule())
        holding.send(b"".join((_limit(_BEGIN), *changes, _limit(_END))))
        for _ in changes:
            code = -int(struct.unpack_from("=i", holding.recv(65536), 16)[0])
            if code:
                raise OSError(code, os.strerror(code))
    except OSError as error:
        holding.close()
        raise KernelError(
            error.errno or 0, "adding a table", f"inet {ANCHOR_TABLE}", "is nf_tables there?"
        ) from None
    return holding


def _table() -> bytes:
    return _change(_NEWTABLE, _text(1, ANCHOR_TABLE) + _number(2, _OWNER))


def _chain() -> bytes:
    hook = _number(1, _PREROUTING) + _number(2, _AFTER_DSTNAT)
    parts = (_text(1, ANCHOR_TABLE), _text(3, "anchor"), _nest(4, hook), _text(7, "nat"))
    return _change(_NEWCHAIN, b"".join(parts))


def _rule() -> bytes:
    load = _text(1, "ct") + _nest(2, _number(1, 1) + _number(2, _CT_MARK))
    compare = _number(1, 1) + _number(2, 0) + _nest(3, _number(1, 0))
    expressions = _nest(1, load) + _nest(1, _text(1, "cmp") + _nest(2, compare))
    comment = bytes([0, len(_COMMENT)]) + _COMMENT
    parts = (_text(1, ANCHOR_TABLE), _text(2, "anchor"), _nest(4, expressions))
    return _change(_NEWRULE, b"".join(parts) + attribute(7, comment), _APPEND)


# ---- netlink ------------------------------------------------------------------------------------


def _change(kind: int, body: bytes, flags: int = 0) -> bytes:
    head = struct.pack("=BBH", _NFPROTO_INET, 0, 0)
    return message(NFTABLES | kind, _REQUEST | _ACK | _CREATE | flags, head + body)


def _limit(kind: int) -> bytes:
    """The beginning or the end of a transaction."""
    return message(kind, _REQUEST, struct.pack("!BBH", 0, 0, NFTABLES >> 8))


def _nest(kind: int, value: bytes) -> bytes:
    return attribute(kind | _NESTED, value)


def _number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("!i", value))


def _text(kind: int, value: str) -> bytes:
    return attribute(kind, value.encode() + b"\0")
