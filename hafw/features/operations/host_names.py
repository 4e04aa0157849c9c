"""Take and show the names from hosts.yaml in commands and in the HTTP API. Shell."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

import msgspec

from hafw.base.errors import HafwError, RefusedError
from hafw.features.operations.flow_query import FlowQuery, FlowRow, parse_endpoint
from hafw.features.operations.scope import Scope, local_gateway
from hafw.policy.sources import has_hosts
from hafw.runtime.clients.api import ListNames
from hafw.runtime.clients.client import Unavailable, ask_hafwd
from hafw.runtime.clients.hosts import Named

ANSWER_S = 5.0
"""A command that only shows names must not wait long for a hafwd that hangs."""
NAME_COLUMNS = ("src_name", "dst_name")
_NAME = re.compile(r"[a-z][a-z0-9-]*", re.IGNORECASE)
_MAC = re.compile(r"(?i)([0-9a-f]{1,2}-){5}[0-9a-f]{1,2}|[0-9a-f]{4,6}(-[0-9a-f]{4,6}){1,2}")


def is_name(text: str) -> bool:
    """Return True if a word can only be a name, and no address or MAC."""
    return bool(_NAME.fullmatch(text)) and not _MAC.fullmatch(text)


class HostNames:
    """The declared names, with the MACs and addresses that they had when they were read."""

    def __init__(self, names: Mapping[str, Named]) -> None:
        self.names = names
        self._by_key = {
            key: name for name, named in names.items() for key in (*named.macs, *named.addresses)
        }

    def __bool__(self) -> bool:
        return bool(self.names)

    def name_of(self, address_or_mac: str | None) -> str | None:
        """Return the name that an address or a MAC belongs to, or None."""
        return self._by_key.get(address_or_mac or "")

    def named(self, name: str) -> Named:
        """Return what a name stands for. Raises RefusedError."""
        if name.lower() not in self.names:
            raise RefusedError(f"no host is named {name}: see hafwctl host list")
        return self.names[name.lower()]

    def packed_addresses(self, name: str) -> frozenset[bytes]:
        """Return the known addresses of a name. Raises RefusedError."""
        return frozenset(ip_address(text).packed for text in self.named(name).addresses)

    def flow_query(self, places: Iterable[IPv4Network | IPv6Network | str]) -> FlowQuery:
        """Return a search for flows with all these networks and names. Raises RefusedError."""
        given = list(places)
        return FlowQuery(
            networks=tuple(place for place in given if not isinstance(place, str)),
            hosts=tuple(self.packed_addresses(name) for name in given if isinstance(name, str)),
        )

    def as_packet(self, words: Sequence[str]) -> tuple[list[str], bytes | None]:
        """Replace the names in ``PROTOCOL SOURCE DESTINATION``; also return the source's MAC.

        Raises RefusedError.
        """
        ends = {index: words[index].partition(":") for index in (1, -1)}
        named = {
            index: self.named(end[0])
            for index, end in ends.items()
            if is_name(end[0]) and ":" not in end[2]
        }
        versions = [4, 6]
        for index in ends.keys() - named.keys():
            with suppress(ValueError):
                versions = [4 if len(parse_endpoint(words[index]).address) == 4 else 6]
        for version in versions:
            usable = {
                index: [text for text in found.addresses if ip_address(text).version == version]
                for index, found in named.items()
            }
            if all(usable.values()):
                break
        else:
            lacking = next(ends[index][0] for index in usable if not usable[index])
            raise RefusedError(
                f"no {'' if versions[1:] else f'IPv{versions[0]} '}address of {lacking} is known "
                "that fits the other end: give an address of its segment, and for a source --mac"
            )
        replaced = list(words)
        for index, (address, *_) in usable.items():
            _, colon, port = ends[index]
            replaced[index] = (f"[{address}]" if version == 6 else address) + colon + port
        macs = named[1].macs if 1 in named else ()
        return replaced, bytes.fromhex(macs[0].replace(":", "")) if macs else None

    def as_entries(self, entries: Iterable[str]) -> list[str]:
        """Replace each name among the entries of a list by its MACs, or else by its addresses."""
        found: list[str] = []
        for entry in entries:
            named = self.names.get(entry.strip().lower())
            found += (named.macs or named.addresses) if named else [entry]
        return found

    def with_names(self, row: FlowRow) -> FlowRow:
        """Add ``src_name`` and ``dst_name`` to the row of a flow, if the site has names."""
        if not self.names:
            return row
        source = self.name_of(str(row["src"]))
        destination = self.name_of(str(row.get("nat_dst"))) or self.name_of(str(row["dst"]))
        return {**row, "src_name": source, "dst_name": destination}


NO_NAMES = HostNames({})


def has_names(words: Sequence[str]) -> bool:
    """Return True if ``PROTOCOL SOURCE DESTINATION`` has ``NAME`` or ``NAME:PORT`` as an end."""
    if len(words) < 3 or any(word.startswith("--") for word in words):
        return False  # The parser of packets says what is wrong.
    ends = (words[1], words[-1])
    return any(end.count(":") <= 1 and is_name(end.partition(":")[0]) for end in ends)


def read_names(scope: Scope, *, needed: bool = False) -> HostNames:
    """Ask hafwd for the names. Unless they are `needed`, a failure only leaves them out."""
    with suppress(*(() if needed else (HafwError,))):
        paths = local_gateway(scope)
        if has_hosts(paths.loaded_pack):
            reply = ask_hafwd(paths, ListNames(), ANSWER_S)
            if isinstance(reply, Unavailable) or not reply.ok:
                why = reply.reason if isinstance(reply, Unavailable) else reply.error
                raise RefusedError(f"the hosts' names are not known: {why}")
            return HostNames(msgspec.convert(reply.result, dict[str, Named]))
    return NO_NAMES


def parse_network_or_name(text: str) -> IPv4Network | IPv6Network | str:
    """Parse ``ADDRESS[/BITS]``, ignoring host bits, or else a name. Raises ValueError."""
    return text.lower() if is_name(text) else ip_network(text, strict=False)
