"""Conditions of a policy that no packet meets. Pure.

All of them are legal, and silent in the kernel, but mean something else than they seem to: a VIP
as `destination` where `to` leaves the node out, a source that belongs to another segment, one
address where a network was meant, a port by TCP that is asked by UDP. `hafwctl check` and `policy
apply` warn of them. Named lists are left alone: several rules share them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network

from hafw.config.model import ClusterConfig
from hafw.policy.file.addresses import Entry
from hafw.policy.file.model import Dnat, Masquerade, Policy, Redirect, Rule
from hafw.policy.file.services import BUILT_IN

Net = IPv4Network | IPv6Network
_BY_UDP: dict[int | str, str] = {
    port: name
    for name, service in BUILT_IN.items()
    if name == "dns" or "tcp" not in service
    for port in service.get("udp", ())
}
"""Ports that are asked by UDP, or by that first, and whose."""


def unmet_conditions(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """One line each, with its dotted path."""
    places = _Places(policy, cluster)
    items: list[tuple[str, Rule | Masquerade]] = [
        *((f"rules.{number}", rule) for number, rule in enumerate(policy.rules)),
        *((f"nat.snat.{number}", rule) for number, rule in enumerate(policy.nat.snat)),
        *((f"nat.masquerade.{number}", rule) for number, rule in enumerate(policy.nat.masquerade)),
    ]
    for path, rule in items:
        for place, net in _written(rule.source):
            if words := _no_source(places, rule, net):
                yield f"{path}.source.{place}: {words}"
        for place, net in _written(rule.destination):
            if words := _no_destination(places, rule, net):
                yield f"{path}.destination.{place}: {words}"
    for path, destination in policy.nat.destinations:
        yield from _by_udp(path, destination)


def _written(entries: Sequence[Entry] | None) -> Iterator[tuple[int, Net]]:
    for place, entry in enumerate(entries or ()):
        if not isinstance(entry, str):
            yield place, entry


class _Places:
    """Where the addresses of a cluster are."""

    def __init__(self, policy: Policy, cluster: ClusterConfig) -> None:
        self._zones = policy.zones
        self._devices = cluster.devices.keys()
        gateways = {name: n for name, n in cluster.nodes.items() if n.role == "gateway"}
        ports = [port for node in gateways.values() for port in node.segments.items()]
        self._segments: dict[Net, str] = {
            address.network: segment
            for segment, port in ports
            for address in port.addresses
            if not address.ip.is_link_local
        }
        self._lengths = sorted({(net.version, net.prefixlen) for net in self._segments})
        self._firsts = {int(net.network_address) for net in self._segments}
        self._names = {net.network_address: net for net in self._segments}
        self._nodes = {address.ip for _, port in ports for address in port.addresses}
        self.vips = set()
        """What every gateway takes for its own. A VIP of some is forwarded by the others."""
        for group in cluster.groups.values():
            vips = {vip for vips in group.vips.values() for vip in vips}
            self._nodes |= vips
            if gateways.keys() <= {*group.order}:
                self.vips |= vips

    def segment(self, net: Net) -> str | None:
        """The segment whose network has all of this one. None of its broadcasts."""
        for version, length in self._lengths:
            if version != net.version or length > net.prefixlen:
                continue
            if int(net.network_address) & -1 << net.max_prefixlen - length in self._firsts:
                around = net.supernet(new_prefix=length)
                if around in self._segments and net.network_address != around.broadcast_address:
                    return self._segments[around]
        return None

    def of(self, zones: Sequence[str]) -> set[str] | None:
        """The segments of some zones; None if others are meant, too."""
        found = {place for zone in zones for place in self._zones.get(zone, ())}
        return None if {"any", "self"} & {*zones} or found & self._devices else found

    def has_a_node(self, net: Net) -> bool:
        return any(address in net for address in self._nodes)

    def not_one(self, net: Net) -> str | None:
        """What is wrong with an address that no host has."""
        if net.prefixlen < net.max_prefixlen:
            return None
        if int(net.network_address) == 0:
            return f"this is one address that no host has; write {net.network_address}/0 for all"
        whole = self._names.get(net.network_address)
        if whole is None or whole.max_prefixlen - whole.prefixlen < 2:
            return None
        return f"this is one address that no host has; write {whole} for the network"


def _no_source(places: _Places, rule: Rule | Masquerade, net: Net) -> str | None:
    if isinstance(rule, Rule) and "dhcp" in (rule.services or ()):
        return None  # Who has no address yet asks as 0.0.0.0.
    if words := places.not_one(net):
        return words
    segment = places.segment(net)
    if segment is None or (zones := places.of(rule.from_)) is None or segment in zones:
        return None
    return f"{net} is on segment {segment}: what says so and comes from elsewhere is spoofed"


def _no_destination(places: _Places, rule: Rule | Masquerade, net: Net) -> str | None:
    if "self" in rule.from_:
        return None
    if words := places.not_one(net):
        return words
    if net.prefixlen == net.max_prefixlen and net.network_address in places.vips:
        if isinstance(rule, Masquerade):
            return "what is for a VIP is not forwarded"
        return None if "self" in rule.to else "this is a VIP: what is for it is `to: self`"
    segment, zones = places.segment(net), places.of(rule.to)
    if segment is None:
        return None
    if {*rule.to} == {"self"}:
        if places.has_a_node(net):
            return None
        return f"no gateway has an address in {net}: `to: self` is the gateways alone"
    if zones is None or segment in zones:
        return None
    return f"{net} is on segment {segment}, which `to` does not name"


def _by_udp(path: str, rule: Dnat | Redirect) -> Iterator[str]:
    for first, last in rule.ports if rule.ports and "udp" not in rule.protocol else ():
        if first == last and first in _BY_UDP:
            name, wanted = _BY_UDP[first], "udp" if _BY_UDP[first] != "dns" else "[udp, tcp]"
            yield f"{path}: {name} asks port {first} by UDP; write protocol: {wanted}"
