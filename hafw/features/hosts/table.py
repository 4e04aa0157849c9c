"""Join what is declared, seen, leased and blocked into one row for each host. Pure."""

from __future__ import annotations

import math
import socket  # noqa: TID251 - only to format addresses
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from hafw.config.model import ClusterConfig
from hafw.features.hosts.sightings import Lease, Sightings
from hafw.lists.spans import FOREVER, Lists, Span, active_spans, spans_of, within
from hafw.policy.hosts.document import Host, HostsDocument
from hafw.policy.hosts.names import host_networks
from hafw.policy.schema.addresses import MAC, mac_text
from hafw.policy.sets.bans import BanBook
from hafw.policy.sets.blocked_hosts import BLOCKED, blocked_hosts
from hafw.runtime.clients.hosts import Ban, HostRow


class Blocks:
    """The entries of the list `blocked`, for looking up many hosts."""

    def __init__(self, lists: Lists, declared_macs: Collection[int], now_ms: int) -> None:
        self._now_ms = now_ms
        self._declared = declared_macs
        self._book = BanBook(lists, now_ms)
        self._listed = {
            family: active_spans(lists.get(name, []), now_ms) for family, name in BLOCKED.items()
        }
        self._by_address = {
            mac: (family, span)
            for mac, family, span in blocked_hosts(lists)
            if span[2][1] > now_ms
        }

    def of_mac(self, mac: int) -> Ban | None:
        """Return the ban of a MAC, whether it is listed itself or by an address."""
        if mac in self._declared:
            return Ban("policy.yaml", 0.0)
        listed = self._listed[MAC]
        if listed and (found := within(listed, spans_of([(mac, mac)], MAC, (1, 1)))):
            return self._ban(MAC, found[0])
        return self._ban(*self._by_address[mac]) if mac in self._by_address else None

    def of_address(self, address: bytes) -> Ban | None:
        """Return the ban of a packed address."""
        family = 4 if len(address) == 4 else 6
        listed = self._listed[family]
        number = int.from_bytes(address)
        if listed and (found := within(listed, spans_of([(number, number)], family, (1, 1)))):
            return self._ban(family, found[0])
        return None

    def _ban(self, family: int, entry: Span) -> Ban:
        """Return the record of one entry."""
        record, at_ms = self._book.find(BLOCKED[family], entry)
        until = entry[2][1]
        left_s = None if until == FOREVER else math.ceil((until - self._now_ms) / 1000)
        return Ban(record.by, at_ms / 1000, record.why, left_s)


class _Segments:
    """The Ethernet segments on which hosts live, for looking up many addresses."""

    def __init__(self, config: ClusterConfig) -> None:
        self._ranges = [
            (network[0].packed, network[-1].packed, segment)
            for segment, networks in host_networks(config).items()
            for network in networks
        ]

    def of(self, addresses: Iterable[bytes]) -> str:
        """Return the segment of the first address that is on one, or ""."""
        for address in addresses:
            for first, last, segment in self._ranges:
                if len(first) == len(address) and first <= address <= last:
                    return segment
        return ""


def host_rows(
    config: ClusterConfig,
    document: HostsDocument,
    sightings: Sequence[Sightings],
    leases: Iterable[Lease],
    blocks: Blocks,
    blocked_macs: Iterable[int],
) -> list[HostRow]:
    """Return the declared hosts by name, and then the others by address.

    `sightings` begin with those of the ACTIVE gateway, whose neighbour table is the most recent.
    """
    owners: dict[bytes, int] = {}
    for seen in reversed(sightings):
        owners |= {address: int.from_bytes(mac) for address, mac in seen.macs.items()}
    own_macs = {owners[address] for address in cluster_addresses(config) if address in owners}
    lease_of = {lease.mac: lease for lease in sorted(leases, key=lambda lease: lease.ends_s)}
    owners |= {lease.address: mac for mac, lease in lease_of.items()}
    addresses_of: defaultdict[int, list[bytes]] = defaultdict(list)
    for address, mac in owners.items():
        if mac not in own_macs and not address.startswith(b"\xfe\x80"):
            addresses_of[mac].append(address)
    rates = [seen.rates for seen in sightings if seen.rates is not None]
    has_rates = bool(rates) and len(rates) == len(sightings)
    segments = _Segments(config)

    def row(name: str, host: Host) -> HostRow:
        """Return the row of a host."""
        addresses = [address for mac in host.macs for address in addresses_of.get(mac, ())]
        addresses.sort(key=_in_order)
        reserved = [address.packed for address in host.addresses]
        lease = next((lease_of[mac] for mac in host.macs if mac in lease_of), None)
        bans = list(map(blocks.of_mac, host.macs))
        ban = bans[0] if all(bans) else None
        if ban is None and addresses and all(bans := list(map(blocks.of_address, addresses))):
            ban = bans[0]
        traffic = [found[address] for found in rates for address in addresses if address in found]
        return HostRow(
            name,
            tuple(map(mac_text, host.macs)),
            tuple(map(_text, addresses)),
            tuple(map(_text, reserved)),
            segments.of([*addresses, *reserved]),
            lease.name if lease else "",
            None if lease is None else 0.0 if math.isinf(lease.ends_s) else lease.ends_s,
            sum(received for received, _ in traffic) if has_rates else None,
            sum(sent for _, sent in traffic) if has_rates else None,
            ban is not None,
            ban,
        )

    others = {*addresses_of, *blocked_macs} - document.name_of_mac.keys()
    first_address = {
        mac: min(map(_in_order, addresses_of[mac]), default=(99, b"")) for mac in others
    }
    rows = [row(name, document.hosts[name]) for name in sorted(document.hosts)]
    return rows + [
        row("", Host((mac,))) for mac in sorted(others, key=lambda mac: (first_address[mac], mac))
    ]


def cluster_addresses(config: ClusterConfig) -> dict[bytes, str]:
    """Return words for each packed address of a node and for each VIP."""
    found: dict[bytes, str] = {}
    for name, node in config.nodes.items():
        own = [link.address for link in node.links.values()]
        own += [address for port in node.segments.values() for address in port.addresses]
        found |= {address.ip.packed: f"an address of {name}" for address in own}
    for group in config.groups.values():
        found |= {vip.packed: "a VIP" for vips in group.vips.values() for vip in vips}
    return found


def _in_order(address: bytes) -> tuple[int, bytes]:
    """Return the key that sorts packed addresses, with IPv4 first."""
    return len(address), address


def _text(address: bytes) -> str:
    """Format a packed address."""
    return socket.inet_ntop(socket.AF_INET if len(address) == 4 else socket.AF_INET6, address)
