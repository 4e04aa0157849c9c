"""Export of flow records as IPFIX (RFC 7011) over UDP. Shell.

A collector gets either one record for both directions (a biflow, RFC 5103), or a plain record for
each direction. The plain record of the replies mirrors that of the requests, so the host that
opened the flow has the same address in both.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import time
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_network
from itertools import islice

from hafw.base.conditions import Condition, services
from hafw.base.errors import KernelError
from hafw.config.accounting import Collector
from hafw.features.accounting.flows import FlowAccountingRecord
from hafw.kernel import netlink, uapi
from hafw.kernel.rtnetlink import (
    DUMP_REQUESTS,
    IP_VERSIONS,
    PAST_DETOUR,
    ROUTING_GROUPS,
    lookup_route,
    parse_route,
)
from hafw.kernel.rules import dump_rules, uplink_mark

DATAGRAM_BYTES = 1232
"""The largest UDP payload that fits every IPv6 path."""
RECOVERY_TICKS = 4
"""The error-free ticks after which a problem is cleared. ARP takes three seconds to give up."""
CACHED_ROUTES_MAX = 1 << 16
PREFIXES_MAX = 10_000
"""With more routes and rules, such as a full BGP table, every address is looked up by itself."""
LOOKUPS_PER_PREFIX = 4
"""The lookups, for each prefix read last time, before the routes are read again. This bounds the
share of time spent on reading routes that change constantly."""
_SPECIAL_NETWORKS = (
    "0.0.0.0/32", "0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/24", "224.0.0.0/4", "255.255.255.255/32",
    "::/128", "::1/128", "fe80::/10", "ff00::/8",
)  # fmt: skip
"""The destinations that the kernel treats specially even if no route names them."""
_MULTIPATH = -1
_UPLINK_SHIFT, _UPLINK_ID_MAX = 8, 0x7F
"""Where a ct mark holds the flow's uplink (`hafw.policy.schema.marks`)."""
_HEADER = struct.Struct("!HHIII")
_REVERSE = 0x8000
_REVERSE_ENTERPRISE = 29305
_RULE = 335  # selectorName, of variable length
_ACTIVE_TIMEOUT = 2
"""The flowEndReason of an interim record. The next value is "end of flow detected"."""
_SO_SNDBUFFORCE = 32
_RECVERR = {4: (socket.IPPROTO_IP, 11), 6: (socket.IPPROTO_IPV6, 25)}
_ADDRESSES = {4: (8, 12, 225, 226), 16: (27, 28, 281, 282)}
_PLAIN = {
    7: "H", 11: "H", 227: "H", 228: "H", 10: "I", 14: "I", 2: "Q", 1: "Q", 3: "B",
    4: "B", 152: "Q", 153: "Q", 136: "B",
}  # fmt: skip
_BIFLOW = _PLAIN | {_REVERSE | 2: "Q", _REVERSE | 1: "Q"}
_FIELDS = {
    (size, biflow): dict.fromkeys(addresses, f"{size}s") | (_BIFLOW if biflow else _PLAIN)
    for size, addresses in _ADDRESSES.items()
    for biflow in (True, False)
}
"""The information elements in order, by address size and by whether the record is a biflow."""
_TEMPLATE_IDS = {(4, True): 256, (16, True): 257, (4, False): 258, (16, False): 259}
_PACK = {
    kind: struct.Struct("!" + "".join(fields.values())).pack for kind, fields in _FIELDS.items()
}
_ICMP_REPLIES = {1: {8 << 8: 0}, 58: {128 << 8: 129 << 8}}
"""By protocol: the type and code of an echo request, and those of its reply."""


def _encode_set(number: int, content: bytes) -> bytes:
    """Prefix content with an IPFIX set header."""
    return struct.pack("!HH", number, 4 + len(content)) + content


def _templates(biflow: bool) -> Iterator[bytes]:
    """Yield the encoded parts of the IPv4 and IPv6 template records."""
    for size in _ADDRESSES:
        fields = _FIELDS[size, biflow]
        yield struct.pack("!HH", _TEMPLATE_IDS[size, biflow], len(fields) + 1)
        for element, form in fields.items():
            yield struct.pack("!HH", element, struct.calcsize(form))
            if element & _REVERSE:
                yield _REVERSE_ENTERPRISE.to_bytes(4)
        yield struct.pack("!HH", _RULE, 0xFFFF)


_TEMPLATES = {biflow: _encode_set(2, b"".join(_templates(biflow))) for biflow in (True, False)}


@lru_cache(4096)
def _encode_rule_name(rule: str | None) -> bytes:
    """Encode a rule name as a variable-length IPFIX string."""
    name = (rule or "").encode()[:254]
    return bytes([len(name)]) + name


