"""Named address lists of policy.yaml, written inline or in a file of their own. Pure.

A list can have hundreds of thousands of entries, so it is kept as ranges of integers rather than
as network objects. It becomes one nft set for each family. MAC addresses are
a third family beside IPv4 and IPv6. `hafw.policy.schema.list_files` reads the files.
"""

from __future__ import annotations

import re
import socket
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, summarize_address_range
from itertools import groupby
from typing import Annotated, Any, NamedTuple

from hafw.base.errors import ConstraintError, Violation
from hafw.base.macs import parse_mac as parse_mac
from hafw.config.fields import NAME_PATTERN, parse_network
from hafw.config.pydantic_shim import PlainSerializer, PlainValidator, WithJsonSchema
from hafw.lists.list_sources import (
    KEEP_S,
    SECONDS,
    SOURCE_KEYS,
    ListSource,
    host_name,
    parse_source,
)
from hafw.policy.schema.fields import as_flag, merge_ranges

RESERVED_LIST_NAMES = ("any", "all")
"""Reserved list names, because people write them to mean every address."""
BLOCK_LIST_NAMES = ("blocked", "blocked4", "blocked6")
"""The names of the built-in block list. A list that is declared with one of them joins it."""
PROBLEMS_MAX = 20
"""Maximum number of problems reported for one list, which may not be a list file at all."""
MAC = 48
"""The family of MAC addresses, which stands beside the IP versions 4 and 6."""
FAMILIES = (4, 6, MAC)
SET_SUFFIXES = {4: "4", 6: "6", MAC: "mac"}
"""How the name of an nftables set ends, by its family."""

_COMMENT = re.compile("[#;].*")
_NAME = re.compile(NAME_PATTERN)
Range = tuple[int, int]
Entry = IPv4Network | IPv6Network | str
"""An entry of `source` or `destination`: a network, or the name of a list. A MAC is the name of
a list that has only this MAC (`hafw.policy.schema.model.Policy.listed`)."""
_FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}
_BITS = {4: 32, 6: 128}


class DelegatedHost(NamedTuple):
    """A host in the /64 that a provider delegates to a segment, named by its last 64 bits."""

    segment: str
    suffix: int


@dataclass(frozen=True, slots=True)
class AddressList:
    """A set of IPv4, IPv6 and MAC addresses, stored as sorted ranges that do not overlap."""

    ipv4: tuple[Range, ...] = ()
    ipv6: tuple[Range, ...] = ()
    macs: tuple[Range, ...] = field(default=(), kw_only=True)
    live: bool = False
    """True if the list gets entries at run time, from `hafwctl set` or from its `source`."""
    file: str = field(default="", compare=False)
    """The list file that it was read from, if any."""
    warnings: tuple[str, ...] = field(default=(), compare=False)
    """Warnings about that file."""
    doubts: tuple[tuple[str, str], ...] = field(default=(), compare=False)
    """The lines of that file that may mean more than was read, each with a message."""
    source: ListSource | None = None
    """The URL or the host names from which hafwd refreshes the list."""
    delegated: DelegatedHost | None = None
    """The host that the list stands for. Its address is known only at run time."""

    @property
    def count(self) -> int:
        """The number of ranges in the list."""
        return len(self.ipv4) + len(self.ipv6) + len(self.macs)

    def without(self, other: AddressList) -> AddressList:
        """Return the addresses that are not in the other list."""
        ipv4, ipv6, macs = (tuple(_subtract(self.of(f), other.of(f))) for f in FAMILIES)
        return AddressList(ipv4, ipv6, macs=macs)

    def of(self, family: int) -> tuple[Range, ...]:
        """Return the ranges of one family."""
        if family == MAC:
            return self.macs
        return self.ipv4 if family == 4 else self.ipv6

    def __contains__(self, address: IPv4Address | IPv6Address) -> bool:
        ranges = self.of(address.version)
        number = int(address)
        place = bisect_right(ranges, number, key=lambda ends: ends[0])
        return place > 0 and number <= ranges[place - 1][1]

    def texts(self) -> list[str]:
        """Return the list as address, network and range strings in policy.yaml syntax."""
        return [
            str(element) if isinstance(element, str) else _text(element)
            for family in FAMILIES
            for element in set_elements(self.of(family), family)
        ]


def _text(element: dict[str, Any]) -> str:
    """Format an nft JSON prefix or range element as ``ADDRESS/LENGTH`` or ``FIRST-LAST``."""
    if "range" in element:
        return "-".join(element["range"])
    return f"{element['prefix']['addr']}/{element['prefix']['len']}"


