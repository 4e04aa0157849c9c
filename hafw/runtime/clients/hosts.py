"""The results of the requests about hosts, for hafwctl and the HTTP API. Pure types."""

from __future__ import annotations

import msgspec


class Ban(msgspec.Struct, frozen=True):
    """Who has blocked a host, when and why. `by` is empty if that was not recorded."""

    by: str
    at_s: float
    why: str = ""
    left_s: int | None = None
    """The time until the block ends, or None if it stays."""


class HostRow(msgspec.Struct, frozen=True):
    """A host that is declared, seen or blocked. `name` is empty unless it is declared."""

    name: str
    macs: tuple[str, ...]
    addresses: tuple[str, ...] = ()
    """The addresses that the host has now, as far as they are known. IPv4 comes first."""
    reserved: tuple[str, ...] = ()
    segment: str = ""
    dhcp_name: str = ""
    """What the device calls itself. This is untrusted text, which decides nothing."""
    lease_ends_s: float | None = None
    """The Unix time at which its DHCP lease ends, 0 if it never does, or None without one."""
    rx_bps: int | None = None
    tx_bps: int | None = None
    """The bits per second that the host receives and sends, or None if they are not known."""
    blocked: bool = False
    ban: Ban | None = None


class HostList(msgspec.Struct, frozen=True):
    """All hosts, and the revision that declares them."""

    revision: int
    hosts: list[HostRow]
    warnings: list[str] = []


class Named(msgspec.Struct, frozen=True, array_like=True):
    """The MACs of a declared name, and its addresses: the declared ones first, then those seen."""

    macs: tuple[str, ...]
    addresses: tuple[str, ...]


class HostResult(msgspec.Struct, frozen=True):
    """The outcome of a change, or what a dry run would do."""

    changed: bool
    summary: list[str]
    """Sentences for the operator, which are true before the change as well as after it."""
    warnings: list[str] = []
    revision: int | None = None
    """The revision that has the change. A block makes none."""
