"""Decide which addresses belong to which segment of a gateway. Pure.

An Ethernet segment has the subnets of the gateway's addresses. A routed segment has the subnets of
all gateways, and its `networks`. These may contain a subnet of another segment, as the range of a
VPC does. The longest prefix then decides, as in a routing table.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import ip_network, summarize_address_range

from hafw.config.model import ClusterConfig
from hafw.config.sections import NodeConfig
from hafw.policy.compiler.expressions import Ip, Net


def segment_networks(cluster: ClusterConfig, node: NodeConfig) -> dict[str, list[Net]]:
    """Return the networks of each of a gateway's segments. Segments do not overlap."""
    routed = {
        name: segment.networks
        for name, segment in cluster.routed.segments.items()
        if name in node.segments
    }
    if not routed:
        return {segment: _subnets(cluster, node, segment) for segment in node.segments}
    owners = {network: segment for segment, networks in routed.items() for network in networks}
    ports = [
        (gateway, segment)
        for gateway in cluster.nodes.values()
        for segment in routed
        if segment in gateway.segments
    ]
    for gateway, segment in (*ports, *((node, name) for name in node.segments)):
        for subnet in _subnets(cluster, gateway, segment):
            subnet_segment = segment_on_interface(cluster, gateway, segment, subnet)
            if subnet_segment in node.segments:
                owners[subnet] = segment_on_interface(cluster, node, subnet_segment, subnet)
    found: dict[str, list[Net]] = {segment: [] for segment in node.segments}
    for network, segment in _by_longest_prefix(owners):
        found[segment].append(network)
    return found


def shared_interfaces(node: NodeConfig) -> dict[str, list[str]]:
    """Return the segments of each interface that has more than one."""
    found: dict[str, list[str]] = {}
    for segment, port in node.segments.items():
        found.setdefault(port.device, []).append(segment)
    return {device: segments for device, segments in found.items() if len(segments) > 1}


def segment_on_interface(
    cluster: ClusterConfig, node: NodeConfig, segment: str, hosts: Net
) -> str:
    """Return the segment of hosts that are reached through the interface of `segment`."""
    for name in shared_interfaces(node).get(node.segments[segment].device, ()):
        networks = cluster.routed.segments[name].networks
        if any(hosts[0] in network and hosts[-1] in network for network in networks):
            return name
        if not networks:
            segment = name
    return segment


def _subnets(cluster: ClusterConfig, node: NodeConfig, segment: str) -> list[Net]:
    """Return the subnets of a gateway's addresses on a segment, except link-local ones.

    A host in `proxy_arp` counts for the segment that it is on, whichever network its address is
    from.
    """
    own = node.segments[segment].addresses
    found: list[Net] = [address.network for address in own if not address.ip.is_link_local]
    for host, its_segment in cluster.proxied_hosts.items():
        if its_segment != segment and its_segment in node.segments:
            found = [part for network in found for part in _without(network, host)]
        elif its_segment == segment and not any(host in network for network in found):
            found.append(ip_network(host))
    return found


def _without(network: Net, host: Ip) -> list[Net]:
    """Return the fewest networks that cover all addresses of `network` except `host`."""
    if host not in network:
        return [network]
    return [
        ip_network((type(host)(int(host) ^ 1 << bit), host.max_prefixlen - bit), strict=False)
        for bit in range(host.max_prefixlen - network.prefixlen)
    ]


def _by_longest_prefix(owners: Mapping[Net, str]) -> Iterator[tuple[Net, str]]:
    """Yield networks that do not overlap, each with the owner of its longest matching prefix."""
    holes: dict[Net, list[Net]] = {}
    outer: list[Net] = []
    for network in sorted(owners, key=lambda net: (net.version, net)):
        while outer and network[0] not in outer[-1]:
            outer.pop()
        if outer and owners[outer[-1]] == owners[network]:
            continue
        if outer:
            holes[outer[-1]].append(network)
        holes[network] = []
        outer.append(network)
    for network, inner in holes.items():
        address = type(network[0])
        firsts = [int(network[0]), *(int(hole[-1]) + 1 for hole in inner)]
        lasts = [*(int(hole[0]) - 1 for hole in inner), int(network[-1])]
        for first, last in zip(firsts, lasts, strict=True):
            if first <= last:
                for part in summarize_address_range(address(first), address(last)):
                    yield part, owners[network]
