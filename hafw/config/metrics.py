"""The schema of the section ``metrics`` in cluster.yaml."""

from __future__ import annotations

from hafw.config.fields import Model, Name, Port
from hafw.config.pydantic_shim import Field

LOOPBACK = ("127.0.0.1", "::1")


class GraphiteConfig(Model):
    """A Graphite server to which each node pushes its metrics, as plaintext over TCP."""

    host: str = Field(description="The server's host name or address.")
    port: int = Field(2003, ge=1, le=65535, description="The port of carbon's line receiver.")
    prefix: Name = Field("hafw", description="Metric paths start with `PREFIX.CLUSTER.NODE`.")
    each_s: int = Field(10, ge=1, le=3600, description="The interval between pushes.")


class MetricsConfig(Model):
    """Settings of each node's Prometheus endpoint, and of pushing to Graphite."""

    listen: tuple[str, ...] = Field(
        LOOPBACK,
        max_length=128,
        description="The addresses to listen on. If you name a segment or link, each node listens "
        "on its own addresses on that network. `[]` disables the endpoint.",
    )
    port: Port = Field(7414, description="The TCP port of the endpoint.")
    rules_max: int = Field(
        1000,
        ge=0,
        le=10000,
        description="The maximum number of rules whose counters are exported. Only rules with a "
        "`comment` are exported.",
    )
    graphite: GraphiteConfig | None = Field(
        None, description="A Graphite server to push to. By default nothing is pushed."
    )
