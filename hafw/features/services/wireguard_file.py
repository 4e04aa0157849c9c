"""Parse a file of wg-quick(8), or the output of ``wg showconf``. Pure.

`wg` cannot test a file without an interface and a name server, and its errors quote keys.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_interface, ip_network
from typing import NamedTuple

from hafw.config.fields import Network

KEY = r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]="
_SETTINGS = {
    "[interface]": {
        "PrivateKey": KEY,
        "ListenPort": r"(?P<u16>[0-9]{1,5})",
        "FwMark": r"(?i:off)|[0-9]{1,10}|0x[0-9a-fA-F]{1,8}",
        "Address": r".*",
        "DNS": r".*",
        "MTU": r"(?P<u16>[0-9]{1,5})?",
        "Table": r"[\w.-]*",
        "PreUp": r".*",
        "PostUp": r".*",
        "PreDown": r".*",
        "PostDown": r".*",
        "SaveConfig": r"(?i:true|false)",
    },
    "[peer]": {
        "PublicKey": KEY,
        "PresharedKey": KEY,
        "AllowedIPs": r"[^,]+(,[^,]+)*",
        "Endpoint": r"(\[[\w:.%-]+\]|[\w:.-]+):(?P<u16>[0-9]{1,5})",
        "PersistentKeepalive": r"(?i:off)|(?P<u16>[0-9]{1,5})",
    },
}
"""The pattern of each setting's value without its spaces, by section."""
_NAME = re.compile(r"[ \t#]*(?:(?i:name) *[=:] *)?(\w[\w .@'()-]{0,39}?)[ \t\r]*")
"""A comment that is a name. A private file's other comments may hold secrets."""


class Setting(NamedTuple):
    """One line of [Interface]."""

    line: int
    name: str
    value: str


@dataclass
class TunnelPeer:
    """One [Peer] section."""

    line: int = field(compare=False)
    public_key: str = ""
    preshared_key: str = field(default="", repr=False)
    endpoint: str = ""
    keepalive_s: int = 0
    networks: set[Network] = field(default_factory=set)
    name: str = field(default="", compare=False)
    """What a comment beside, below or above the line [Peer] calls the peer, or ""."""

    def section(self) -> str:
        """Return the text with which ``wg addconf`` creates or updates the peer."""
        settings = {
            "PublicKey": self.public_key,
            "PresharedKey": self.preshared_key,
            "Endpoint": self.endpoint,
            "PersistentKeepalive": str(self.keepalive_s),
        }
        lines = [f"{key} = {value}\n" for key, value in settings.items() if value]
        lines += sorted(f"AllowedIPs = {network}\n" for network in self.networks)
        return "[Peer]\n" + "".join(lines)


@dataclass
class TunnelFile:
    """The settings of a tunnel's [Interface] in their order, and its peers by public key."""

    settings: list[Setting] = field(default_factory=list, repr=False)
    connected: list[Network] = field(default_factory=list)
    """The networks of the interface's own addresses."""
    peers: dict[str, TunnelPeer] = field(default_factory=dict)

    def value(self, name: str) -> str:
        """Return the last value of a setting of [Interface], or ""."""
        values = [setting.value for setting in self.settings if setting.name == name]
        return values[-1] if values else ""

    @property
    def table(self) -> str:
        """The routing table of the peers' networks: a name, a number, "auto" or "off"."""
        return self.value("Table") or "auto"

    @property
    def networks(self) -> set[Network]:
        """The allowed addresses of all peers."""
        found: set[Network] = set()
        for peer in self.peers.values():
            found |= peer.networks
        return found

    @property
    def restart_digest(self) -> str:
        """A digest of what wg-quick sets up only at its start, as 0.10.0 has stored it."""
        settings = [(setting.name, setting.value) for setting in self.settings]
        defaults = sorted(network.version for network in self.networks if not network.prefixlen)
        parts = (settings, defaults if self.table == "auto" else [])
        return hashlib.sha256(repr(parts).encode()).hexdigest()

    def needs_route(self, network: Network) -> bool:
        """Return True if wg-quick adds an ordinary route for a peer's network."""
        if self.table != "auto":
            return self.table != "off"
        for own in self.connected:
            if network.network_address in own and network.prefixlen >= own.prefixlen:
                return False
        return network.prefixlen > 0


