"""The kernel's word that something hafwd has set may be different now. Shell, in an asyncio loop.

What changed is not taken from the messages: who hears of one reads the state itself. A message
that was lost (ENOBUFS) counts as one of each kind, so the word comes at the latest with the next
event; against silence there is a look now and then.

linux/rtnetlink.h: NETCONF messages for forwarding and rp_filter, of the machine or one device (the
other sysctls have none); LINK and IFADDR for devices and addresses. linux/netfilter/nf_tables.h:
each transaction tells what it changed, then NFT_MSG_NEWGEN who made it.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
from collections.abc import Callable, Collection, Iterator

from hafw.errors import KernelError
from hafw.kernel.netlink import NETLINK_NETFILTER, NFTABLES, attribute, attributes, messages, text
from hafw.kernel.nft_tables import FILE_TABLE_PREFIX

_NETLINK_ROUTE = 0
_SOL_NETLINK, _ADD_MEMBERSHIP = 270, 1
_LINK, _IPV4_ADDRESS, _IPV6_ADDRESS, _IPV4_NETCONF, _IPV6_NETCONF = 1, 5, 9, 24, 25
_NFNLGRP_NFTABLES = 7
_NETCONF = (80, 81)
_NEWGEN = NFTABLES | 15
_CHAINS_AND_RULES = tuple(NFTABLES | kind for kind in (2, 3, 5, 6, 8))
"""DELTABLE, NEWCHAIN, DELCHAIN, NEWRULE, DELRULE: not the elements of a set."""
_GEN_PROC_PID, _GEN_PROC_NAME = 2, 3
_INET = 1
_TABLE = 1
"""The table's name, the first attribute of what is said of tables, chains, rules and sets."""
_DATAGRAMS_MAX = 64
"""Read in one go; what is left wakes the loop again."""


class KernelEvents:
    """Of the calling thread's network namespace. Raises KernelError.

    `on_settings`: forwarding or rp_filter; `on_devices`: links and addresses; `on_tables`: a
    transaction changed one of `tables` (inet), and whose it was ("nft (pid 7)", "" if not known);
    `on_others`: one changed chains or rules elsewhere.
    """

    def __init__(
        self,
        tables: Collection[str],
        *,
        on_settings: Callable[[], None],
        on_devices: Callable[[], None],
        on_tables: Callable[[str], None],
        on_others: Callable[[], None],
    ) -> None:
        self._tables = tuple(attribute(_TABLE, name.encode() + b"\0") for name in tables)
        self._on_settings, self._on_devices = on_settings, on_devices
        self._on_tables, self._on_others = on_tables, on_others
        self._loop = asyncio.get_running_loop()
        self._touched = False
        """A table of ours was named since the last NEWGEN."""
        self._elsewhere = False
        """Another's chain or rule was."""
        groups = (_LINK, _IPV4_ADDRESS, _IPV6_ADDRESS, _IPV4_NETCONF, _IPV6_NETCONF)
        self._route = _subscribe(_NETLINK_ROUTE, groups)
        self._nftables = _subscribe(NETLINK_NETFILTER, (_NFNLGRP_NFTABLES,))
        self._loop.add_reader(self._route, self._read_route)
        self._loop.add_reader(self._nftables, self._read_nftables)

    def close(self) -> None:
        for one in (self._route, self._nftables):
            self._loop.remove_reader(one)
            one.close()

    def _read_route(self) -> None:
        settings = devices = False
        for datagram in _received(self._route):
            kinds = {kind for kind, _ in messages(datagram)}
            settings |= datagram == b"" or any(kind in _NETCONF for kind in kinds)
            devices |= datagram == b"" or any(kind not in _NETCONF for kind in kinds)
        if settings:
            self._on_settings()
        if devices:
            self._on_devices()

    def _read_nftables(self) -> None:
        for datagram in _received(self._nftables):
            if datagram == b"":
                self._touched = False
                self._on_tables("")
                self._on_others()
            for kind, content in messages(datagram):
                if kind == _NEWGEN:
                    if self._touched:
                        self._on_tables(_author(content))
                    if self._elsewhere:
                        self._on_others()
                    self._touched = self._elsewhere = False
                elif content.startswith(FILE_TABLE_PREFIX.encode(), 8) or (
                    content[0] == _INET and content.startswith(self._tables, 4)
                ):
                    self._touched = True
                elif kind in _CHAINS_AND_RULES:
                    self._elsewhere = True


def _subscribe(protocol: int, groups: Collection[int]) -> socket.socket:
    made = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
    try:
        made.bind((0, 0))  # Without a port of its own it is left out.
        for group in groups:
            made.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
    except OSError as error:
        made.close()
        raise KernelError(
            error.errno or errno.EIO, "a subscription to events", f"netlink {protocol}"
        ) from None
    return made


def _received(events: socket.socket) -> Iterator[bytes]:
    """Empty for messages that were lost."""
    for _ in range(_DATAGRAMS_MAX):
        try:
            yield events.recv(1 << 18)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            yield b""


def _author(content: bytes) -> str:
    fields = attributes(content[4:])
    if _GEN_PROC_PID not in fields or _GEN_PROC_NAME not in fields:
        return ""
    return f"{text(fields[_GEN_PROC_NAME])} (pid {struct.unpack('!I', fields[_GEN_PROC_PID])[0]})"
