"""The names of hafw's nftables tables, and cheap queries for the tables that the kernel has.

A query is one netlink request of some 20 µs, so hafwd can poll without loading libnftables.
"""

from __future__ import annotations

import errno
import socket
from contextlib import nullcontext

from hafw.base.errors import KernelError
from hafw.kernel import netlink, uapi
from hafw.kernel.netlink import attributes, dump_nftables, text
from hafw.kernel.socket_filter import Op, assemble

OWN_TABLES = ("hafw_policy", "hafw_state")
"""The inet tables of a policy. They are loaded in one transaction."""
BOOT_TABLE = "hafw_boot"
START_TABLE = "hafw_start"
REMOVED_TABLE = "hafw_removed"
"""The inet tables of `hafw.kernel.nft.guard`."""
INSPECTION_TABLE = "hafw_inspection"
"""The ip and ip6 tables of `hafw.kernel.nft.inspection_device`."""
FILE_TABLE_PREFIX = "hafw_nft_"
"""The prefix for the tables of a policy's nft files, whose names other programs may use too."""
FAMILIES = {
    uapi.NFPROTO_INET: "inet",
    uapi.NFPROTO_IPV4: "ip",
    uapi.NFPROTO_ARP: "arp",
    uapi.NFPROTO_NETDEV: "netdev",
    uapi.NFPROTO_BRIDGE: "bridge",
    uapi.NFPROTO_IPV6: "ip6",
}
_NEWGEN = socket.htons(netlink.NFTABLES | uapi.NFT_MSG_NEWGEN)
"""The type of the datagram that ends a transaction. BPF loads numbers in network byte order."""
_TRANSACTION_FILTER = assemble([(Op.LOAD_HALF, "", "", 4), (Op.IF_EQUAL, "pass", "drop", _NEWGEN)])


def open_transaction_socket() -> socket.socket:
    """Open a non-blocking socket that receives one datagram after each nftables transaction."""
    return netlink.open_socket(
        uapi.NETLINK_NETFILTER,
        [uapi.NFNLGRP_NFTABLES],
        timeout_s=0,
        filter_program=_TRANSACTION_FILTER,
    )


def open_query_socket() -> socket.socket:
    """Open a netfilter socket for queries. A caller that must not block keeps it open.

    Closing such a socket waits for a running transaction, and until the kernel has freed what the
    last one removed (nft_rcv_nl_event)."""
    return netlink.open_socket(uapi.NETLINK_NETFILTER)


def own_tables_exist(kept: socket.socket | None = None) -> bool:
    """Return True if all tables of a policy are loaded. Raises KernelError."""
    return all(inet_table_exists(name, kept) for name in OWN_TABLES)


def all_tables() -> list[tuple[int, str]]:
    """Return the family and name of every table, in order of creation. Raises KernelError."""
    dumped = dump_nftables(uapi.NFT_MSG_GETTABLE)
    return [(family, text(attributes(table)[uapi.NFTA_TABLE_NAME])) for family, table in dumped]


def is_dormant(table: netlink.Attributes) -> bool:
    """Return True if a table's attributes say ``flags dormant``, so that it sees no packet."""
    return bool(int.from_bytes(table.get(uapi.NFTA_TABLE_FLAGS, b"")) & uapi.NFT_TABLE_F_DORMANT)


def dormant_tables() -> set[tuple[int, str]]:
    """Return the family and name of every dormant table. Raises KernelError."""
    found = set()
    for family, content in dump_nftables(uapi.NFT_MSG_GETTABLE):
        table = attributes(content)
        if is_dormant(table):
            found.add((family, text(table[uapi.NFTA_TABLE_NAME])))
    return found


def ruleset_generation() -> int:
    """Return the ruleset's generation number, which any transaction raises. Raises KernelError."""
    _, generation = next(dump_nftables(uapi.NFT_MSG_GETGEN))
    return int.from_bytes(attributes(generation)[uapi.NFTA_GEN_ID])


def file_tables() -> list[tuple[int, str]]:
    """Return the family and name of the loaded tables that come from a policy's nft files."""
    return [(family, name) for family, name in all_tables() if name.startswith(FILE_TABLE_PREFIX)]


def inet_table_exists(name: str, kept: socket.socket | None = None) -> bool:
    """Return True if the inet table exists, asking on `kept` if given. Raises KernelError."""
    query = netlink.nfgenmsg(uapi.NFPROTO_INET) + netlink.string(uapi.NFTA_TABLE_NAME, name)
    try:
        with nullcontext(kept) if kept else open_query_socket() as sock:
            netlink.request(sock, netlink.NFTABLES | uapi.NFT_MSG_GETTABLE, query)
    except FileNotFoundError:
        return False
    except OSError as error:
        hint = None if error.errno == errno.EPERM else "is nf_tables there?"
        code = error.errno or errno.EIO
        raise KernelError(code, "asking for a table", f"inet {name}", hint) from None
    return True
