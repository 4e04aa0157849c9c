"""Decide which addresses and routes a line's facts give a gateway. Pure.

A provider cannot take over a network of the site. The subnet of an IPv4 lease gets no route,
and of the routes in a lease only the default route counts. An address or a prefix that lies in one
of the site's networks is refused.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from ipaddress import (
    IPv4Interface,
    IPv4Network,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_network,
)
from typing import NamedTuple

from hafw.base.conditions import Condition, providers
from hafw.config.model import ClusterConfig
from hafw.features.providers.facts import Facts, current
from hafw.policy.sets.line_addresses import gateway_address

Network = IPv4Network | IPv6Network

METRIC = 141
"""The metric of the first provider's default routes. Each further provider has one more."""
DOWN_METRIC = 1000
"""This is added while a line is down, so that the line is the last resort."""
_DELEGABLE = (IPv6Network("2000::/3"), IPv6Network("fc00::/7"))
_LARGEST_PREFIX = 48


class LineAddress(NamedTuple):
    """An address that the kernel removes by itself at `valid_until`."""

    device: str
    address: str
    preferred_until: float = math.inf
    valid_until: float = math.inf
    is_on_link: bool = True
    """Whether the kernel adds a route to the address's subnet."""


class LineRoute(NamedTuple):
    """A route of the main table. Without a device it is unreachable."""

    to: str
    metric: int
    device: str = ""
    router: str = ""
    source: str = ""
    peer: str = ""
    """The far end of a PPP session. A host may have its address, so its route is removed."""


@dataclass(slots=True)
class LinePlan:
    """What one line gives one gateway now."""

    address: str = ""
    """The IPv4 address. On a BACKUP with PPPoE, it is that of the ACTIVE gateway's session."""
    router: str = ""
    prefix: str = ""
    router6: str = ""
    mtu: int = 0
    """The MTU that the lease names, or 0."""
    addresses: list[LineAddress] = field(default_factory=list)
    sources: list[LineAddress] = field(default_factory=list)
    """The gateway's own delegated address once more, on the line's interface. The kernel then
    prefers it to the site's other addresses (RFC 6724, rule 5), also for a masquerade."""
    default_routes: list[LineRoute] = field(default_factory=list)
    other_routes: list[LineRoute] = field(default_factory=list)
    networks: dict[str, IPv6Network] = field(default_factory=dict)
    name_servers: list[str] = field(default_factory=list)
    refusal: Condition | None = None
    """Why the provider's IPv4 address is not used."""
    ipv6_refusals: list[Condition] = field(default_factory=list)
    """Why the prefix, or a segment's part of it, is not used."""


def own_address(network: IPv6Network, node_id: int) -> IPv6Interface:
    """Return a gateway's own address in a delegated network."""
    return IPv6Interface((gateway_address(network, node_id), 64))


def is_own_address(address: IPv6Interface, node_id: int) -> bool:
    """Return True if an address has the form that `own_address` gives it, also as a /128."""
    if address.network.prefixlen not in (64, 128) or address.is_link_local:
        return False
    network = IPv6Network((address.ip, 64), strict=False)
    return address.ip == own_address(network, node_id).ip


def configured_networks(config: ClusterConfig) -> list[Network]:
    """Return the networks and addresses that cluster.yaml gives the site."""
    found: list[Network] = []
    for node in config.nodes.values():
        found += [link.address.network for link in node.links.values()]
        for port in node.segments.values():
            found += [address.network for address in port.addresses]
    for group in config.groups.values():
        found += [entry.address.network for entry in group.addresses]
        for vips in group.vips.values():
            found += map(ip_network, vips)
    for segment in config.routed.segments.values():
        found += segment.networks
    return found


