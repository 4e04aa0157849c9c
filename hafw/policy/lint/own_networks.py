"""Check whether a block list covers addresses that the cluster depends on. Pure.

Public block lists often contain the private and other special networks, and with them the LAN.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from operator import itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from hafw.base.human import first_few
from hafw.config.model import ClusterConfig
from hafw.kernel.routes import KernelRoute
from hafw.lists.list_sources import ListSource
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.segment_networks import segment_on_interface
from hafw.policy.lint.gap import Gap
from hafw.policy.schema.addresses import AddressList, Entry, list_of, union_of
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy, Rule, conditions

Network = IPv4Network | IPv6Network
UNSPECIFIED = (ip_network("0.0.0.0"), ip_network("::"))
"""The sources of DHCP and of duplicate address detection."""
WIDE_RANGE_SIZE = {4: 1 << 30, 6: 1 << 125}
"""The size from which an entry counts as a large part of the Internet: a /2, or 2000::/3."""


class OwnNetwork(NamedTuple):
    """A network or address of the cluster that a block list must not cut off."""

    network: Network
    what: str
    """A description, such as "segment lan"."""
    segment: str = ""
    """The segment that the network lies on or behind, if known."""

    def __str__(self) -> str:
        is_host = self.network.num_addresses == 1
        return f"{self.what} ({self.network.network_address if is_host else self.network})"


def own_host(address: IPv4Address | IPv6Address, what: str, segment: str = "") -> OwnNetwork:
    """Return an `OwnNetwork` for a single address."""
    return OwnNetwork(ip_network(address.packed), what, segment)


def own_networks(cluster: ClusterConfig) -> list[OwnNetwork]:
    """List what cluster.yaml names: networks, next hops, checked hosts and the nodes."""
    networks = []
    routers = []
    nodes = []
    for name, node in cluster.nodes.items():
        interfaces = [
            (address, f"segment {home}", home)
            for segment, port in node.segments.items()
            for address in port.addresses
            for home in [segment_on_interface(cluster, node, segment, address.network)]
        ]
        for key, link in node.links.items():
            if carrier := cluster.segment_links.get(key):
                interfaces.append((link.address, f"segment {carrier}", carrier))
            else:
                interfaces.append((link.address, f"link {key}", ""))
        for address, what, segment in interfaces:
            networks.append(OwnNetwork(address.network, what, segment))
            nodes.append(own_host(address.ip, f"node {name}", segment))
    for name, routed in cluster.routed.segments.items():
        networks += [OwnNetwork(network, f"segment {name}", name) for network in routed.networks]
    for group in cluster.groups.values():
        routers += [own_host(u.address, "upstream check", s) for s, u in group.upstream.items()]
    of_groups = [route for group in cluster.groups.values() for route in group.routes]
    for route in (*cluster.routes, *of_groups):
        if route.via:
            routers.append(own_host(route.via, "next hop"))
        if (route.via or route.device) and _is_private(route.to):
            networks.append(OwnNetwork(route.to, "routed network"))
    for name, check in cluster.checks.items():
        # A public target, such as a resolver, may be on a list on purpose.
        private = (
            target
            for target in check.targets.values()
            if not (target.is_global or target.is_loopback)
        )
        routers += [own_host(address, f"check {name}") for address in private]
    return list(dict.fromkeys([*networks, *routers, *nodes]))


def _with_uplinks(policy: Policy, cluster: ClusterConfig) -> list[OwnNetwork]:
    """List the networks of cluster.yaml, and the routers of the policy's uplinks."""
    return own_networks(cluster) + [
        own_host(router, f"router of uplink {name}", uplink.segment)
        for name, uplink in policy.uplinks.items()
        for router in uplink.via or ()
    ]


def routed_networks(routes: Iterable[KernelRoute]) -> Iterator[OwnNetwork]:
    """Yield the next hops, and the private networks that lie behind a router or a tunnel."""
    for route in (route for route in routes if not route.kind):
        if not route.on_link:
            yield from (own_host(ip_address(via), "next hop") for via in route.via if via)
        if _is_private(network := ip_network(route.to)):
            yield OwnNetwork(network, "routed network")


def _is_private(network: Network) -> bool:
    """Return True if a network is not routed on the Internet."""
    return network.prefixlen >= 7 and not network.is_global  # fc00::/7 is the widest of them.


def guarded_sources(policy: Policy, cluster: ClusterConfig) -> dict[str, ListSource]:
    """Return the sources of the refreshed lists, with the networks that each must leave out."""
    local = tuple(sorted({str(subnet.network) for subnet in _with_uplinks(policy, cluster)}))
    sources = {}
    for name, source in policy.list_sources.items():
        if source.hosts:
            sources[name] = replace(source, only_refuses=_only_refuses(policy, name))
        else:
            sources[name] = replace(source, local=local) if source.except_local else source
    return sources


