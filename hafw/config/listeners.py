"""Find the addresses on which the metrics and the HTTP API listen, and check them. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from ipaddress import (
    ip_address,
)

from hafw.base.errors import Violation
from hafw.config.metrics import MetricsConfig
from hafw.config.sections import ClusterSections


def _is_address(text: str) -> bool:
    """Return True if `text` is an IPv4 or IPv6 address without a scope."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def _metrics_port_is_taken(cluster: ClusterSections) -> bool:
    """Return True if the metrics port equals the snapshot port or the Raft port."""
    return cluster.metrics.port in (cluster.sync.snapshot_port, cluster.raft.port)


def listen_addresses(cluster: ClusterSections, name: str) -> list[str]:
    """Return the addresses of a node's metrics endpoint, or none if its port has another use."""
    if _metrics_port_is_taken(cluster):
        return []
    return addresses_at(cluster, name, cluster.metrics.listen)


def addresses_at(cluster: ClusterSections, name: str, listen: tuple[str, ...]) -> list[str]:
    """Return the addresses on a node for which a key `listen` stands."""
    node = cluster.nodes[name]
    found = [ip_address(place) for place in listen if _is_address(place)]
    found += [
        a.ip
        for segment, port in node.segments.items()
        if segment in listen
        for a in port.addresses
    ]
    found += [link.address.ip for link_name, link in node.links.items() if link_name in listen]
    whole = {address.version for address in found if address.is_unspecified}
    found = [
        address for address in found if address.is_unspecified or address.version not in whole
    ]
    return sorted(set(map(str, found)))


def _listen_problems(
    cluster: ClusterSections, section: str, listen: tuple[str, ...]
) -> Iterator[Violation]:
    """Yield an error for each entry of a section's `listen` that is no address or known name."""
    places = sorted(
        {place for node in cluster.nodes.values() for place in (*node.segments, *node.links)}
    )
    for number, place in enumerate(listen):
        if place not in places and not _is_address(place):
            yield Violation(
                f"{section}.listen.{number}",
                f"must be an address without a port (that is {section}.port), or one of "
                f"{', '.join(places)}",
            )


def api_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the errors in the section `api`."""
    yield from _listen_problems(cluster, "api", cluster.api.listen)
    taken = {cluster.sync.snapshot_port: "sync.snapshot_port", cluster.raft.port: "raft.port"}
    if cluster.metrics.listen:
        taken[cluster.metrics.port] = "metrics.port"
    if cluster.api.enabled and cluster.api.port in taken:
        yield Violation("api.port", f"{cluster.api.port} is already {taken[cluster.api.port]}")


def metrics_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the errors in the section `metrics`."""
    metrics = cluster.metrics
    yield from _listen_problems(cluster, "metrics", metrics.listen)
    if metrics.listen and metrics != MetricsConfig() and _metrics_port_is_taken(cluster):
        yield Violation(
            "metrics.port", f"{metrics.port} is already sync.snapshot_port or raft.port"
        )
    if (graphite := metrics.graphite) and not (
        _is_address(graphite.host) or re.fullmatch(r"(?a)([\w-]{1,63}(\.|$))+", graphite.host)
    ):
        yield Violation("metrics.graphite.host", "must be a name or an address, without a port")