def _reply_ports(flow: FlowAccountingRecord) -> tuple[int, int, int, int]:
    """Return the source, destination and NAT ports for the record of a flow's reply direction."""
    if (replies := _ICMP_REPLIES.get(flow.protocol)) is not None:
        kind = replies.get(flow.dport, flow.dport)
        return flow.sport, kind, flow.nat_sport, kind
    return flow.dport, flow.sport, flow.nat_dport, flow.nat_sport


def _routing_prefixes() -> Iterator[tuple[bytes, int]]:
    """Yield the destination of each rule and of each route in any table. Raises KernelError."""
    for network in map(ip_network, _SPECIAL_NETWORKS):
        yield network.network_address.packed, network.prefixlen
    for rule in dump_rules():
        yield rule.destination
    query = DUMP_REQUESTS[uapi.RTM_GETROUTE]
    for _, body in netlink.dump(uapi.NETLINK_ROUTE, uapi.RTM_GETROUTE, query, "routes"):
        if (route := parse_route(body)) and route.family in IP_VERSIONS:
            yield route.attributes.get(uapi.RTA_DST, b""), route.prefix_length


def _range_starts(prefixes: Iterable[tuple[bytes, int]]) -> dict[int, list[bytes]]:
    """Return, by address size, the sorted addresses that begin a prefix or follow its end."""
    starts: dict[int, set[bytes]] = {4: set(), 16: set()}
    for address, length in prefixes:
        if size := len(address):
            span = 1 << (8 * size - length)
            first = int.from_bytes(address) & -span  # A rule's address may have host bits.
            starts[size].add(first.to_bytes(size))
            if first + span < 1 << 8 * size:
                starts[size].add((first + span).to_bytes(size))
    return {size: sorted(found) for size, found in starts.items()}


class EgressInterfaces:
    """A cached route lookup that finds the outgoing interface for an address.

    Conntrack does not record interfaces, so the routing table is asked when the record is made, as
    by `ip route get ADDRESS mark MARK`. The prefixes of all routes and rules divide the addresses
    into ranges that are routed alike, so one answer serves a whole range. The exception is a
    multipath route. The constructor raises OSError.
    """

    def __init__(self) -> None:
        self.socket = netlink.open_socket(uapi.NETLINK_ROUTE, timeout_s=0)
        self._events = netlink.open_socket(uapi.NETLINK_ROUTE, ROUTING_GROUPS, timeout_s=0)
        self._cache: dict[tuple[bytes, int], int] = {}
        self._range_cache: dict[tuple[bytes, int], int] = {}
        self._starts: dict[int, list[bytes]] | None = None
        self._lookups_until_read = 0

    def close(self) -> None:
        """Close the netlink sockets."""
        self.socket.close()
        self._events.close()

    def refresh(self) -> None:
        """Follow the changes of routes and rules. Call this before each batch of records."""
        if netlink.notification_types(self._events):
            self._starts = None
            self.clear_cache()
        if self._starts is None and self._lookups_until_read <= 0:
            try:
                prefixes = list(islice(_routing_prefixes(), PREFIXES_MAX + 1))
            except KernelError:  # Lookups of single addresses give the same answers.
                self._lookups_until_read = PREFIXES_MAX
                return
            self._lookups_until_read = LOOKUPS_PER_PREFIX * len(prefixes)
            if len(prefixes) <= PREFIXES_MAX:
                self._starts = _range_starts(prefixes)

    def towards(self, address: bytes, ct_mark: int) -> int:
        """Return the index of the interface that leads to the address, or 0 without a route."""
        uplink = ct_mark >> _UPLINK_SHIFT & _UPLINK_ID_MAX
        if self._starts is not None:
            starts = self._starts[len(address)]
            key = starts[bisect_right(starts, address) - 1], uplink
            if (index := self._range_cache.get(key)) is None:
                index = self._look_up_range(address, uplink)
                self._range_cache[key] = index
            if index != _MULTIPATH:
                return index
        if (index := self._cache.get((address, uplink))) is None:
            if len(self._cache) >= CACHED_ROUTES_MAX:
                self.clear_cache()
            index = self._look_up(address, uplink)
            self._cache[address, uplink] = index
            self._lookups_until_read -= 1
        return index

    def clear_cache(self) -> None:
        """Forget the answers, because a route can expire or lose its link without an event."""
        self._cache.clear()
        self._range_cache.clear()

    def _look_up_range(self, address: bytes, uplink: int) -> int:
        """Return the interface for the whole range of an address, or `_MULTIPATH`."""
        mark = netlink.u32(uapi.RTA_MARK, uplink_mark(uplink) or PAST_DETOUR)
        with suppress(OSError):
            if not lookup_route(self.socket, address, mark, flags=uapi.RTM_F_FIB_MATCH).ifindex:
                return _MULTIPATH
        # The matched route of a local address names another interface than the packets take.
        return self._look_up(address, uplink)

    def _look_up(self, address: bytes, uplink: int) -> int:
        """Ask the kernel for the interface towards an address by an uplink. 0 means no route."""
        mark = netlink.u32(uapi.RTA_MARK, uplink_mark(uplink) or PAST_DETOUR)
        try:
            return lookup_route(self.socket, address, mark).ifindex
        except OSError:
            return 0


