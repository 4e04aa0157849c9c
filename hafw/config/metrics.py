"""The section ``metrics`` of cluster.yaml."""

from __future__ import annotations

import re
from collections.abc import Iterator
from ipaddress import ip_address
from typing import TYPE_CHECKING

from hafw.config.fields import Model, Name, Port
from hafw.config.modelling import Field

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

LOOPBACK = ("127.0.0.1", "::1")


class GraphiteConfig(Model):
    """Each node sends its metrics there, in Graphite's plaintext protocol over TCP."""

    host: str = Field(description="A name or an address.")
    port: int = Field(2003, ge=1, le=65535, description="Of carbon's line receiver.")
    prefix: Name = Field("hafw", description="Paths begin with `PREFIX.CLUSTER.NODE`.")
    each_s: int = Field(10, ge=1, le=3600, description="Between two pushes.")


class MetricsConfig(Model):
    """The Prometheus endpoint of each node, and Graphite."""

    listen: tuple[str, ...] = Field(
        LOOPBACK,
        max_length=128,
        description="Addresses, or names of segments and links for each node's own addresses "
        "there. `[]`: no endpoint.",
    )
    port: Port = Field(7414, description="TCP port of the endpoint.")
    rules_max: int = Field(
        1000, ge=0, le=10000, description="Of so many named rules the counters are given."
    )
    graphite: GraphiteConfig | None = Field(None, description="Without it nothing is pushed.")


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def _port_is_taken(cluster: ClusterConfig) -> bool:
    return cluster.metrics.port in (cluster.sync.snapshot_port, cluster.raft.port)


def listen_addresses(cluster: ClusterConfig, name: str) -> list[str]:
    """Of one node. None if a file that says nothing of metrics has another use for the port."""
    node, listen = cluster.nodes[name], cluster.metrics.listen
    found = [ip_address(place) for place in listen if _is_address(place)]
    found += [a.ip for at, port in node.segments.items() if at in listen for a in port.addresses]
    found += [link.address.ip for at, link in node.links.items() if at in listen]
    whole = {one.version for one in found if one.is_unspecified}
    found = [one for one in found if one.is_unspecified or one.version not in whole]
    return [] if _port_is_taken(cluster) else sorted(set(map(str, found)))


def metrics_problems(cluster: ClusterConfig) -> Iterator[str]:
    metrics = cluster.metrics
    places = sorted(
        {at for node in cluster.nodes.values() for at in (*node.segments, *node.links)}
    )
    for number, place in enumerate(metrics.listen):
        if place not in places and not _is_address(place):
            yield (
                f"metrics.listen.{number}: must be an address without a port (that is "
                f"metrics.port), or one of {', '.join(places)}"
            )
    if metrics.listen and metrics != MetricsConfig() and _port_is_taken(cluster):
        yield f"metrics.port: {metrics.port} is already sync.snapshot_port or raft.port"
    if (graphite := metrics.graphite) and not (
        _is_address(graphite.host) or re.fullmatch(r"(?a)([\w-]{1,63}(\.|$))+", graphite.host)
    ):
        yield "metrics.graphite.host: must be a name or an address, without a port"
