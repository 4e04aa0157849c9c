"""Parse flows as operators type or paste them, and match them against conntrack entries."""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import Any, NamedTuple

from hafw.base import flow
from hafw.base.flow import AF_INET, AF_INET6, IPPROTO_ICMPV6, FlowEntry, FlowKey, Tuple
from sync.conntrack.selection import ICMP

PROTOCOLS = {
    1: "icmp", 6: "tcp", 17: "udp", 47: "gre", 50: "esp", 51: "ah", 58: "icmpv6", 132: "sctp",
    136: "udplite",
}  # fmt: skip
_NAMED = {name: (number,) for number, name in PROTOCOLS.items()} | {
    "icmp": ICMP, "ping": ICMP, "icmp6": (IPPROTO_ICMPV6,),
}  # fmt: skip
_FILLERS = ("from", "to", "port", "id", "ip", "ip6", "-")

FlowRow = dict[str, Any]
"""A row about flows. Each command adds its own columns to those in `COLUMNS`."""

COLUMNS = (
    "group", "owner", "protocol", "state", "src", "sport", "dst", "dport", "nat_src", "nat_sport",
    "nat_dst", "nat_dport", "zone",
)  # fmt: skip


class FlowEndpoint(NamedTuple):
    """One endpoint of a flow: a packed address, and a port or the id of an ICMP query.

    A port of None means any port, or that the protocol has none.
    """

    address: bytes
    port: int | None = None

    @property
    def host(self) -> str:
        """The address as text."""
        return socket.inet_ntop(AF_INET if len(self.address) == 4 else AF_INET6, self.address)

    def covers(self, other: FlowEndpoint) -> bool:
        """Return True if `other` has this address, and this port unless the port is None."""
        return self.address == other.address and self.port in (None, other.port)


def endpoints_of(
    entry: FlowEntry,
) -> tuple[FlowEndpoint, FlowEndpoint, FlowEndpoint, FlowEndpoint]:
    """Return a flow's source and destination before NAT, and then both after NAT."""
    orig = entry.key.orig
    reply = entry.reply
    if orig.proto in ICMP:
        return (
            FlowEndpoint(orig.src, orig.sport),
            FlowEndpoint(orig.dst),
            FlowEndpoint(reply.dst, reply.sport),
            FlowEndpoint(reply.src),
        )
    return (
        FlowEndpoint(orig.src, orig.sport or None),
        FlowEndpoint(orig.dst, orig.dport or None),
        FlowEndpoint(reply.dst, reply.dport or None),
        FlowEndpoint(reply.src, reply.sport or None),
    )


