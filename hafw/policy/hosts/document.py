"""The model and the parser of hosts.yaml. Pure.

The file may have thousands of entries, and every apply and every list of hosts reads it. It is
therefore validated by hand, which takes a fraction of the time of pydantic's models.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import Any, NamedTuple

from hafw.base.errors import ConfigError, ConstraintError, KeyMessage, Violation
from hafw.config.document import PROBLEMS_MAX, in_file_order, locate, parse_document
from hafw.config.fields import Address, Network, parse_network
from hafw.policy.hosts.vpn import VpnTunnel, VpnUser, parse_endpoint, parse_public_key
from hafw.policy.schema.addresses import (
    BLOCK_LIST_NAMES,
    RESERVED_LIST_NAMES,
    mac_text,
    parse_mac,
    parse_range,
)
from hafw.policy.sources import HOSTS_FILE

ENTRIES_MAX = 20_000
"""The most entries of one section."""
MACS_MAX = 16
"""The most MACs of one host. They must fit into one line of dnsmasq's configuration."""
_NAME = re.compile(r"[a-z](?:[a-z0-9-]{0,30}[a-z0-9])?")
_LIKE_A_MAC = re.compile(r"[0-9a-f]{1,6}(?:-[0-9a-f]{1,6})+")
_KEYWORDS = ("self", "localhost", "none", "null", "true", "false", "ignore", "infinite")
"""Words with a meaning in a policy, in DNS, in commands, in YAML, or in dnsmasq's `dhcp-host`."""
_RESERVED_NAMES = frozenset((*RESERVED_LIST_NAMES, *BLOCK_LIST_NAMES, *_KEYWORDS))
_SETTING = re.compile(r"(?m)^[ \t]*(?!---\s*$)[^\s#]")
"""The beginning of a line that is neither blank nor a comment."""


class Identity(NamedTuple):
    """What a name stands for. Without MACs, its owner can have no other addresses than these."""

    macs: tuple[int, ...]
    addresses: tuple[Address, ...]


class Host(NamedTuple):
    """A device with its MACs, and at most one reserved address of each IP version."""

    macs: tuple[int, ...]
    addresses: tuple[Address, ...] = ()

    def as_entry(self) -> dict[str, Any]:
        """Return the host as hosts.yaml writes it."""
        keys = {"mac": list(map(mac_text, self.macs)), "address": list(map(str, self.addresses))}
        return {key: texts if texts[1:] else texts[0] for key, texts in keys.items() if texts}


@dataclass(frozen=True)
class HostsDocument:
    """A valid hosts.yaml. Each field is a section, with its entries by name."""

    hosts: Mapping[str, Host] = field(default_factory=dict)
    vpn_users: Mapping[str, VpnUser] = field(default_factory=dict)
    vpn_tunnels: Mapping[str, VpnTunnel] = field(default_factory=dict)
    """The tunnels that have users, by interface. Rules cannot use these names."""

    def entries(self) -> Iterator[tuple[str, str, Identity]]:
        """Yield the section, the name and the identity of each entry."""
        for name, host in self.hosts.items():
            yield "hosts", name, Identity(host.macs, host.addresses)
        for name, user in self.vpn_users.items():
            yield "vpn_users", name, Identity((), user.addresses)

    @cached_property
    def identities(self) -> dict[str, Identity]:
        """What each name of any section stands for."""
        return {name: identity for _, name, identity in self.entries()}

    @cached_property
    def name_of_mac(self) -> dict[int, str]:
        """The name that each declared MAC belongs to."""
        return {mac: name for name, found in self.identities.items() for mac in found.macs}

    @cached_property
    def name_of_address(self) -> dict[bytes, str]:
        """The name that each declared address belongs to, by the packed address."""
        identities = self.identities.items()
        return {address.packed: name for name, found in identities for address in found.addresses}


def check_name(name: str) -> None:
    """Raise ValueError unless an entry can have this name."""
    if not _NAME.fullmatch(name):
        raise ValueError(
            "a name has up to 32 lower-case letters, digits and hyphens; it begins with a letter "
            "and does not end with a hyphen"
        )
    if name in _RESERVED_NAMES:
        raise ValueError("this name is reserved; choose another")
    if _LIKE_A_MAC.fullmatch(name) and parse_mac(name):
        raise ValueError("a name must not look like a MAC")


def parse_host_address(text: object) -> Address:
    """Parse an address that one host can have. Raises ValueError."""
    try:
        family, (first, _) = parse_range(text if isinstance(text, str) else "")
        if not set(str(text)).isdisjoint("/-"):
            raise ValueError
    except ValueError:
        raise ValueError("must be one IPv4 or IPv6 address, such as 192.0.2.30") from None
    address = IPv4Address(first) if family == 4 else IPv6Address(first)
    is_special = address.is_multicast or address.is_loopback or address.is_link_local
    if is_special or address.is_unspecified or address.is_reserved:
        raise ValueError("is not an address that a host can be given")
    return address


def _parse_mac(text: object) -> int:
    """Parse a host's MAC. Raises ValueError."""
    if mac := parse_mac(text if isinstance(text, str) else ""):
        return mac
    raise ValueError("must be a MAC, such as 02:00:5e:10:00:01")


def parse_values(entry: Mapping[str, Any], key: str, parse: Callable[[Any], Any]) -> list[Any]:
    """Parse a key that has one value or a list of them. Raises ConstraintError."""
    given = entry.get(key, [])
    try:
        return list(dict.fromkeys(map(parse, given if isinstance(given, list) else [given])))
    except ValueError as error:
        raise ConstraintError(Violation(key, str(error))) from None


