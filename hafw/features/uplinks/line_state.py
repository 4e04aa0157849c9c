"""What a gateway knows about a provider's line now, for the other components of hafwd. Pure."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface, IPv6Network

import msgspec


class LineState(msgspec.Struct, frozen=True):
    """One line. A BACKUP has the same values as the ACTIVE gateway, except for a PPP session's."""

    interface: str
    """The interface with the line's addresses and routes. With PPPoE it is often missing."""
    is_active: bool = False
    """Whether this gateway holds the line's group."""
    addresses: tuple[IPv4Interface | IPv6Interface, ...] = ()
    """The public addresses that `interface` has on this gateway."""
    prefix: IPv6Network | None = None
    """The whole delegated prefix."""
    networks: dict[str, IPv6Network] = {}
    """The /64 of the delegated prefix that each segment has."""
    retired: dict[str, tuple[IPv6Network, ...]] = {}
    """The networks that each segment has lost, and whose addresses hosts may still have."""
    name_servers: tuple[IPv4Address | IPv6Address, ...] = ()
    why_down: str = ""
    """Why the line carries no traffic, as the ACTIVE gateway last reported it, or ""."""
    is_silent: bool = False
    """Whether the reason is that nothing answers, which a dead port would cause too."""
    stalled: frozenset[int] = frozenset()
    """The IP versions in which the router replies, but no answer comes back from behind it."""
