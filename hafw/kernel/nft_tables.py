"""Is an nftables table of ours in the kernel? One netlink question (some 20 µs), so that hafwd can
look every second without loading libnftables.

linux/netfilter/nf_tables.h: NFT_MSG_GETTABLE with NFTA_TABLE_NAME, answered with NFT_MSG_NEWTABLE
or an error (ENOENT: no such table).
"""

from __future__ import annotations

import errno
import socket
import struct
from contextlib import nullcontext

from hafw.errors import KernelError
from hafw.kernel.netlink import attributes, dump_nftables, text

OWN_TABLES = ("hafw_policy", "hafw_state")
"""All are loaded and replaced in one transaction: a policy is in force if they are there."""
BOOT_TABLE = "hafw_boot"
"""The inet table that protects a booting gateway. It disappears once a policy is in force."""
FILE_TABLE_PREFIX = "hafw_nft_"
"""Stands before the name that a policy's nft file gives a table: others may have that name."""
FAMILIES = {1: "inet", 2: "ip", 3: "arp", 5: "netdev", 7: "bridge", 10: "ip6"}
"""NFPROTO_* in nft's words."""

_NETLINK_NETFILTER = 12
_NLM_F_REQUEST = 0x1
_NLMSG_ERROR = 2
_GETTABLE = 10 << 8 | 1
_NFPROTO_INET = 1
_NFTA_TABLE_NAME = 1


def asking_socket() -> socket.socket:
    """To be kept by whoever must not wait. nf_tables_api.c, nft_rcv_nl_event: to close one waits
    for a transaction that is going on, and until what the last one removed is freed."""
    netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)
    netlink.settimeout(5)
    return netlink


def own_tables_exist(kept: socket.socket | None = None) -> bool:
    """In the network namespace of the calling thread. Raises KernelError."""
    return all(inet_table_exists(name, kept) for name in OWN_TABLES)


def all_tables() -> list[tuple[int, str]]:
    """Family and name, in the order in which they were made. Raises KernelError."""
    return [(family, text(attributes(made)[1])) for family, made in dump_nftables(_GETTABLE)]


def last_transaction() -> int:
    """Its number, whoever made it (NFT_MSG_GETGEN, which has one answer). Raises KernelError."""
    return int.from_bytes(attributes(next(dump_nftables(16))[1])[1])


def file_tables() -> list[tuple[int, str]]:
    """Those that a policy's nft files have made."""
    return [table for table in all_tables() if table[1].startswith(FILE_TABLE_PREFIX)]


def inet_table_exists(name: str, kept: socket.socket | None = None) -> bool:
    """In the network namespace of the calling thread. Raises KernelError."""
    text = name.encode() + b"\0"
    attribute = struct.pack("=HH", 4 + len(text), _NFTA_TABLE_NAME) + text
    attribute += bytes(-len(attribute) % 4)
    body = struct.pack("=BBH", _NFPROTO_INET, 0, 0) + attribute
    header = struct.pack("=IHHII", 16 + len(body), _GETTABLE, _NLM_F_REQUEST, 1, 0)
    try:
        with nullcontext(kept) if kept else asking_socket() as netlink:
            netlink.send(header + body)
            answer = netlink.recv(65536)
    except OSError as error:
        raise KernelError(
            error.errno or errno.EIO, "asking for a table", f"inet {name}", "is nf_tables there?"
        ) from None
    if struct.unpack_from("=H", answer, 4)[0] != _NLMSG_ERROR:
        return True
    code = -int(struct.unpack_from("=i", answer, 16)[0])
    if code == errno.ENOENT:
        return False
    raise KernelError(code, "asking for a table", f"inet {name}")