def host_name(endpoint: str) -> str:
    """Return the name in an endpoint, or "" if it has an address."""
    host = endpoint.rpartition(":")[0].strip("[]")
    try:
        ip_address(host)
    except ValueError:
        return host
    return ""


def parse_tunnel(text: str) -> TunnelFile:
    """Parse a tunnel's file. Raises ValueError with the line, and never with its text."""
    if text.startswith(("\ufeff", "\ufffd\ufffd")):
        raise ValueError("line 1 has a byte order mark; save the file as UTF-8 without one")
    tunnel = TunnelFile()
    peers: list[TunnelPeer] = []
    section = ""
    lines = text.split("\n")
    for number, whole_line in enumerate(lines, start=1):
        line = whole_line.partition("#")[0].strip(" \t\r")
        if line.lower() in _SETTINGS:
            section = line.lower()
            if section == "[peer]":
                peers.append(TunnelPeer(number, name=_name_at(lines, number - 1)))
        elif line:
            name, equals, value = line.partition("=")
            names = {known.lower(): known for known in _SETTINGS.get(section, ())}
            key = names.get(name.rstrip(" \t").lower())
            if key is None or not equals:
                raise ValueError(f"line {number} is not a setting of its section")
            try:
                compact = _validated(_SETTINGS[section][key], value)
                if section == "[peer]":
                    _set_in_peer(peers[-1], key, compact)
                else:
                    _set_in_interface(tunnel, Setting(number, key, value.strip()))
            except ValueError:
                raise ValueError(f"line {number} has an invalid {key}") from None
    for peer in peers:
        if not peer.public_key:
            raise ValueError(f"the peer in line {peer.line} has no PublicKey")
        # Otherwise a user would stay admitted after one of the sections has been deleted.
        first = tunnel.peers.setdefault(peer.public_key, peer)
        if first is not peer:
            raise ValueError(f"the peers in lines {first.line} and {peer.line} have the same key")
    return tunnel


def peers_in(content: bytes) -> dict[str, TunnelPeer]:
    """Return the peers of a file by their public keys, or none if it is not WireGuard's."""
    try:
        return parse_tunnel(content.decode(errors="replace")).peers
    except ValueError:
        return {}


def _name_at(lines: list[str], index: int) -> str:
    """Return the name in a comment at a section's heading, or ""."""
    comments = [lines[index].partition("#")[2]]
    neighbours = *lines[index + 1 : index + 2], *lines[max(index - 1, 0) : index]
    comments += [line for line in neighbours if line.lstrip().startswith("#")]
    return next((found[1] for found in map(_NAME.fullmatch, comments) if found), "")


def _validated(pattern: str, value: str) -> str:
    """Return a value without its spaces, as `wg` reads it. Raises ValueError."""
    compact = re.sub(r"[ \t]", "", value)
    found = re.fullmatch(pattern, compact, re.ASCII)
    if found is None or int(found.groupdict().get("u16") or 0) > 0xFFFF:
        raise ValueError
    return compact


def _set_in_interface(tunnel: TunnelFile, setting: Setting) -> None:
    """Store a setting of [Interface]. Raises ValueError."""
    tunnel.settings.append(setting)
    if setting.name == "Address":
        addresses = setting.value.replace(",", " ").split()
        tunnel.connected += [ip_interface(address).network for address in addresses]


def _set_in_peer(peer: TunnelPeer, key: str, value: str) -> None:
    """Store a setting of [Peer]. Raises ValueError."""
    match key:
        case "PublicKey":
            if peer.public_key:
                raise ValueError  # The line [Peer] between two users is missing.
            peer.public_key = value
        case "PresharedKey":
            peer.preshared_key = value
        case "Endpoint":
            peer.endpoint = value
        case "PersistentKeepalive":
            peer.keepalive_s = int(value) if value.isdecimal() else 0
        case "AllowedIPs":
            for network in value.split(","):
                if not re.fullmatch(r"[0-9a-fA-F.:]+(/[0-9]+)?", network):
                    raise ValueError  # Python also accepts netmasks and scopes.
                peer.networks.add(ip_network(network, strict=False))
