"""Notice the changes in the kernel after which a cached forwarding decision may be wrong. Shell.

These are nftables transactions, and changes of interfaces, addresses, routes, routing rules, tc,
IPsec policies and the MAC addresses of neighbours. Only the last are read in detail, because
neighbours change their state all the time.
"""

from __future__ import annotations

import errno
import socket
import struct
from contextlib import ExitStack

from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.socket_filter import assemble

_ROUTE_GROUPS = (*rtnetlink.INTERFACE_GROUPS, *rtnetlink.ROUTING_GROUPS, uapi.RTNLGRP_NEXTHOP)
_IPSEC_GROUPS = uapi.XFRMNLGRP_POLICY, uapi.XFRMNLGRP_EXPIRE
_LINK_MESSAGES = {0, uapi.RTM_NEWLINK, uapi.RTM_DELLINK}
"""The type 0 stands for messages that were lost."""
_NEIGHBOUR_QUEUE_BYTES = 4 << 20
_LOAD_HALF = 0x28
_JUMP_IF_EQUAL = 0x15
_TYPE_AT = 4


def _end_of_transaction_filter() -> bytes:
    """Return a socket filter that passes only the last message of an nftables transaction."""
    wanted = int.from_bytes(struct.pack("=H", netlink.NFTABLES | uapi.NFT_MSG_NEWGEN), "big")
    return assemble([(_LOAD_HALF, "", "", _TYPE_AT), (_JUMP_IF_EQUAL, "pass", "drop", wanted)])


class NeighbourMacs:
    """The MAC addresses of the kernel's neighbours, kept up to date from its messages. Pure."""

    def __init__(self) -> None:
        self._macs: dict[tuple[int, int, bytes], bytes] = {}

    def update(self, kind: int, body: bytes) -> bool:
        """Apply one neighbour message. Return True if a known MAC address has changed or gone."""
        if (neighbour := rtnetlink.parse_neighbour(body)) is None:
            return False
        mac = rtnetlink.neighbour_mac(body) if kind == uapi.RTM_NEWNEIGH else None
        before = self._macs.pop(neighbour, None)
        if mac is not None:
            self._macs[neighbour] = mac
        return before not in (None, mac)


class KernelChanges:
    """A subscription to the changes that concern forwarding. Raises OSError or KernelError."""

    def __init__(self) -> None:
        with ExitStack() as stack:

            def subscribe(protocol: int, *groups: int, program: bytes = b"") -> socket.socket:
                """Open a non-blocking socket that is closed with this object."""
                return stack.enter_context(
                    netlink.open_socket(protocol, groups, timeout_s=0, filter_program=program)
                )

            self._routes = subscribe(uapi.NETLINK_ROUTE, *_ROUTE_GROUPS)
            self._neighbours = subscribe(uapi.NETLINK_ROUTE, uapi.RTNLGRP_NEIGH)
            self._neighbours.setsockopt(
                socket.SOL_SOCKET, uapi.SO_RCVBUFFORCE, _NEIGHBOUR_QUEUE_BYTES
            )
            ends = _end_of_transaction_filter()
            self._rules = [
                subscribe(uapi.NETLINK_NETFILTER, uapi.NFNLGRP_NFTABLES, program=ends),
                subscribe(uapi.NETLINK_ROUTE, uapi.RTNLGRP_TC),
            ]
            try:
                self._rules.append(subscribe(uapi.NETLINK_XFRM, *_IPSEC_GROUPS))
            except OSError as error:
                if error.errno != errno.EPROTONOSUPPORT:
                    raise
            self._macs: NeighbourMacs | None = _read_neighbours()
            self._stack = stack.pop_all()
        self.sockets = [self._routes, self._neighbours, *self._rules]
        self.has_rule_changes = False
        """True after nftables, tc or an IPsec policy has changed, until the caller resets it."""
        self.has_link_changes = False
        """True after an interface has changed, until the caller resets it."""

    def read(self) -> bool:
        """Read the pending messages, and return whether forwarding may have changed.

        After a KernelError the caller must assume that it has.
        """
        kinds = netlink.notification_types(self._routes)
        self.has_link_changes |= not kinds.isdisjoint(_LINK_MESSAGES)
        rule_kinds = [kind for sock in self._rules for kind in netlink.notification_types(sock)]
        self.has_rule_changes |= bool(rule_kinds)
        return self._read_neighbour_messages() or bool(kinds or rule_kinds)

    def _read_neighbour_messages(self) -> bool:
        """Return whether a neighbour's MAC address has changed, or messages were lost."""
        has_changed = False
        for datagram in netlink.notifications(self._neighbours, 4096):
            if not datagram:
                self._macs = None
            for kind, body in netlink.messages(datagram):
                has_changed |= self._macs is not None and self._macs.update(kind, body)
        if self._macs is None:
            self._macs = _read_neighbours()
            return True
        return has_changed

    def close(self) -> None:
        """Close the netlink sockets."""
        self._stack.close()


def _read_neighbours() -> NeighbourMacs:
    """Dump the kernel's neighbours. Raises KernelError."""
    macs = NeighbourMacs()
    query = rtnetlink.DUMP_REQUESTS[uapi.RTM_GETNEIGH]
    for kind, body in netlink.dump(uapi.NETLINK_ROUTE, uapi.RTM_GETNEIGH, query, "neighbours"):
        macs.update(kind, body)
    return macs
