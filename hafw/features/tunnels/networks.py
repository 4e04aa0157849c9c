"""Remember which networks belong to tunnels, also while no route says so (ADR 0062). Pure.

A network is *claimed* while a gateway routes it into a tunnel, or the revision asks for that.
It is remembered beyond that, because the end of a route is exactly when traffic would leak.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from hafw.kernel.routes import MAIN_TABLE

Network = IPv4Network | IPv6Network

NETWORKS_MAX = 4096
"""The most networks that are remembered. Beyond that, the oldest unclaimed ones are forgotten."""
ENDPOINTS_MAX = 8
WIDE_BITS = 3
"""A route with a prefix up to this long, such as 0.0.0.0/1 or 2000::/3, is a default route."""
RELEASE_S = 30.0
"""How long a network must have another use before it is forgotten."""
UNDO_S = 60.0
"""How long the tunnels may take to lose the routes of an undone revision."""


class TunnelNetwork(msgspec.Struct, frozen=True):
    """A network that a routing table leads into a tunnel. It is stored, and sent to gateways."""

    to: str
    tunnel: str
    """The tunnel's name under `devices`, or else its interface."""
    table: Annotated[int, msgspec.Meta(ge=1, le=0xFFFFFFFF)] = MAIN_TABLE
    is_dynamic: bool = False
    """True for the route of a routing daemon, which an aggregate may replace at any time."""
    endpoints: Annotated[tuple[str, ...], msgspec.Meta(max_length=ENDPOINTS_MAX)] = ()
    """The hosts in the network that the gateway itself must reach outside the tunnel."""
    revision: int = 0
    """The revision whose undo takes the network back, or 0."""

    def __post_init__(self) -> None:
        """Refuse invalid addresses, which msgspec reports as a ValidationError."""
        for text in (self.to, *self.endpoints):
            if str(ip_network(text)) != text or "%" in text:
                raise ValueError("not a network")

    @property
    def network(self) -> Network:
        """The parsed network."""
        return ip_network(self.to)

    @property
    def key(self) -> tuple[int, str]:
        """The table and the destination, which identify the network."""
        return self.table, self.to


class OtherRoute(NamedTuple):
    """A route by an interface that is no tunnel."""

    table: int
    to: Network
    is_connected: bool = False


class Survey(NamedTuple):
    """What the gateways' routes and the revision say now."""

    claimed: Collection[TunnelNetwork] = ()
    others: Collection[OtherRoute] = ()
    down: Collection[str] = ()
    """The declared tunnels that work on no gateway."""
    revision: int = 0
    is_undone: bool = False


def contains(outer: Network, inner: Network) -> bool:
    """Return True if a network is another one, or a part of it."""
    return inner.network_address in outer and inner.prefixlen >= outer.prefixlen


class TunnelMemory:
    """The networks of one gateway's tunnels, oldest first."""

    def __init__(self, stored: Iterable[TunnelNetwork] = ()) -> None:
        self._known = {entry.key: entry for entry in stored}
        self._reused_since: Mapping[tuple[int, str], float] = {}
        self._undone: tuple[int, float] | None = None
        """The last undone revision, and when this object has learnt of its undo."""

    @property
    def networks(self) -> list[TunnelNetwork]:
        """All networks that must not be reached by another interface."""
        return list(self._known.values())

    def adopt(self, networks: Iterable[TunnelNetwork]) -> None:
        """Add what another gateway remembers."""
        self._known = {entry.key: entry for entry in networks} | self._known

    def update(self, survey: Survey, *, now: float) -> None:
        """Learn the claimed networks, and forget those that have got another use."""
        revision = self._open_revision(survey, now=now)
        for claim in survey.claimed:
            known = self._known.get(claim.key, replace(claim, revision=revision))
            endpoints = tuple(dict.fromkeys(known.endpoints + claim.endpoints))[-ENDPOINTS_MAX:]
            self._known[claim.key] = replace(claim, endpoints=endpoints, revision=known.revision)

        claimed = {claim.key for claim in survey.claimed}
        unclaimed = [entry for entry in self._known.values() if entry.key not in claimed]
        self._reused_since = {
            entry.key: self._reused_since.get(entry.key, now)
            for entry in unclaimed
            if entry.tunnel not in survey.down and _has_other_use(entry, survey.others)
        }
        for entry in unclaimed:
            is_taken_back = survey.is_undone and entry.revision == survey.revision
            is_released = now - self._reused_since.get(entry.key, now) >= RELEASE_S
            if is_taken_back or is_released or len(self._known) > NETWORKS_MAX:
                del self._known[entry.key]

    def _open_revision(self, survey: Survey, *, now: float) -> int:
        """Return the revision to which new networks belong, or 0 once its undo is complete."""
        if not survey.is_undone:
            return survey.revision
        if self._undone is None or self._undone[0] != survey.revision:
            self._undone = survey.revision, now
        if now - self._undone[1] < UNDO_S:
            return survey.revision
        self._known = {key: replace(entry, revision=0) for key, entry in self._known.items()}
        return 0


def _has_other_use(entry: TunnelNetwork, others: Iterable[OtherRoute]) -> bool:
    """Return True if a network that its working tunnel lacks is meant to be reached otherwise."""
    network = entry.network
    if entry.table == MAIN_TABLE and network.prefixlen <= WIDE_BITS:
        return True  # The tunnel has ceased to be the way to the Internet.
    return any(
        other.to == network or (other.is_connected and contains(other.to, network))
        for other in others
        if other.table == entry.table
    )
