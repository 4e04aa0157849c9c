"""Tell which addresses belong to one host, and what that host is called, for `hafwctl top`. Pure.

A host chooses its DHCP name, so that name is only shown beside the addresses, and joins nothing.
It is quoted where it could be mistaken for a name from hosts.yaml.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from ipaddress import ip_address
from typing import NamedTuple

from hafw.features.operations.host_names import HostNames
from hafw.features.services.dhcp_table import parse_lease

NAME_MAX = 24
ADDRESSES_MAX = 2
"""How much of a host's name, and how many of its addresses, are shown."""
_NAME = re.compile(r"[A-Za-z0-9_-]+")
"""One label of a domain name, which cannot be mistaken for an address."""


class KnownHost(NamedTuple):
    """A host's main address, packed, and its name or ""."""

    address: bytes
    name: str


def known_hosts(
    leases: Iterable[str], neighbours: Iterable[tuple[bytes, bytes, bool]]
) -> dict[bytes, KnownHost]:
    """Return the host of each packed address that has a name, or shares its host with another.

    `leases` are lines of dnsmasq's lease file. `neighbours` are addresses, each with its MAC and
    its router flag. A router, or a MAC with several IPv4 addresses, may stand for several hosts.
    """
    names = {}
    for line in leases:
        lease = parse_lease(line.encode())
        if lease and lease.address and _NAME.fullmatch(name := line.split()[3]):
            names[lease.address] = name[:NAME_MAX]
    by_mac: defaultdict[bytes, set[bytes]] = defaultdict(set)
    routers = set()
    for address, mac, is_router in neighbours:
        by_mac[mac].add(address)
        if is_router:
            routers.add(mac)
    hosts = {address: KnownHost(address, name) for address, name in names.items()}
    for mac, found in by_mac.items():
        addresses = _ipv4_first(found)
        if mac in routers or len(addresses) == 1 or len(addresses[1]) == 4:
            continue
        name = next((names[address] for address in addresses if address in names), "")
        hosts |= dict.fromkeys(addresses, KnownHost(addresses[0], name))
    return hosts


def with_declared_names(hosts: dict[bytes, KnownHost], names: HostNames) -> dict[bytes, KnownHost]:
    """Return the known hosts with the names from hosts.yaml in place of those that they claim."""
    if not names:
        return hosts
    found = {
        address: host._replace(name=host.name and f'"{host.name}"')
        for address, host in hosts.items()
    }
    for name in names.names:
        if addresses := _ipv4_first(names.packed_addresses(name)):
            found |= dict.fromkeys(addresses, KnownHost(addresses[0], name))
    return found


def host_label(name: str, addresses: Collection[bytes]) -> str:
    """Return a host's name, if it has one, and the first of its addresses."""
    shown = [str(ip_address(address)) for address in _ipv4_first(addresses)[:ADDRESSES_MAX]]
    rest = len(addresses) - len(shown)
    text = ", ".join(shown) + (f" and {rest} more" if rest else "")
    return f"{name} {text}" if name else text


def _ipv4_first(addresses: Iterable[bytes]) -> list[bytes]:
    """Sort packed addresses by IP version and then by value."""
    return sorted(addresses, key=lambda address: (len(address), address))
