"""The schema of the section ``api`` in cluster.yaml."""

from __future__ import annotations

from hafw.config.fields import Model, Port
from hafw.config.metrics import LOOPBACK
from hafw.config.pydantic_shim import Field


class ApiConfig(Model):
    """Settings of each node's HTTP API and web page, which are served over TLS."""

    enabled: bool = Field(False, description="Serve the API and the page.")
    listen: tuple[str, ...] = Field(
        LOOPBACK,
        min_length=1,
        max_length=128,
        description="The addresses to listen on. If you name a segment or link, each node listens "
        "on its own addresses on that network.",
    )
    port: Port = Field(7417, description="The TCP port.")