class LinePlanner:
    """The maker of the plans for one line on one gateway."""

    def __init__(self, config: ClusterConfig, node: str, name: str) -> None:
        self._name = name
        self._provider = config.providers[name]
        self._node = config.nodes[node]
        self._interface = config.devices[name].device
        self._metric = METRIC + list(config.providers).index(name)

    def plan(
        self,
        facts: Facts,
        site: Collection[Network],
        routed: Collection[Network],
        *,
        has_session: bool,
        now: float,
    ) -> LinePlan:
        """Return the plan. `site` has the site's own networks, and `routed` those that its routes
        lead to. `has_session` says whether this gateway has a PPP session with an address.
        """
        plan = LinePlan()
        self._add_ipv4(plan, facts, site, now)
        if self._provider.delegate:
            self._add_prefix(plan, facts, site, routed, now)
            if has_session or not self._provider.pppoe:
                self._add_source(plan)
            self._add_ipv6_uplink(plan, facts, site, now)
        if self._provider.pppoe and has_session and not plan.refusal:
            destinations = ["0.0.0.0/0", "::/0"] if plan.prefix else ["0.0.0.0/0"]
            peer = facts["ppp"].router if "ppp" in facts else ""
            plan.default_routes = [
                LineRoute(to, self._metric, self._interface, peer=peer) for to in destinations
            ]
        plan.name_servers = [
            server
            for server in plan.name_servers
            if not (_overlap(server, site) or ip_address(server).is_link_local)
        ]
        if self._provider.name_servers:
            plan.name_servers = list(map(str, self._provider.name_servers))
        return plan

    def _add_ipv4(
        self, plan: LinePlan, facts: Facts, site: Collection[Network], now: float
    ) -> None:
        """Add the line's IPv4 address and its default route. pppd sets its address itself."""
        provider = self._provider
        if provider.address:
            plan.address = str(provider.address.ip)
            plan.router = str(provider.router)
            plan.addresses.append(LineAddress(self._interface, str(provider.address)))
        elif lease := current(facts, "ppp" if provider.pppoe else "lease", now=now):
            # dhcpcd's renewals name no address unless the interface has it with the lease's mask.
            own = IPv4Interface((lease.value, lease.length))
            broadcast = str(own.network.broadcast_address)
            router = "" if provider.pppoe else lease.router
            for offered in filter(None, (lease.value, router, broadcast)):
                if network := _overlap(offered, site):
                    plan.refusal = self._conflict(offered, network)
                    return
            if not provider.pppoe and lease.router in ("", lease.value):
                plan.refusal = providers.PROVIDER_NO_ROUTER(provider=self._name, ipv6=False)
                return
            plan.address = lease.value
            plan.name_servers += lease.name_servers
            if not provider.pppoe:
                plan.router = lease.router
                plan.mtu = lease.mtu
                until = lease.valid_until
                plan.addresses.append(
                    LineAddress(self._interface, str(own), until, until, is_on_link=False)
                )
        if plan.router:
            route = LineRoute(
                "0.0.0.0/0", self._metric, self._interface, plan.router, plan.address
            )
            plan.default_routes.append(route)

    def _add_prefix(
        self,
        plan: LinePlan,
        facts: Facts,
        site: Collection[Network],
        routed: Collection[Network],
        now: float,
    ) -> None:
        """Add each segment's part of the delegated prefix, and a route that ends the rest."""
        fact = current(facts, "prefix", now=now)
        prefix = IPv6Network(fact.value) if fact else None
        if not (fact and prefix and prefix.prefixlen <= 64):
            return
        if not any(map(prefix.subnet_of, _DELEGABLE)):
            return
        if prefix.prefixlen < _LARGEST_PREFIX:
            prefix = IPv6Network((prefix.network_address, _LARGEST_PREFIX))
        networks = {}
        for segment, number in self._provider.delegate.items():
            if number << 64 < prefix.num_addresses:
                networks[segment] = IPv6Network((prefix[number << 64], 64))
            else:
                plan.ipv6_refusals.append(
                    providers.PROVIDER_PREFIX_TOO_SMALL(
                        provider=self._name, network=str(prefix), segment=segment
                    )
                )
        # The site may have its own networks in a prefix that never changes.
        wider = [known for known in (*site, *routed) if known.prefixlen <= prefix.prefixlen]
        conflict = _overlap(prefix, wider)
        for network in networks.values():
            conflict = conflict or _overlap(network, [*site, *routed])
        if conflict:
            plan.ipv6_refusals.append(self._conflict(str(prefix), conflict))
            return
        plan.prefix = str(prefix)
        plan.networks = networks
        plan.name_servers += fact.name_servers
        for segment, network in networks.items():
            device = self._node.segments[segment].device
            address = str(own_address(network, self._node.id))
            plan.addresses.append(
                LineAddress(device, address, fact.preferred_until, fact.valid_until)
            )
        # The provider would send packets for the unused part back (RFC 7084, WPD-5).
        plan.other_routes.append(LineRoute(plan.prefix, METRIC + DOWN_METRIC))

    def _add_source(self, plan: LinePlan) -> None:
        """Add the source address of the gateway's own IPv6 packets on the line."""
        delegated = [own for own in plan.addresses if own.device != self._interface]
        if delegated:
            first = min(delegated)
            host = first.address.removesuffix("/64")
            plan.sources.append(first._replace(device=self._interface, address=f"{host}/128"))

    def _add_ipv6_uplink(
        self, plan: LinePlan, facts: Facts, site: Collection[Network], now: float
    ) -> None:
        """Add the IPv6 address and the default route of a line without PPP."""
        if self._provider.pppoe or not plan.prefix:
            return
        own = current(facts, "address6", now=now)
        if own and not (_overlap(own.value, site) or ip_address(own.value).is_link_local):
            plan.addresses.append(
                LineAddress(
                    self._interface, f"{own.value}/128", own.preferred_until, own.valid_until
                )
            )
        if router := current(facts, "router6", now=now):
            plan.router6 = router.value
            route = LineRoute("::/0", self._metric, self._interface, router.value)
            plan.default_routes.append(route)

    def _conflict(self, offered: str, network: Network) -> Condition:
        """Return the condition for an address or a prefix that the site has itself."""
        return providers.PROVIDER_CONFLICT(
            provider=self._name, address=offered, network=str(network)
        )


def advertised_networks(
    known: Mapping[str, Mapping[str, float]],
    networks: Mapping[str, IPv6Network],
    *,
    until: float,
    now: float,
    limit: int,
) -> dict[str, dict[str, float]]:
    """Return the networks that hosts may have, by segment, each with the end of that time.

    That time is infinite for the present `networks`, and `until` for one that has just been lost.
    """
    found: dict[str, dict[str, float]] = {}
    for segment in {*known, *networks}:
        ends = {network: min(end, until) for network, end in known.get(segment, {}).items()}
        if segment in networks:
            ends[str(networks[segment])] = math.inf
        latest = sorted(ends, key=ends.__getitem__, reverse=True)[:limit]
        if kept := {network: ends[network] for network in latest if ends[network] > now}:
            found[segment] = kept
    return found


def _overlap(offered: str | Network, networks: Collection[Network]) -> Network | None:
    """Return the first of the networks that an address or a prefix overlaps."""
    wanted = ip_network(offered)
    for network in networks:
        if network.version == wanted.version and network.overlaps(wanted):
            return network
    return None
