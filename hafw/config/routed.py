"""The schema of the sections ``routed`` and ``shards`` in cluster.yaml."""

from __future__ import annotations

from hafw.config.fields import Model, Name, Network, Port, SegmentName
from hafw.config.pydantic_shim import Field

NETWORKS_MAX = 1024
"""The most networks in one list."""


class RoutedSegment(Model):
    """A segment on which routers send to the gateways' own addresses. Each gateway may be in a
    subnet of its own there.
    """

    networks: list[Network] = Field(
        default=[],
        max_length=NETWORKS_MAX,
        description="The networks behind the segment's routers. Their addresses are dropped as "
        "spoofed on other segments. Leave it out for the segment that leads to the Internet.",
    )


class RoutedConfig(Model):
    """The segments and links that are not one Ethernet network. The system or a routing daemon
    provides the routes over them.
    """

    segments: dict[SegmentName, RoutedSegment] = Field(
        default={}, description="The routed segments, by name."
    )
    links: list[Name] = Field(
        default=[], description="The links that may cross routers. They carry only unicast."
    )
    relay_port: Port = Field(
        7417,
        description="The UDP port on which gateways pass packets to a group's ACTIVE node, in "
        "VXLAN over the links.",
    )


class ShardsConfig(Model):
    """Spreads the inside hosts over several groups by their address, so that each gateway tracks
    only a part of the connections.
    """

    groups: list[Name] = Field(
        min_length=2,
        max_length=15,
        description="The groups that share the hosts. Hosts that get another group when this list "
        "changes lose their connections; adding to its end moves the fewest.",
    )
    inside: list[Network] = Field(
        min_length=1,
        max_length=NETWORKS_MAX,
        description="The networks whose hosts are spread over the groups.",
    )
