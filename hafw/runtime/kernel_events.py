"""Notifications that the kernel state which hafwd maintains may have changed. Runs in asyncio.

A callback is not told what changed: it reads the state itself. Lost messages (ENOBUFS) trigger
every callback of their socket. The callers also poll, because most sysctls have no notification.

nf_tables sends a message for each change of a transaction, then NFT_MSG_NEWGEN with its author.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Collection
from contextlib import suppress

from hafw.base.errors import KernelError
from hafw.kernel import netlink, uapi
from hafw.kernel.netlink import NFGENMSG_BYTES, NFTABLES
from hafw.kernel.nft.messages import TABLE_ATTRIBUTE
from hafw.kernel.nft.tables import FILE_TABLE_PREFIX, dormant_tables, is_dormant
from hafw.kernel.rtnetlink import INTERFACE_GROUPS
from hafw.runtime.component import Author

_NETCONF = {uapi.RTM_NEWNETCONF, uapi.RTM_DELNETCONF}
_CHAINS_AND_RULES = {
    NFTABLES | uapi.NFT_MSG_DELTABLE,
    NFTABLES | uapi.NFT_MSG_NEWCHAIN,
    NFTABLES | uapi.NFT_MSG_DELCHAIN,
    NFTABLES | uapi.NFT_MSG_NEWRULE,
    NFTABLES | uapi.NFT_MSG_DELRULE,
}
_TABLE_NAME_OFFSET = NFGENMSG_BYTES + netlink.ATTRIBUTE_HEADER_BYTES


class KernelEvents:
    """A subscription that runs callbacks when sysctls, interfaces or nftables change.

    `on_settings` is for forwarding and rp_filter, and `on_devices` for links and addresses.
    `on_tables` is for the inet `tables` and those of nft files. Its argument is the author of the
    change, such as "nft (pid 7)", or "" if unknown. `on_others` is for the chains and rules of all
    other tables, and for their flag `dormant`. Only `with_nftables` needs CAP_NET_ADMIN.
    The constructor raises KernelError.
    """

    def __init__(
        self,
        tables: Collection[str],
        *,
        on_settings: Callable[[], None],
        on_devices: Callable[[], None],
        on_tables: Callable[[Author], None],
        on_others: Callable[[], None],
        with_nftables: bool = True,
    ) -> None:
        self._tables = tuple(netlink.string(TABLE_ATTRIBUTE, name) for name in tables)
        self._on_settings = on_settings
        self._on_devices = on_devices
        self._on_tables = on_tables
        self._on_others = on_others
        self._loop = asyncio.get_running_loop()
        # What the current transaction has changed so far.
        self._ours_changed = self._others_changed = False
        try:
            self._route = netlink.open_socket(uapi.NETLINK_ROUTE, INTERFACE_GROUPS, timeout_s=0)
            self._readers = {self._route: self._read_route}
            if with_nftables:
                self._nftables = netlink.open_socket(
                    uapi.NETLINK_NETFILTER, [uapi.NFNLGRP_NFTABLES], timeout_s=0
                )
                self._readers[self._nftables] = self._read_nftables
        except OSError as error:
            code = error.errno or errno.EIO
            raise KernelError(code, "a subscription to events", "netlink") from None
        self._dormant: set[tuple[int, str]] | None = None
        """The family and name of each dormant table, or None if they are unknown."""
        if with_nftables:
            with suppress(KernelError):
                self._dormant = dormant_tables()
        for sock, read in self._readers.items():
            self._loop.add_reader(sock, read)

    def close(self) -> None:
        """Stop listening to the kernel's notifications, and close the netlink sockets."""
        for sock in self._readers:
            self._loop.remove_reader(sock)
            sock.close()

    def _read_route(self) -> None:
        """Read the pending rtnetlink notifications, and run each affected callback once."""
        datagrams = list(netlink.notifications(self._route))
        kinds = {kind for datagram in datagrams for kind, _ in netlink.messages(datagram)}
        if b"" in datagrams or kinds & _NETCONF:
            self._on_settings()
        if b"" in datagrams or kinds - _NETCONF:
            self._on_devices()

    def _read_nftables(self) -> None:
        """Read the pending nftables notifications, and run the callbacks as transactions end."""
        for datagram in netlink.notifications(self._nftables):
            if datagram == b"":
                self._ours_changed = False
                self._dormant = None
                self._on_tables(Author())
                self._on_others()
            for kind, body in netlink.messages(datagram):
                if kind == NFTABLES | uapi.NFT_MSG_NEWGEN:
                    if self._ours_changed:
                        self._on_tables(_author(body))
                    if self._others_changed:
                        self._on_others()
                    self._ours_changed = self._others_changed = False
                elif body.startswith(FILE_TABLE_PREFIX.encode(), _TABLE_NAME_OFFSET) or (
                    body[0] == uapi.NFPROTO_INET and body.startswith(self._tables, NFGENMSG_BYTES)
                ):
                    self._ours_changed = True
                elif kind in _CHAINS_AND_RULES:
                    self._others_changed = True
                elif kind == NFTABLES | uapi.NFT_MSG_NEWTABLE:
                    self._others_changed |= self._note_dormancy(body)

    def _note_dormancy(self, body: bytes) -> bool:
        """Record a table's flag `dormant`, and return True if the flag may have changed."""
        if self._dormant is None:
            return True
        fields = netlink.attributes(body[NFGENMSG_BYTES:])
        table = body[0], netlink.text(fields[uapi.NFTA_TABLE_NAME])
        has_changed = is_dormant(fields) != (table in self._dormant)
        if has_changed:
            self._dormant ^= {table}
        return has_changed


def _author(body: bytes) -> Author:
    """Return the process that an NFT_MSG_NEWGEN names."""
    fields = netlink.attributes(body[NFGENMSG_BYTES:])
    name = fields.get(uapi.NFTA_GEN_PROC_NAME)
    pid = fields.get(uapi.NFTA_GEN_PROC_PID)
    return Author(netlink.text(name), int.from_bytes(pid)) if name and pid else Author()
