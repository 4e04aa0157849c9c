"""The model of the cluster that the old files describe. Pure.

An unknown value is None and must be filled in by the operator. A guessed value has a note.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from hafw.tools.migrate.keepalived.vrrp import VrrpInstance

Keys = dict[str, object]
"""The keys and values of one entry of cluster.yaml, such as a check or a route."""


@dataclass(slots=True)
class PlannedInterface:
    """A node's interface on a segment or link, as it will be written to cluster.yaml.

    Addresses include their prefix length. `network` may be known even if the address is not.
    """

    device: str | None
    addresses: list[str | None]
    note: str = ""
    network: IPv4Network | IPv6Network | None = None


@dataclass(slots=True)
class PlannedNode:
    """A node as it will be written to cluster.yaml, with its interfaces by segment and link."""

    name: str
    note: str = ""
    segments: dict[str, PlannedInterface] = field(default_factory=dict)
    links: dict[str, PlannedInterface] = field(default_factory=dict)


@dataclass(slots=True)
class PlannedGroup:
    """A group as it will be written to cluster.yaml. The notes become comments."""

    name: str
    vrid: int
    order: list[str]
    vips: dict[str, list[IPv4Address | IPv6Address]]
    upstream: dict[str, IPv4Address | IPv6Address] = field(default_factory=dict)
    note: str = ""
    vrid_note: str = ""
    order_note: str = ""
    instances: list[tuple[str, VrrpInstance]] = field(default_factory=list)
    """The instances that the group was made from, each with the name of its node."""
    preempt_after_s: float | None = None
    routes: list[Keys] = field(default_factory=list)
    on_role: list[Keys] = field(default_factory=list)


@dataclass(slots=True)
class PlannedCluster:
    """The nodes, groups, replication transport and checks of the cluster.yaml to be written."""

    nodes: list[PlannedNode] = field(default_factory=list)
    groups: list[PlannedGroup] = field(default_factory=list)
    is_unicast: bool = False
    checks: dict[str, Keys] = field(default_factory=dict)
