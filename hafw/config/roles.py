"""The keys of a group in cluster.yaml by which the system follows its ACTIVE node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Literal, Self

from hafw.config.fields import Address, Device, Interface, Model, Network, refuse
from hafw.config.modelling import Field, model_validator

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

ROUTES_MAX, COMMANDS_MAX = 256, 32
"""Of a group."""


class ActiveAddress(Model):
    """An address that only the ACTIVE node has, and that others reach by a route. One that
    neighbours ask for by ARP or ND is a VIP."""

    address: Interface = Field(description="With its prefix length.")
    device: Device = Field("lo", description="A segment, one of `devices`, or a device's name.")


class ActiveRoute(Model):
    """A route that only the ACTIVE node has. Without `via` and `device` it drops what no longer
    prefix takes: a network for a routing daemon to announce."""

    to: Network = Field(description="`0.0.0.0/0` and `::/0` are the default routes.")
    via: Address | None = Field(None, description="The next router.")
    device: Device | None = Field(
        None, description="A segment, one of `devices`, or a device's name."
    )
    source: Address | None = Field(None, description="Of the node's own packets; may be a VIP.")
    metric: int | None = Field(
        None,
        ge=0,
        le=0xFFFFFFFF,
        description="Default: 0, in IPv6 512; so it goes before a route of the system.",
    )
    table: int = Field(254, ge=1, le=0xFFFFFFFF, description="254 is the main one.")

    @property
    def is_default(self) -> bool:
        """2000::/3 and the halves of all addresses serve as one, too."""
        return self.to.prefixlen <= 3 and self.table == 254 and bool(self.via or self.device)

    @model_validator(mode="after")
    def _relations(self) -> Self:
        problems = [
            f"{key}: {address} is not of the family of {self.to}"
            for key, address in (("via", self.via), ("source", self.source))
            if address is not None and address.version != self.to.version
        ]
        if self.via and self.via.version == 6 and self.via.is_link_local and not self.device:
            problems.append("via: a link-local router needs its `device`")
        refuse(problems)
        return self


class RoleCommand(Model):
    """Run when the node's role in the group changes, and at its start."""

    run: str = Field(
        min_length=1,
        max_length=4096,
        description="For `sh -c`, with `$HAFW_GROUP`, `$HAFW_ROLE` (`ACTIVE` or `BACKUP`), "
        "`$HAFW_EPOCH` and `$HAFW_NODE`.",
    )
    when: Literal["active", "backup", "both"] = Field("both", description="For which role.")
    timeout_s: float = Field(10.0, ge=0.1, le=3600, description="Then it is killed.")
    user: str = Field("root", min_length=1, max_length=32, description="As whom it runs.")


def device_of(cluster: ClusterConfig, node: str, place: str) -> str:
    """What a gateway calls the `device` of an address or route."""
    if port := cluster.nodes[node].segments.get(place):
        return port.device
    return cluster.devices[place].on(node) if place in cluster.devices else place


def role_problems(cluster: ClusterConfig) -> Iterator[str]:
    """What would take something from the cluster itself, or from another group."""
    nodes, groups = cluster.nodes.values(), cluster.groups.values()
    links = {link.address.network: name for node in nodes for name, link in node.links.items()}
    segments = {
        address.network: name
        for node in nodes
        for name, port in node.segments.items()
        for address in port.addresses
    }
    virtual = {group.device(segment): segment for group in groups for segment in group.vips}
    seen: dict[object, str] = {
        vip: "a VIP" for group in groups for vips in group.vips.values() for vip in vips
    }
    for path, one in _addresses_and_routes(cluster):
        if isinstance(one, ActiveAddress):
            ip, network = one.address.ip, one.address.network
            key: object = ip
            if ip.is_multicast or ip.is_unspecified or ip.is_loopback:
                yield f"{path}.address: {ip} cannot be the address of a node"
            for near, name in segments.items():
                if near.overlaps(network):
                    yield f"{path}.address: it is on segment {name}: write {ip} in `vips`"
        else:
            key, network = (one.to, one.metric, one.table), one.to
            if network in segments and one.table == 254:
                yield f"{path}.to: it would hide the hosts of segment {segments[network]}"
        for near, name in links.items():
            wider = isinstance(one, ActiveRoute) and network.prefixlen < near.prefixlen
            if near.overlaps(network) and not wider:
                yield f"{path}: {network} would hide the nodes on link {name}"
        if seen.setdefault(key, path) != path:
            yield f"{path}: this is {seen[key]} already"
        if one.device in virtual:
            yield f"{path}.device: {one.device} is hafw's; write {virtual[one.device]}"
        elif one.device and any("*" in device_of(cluster, n, one.device) for n in cluster.nodes):
            yield f"{path}.device: {one.device} stands for many devices; name one, such as ppp0"


def _addresses_and_routes(
    cluster: ClusterConfig,
) -> Iterator[tuple[str, ActiveAddress | ActiveRoute]]:
    for name, group in cluster.groups.items():
        for place, address in enumerate(group.addresses):
            yield f"groups.{name}.addresses.{place}", address
        for place, route in enumerate(group.routes):
            yield f"groups.{name}.routes.{place}", route
