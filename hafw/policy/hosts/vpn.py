"""The sections `vpn_users` and `vpn_tunnels` of hosts.yaml. Pure."""

from __future__ import annotations

import re
from ipaddress import IPv6Address
from typing import Any, NamedTuple

from hafw.config.fields import Address, Network

_KEY = re.compile(r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=")
_ENDPOINT = re.compile(
    r"(?:\[(?P<ipv6>[0-9a-fA-F:.]+)\]|[A-Za-z0-9][A-Za-z0-9.-]{0,252})(?::(?P<port>[0-9]{1,5}))?"
)


class VpnUser(NamedTuple):
    """A WireGuard peer with at most one address of each IP version. No key means no access."""

    public_key: str
    addresses: tuple[Address, ...]

    def as_entry(self) -> dict[str, Any]:
        """Return the user as hosts.yaml writes it."""
        keys = {"public_key": self.public_key, "address": list(map(str, self.addresses))}
        return {key: value for key, value in keys.items() if value}


class VpnTunnel(NamedTuple):
    """A tunnel that has users, and what their profiles say in place of hafw's choice."""

    endpoint: str = ""
    networks: tuple[Network, ...] = ()

    def as_entry(self) -> dict[str, Any]:
        """Return the tunnel as hosts.yaml writes it."""
        keys = {"endpoint": self.endpoint, "networks": list(map(str, self.networks))}
        return {key: value for key, value in keys.items() if value}


def parse_public_key(text: object) -> str:
    """Validate a public key. Raises ValueError, which never quotes what may be a private one."""
    if not (isinstance(text, str) and _KEY.fullmatch(text.strip())) or text.startswith("A" * 43):
        raise ValueError("must be a WireGuard public key, which has 44 characters and ends in =")
    return text.strip()


def parse_endpoint(text: object) -> str:
    """Validate a host name or an address, with an optional port. Raises ValueError."""
    given = text.strip() if isinstance(text, str) else ""
    if given.count(":") > 1 and not given.startswith("["):
        given = f"[{given}]"
    found = _ENDPOINT.fullmatch(given)
    try:
        if found is None or not 0 < int(found["port"] or 1) < 1 << 16:
            raise ValueError
        IPv6Address(found["ipv6"] or "::")
    except ValueError:
        raise ValueError(
            "must be a host name or an address, with an optional port, as in vpn.example.org:51820"
        ) from None
    return given
