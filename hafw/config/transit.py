"""The interfaces and addresses by which a BACKUP uses a provider's line (ADR 0085). Pure."""

from __future__ import annotations

from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network, ip_interface
from itertools import product

from hafw.config.sections import ClusterSections

TRANSIT_PREFIX = "hb-"
TRANSIT_NETWORKS: dict[int, IPv4Network | IPv6Network] = {
    4: IPv4Network("169.254.144.0/21"),
    6: IPv6Network("fd68:6166:7700::/61"),
}
"""Each network has one subnet for each possible provider."""
_SUBNET_LENGTHS = {4: 24, 6: 64}


def transit_interface(provider: str) -> str:
    """Return the name of the macvlan that connects the gateways on a provider's segment."""
    return TRANSIT_PREFIX + provider


def transit_families(cluster: ClusterSections, provider: str) -> tuple[int, ...]:
    """Return the IP versions in which a provider's line can serve a BACKUP."""
    return (4, 6) if cluster.providers[provider].delegate else (4,)


def transit_address(
    cluster: ClusterSections, provider: str, node: str, family: int
) -> IPv4Interface | IPv6Interface:
    """Return a gateway's address on a provider's transit interface."""
    network = TRANSIT_NETWORKS[family]
    length = _SUBNET_LENGTHS[family]
    subnet = list(cluster.providers).index(provider) << network.max_prefixlen - length
    return ip_interface(f"{network[subnet + cluster.nodes[node].id]}/{length}")


def transit_peers(cluster: ClusterSections, provider: str, node: str) -> list[str]:
    """Return the gateways that share a provider's line with a node. Without any, it has no
    transit interface.
    """
    order = cluster.groups[cluster.provider_group(provider)].order
    return [other for other in order if other != node] if node in order else []


def transit_providers(cluster: ClusterSections, node: str) -> list[str]:
    """Return the providers for which a node has a transit interface."""
    return [name for name in cluster.providers if transit_peers(cluster, name, node)]


def transit_owner(cluster: ClusterSections, address: bytes) -> str | None:
    """Return the gateway that has a packed address on a transit interface, if there is one."""
    for node in cluster.nodes:
        for name, family in product(transit_providers(cluster, node), TRANSIT_NETWORKS):
            if transit_address(cluster, name, node, family).packed == address:
                return node
    return None
