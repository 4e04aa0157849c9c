"""Warn of conditions in a policy that no packet can meet. Pure.

Examples are a VIP as `destination` without `to: self`, a source that belongs to another segment, a
single address where a network was meant, and a TCP port forward for a UDP service. Named lists are
not checked, because several rules share them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.segment_networks import segment_networks
from hafw.policy.schema.addresses import Entry
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Dnat, Masquerade, Policy, Redirect, Rule
from hafw.policy.schema.services import BUILT_IN

Net = IPv4Network | IPv6Network
_BY_UDP: dict[int | str, str] = {
    port: name
    for name, service in BUILT_IN.items()
    if name == "dns" or "tcp" not in service
    for port in service.get("udp", ())
}
"""The names of the built-in services that use UDP only or first, by port."""


def unmatchable_conditions(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield a warning, starting with its path, for each address or port that can never match."""
    index = AddressIndex(policy, cluster)
    items: list[tuple[str, Rule | Masquerade]] = [
        *((f"rules.{number}", rule) for number, rule in enabled(policy.rules)),
        *policy.nat.sources,
    ]
    for path, rule in items:
        for place, net in _literal_entries(rule.source):
            if warning := _source_warning(index, rule, net):
                yield f"{path}.source.{place}: {warning}"
        for place, net in _literal_entries(rule.destination):
            if warning := _destination_warning(index, rule, net):
                yield f"{path}.destination.{place}: {warning}"
    for path, destination in policy.nat.destinations:
        yield from _udp_warnings(path, destination)


def _literal_entries(entries: Sequence[Entry] | None) -> Iterator[tuple[int, Net]]:
    """Yield the index and network of each literal entry of an address list, skipping list
    names.
    """
    for place, entry in enumerate(entries or ()):
        if not isinstance(entry, str):
            yield place, entry


class AddressIndex:
    """An index of the cluster's segment networks, node addresses and VIPs."""

    def __init__(self, policy: Policy, cluster: ClusterConfig) -> None:
        self._zones = policy.zones
        self.maps = policy.nat.maps
        self._devices = cluster.devices.keys()
        gateways = {name: n for name, n in cluster.nodes.items() if n.role == "gateway"}
        ports = [port for node in gateways.values() for port in node.segments.items()]
        self._segments: dict[Net, str] = {
            address.network: segment
            for segment, port in ports
            for address in port.addresses
            if not address.ip.is_link_local
        }
        listed = [net for segment in cluster.routed.segments.values() for net in segment.networks]
        self._names = {net.network_address: net for net in (*listed, *self._segments)}
        if cluster.routed.segments:
            views = (segment_networks(cluster, node).items() for node in gateways.values())
            self._segments = {
                net: segment for view in views for segment, nets in view for net in nets
            }
        self._proxied = cluster.proxied_hosts
        self._lengths = sorted({(net.version, net.prefixlen) for net in self._segments})
        self._firsts = {int(net.network_address) for net in self._segments}
        self._nodes = {address.ip for _, port in ports for address in port.addresses}
        self.vips = set()
        """The VIPs that are local on every gateway. Other VIPs are forwarded by some gateways."""
        for group in cluster.groups.values():
            vips = {vip for vips in group.vips.values() for vip in vips}
            self._nodes |= vips
            if gateways.keys() <= {*group.order}:
                self.vips |= vips

    def segment(self, net: Net) -> str | None:
        """Return the segment whose network contains `net`, or None. A broadcast address gives
        None.
        """
        if proxied := {segment for host, segment in self._proxied.items() if host in net}:
            return proxied.pop() if net.num_addresses == 1 else None
        for version, length in self._lengths:
            if version != net.version or length > net.prefixlen:
                continue
            if int(net.network_address) & -1 << net.max_prefixlen - length in self._firsts:
                around = net.supernet(new_prefix=length)
                if around in self._segments and net.network_address != around.broadcast_address:
                    return self._segments[around]
        return None

    def zone_segments(self, zones: Sequence[str]) -> set[str] | None:
        """Return the segments of the zones, or None if the zones include more than segments."""
        found = {place for zone in zones for place in self._zones.get(zone, ())}
        return None if {"any", "self"} & {*zones} or found & self._devices else found

    def has_a_node(self, net: Net) -> bool:
        """Return True if the network contains an address of a gateway or a VIP."""
        return any(address in net for address in self._nodes)

    def missing_prefix_warning(self, net: Net) -> str | None:
        """Return a warning if `net` is an all-zero or network address without a prefix length,
        else None.
        """
        if net.prefixlen < net.max_prefixlen:
            return None
        if int(net.network_address) == 0:
            return f"this is one address that no host has; write {net.network_address}/0 for all"
        whole = self._names.get(net.network_address)
        if whole is None or whole.max_prefixlen - whole.prefixlen < 2:
            return None
        return f"this is one address that no host has; write {whole} for the network"


def _source_warning(index: AddressIndex, rule: Rule | Masquerade, net: Net) -> str | None:
    """Return a warning if no packet matching the rule can have this source, else None."""
    if isinstance(rule, Rule) and (
        "dhcp" in (rule.services or ()) or any(low <= 67 <= high for low, high in rule.udp or ())
    ):
        return None  # A DHCP client without an address sends from 0.0.0.0.
    if warning := index.missing_prefix_warning(net):
        return warning
    segment = index.segment(net)
    if segment is None or (zones := index.zone_segments(rule.from_)) is None or segment in zones:
        return None
    return (
        f"{net} is on segment {segment}: packets with this source from elsewhere are dropped as "
        "spoofed"
    )


def _destination_warning(index: AddressIndex, rule: Rule | Masquerade, net: Net) -> str | None:
    """Return a warning if no packet matching the rule can have this destination, else None."""
    if "self" in rule.from_:
        return None
    if warning := index.missing_prefix_warning(net):
        return warning
    if net.prefixlen == net.max_prefixlen and net.network_address in index.vips:
        if isinstance(rule, Masquerade):
            return "traffic to a VIP is not forwarded"
        if "self" in rule.to:
            return None
        for path, netmap in index.maps:
            if inside := netmap.inside_address(net[0]):
                return f"this is a VIP that {path} translates: name the inside address, {inside}"
        return (
            "this is a VIP: for a port forward, name the server's address and port instead; for "
            "a service of the gateway itself, write `to: self`"
        )
    segment = index.segment(net)
    zones = index.zone_segments(rule.to)
    if segment is None:
        return None
    if {*rule.to} == {"self"}:
        if index.has_a_node(net):
            return None
        return f"no gateway has an address in {net}: `to: self` is the gateways alone"
    if zones is None or segment in zones:
        return None
    return f"{net} is on segment {segment}, which `to` does not name"


def _udp_warnings(path: str, rule: Dnat | Redirect) -> Iterator[str]:
    """Yield a warning for each port of a well-known UDP service that a port forward omits UDP
    for.
    """
    traffic = dict(rule.traffic)
    for first, last in (traffic.get("tcp") or ()) if "udp" not in traffic else ():
        if first == last and first in _BY_UDP:
            name = _BY_UDP[first]
            yield f"{path}: {name} uses port {first} over UDP; write services: {name}"
