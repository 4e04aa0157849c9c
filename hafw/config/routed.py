"""The schema of the sections ``routed`` and ``shards`` in cluster.yaml."""

from __future__ import annotations

import operator
from typing import Annotated, Literal

from hafw.config.fields import Model, Name, Network, Port, SegmentName
from hafw.config.pydantic_shim import Field

NETWORKS_MAX = 1024
"""The most networks in one list."""
ANNOUNCE_TABLE = 7417
"""The routing table in which hafw-roled keeps the announced prefixes."""
DAEMON_SOCKETS = {"frr": "/run/frr/bgpd.vty", "bird": "/run/bird/bird.ctl"}
Announcements = dict[SegmentName, Annotated[list[Network], Field(min_length=1, max_length=256)]]


class RoutedSegment(Model):
    """A segment on which routers use a gateway's own address as their next hop, instead of a VIP.
    Each gateway may be in a subnet of its own there.
    """

    networks: list[Network] = Field(
        default=[],
        max_length=NETWORKS_MAX,
        description="The networks behind the segment's routers. A packet from these networks is "
        "dropped as spoofed if it arrives on another segment. Leave this key out for the segment "
        "that leads to the Internet.",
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
        description="The UDP port on which gateways pass packets to a group's ACTIVE gateway, in "
        "VXLAN over the links.",
    )
    daemon: Literal["frr", "bird"] | None = Field(
        None, description="The routing daemon on the gateways. `announce` requires it."
    )
    daemon_socket: str | None = Field(
        None,
        pattern=r"^/[!-~]+$",
        max_length=100,
        description="The daemon's control socket, if it is not `/run/frr/bgpd.vty` or "
        "`/run/bird/bird.ctl`. `{node}` stands for the node's name.",
    )

    def socket_of(self, node: str) -> str:
        """Return the path of the routing daemon's control socket on a node."""
        assert self.daemon is not None
        return (self.daemon_socket or DAEMON_SOCKETS[self.daemon]).replace("{node}", node)


class ShardsConfig(Model):
    """Spreads the inside hosts over several groups by their address, so that each gateway tracks
    only a part of the connections.
    """

    groups: list[Name] = Field(
        min_length=2,
        max_length=15,
        description="The groups that share the hosts. If a change of this list assigns a host to "
        "another group, the host loses its connections. Adding a group at the end affects the "
        "fewest hosts.",
    )
    inside: list[Network] = Field(
        min_length=1,
        max_length=NETWORKS_MAX,
        description="The networks whose hosts are spread over the groups.",
    )
    announce: Announcements = Field(
        default={},
        description="The prefixes that all fit gateways of these groups announce by BGP with "
        "equal metrics, by segment. Routers can then spread the packets with ECMP.",
        exclude_if=operator.not_,
    )
