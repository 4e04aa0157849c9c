"""The results of the requests about VPN users, for hafwctl and the HTTP API. Pure types."""

from __future__ import annotations

import msgspec


class VpnRow(msgspec.Struct, frozen=True):
    """One VPN user. A revoked user whom the policy still names has no `public_key`."""

    name: str
    addresses: tuple[str, ...]
    public_key: str
    handshake_s: int | None = None
    """The Unix time of the last handshake with any gateway, or None if none is known."""


class VpnList(msgspec.Struct, frozen=True):
    """All VPN users, and the revision that declares them."""

    revision: int
    has_tunnel: bool
    users: list[VpnRow]


class VpnResult(msgspec.Struct, frozen=True):
    """The outcome of a change, or what a dry run would do."""

    changed: bool
    summary: list[str]
    """Sentences for the operator, which are true before the change as well as after it."""
    warnings: list[str] = []
    revision: int | None = None
    profile: str = ""
    """A new user's WireGuard file. hafwd leaves `PRIVATE_KEY` in it, as it never has that key."""

    def __repr__(self) -> str:
        return f"VpnResult(changed={self.changed}, summary={self.summary})"


class TunnelPlan(msgspec.Struct, frozen=True):
    """The revision that sets up a tunnel for users. It has no `texts` if there is a tunnel."""

    base: int
    texts: dict[str, str] = {}
    """The changed files by their paths in a site directory. One has the tunnel's private key."""
    diff: str = ""
    """The change for the operator, without that key."""
    summary: list[str] = []


PRIVATE_KEY = "YOUR-PRIVATE-KEY"
