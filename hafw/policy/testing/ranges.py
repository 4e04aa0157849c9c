"""Sets of addresses and of services as sorted ranges of integers. Pure.

Both address families share one number line, on which IPv4 takes the place of ``::/96``. A service
is an IP protocol times 65536, plus the destination port or the ICMP type.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address
from operator import itemgetter

from hafw.base.flow import IPPROTO_ICMP, IPPROTO_ICMPV6
from hafw.policy.schema.addresses import AddressList, Range
from hafw.policy.schema.conditions import TRANSPORTS, Service
from hafw.policy.schema.fields import ICMP_TYPES, ICMPV6_TYPES, IP_PROTOCOLS, merge_ranges

Ranges = tuple[Range, ...]
EVERYTHING: Ranges = ((0, 2**128 - 1),)
FAMILIES: dict[int, Ranges] = {4: ((0, 2**32 - 1),), 6: ((2**32, 2**128 - 1),)}


def union(parts: Iterable[Ranges]) -> Ranges:
    """Return the values that are in any of the parts."""
    filled = [part for part in parts if part]
    if len(filled) == 1:
        return filled[0]
    return tuple(merge_ranges([span for part in filled for span in part]))


def without(ranges: Ranges, holes: Ranges) -> Ranges:
    """Return the values of `ranges` that are not in `holes`."""
    return AddressList(ranges).without(AddressList(holes)).ipv4 if holes else ranges


def common(first: Ranges, second: Ranges) -> Ranges:
    """Return the values that are in both sets. This is fast if one of them is short."""
    short, long = (first, second) if len(first) < len(second) else (second, first)
    found: list[Range] = []
    for low, high in short:
        start = bisect_left(long, low, key=itemgetter(1))
        end = bisect_right(long, high, key=itemgetter(0))
        if inside := list(long[start:end]):
            inside[0] = max(low, inside[0][0]), inside[0][1]
            inside[-1] = inside[-1][0], min(high, inside[-1][1])
            found += inside
    return tuple(found)


def contains(ranges: Ranges, value: int) -> bool:
    """Return True if a value is in one of the ranges."""
    index = bisect_right(ranges, value, key=itemgetter(0))
    return index > 0 and value <= ranges[index - 1][1]


def of_values(values: Iterable[int]) -> Ranges:
    """Return the set of some single values."""
    return tuple((value, value) for value in sorted(set(values)))


def of_list(addresses: AddressList) -> Ranges:
    """Return the set of a list's addresses."""
    return addresses.ipv4 + common(addresses.ipv6, FAMILIES[6])


def address_of(value: int) -> IPv4Address | IPv6Address:
    """Return the address that a number stands for."""
    return IPv4Address(value) if value < 2**32 else IPv6Address(value)


def of_ports(protocol: str | int, ports: Iterable[Range] = ((0, 65535),)) -> Ranges:
    """Return the set of some ports of a protocol, by default of the whole protocol."""
    base = (IP_PROTOCOLS[protocol] if isinstance(protocol, str) else protocol) << 16
    return union(((base + low, base + high),) for low, high in ports)


def of_service(service: Service) -> Ranges:
    """Return the set of a service's ports, ICMP types and protocols. `any` type is a ping."""
    parts = [of_ports(name, getattr(service, name)) for name in TRANSPORTS]
    parts += [of_ports(protocol) for protocol in service.protocols]
    for protocol, names, numbers in (
        (IPPROTO_ICMP, service.icmp, ICMP_TYPES),
        (IPPROTO_ICMPV6, service.icmpv6, ICMPV6_TYPES),
    ):
        types = [numbers.get(name, numbers["echo-request"]) for name in names]
        parts.append(of_ports(protocol, of_values(types)))
    return union(parts)