def _parse_host(entry: object) -> Host:
    """Validate an entry under `hosts`. Raises ValueError."""
    if not isinstance(entry, dict):
        raise ValueError("must have keys, as in {mac: 02:00:5e:10:00:01, address: 192.0.2.30}")
    for key in sorted(entry.keys() - {"mac", "address"}):
        raise ConstraintError(Violation(key, "unknown key; a host has `mac` and `address`"))
    macs = parse_values(entry, "mac", _parse_mac)
    if not 0 < len(macs) <= MACS_MAX:
        raise ValueError(f"needs the key `mac`, with at most {MACS_MAX} MACs")
    addresses = parse_values(entry, "address", parse_host_address)
    if len({address.version for address in addresses}) < len(addresses):
        raise ConstraintError(Violation("address", "a host has one address of each IP version"))
    return Host(tuple(macs), tuple(addresses))


def _parse_vpn_user(entry: object) -> VpnUser:
    """Validate an entry under `vpn_users`. Raises ValueError."""
    keys = _with_keys(entry, "a VPN user", "public_key", "address")
    addresses = parse_values(keys, "address", parse_host_address)
    if not addresses or len({address.version for address in addresses}) < len(addresses):
        raise ValueError("needs the key `address`, with at most one address of each IP version")
    return VpnUser(_parse_text(keys, "public_key", parse_public_key), tuple(addresses))


def _parse_vpn_tunnel(entry: object) -> VpnTunnel:
    """Validate an entry under `vpn_tunnels`. Raises ValueError."""
    keys = _with_keys(entry or {}, "a tunnel", "endpoint", "networks")
    networks: list[Network] = parse_values(keys, "networks", lambda text: parse_network(str(text)))
    return VpnTunnel(_parse_text(keys, "endpoint", parse_endpoint), tuple(networks))


def _with_keys(entry: object, what: str, *keys: str) -> Mapping[str, Any]:
    """Return an entry if it has no other keys than these. Raises ValueError."""
    known = f"{what} has {' and '.join(f'`{key}`' for key in keys)}"
    if not isinstance(entry, dict):
        raise ValueError(f"must have keys; {known}")
    for key in sorted(entry.keys() - set(keys)):
        raise ConstraintError(Violation(key, f"unknown key; {known}"))
    return entry


def _parse_text(entry: Mapping[str, Any], key: str, parse: Callable[[Any], str]) -> str:
    """Parse an optional key that has one text. Raises ConstraintError."""
    try:
        return parse(entry[key]) if key in entry else ""
    except ValueError as error:
        raise ConstraintError(Violation(key, str(error))) from None


_SECTIONS: dict[str, Callable[[object], Any]] = {
    "hosts": _parse_host,
    "vpn_users": _parse_vpn_user,
    "vpn_tunnels": _parse_vpn_tunnel,
}
"""The parser of an entry, for each field of `HostsDocument`."""
_Problem = tuple[tuple[str, ...], str]


def has_settings(text: str) -> bool:
    """Return True if a YAML text has more than comments."""
    return _SETTING.search(text) is not None


@lru_cache(maxsize=2)
def parse_hosts(text: str) -> HostsDocument:
    """Parse and validate the text of a hosts.yaml, which may be empty. Raises ConfigError."""
    if not has_settings(text):
        return HostsDocument()
    document = parse_document(HOSTS_FILE, text)
    problems: list[_Problem] = []
    sections = {}
    for section, entries in document.value.items():
        if section not in _SECTIONS:
            known = ", ".join(_SECTIONS)
            message = f"unknown key; beside a policy, this file is hafw's and has: {known}"
            problems.append(((section,), KeyMessage(message)))
        elif not isinstance(entries, dict | None) or len(entries or ()) > ENTRIES_MAX:
            problems.append(((section,), f"must map up to {ENTRIES_MAX:,} names to their keys"))
        else:
            sections[section] = _parse_section(section, entries or {}, problems)
    parsed = HostsDocument(**sections)
    problems += _duplicates(parsed)
    if problems or document.problems:
        located = [locate(document, path, why, None) for path, why in problems[:PROBLEMS_MAX]]
        raise ConfigError(HOSTS_FILE, in_file_order([*document.problems[:PROBLEMS_MAX], *located]))
    return parsed


def _parse_section(
    section: str, entries: Mapping[str, Any], problems: list[_Problem]
) -> dict[str, Any]:
    """Return the valid entries of a section, and add the others' errors to `problems`."""
    parsed = {}
    for name, entry in entries.items():
        try:
            check_name(name)
            parsed[name] = _SECTIONS[section](entry)
        except ConstraintError as error:
            problems += [
                ((section, name, found.path), found.message) for found in error.violations
            ]
        except ValueError as error:
            problems.append(((section, name), str(error)))
    return parsed


def _duplicates(document: HostsDocument) -> Iterator[_Problem]:
    """Yield a problem for each name, MAC, address and key that two entries have."""
    sections: dict[str, str] = {}
    owners: dict[int | bytes, str] = {}
    for section, name, identity in document.entries():
        if sections.setdefault(name, section) != section:
            yield (section, name), f"this name is also under {sections[name]}"
        for mac in identity.macs:
            if owners.setdefault(mac, name) != name:
                yield (section, name), f"{mac_text(mac)} belongs to {owners[mac]} already"
        for address in identity.addresses:
            if owners.setdefault(address.packed, name) != name:
                yield (section, name), f"{address} belongs to {owners[address.packed]} already"
    holders: dict[str, str] = {}
    for name, (key, _) in document.vpn_users.items():
        if key and holders.setdefault(key, name) != name:
            yield ("vpn_users", name), f"this key belongs to {holders[key]} already"
