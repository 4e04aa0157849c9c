"""The section ``metrics`` of cluster.yaml."""

from __future__ import annotations

from hafw.config.fields import Model, Name, Port
from hafw.config.modelling import Field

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