def _only_refuses(policy: Policy, name: str) -> bool:
    """Return True if an address can only lose access by being in a list."""
    nft_code = policy.nft_text.code + str([rule.nft for rule in policy.rules])
    if f"@live_{name}_" in nft_code:
        return False
    for path, entries in conditions(policy):
        if name not in entries:
            continue
        section, *steps = path.split(".")
        is_exception = ".except_" in path
        if section == "rules":
            rule = policy.rules[int(steps[0])]
            refusing_actions = ("accept",) if is_exception else ("drop", "reject")
            if rule.jump or rule.action not in refusing_actions:
                return False
        elif not (section == "nat" and is_exception):
            return False
    return True


def too_wide(addresses: AddressList) -> int | None:
    """Return the IP version of an entry that is a large part of the Internet, if there is one."""
    for family, size in WIDE_RANGE_SIZE.items():
        if any(last - first >= size - 1 for first, last in addresses.of(family)):
            return family
    return None


def _overlap(addresses: AddressList, network: Network) -> int:
    """Return how many addresses of the network are in the list."""
    first = int(network.network_address)
    last = int(network.broadcast_address)
    ranges = addresses.of(network.version)
    count = 0
    for place in range(bisect_left(ranges, first, key=itemgetter(1)), len(ranges)):
        low, high = ranges[place]
        if low > last:
            break
        count += min(high, last) - max(low, first) + 1
    return count


def cut_off(
    own: Iterable[OwnNetwork], added: AddressList, present: AddressList | None = None
) -> list[OwnNetwork]:
    """Return the cluster's networks that adding addresses to a block list would cut off.

    A network counts if `added` touches it and, together with `present`, covers more than half of
    it. Single hosts may thus be blocked, but a list cannot pass by omitting a few addresses.
    Anything inside a network of the result is not listed again.
    """
    touched = [subnet for subnet in own if _overlap(added, subnet.network)]
    whole = union_of([added, present]) if touched and present else added
    found: list[OwnNetwork] = []
    for subnet in touched:
        is_named = any(
            subnet.network[0] in f.network and subnet.network[-1] in f.network for f in found
        )
        if not is_named and 2 * _overlap(whole, subnet.network) > subnet.network.num_addresses:
            found.append(subnet)
    return found


def list_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str | Gap]:
    """Yield warnings about doubtful lines in list files, and rules whose block list covers a
    segment.

    A file that contains only the cluster's own networks is assumed to be deliberate.
    """
    files = {name: listed for name, listed in policy.addresses.items() if listed.file}
    if not files:
        return
    for listed in files.values():
        yield from listed.warnings
        yield from (
            Gap((listed.file.rpartition("/")[2], line), text) for line, text in listed.doubts
        )
    own = _with_uplinks(policy, cluster)
    local = list_of(subnet.network for subnet in own)
    feeds = {n: f for n, f in files.items() if cut_off(own, f) and f.without(local).count}
    site = GatewayView(policy, cluster, next(iter(cluster.groups.values())).order[0])
    for number, rule in enabled(policy.rules) if feeds else ():
        for key, zones, entries, excepted in _blocking_ends(rule):
            places = {
                place for zone in zones if zone != "self" for place in site.zone_places(zone)
            }
            near = [subnet for subnet in own if subnet.segment in places]
            for name in (entry for entry in entries if isinstance(entry, str) and entry in feeds):
                if lost := cut_off(near, feeds[name].without(_resolved(policy, excepted))):
                    yield (
                        f"rules.{number}: list {name} ({feeds[name].file}) covers "
                        f"{first_few(lost)}, which this rule then refuses; "
                        f"name what is to pass in except_{key}"
                    )


def _blocking_ends(rule: Rule) -> Iterator[tuple[str, list[str], list[Entry], list[Entry]]]:
    """Yield (key, zones, addresses, exceptions) if a rule blocks by source or destination
    alone.
    """
    is_partial = rule.all_services or rule.is_conditional
    if rule.action not in ("drop", "reject") or is_partial:
        return
    if rule.source and not rule.destination:
        yield "source", rule.from_, rule.source, rule.except_source or []
    if rule.destination and not rule.source:
        yield "destination", rule.to, rule.destination, rule.except_destination or []


def _resolved(policy: Policy, entries: list[Entry]) -> AddressList:
    """Return all addresses of a rule's list, including those of the named lists in it."""
    named = [policy.listed(entry) for entry in entries if isinstance(entry, str)]
    return union_of([*named, list_of(entry for entry in entries if not isinstance(entry, str))])