def data_sets(
    flows: Iterable[FlowAccountingRecord],
    towards: Callable[[bytes, int], int] = lambda *_: 0,
    *,
    biflow: bool = True,
) -> Iterator[tuple[bytes, int]]:
    """Encode flows as IPFIX data sets of one datagram each, and yield each with its record count.

    `towards` returns the index of the interface that leads to an address, given the ct mark."""
    records: dict[int, list[bytes]] = {4: [], 16: []}
    for f in flows:
        size = len(f.src)
        rule = _encode_rule_name(f.rule)
        mark = f.mark or 0
        pack = _PACK[size, biflow]
        add = records[size].append
        ingress = towards(f.src, mark)
        egress = towards(f.nat_dst, mark)
        both = f.protocol, f.start_ms or f.end_ms, f.end_ms, _ACTIVE_TIMEOUT + f.flows
        replies = f.reply_packets or 0, f.reply_bytes or 0
        if biflow or f.packets or f.flows:
            record = pack(
                f.src, f.dst, f.nat_src, f.nat_dst, f.sport, f.dport, f.nat_sport, f.nat_dport,
                ingress, egress, f.packets or 0, f.bytes or 0, f.flows, *both,
                *(replies if biflow else ()),
            )  # fmt: skip
            add(record + rule)
        if not biflow and f.reply_packets:
            record = pack(
                f.dst, f.src, f.nat_dst, f.nat_src, *_reply_ports(f), egress, ingress, *replies,
                0, *both,
            )  # fmt: skip
            add(record + rule)
    for size, found in records.items():
        most = (DATAGRAM_BYTES - _HEADER.size - 4) // max(map(len, found), default=1)
        for start in range(0, len(found), most):
            some = found[start : start + most]
            yield _encode_set(_TEMPLATE_IDS[size, biflow], b"".join(some)), len(some)


class IpfixExporter:
    """A sender of IPFIX datagrams to one collector that never blocks or raises.

    After an error it sends nothing until the next `tick`. Sequence numbers keep advancing, so the
    collector can tell how much it missed.
    """

    def __init__(self, collector: Collector, domain: int) -> None:
        self._collector = collector
        self._domain = domain
        self.biflow = collector.biflow
        self._socket: socket.socket | None = None
        self._sequence = self._last = self._lost = self._error_free_ticks = 0
        self._templates_due = True
        self._paused = False
        self.condition: Condition | None = None

    def send(self, data_set: bytes, records: int) -> None:
        """Send one data set, preceded by the templates if they are due, or count it as lost."""
        try:
            if not self._paused:
                if self._templates_due:
                    self._last = 0
                    self._send(_TEMPLATES[self.biflow])
                    self._templates_due = False
                self._send(data_set)
                self._last = records
        except OSError as error:
            self._handle_error(error.errno or errno.EIO)
        if self._paused:
            self._lost += records
        self._sequence = self._sequence + records & 0xFFFFFFFF

    def tick(self) -> int:
        """Check for socket errors, resume sending, and return the records lost since the last
        tick.

        Call this every second. It also makes the templates due, so that a collector that has just
        started gets them soon.
        """
        if self._socket and (code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
            self._handle_error(code)
        self._error_free_ticks = 0 if self._paused else self._error_free_ticks + 1
        if self._error_free_ticks >= RECOVERY_TICKS:
            self.condition = None
        self._templates_due = True
        self._paused = False
        if self.condition:  # A node without flows must also find out that the collector is back.
            self.send(_TEMPLATES[self.biflow], 0)
        lost = self._lost
        self._lost = 0
        return lost

    def close(self) -> None:
        """Close the socket. The next send opens a new one."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _send(self, content: bytes) -> None:
        """Send one IPFIX message, connecting the socket first if necessary. Raises OSError."""
        if self._socket is None:
            address = self._collector.address
            port = self._collector.port
            family, *_, where = socket.getaddrinfo(str(address).encode(), port)[0]
            self._socket = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 4 << 20)
            # Also report an unreachable host.
            self._socket.setsockopt(*_RECVERR[address.version], 1)
            self._socket.connect(where)
        length = _HEADER.size + len(content)
        header = _HEADER.pack(10, length, int(time.time()), self._sequence, self._domain)
        self._socket.send(header + content)

    def _handle_error(self, code: int) -> None:
        """Record a send error as the current problem, and pause sending until the next tick."""
        why = "the path to the collector is too slow"
        if code not in (errno.EAGAIN, errno.ENOBUFS):
            why = os.strerror(code).lower()
            # The error refers to the last datagram.
            self._lost = self._lost + self._last
            self._last = 0
            self.close()
        self._paused = True
        self.condition = services.COLLECTOR_UNREACHABLE(
            address=str(self._collector.address), port=self._collector.port, error=str(why)
        )