@dataclass(frozen=True, slots=True)
class FlowQuery:
    """A search for flows by protocol, networks, ports and endpoints, before or after NAT.

    A flow matches if it has one of the `protocols` (any, if empty), has each of the `networks` and
    `ports` at some endpoint, and runs `between` the one or two given endpoints.
    """

    protocols: tuple[int, ...] = ()
    networks: tuple[IPv4Network | IPv6Network, ...] = ()
    ports: tuple[int, ...] = ()
    between: tuple[FlowEndpoint, ...] = ()
    hosts: tuple[frozenset[bytes], ...] = ()
    """The packed addresses of each named host that must be at some endpoint."""

    def matches(self, entry: FlowEntry) -> bool:
        """Return True if a conntrack entry meets all conditions of this search."""
        if self.protocols and entry.key.orig.proto not in self.protocols:
            return False
        ends = endpoints_of(entry)
        return (
            all(any(end.port == port for end in ends) for port in self.ports)
            and all(any(ip_address(end.address) in net for end in ends) for net in self.networks)
            and all(any(end.address in host for end in ends) for host in self.hosts)
            and (
                self._matches_sides(ends[::2], ends[1::2])
                or self._matches_sides(ends[1::2], ends[::2])
            )
        )

    def _matches_sides(self, *sides: tuple[FlowEndpoint, ...]) -> bool:
        """Return True if each searched endpoint, in order, matches the corresponding side of a
        flow.
        """
        pairs = zip(self.between, sides, strict=False)
        return all(any(map(typed.covers, side)) for typed, side in pairs)

    def needles(self) -> list[bytes]:
        """Return byte strings that the netlink message of every matching flow contains.

        Messages without them need not be parsed.
        """
        ports = [*self.ports, *(end.port for end in self.between if end.port is not None)]
        return [
            *(port.to_bytes(2, "big") for port in ports),
            *(end.address for end in self.between),
            *(net.network_address.packed[: net.prefixlen // 8] for net in self.networks),
        ]

    def lookups(self) -> list[FlowKey]:
        """Return the TCP and UDP keys to look up directly; none unless both endpoints have ports.

        Both directions are returned. The kernel finds an entry by either of its tuples, so this
        works for a packet seen on either side of the gateway.
        """
        return [
            FlowKey(
                0, Tuple(AF_INET if len(src) == 4 else AF_INET6, proto, src, dst, sport, dport)
            )
            for (src, sport), (dst, dport) in zip(self.between, self.between[::-1], strict=True)
            if sport and dport and len(self.between) == 2
            for proto in (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
            if proto in self.protocols or not self.protocols
        ]


def parse_protocol(word: str) -> tuple[int, ...]:
    """Parse a protocol name or number; "icmp" gives both ICMP versions. Raises ValueError."""
    if word.isdecimal() and int(word) <= 255:
        return (int(word),)
    if word.lower() not in _NAMED:
        raise ValueError(f"{word} is not a protocol: {', '.join(PROTOCOLS.values())} or 0 to 255")
    return _NAMED[word.lower()]


def parse_port(word: str) -> int:
    """Parse a port number or a name from /etc/services. Raises ValueError."""
    if word.isdecimal() and int(word) <= 65535:
        return int(word)
    try:
        return socket.getservbyname(word)
    except (OSError, ValueError):
        raise ValueError(f"{word or 'nothing'} is not a port: 0 to 65535, or a service") from None


def parse_flow(text: str) -> FlowQuery:
    """Parse one or two endpoints and an optional protocol into a flow search.

    A line from conntrack, an nftables log or ``tcpdump -n`` is also accepted. Raises ValueError.
    """
    protocols: tuple[int, ...] = ()
    ends: list[FlowEndpoint] = []
    for word in _words(text.lower()):
        if word in _NAMED or (word.isdecimal() and not ends):
            protocols = parse_protocol(word)
        elif word.isdecimal() and ends[-1].port is None:
            ends[-1] = FlowEndpoint(ends[-1].address, parse_port(word))
        elif word not in _FILLERS:
            ends.append(parse_endpoint(word))
    if not 1 <= len(ends) <= 2:
        raise ValueError(f"name one or two addresses, not {len(ends)}")
    if len(ends[0].address) != len(ends[-1].address):
        raise ValueError("one address is IPv4 and the other IPv6")
    if protocols and protocols[0] in ICMP:  # The ICMP id belongs to neither endpoint.
        ids = tuple(end.port for end in ends if end.port is not None)
        return FlowQuery(
            protocols, ports=ids, between=tuple(FlowEndpoint(end.address) for end in ends)
        )
    return FlowQuery(protocols, between=tuple(ends))


def _words(text: str) -> list[str]:
    """Extract the protocol, address and port words from a typed flow or a pasted line."""
    if dumped := re.search(r"(\S+) > (\S+?):(?: |$)(icmp)?", text):
        return [word for word in dumped.groups() if word]
    # Use the first of conntrack's two tuples. In a log, an id before the ICMP type is the IP id.
    if fields := dict(reversed(re.findall(r"(\w+)=([^\s,]+)", text))):
        named = [word for word in text.split() if word in _NAMED][:1]
        keys = ("proto", "src", "sport", "spt", "dst", "dport", "dpt")
        ids = re.findall(r"code=\d+ id=(\d+)", text)[:1]
        return [*named, *(fields[key] for key in keys if key in fields), *ids]
    return re.sub(r"<?-*>|<-+|[→,]|/(?=[a-z])", " ", text).split()


def parse_endpoint(word: str) -> FlowEndpoint:
    """Parse an address with an optional port after ":", "." or "#". Raises ValueError."""
    with suppress(ValueError):
        return FlowEndpoint(ip_address(word.strip("[]")).packed)
    for separator in ":.#":
        host, _, port = word.rpartition(separator)
        try:
            address = ip_address(host.strip("[]"))
        except ValueError:
            continue
        return FlowEndpoint(address.packed, None if port == "*" else parse_port(port))
    raise ValueError(f"{word} is neither a protocol nor an address")


def flow_row(group: str | None, owner: str, entry: FlowEntry) -> FlowRow:
    """Convert a conntrack entry to a table row with the keys in `COLUMNS`."""
    proto = entry.key.orig.proto
    state = "REPLIED" if entry.status & flow.IPS_SEEN_REPLY else "UNREPLIED"
    if entry.tcp is not None:
        state = flow.TCP_STATES[entry.tcp.state]
    ends = [part for end in endpoints_of(entry) for part in (end.host, end.port)]
    values = (group, owner, PROTOCOLS.get(proto, str(proto)), state, *ends, entry.key.zone)
    return dict(zip(COLUMNS, values, strict=True))
