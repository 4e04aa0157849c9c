"""Find the flows that lose an address, an interface or a route by a change. Pure.

The new policy may well accept such flows, so a test of their first packet does not find them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from ipaddress import ip_address

from hafw.base.flow import PROBE_ZONE, UPLINK_ID_MAX, UPLINK_SHIFT, FlowEntry
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView, Ip, Net
from hafw.policy.schema.marks import uplink_id

RouteLookup = Callable[[bytes], str | None]
"""A function that returns the interface by which a packed address is routed before the change."""


class Removals:
    """What one gateway has before a change, and lacks after it."""

    def __init__(self, old: GatewayView, new: GatewayView) -> None:
        self._local = {link.address.ip for link in old.node.links.values()}
        for port in old.node.segments.values():
            self._local.update(address.ip for address in port.addresses)
        self._addresses = _own_addresses(old) - _own_addresses(new)
        self._kept_networks = set(_routed_networks(new))
        self._networks = set(_routed_networks(old)) - self._kept_networks
        self._interfaces = list(_lost_interfaces(old, new))
        kept = {uplink_id(new.policy, name) for name in new.policy.uplinks}
        self._uplinks = {
            uplink_id(old.policy, name): (name, old.egress_device(uplink.segment))
            for name, uplink in old.policy.uplinks.items()
            if old.has(uplink.segment) and uplink_id(old.policy, name) not in kept
        }
        """The name and the interface of each removed uplink, by its id."""

    def __bool__(self) -> bool:
        return bool(self._addresses or self._networks or self._interfaces or self._uplinks)

    def reason(self, entry: FlowEntry, route_to: RouteLookup) -> str:
        """Return why a flow cannot go on, or ""."""
        if entry.key.zone == PROBE_ZONE or ip_address(entry.key.orig.dst).is_multicast:
            return ""  # Neither the self-test nor multicast has connections.
        hosts = entry.key.orig.src, entry.reply.src
        for address in map(ip_address, (*hosts, entry.key.orig.dst, entry.reply.dst)):
            if address in self._addresses:
                return f"address {address} is removed"
            for network in self._networks:
                if address in network and not any(address in kept for kept in self._kept_networks):
                    return f"the route for {network} is removed"
        interfaces = list(filter(None, map(route_to, hosts)))
        is_forwarded = self._local.isdisjoint(map(ip_address, hosts))
        for pattern, version, reason in self._interfaces:
            needs_vip = is_forwarded and version == ip_address(hosts[0]).version
            if (version is None or needs_vip) and any(
                name_matches(pattern, name) for name in interfaces
            ):
                return reason
        if uplink := self._uplinks.get(entry.mark >> UPLINK_SHIFT & UPLINK_ID_MAX):
            name, interface = uplink
            if interface not in interfaces:  # The main table does not take its place.
                return f"uplink {name} is removed"
        return ""


def _own_addresses(site: GatewayView) -> set[Ip]:
    """Return the addresses for which the gateway answers, when it is ACTIVE."""
    found = {*site.group_of_vip, *site.fixed_lines, *site.cluster.proxied_hosts}
    for port in site.node.segments.values():
        found.update(address.ip for address in port.addresses)
    return found


def _routed_networks(site: GatewayView) -> Iterator[Net]:
    """Yield the networks that the groups attract, or that have a route other than the default."""
    yield from (route.to for route in site.cluster.routes if route.to.prefixlen)
    for group in site.cluster.groups.values():
        yield from group.networks
        yield from (route.to for route in group.routes if route.to.prefixlen)


def _lost_interfaces(old: GatewayView, new: GatewayView) -> Iterator[tuple[str, int | None, str]]:
    """Yield each interface that ceases to forward, with an IP version and the reason.

    The version is that of the VIPs which it loses, or None if the interface itself is removed.
    A segment or device that only gets another name keeps its flows.
    """
    kept = {new.egress_device(place): place for place in (*new.segments, *new.cluster.devices)}
    for place in (*old.segments, *old.cluster.devices):
        interface = old.egress_device(place)
        successor = place if new.has(place) else kept.get(interface)
        if successor is None:
            kind = "segment" if place in old.segments else "device"
            if not any(name_matches(pattern, interface) for pattern in kept):
                yield interface, None, f"{kind} {place} is removed"
            continue
        for version in (4, 6):
            before = _vips(old.cluster, place, version)
            if before and before.isdisjoint(_vips(new.cluster, successor, version)):
                yield interface, version, f"address {min(before, key=int)} is removed"


def _vips(cluster: ClusterConfig, segment: str, version: int) -> set[Ip]:
    """Return the VIPs that a segment's hosts may have as their router."""
    vips = (vip for group in cluster.groups.values() for vip in group.vips.get(segment, ()))
    return {vip for vip in vips if vip.version == version}