def parse_range(text: str) -> tuple[int, Range]:
    """Parse an address, network or range into (family, (first, last)) as integers.

    Raises ValueError with the correct syntax.
    """
    address, slash, length = text.partition("/")
    family = 6 if ":" in address else 4
    try:
        first = int.from_bytes(socket.inet_pton(_FAMILY[family], address))
        if not slash:
            return family, (first, first)
        host_bits = _BITS[family] - int(length) if length.isdecimal() else -1
        if host_bits >= 0 and first & ((1 << host_bits) - 1) == 0:
            return family, (first, first | ((1 << host_bits) - 1))
    except (OSError, ValueError):
        pass
    low, dash, high = text.partition("-")
    if dash:
        if "-" in high or "/" in text or high.strip().isdecimal():
            raise ValueError("a range is two addresses: 192.0.2.10-192.0.2.19")
        family, (first, _) = parse_range(low.strip())
        other, (last, _) = parse_range(high.strip())
        if family != other or first > last:
            raise ValueError("a range goes from a lower to a higher address of one family")
        return family, (first, last)
    network = parse_network(text)
    return network.version, (int(network.network_address), int(network.broadcast_address))


def mac_text(mac: int) -> str:
    """Format a MAC address as hafw writes it: in lower case and with colons."""
    return mac.to_bytes(6).hex(":")


def parse_member(text: str) -> tuple[int, Range]:
    """Parse a member of a list, which may be a MAC, like `parse_range`. Raises ValueError."""
    try:
        return parse_range(text)
    except ValueError:
        if mac := parse_mac(text):
            return MAC, (mac, mac)
        raise


def _merged(ranges: list[Range]) -> tuple[Range, ...]:
    """Sort ranges and join those that overlap or touch.

    A list of only single addresses is not joined, because a hash set is faster than intervals.
    """
    if all(first == last for first, last in ranges):
        return tuple(ends for ends, _ in groupby(sorted(ranges)))
    return tuple(merge_ranges(ranges))


def from_ranges(ranges: dict[int, list[Range]]) -> AddressList:
    """Build an address list from ranges by family, which may overlap and be in any order."""
    return AddressList(_merged(ranges[4]), _merged(ranges[6]), macs=_merged(ranges.get(MAC, [])))


def _subtract(ranges: tuple[Range, ...], holes: tuple[Range, ...]) -> Iterator[Range]:
    """Yield the parts of sorted ranges that are not covered by the sorted `holes`."""
    place = 0
    for first, last in ranges:
        while place < len(holes) and holes[place][0] <= last:
            low, high = holes[place]
            if first < low:
                yield first, low - 1
            first = max(first, high + 1)
            if high > last:
                break  # This hole may reach into the next range.
            place += 1
        if first <= last:
            yield first, last


def union_of(lists: Iterable[AddressList]) -> AddressList:
    """Return the union of address lists."""
    found = list(lists)
    if len(found) == 1:
        return found[0]
    return from_ranges({f: [r for addresses in found for r in addresses.of(f)] for f in FAMILIES})


def list_of(networks: Iterable[IPv4Network | IPv6Network]) -> AddressList:
    """Build an address list from networks."""
    ranges: dict[int, list[Range]] = {4: [], 6: []}
    for network in networks:
        ends = int(network.network_address), int(network.broadcast_address)
        ranges[network.version].append(ends)
    return from_ranges(ranges)


@lru_cache(maxsize=16)
def set_elements(ranges: tuple[Range, ...], family: int) -> list[Any]:
    """Convert ranges to libnftables JSON set elements. Cached, since every gateway's ruleset needs
    them.
    """
    if family == MAC:
        return [mac_text(mac) for first, last in ranges for mac in range(first, last + 1)]
    return [_element(first, last, family) for first, last in ranges]


def address_text(number: int, family: int) -> str:
    """Format an integer as an IPv4 or IPv6 address."""
    return socket.inet_ntop(_FAMILY[family], number.to_bytes(_BITS[family] // 8))


def first_address_text(network: IPv4Network | IPv6Network) -> str:
    """Return ``str(network.network_address)``, but faster for IPv4.

    The C library writes some IPv6 addresses differently, which would change a policy's hash.
    """
    address = network.network_address
    return socket.inet_ntoa(address.packed) if type(address) is IPv4Address else str(address)


def _element(first: int, last: int, family: int) -> Any:
    """Return a range as an nft JSON set element: a single address, a prefix or a range."""
    low = address_text(first, family)
    if first == last:
        return low
    host_bits = (last - first).bit_length()
    if last - first + 1 == 1 << host_bits and first & (last - first) == 0:
        return {"prefix": {"addr": low, "len": _BITS[family] - host_bits}}
    return {"range": [low, address_text(last, family)]}


def read_lines(text: str) -> tuple[AddressList, list[tuple[int, str, str]]]:
    """Parse one address, network or range per line; return the list and the bad lines.

    Each bad line is (number, entry, reason). Further columns are not allowed; for files from
    people or feeds, use `hafw.policy.schema.list_files.read_list`.
    """
    ranges: dict[int, list[Range]] = {4: [], 6: []}
    problems: list[tuple[int, str, str]] = []
    for number, line in enumerate(text.splitlines(), 1):
        entry = (_COMMENT.sub("", line) if "#" in line or ";" in line else line).strip()
        if not entry:
            continue
        try:
            family, ends = parse_range(entry)
            ranges[family].append(ends)
        except ValueError as error:
            problems.append((number, entry, str(error)))
            if len(problems) == PROBLEMS_MAX:
                break
    return from_ranges(ranges), problems


def referenced_files(text: bytes) -> list[str]:
    """Return the names of the files that a policy seems to refer to, without parsing its YAML.

    The result may have extra names, which is harmless when watching for changes.
    """
    pattern = rb"""\bfile["']?\s*:(?!//)\s*(?:"([^"\n]+)"|'([^'\n]+)'|([^\s,}#"']+))"""
    named = [b"".join(found) for found in re.findall(pattern, text)]
    for listed in re.findall(rb"""(?m)^nft:(.*(?:\n[ #-].*)*)""", text)[-1:]:
        named += re.findall(rb"""[^][\s,"'{}]{2,}""", listed)[:100]
    return [name.decode(errors="replace") for name in named]


def _parse_list(value: Any) -> AddressList:
    """Validate a value under `addresses` and return it as an address list. Raises ValueError."""
    if isinstance(value, AddressList):
        return value
    is_live = as_flag(value.get("live")) if isinstance(value, dict) and len(value) == 1 else None
    if isinstance(is_live, bool):
        return AddressList(live=is_live)
    if isinstance(value, dict) and value.keys() & {"segment", "suffix"}:
        return AddressList(delegated=_parse_delegated_host(value))
    if isinstance(value, dict) and value.keys() & SOURCE_KEYS:
        entries = value.get("hosts", [])
        fixed, hosts = _parse_entries(
            entries if isinstance(entries, list) else [entries], "hosts."
        )
        return replace(fixed, live=True, source=parse_source(value, hosts))
    if value is None or isinstance(value, dict):
        raise ValueError(
            "must be a list of addresses, or {file: NAME}, {live: true} or both, or {url: URL}"
        )
    fixed, hosts = (
        _parse_entries(value, "") if isinstance(value, list) else _parse_entries([value], None)
    )
    if hosts and not isinstance(value, list):  # It may be the name of a file.
        raise ValueError(f"write [{value}] for a host name, or {{file: {value}}} for a file")
    source = parse_source({"hosts": value}, hosts) if hosts else None
    return replace(fixed, live=bool(source), source=source)


def _parse_delegated_host(value: dict[str, Any]) -> DelegatedHost:
    """Validate a list with the keys `segment` and `suffix`. Raises ValueError."""
    if value.keys() != {"segment", "suffix"} or not isinstance(value["segment"], str):
        raise ValueError('a host has exactly two keys, as in {segment: lan, suffix: "::10"}')
    try:
        suffix = int.from_bytes(socket.inet_pton(socket.AF_INET6, str(value["suffix"])))
    except (OSError, ValueError):
        suffix = 0
    if not 0 < suffix < 1 << 64:
        message = 'must be the last 64 bits of an IPv6 address, such as "::10"'
        raise ConstraintError(Violation("suffix", message))
    return DelegatedHost(value["segment"], suffix)


def _parse_entries(entries: list[Any], path: str | None) -> tuple[AddressList, list[str]]:
    """Return the addresses and the host names among the entries of a list. Raises ValueError.

    An error is reported at `path` and the entry's position, or without `path` at the list itself.
    """
    ranges: dict[int, list[Range]] = {4: [], 6: [], MAC: []}
    problems = []
    hosts = []
    for place, entry in enumerate(entries):
        try:
            family, ends = parse_member(entry if isinstance(entry, str) else "")
            ranges[family].append(ends)
        except ValueError as error:
            if name := host_name(entry):
                hosts.append(name)
                continue
            problems.append(Violation("" if path is None else f"{path}{place}", str(error)))
            if len(problems) == PROBLEMS_MAX:
                break
    if problems:
        raise ConstraintError(*problems)
    return from_ranges(ranges), hosts


def _seconds_schema(key: str, description: str) -> dict[str, Any]:
    """Return the JSON Schema of a key that is a time."""
    least, most = SECONDS[key]
    return {"type": "integer", "minimum": least, "maximum": most, "description": description}


NamedAddresses = Annotated[
    AddressList,
    PlainValidator(_parse_list),
    PlainSerializer(AddressList.texts),
    WithJsonSchema(
        {
            "format": "addresses",
            "anyOf": [
                {"type": "array", "items": {"type": "string", "format": "network"}},
                {
                    "title": "AddressFile",
                    "description": "A list whose entries come from a file, from `hafwctl set`, "
                    "from a URL or from DNS ([address lists](address-lists.md)). A file has one "
                    "address, network, range (192.0.2.10-192.0.2.19) or MAC per line. Further "
                    "columns are ignored, and `#` and `;` begin a comment.",
                    "type": "object",
                    "properties": {
                        "file": {
                            "type": "string",
                            "description": "The file's name, relative to policy.yaml.",
                        },
                        "live": {
                            "type": "boolean",
                            "default": False,
                            "description": "Allow `hafwctl set` to add to the list at run time.",
                        },
                        "url": {
                            "type": "string",
                            "description": "Refresh the list from this `https://`, `http://` or "
                            "`file:///` URL.",
                        },
                        "hosts": {
                            "type": "array",
                            "items": {"type": "string"},
                            "description": "Host names and addresses. You can also list host "
                            "names directly under the list's name, without `hosts`. Such a list "
                            "uses the defaults of `refresh_s` and `keep_s`.",
                        },
                        "refresh_s": _seconds_schema(
                            "refresh_s",
                            "The time between two refreshes: by default 3600 for a download, and "
                            "60 for a file or host names.",
                        ),
                        "keep_s": _seconds_schema(
                            "keep_s",
                            "With `hosts`: how long an address stays in the list after DNS has "
                            "stopped returning it.",
                        )
                        | {"default": KEEP_S},
                        "except_local": {
                            "type": "boolean",
                            "default": True,
                            "description": "With `url`: leave out the site's own networks. Also "
                            "refuse a download in which one entry is as large as an IPv4 /2 or "
                            "an IPv6 /3.",
                        },
                        "segment": {
                            "type": "string",
                            "description": "With `suffix` and no other key: a segment to which "
                            "a provider delegates a network.",
                        },
                        "suffix": {
                            "type": "string",
                            "description": "The last 64 bits of one host in the current network "
                            'of `segment`, such as `"::10"`.',
                        },
                    },
                    "minProperties": 1,
                    "additionalProperties": False,
                },
            ],
        }
    ),
]


def _parse_entry(value: Any) -> Entry | list[Entry]:
    """Validate an entry of `source` or `destination`. A range becomes a list of networks."""
    return _entry(value) if isinstance(value, str) else parse_network(value)


@lru_cache(maxsize=4096)
def _entry(text: str) -> Entry | list[Entry]:
    """Parse text as a list name, a MAC, a network, or a range (returned as networks)."""
    if _NAME.match(text) and text not in RESERVED_LIST_NAMES:
        return text  # Whether the list exists is checked later, with the whole policy.
    if mac := parse_mac(text):
        return mac_text(mac)
    if host_name(text):
        raise ValueError(
            "must be an IPv4 or IPv6 address or network; put a host name into a list under "
            "addresses"
        )
    family, (first, last) = parse_range(text)
    if "-" in text:
        kind: Any = IPv4Address if family == 4 else IPv6Address
        return list(summarize_address_range(kind(first), kind(last)))
    length = _BITS[family] - (last - first).bit_length()
    return IPv4Network((first, length)) if family == 4 else IPv6Network((first, length))


def flattened(entries: list[Any]) -> list[Entry]:
    """Flatten the networks of ranges into the list of entries.

    This runs after each entry is validated, so that errors give the positions in the file.
    """
    return [member for entry in entries for member in (entry if type(entry) is list else (entry,))]


def _entry_text(entry: Entry) -> str:
    """Format an entry of `source` or `destination` as `str` does."""
    return entry if isinstance(entry, str) else f"{first_address_text(entry)}/{entry.prefixlen}"


AddressEntry = Annotated[
    Entry,
    PlainValidator(_parse_entry),
    PlainSerializer(_entry_text),
    WithJsonSchema({"type": "string", "format": "entry"}),
]
