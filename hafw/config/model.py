"""cluster.yaml: declared once, here. The reference page and the JSON Schema come from this.

Types, defaults, units, ranges and relations live on the models; `hafw.config.load` turns a file
into a `ClusterConfig` or a `ConfigError` with file, line, path, value and what would be right.

What must agree between its parts is in `cluster_problems`. Each problem is ``dotted.path: what is
wrong``. All of them are found, not only the first: a person mends a file once.
"""

from __future__ import annotations

import hashlib
import operator
import re
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Interface, ip_address
from itertools import combinations
from typing import Annotated, Literal, Self

from hafw.config.accounting import AccountingConfig
from hafw.config.fields import (
    Address,
    Device,
    DeviceNames,
    Interface,
    LinkInterface,
    Model,
    Name,
    Network,
    Port,
    SegmentName,
    refuse,
)
from hafw.config.metrics import MetricsConfig
from hafw.config.modelling import Field, model_validator
from hafw.config.roles import (
    COMMANDS_MAX,
    ROUTES_MAX,
    ActiveAddress,
    ActiveRoute,
    RoleCommand,
)

RELATIONS = (
    "`lease.heartbeat_ms` * 3 <= `lease.lease_ms`: two heartbeats may be lost.",
    "`sync.refresh_s` * 2 <= `sync.hold_s`: a replica outlives one missed announcement.",
    "`damping.quiet_s` <= `damping.quiet_s_max`.",
    "`lease.port`, `sync.port` and `raft.port` differ; `cpus.lease` and `cpus.policy` differ.",
    "Node ids, group indexes and VRIDs are used once.",
    "A gateway has segments, a witness has none.",
    "A device is used once in a node; the networks of a node's segments do not overlap.",
    "`quorum: two-node` takes exactly two nodes, both gateways, and `lease.heartbeat_ms` * 4 <= "
    "`lease.lease_ms`.",
    "An address is used once, with the prefix length of its network.",
    "Links, and segments, of one name are one network on every node.",
    "Any two nodes have a link of one name.",
    "`sync.segments` names segments of the gateways, each once.",
    "A group's candidates are gateways with all of its segments, each listed once.",
    "A group's `weights` name its candidates, and not all are 0.",
    "A gateway has an IPv4 address of its own where its group has an IPv4 VIP.",
    "A VIP is nobody's own address, is used once, and is a unicast address that is not "
    "link-local: the IPv6 virtual link-local address is made by hafw.",
    "A device of `devices` has no segment's name, is on no segment or link, and is named once.",
    "`own_next_hop` names segments of all of the group's candidates, each for one group.",
    "An upstream check is on a segment of the group, asks nobody of the cluster, and every "
    "candidate has an own address of its family there.",
    "A group's `addresses` are on no segment or link, its `routes` hide none, and each is there "
    "once in the file.",
)
"""What `cluster_problems` and the models check, for the reference page."""


def cluster_problems(cluster: ClusterConfig) -> list[str]:
    """Empty if the parts agree."""
    return [
        *_ports(cluster),
        *metrics_problems(cluster),
        *_quorum(cluster),
        *_nodes(cluster),
        *_shared_networks(cluster),
        *_own_addresses(cluster),
        *_links_in_common(cluster),
        *_sync_segments(cluster),
        *_groups(cluster),
        *_vips(cluster),
        *_other_devices(cluster),
        *_own_next_hops(cluster),
        *_upstream(cluster),
        *role_problems(cluster),
    ]


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def _metrics_port_is_taken(cluster: ClusterConfig) -> bool:
    return cluster.metrics.port in (cluster.sync.snapshot_port, cluster.raft.port)


def listen_addresses(cluster: ClusterConfig, name: str) -> list[str]:
    """Return the addresses of a node's metrics endpoint, or none if its port has another use."""
    node, listen = cluster.nodes[name], cluster.metrics.listen
    found = [ip_address(place) for place in listen if _is_address(place)]
    found += [a.ip for at, port in node.segments.items() if at in listen for a in port.addresses]
    found += [link.address.ip for at, link in node.links.items() if at in listen]
    whole = {one.version for one in found if one.is_unspecified}
    found = [one for one in found if one.is_unspecified or one.version not in whole]
    return [] if _metrics_port_is_taken(cluster) else sorted(set(map(str, found)))


def metrics_problems(cluster: ClusterConfig) -> Iterator[str]:
    """Yield the errors in the section `metrics`."""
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
    if metrics.listen and metrics != MetricsConfig() and _metrics_port_is_taken(cluster):
        yield f"metrics.port: {metrics.port} is already sync.snapshot_port or raft.port"
    if (graphite := metrics.graphite) and not (
        _is_address(graphite.host) or re.fullmatch(r"(?a)([\w-]{1,63}(\.|$))+", graphite.host)
    ):
        yield "metrics.graphite.host: must be a name or an address, without a port"


def device_of(cluster: ClusterConfig, node: str, place: str) -> str:
    """Return a gateway's interface name for the `device` of a group's address or route."""
    if port := cluster.nodes[node].segments.get(place):
        return port.device
    return cluster.devices[place].on(node) if place in cluster.devices else place


def role_problems(cluster: ClusterConfig) -> Iterator[str]:
    """Yield the groups' addresses and routes that conflict with the cluster or each other."""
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


def _ports(cluster: ClusterConfig) -> Iterator[str]:
    if cluster.lease.port == cluster.sync.port:
        yield f"sync.port: {cluster.sync.port} is already lease.port"
    for key, port in (("lease.port", cluster.lease.port), ("sync.port", cluster.sync.port)):
        if cluster.raft.port == port:
            yield f"raft.port: {port} is already {key}"


def _quorum(cluster: ClusterConfig) -> Iterator[str]:
    if cluster.quorum != "two-node":
        return
    witnesses = [name for name, node in cluster.nodes.items() if node.role == "witness"]
    if witnesses:
        yield (
            f"quorum: two-node is for two gateways without a witness, and {witnesses[0]} is one: "
            "leave it out, a majority is safer"
        )
    elif len(cluster.nodes) != 2:
        yield (
            f"quorum: two-node takes exactly two gateways, and there are {len(cluster.nodes)}: "
            "leave it out"
        )
    beat_ms, lease_ms = cluster.lease.heartbeat_ms, cluster.lease.lease_ms
    if beat_ms * 4 > lease_ms:
        yield (
            "lease.heartbeat_ms: with quorum: two-node heartbeat_ms * 4 must be <= lease_ms "
            f"({beat_ms} * 4 > {lease_ms}), or a late heartbeat looks like a dead peer"
        )


def _nodes(cluster: ClusterConfig) -> Iterator[str]:
    ids: dict[int, str] = {}
    for name, node in cluster.nodes.items():
        if node.id in ids:
            yield f"nodes.{name}.id: {node.id} is already the id of {ids[node.id]}"
        ids.setdefault(node.id, name)
        if node.role == "witness" and node.segments:
            yield f"nodes.{name}.segments: a witness has no segments"
        if node.role == "gateway" and not node.segments:
            yield f"nodes.{name}.segments: a gateway needs at least one segment"
        devices: dict[str, str] = {}
        for path, device in _devices(name, node):
            if device in devices:
                yield f"{path}.device: {device} is already the device of {devices[device]}"
            devices.setdefault(device, path)
        for (one, a), (other, b) in combinations(node.segments.items(), 2):
            for x in a.addresses:
                for y in b.addresses:
                    if x.version == y.version and x.network.overlaps(y.network):
                        yield (
                            f"nodes.{name}.segments.{other}.addresses: {y.network} overlaps "
                            f"{x.network} of segment {one}"
                        )


def _devices(name: str, node: NodeConfig) -> Iterator[tuple[str, str]]:
    for segment, port in node.segments.items():
        yield f"nodes.{name}.segments.{segment}", port.device
    for link, config in node.links.items():
        yield f"nodes.{name}.links.{link}", config.device


def _interfaces(
    cluster: ClusterConfig,
) -> Iterator[tuple[str, str, str, IPv4Interface | IPv6Interface]]:
    """(path, kind:name, node, interface) of every own address."""
    for name, node in cluster.nodes.items():
        for segment, port in node.segments.items():
            for address in port.addresses:
                path = f"nodes.{name}.segments.{segment}.addresses"
                yield path, f"segment {segment}", name, address
        for link, config in node.links.items():
            yield f"nodes.{name}.links.{link}.address", f"link {link}", name, config.address


def _own_addresses(cluster: ClusterConfig) -> Iterator[str]:
    owners: dict[str, str] = {}
    for path, place, name, interface in _interfaces(cluster):
        if interface.ip.is_link_local:
            continue
        if interface.network.prefixlen == interface.max_prefixlen:
            yield (
                f"{path}: {interface} has no network: its peers could not be reached; give the "
                "prefix length of the segment or link"
            )
        address = str(interface.ip)
        if address in owners:
            yield f"{path}: {address} is already an address of {owners[address]}"
        owners.setdefault(address, f"{name} ({place})")


def _shared_networks(cluster: ClusterConfig) -> Iterator[str]:
    """What has one name on several nodes is one network."""
    first: dict[tuple[str, int], tuple[str, set[str]]] = {}
    found: dict[tuple[str, str, int], tuple[str, set[str]]] = {}
    for path, place, name, interface in _interfaces(cluster):
        if not interface.ip.is_link_local:
            entry = found.setdefault((place, name, interface.version), (path, set()))
            entry[1].add(str(interface.network))
    for (place, name, version), (path, networks) in found.items():
        known = first.setdefault((place, version), (name, networks))
        if networks != known[1]:
            yield (
                f"{path}: {place} is {', '.join(sorted(networks))} here, but "
                f"{', '.join(sorted(known[1]))} on {known[0]}"
            )


def _links_in_common(cluster: ClusterConfig) -> Iterator[str]:
    for (one, a), (other, b) in combinations(cluster.nodes.items(), 2):
        if not a.links.keys() & b.links.keys():
            yield (
                f"nodes.{other}.links: no link has the same name as one of {one} "
                f"({', '.join(a.links)}), so the two could not talk"
            )


def _sync_segments(cluster: ClusterConfig) -> Iterator[str]:
    known = sorted({name for node in cluster.nodes.values() for name in node.segments})
    there = ", ".join(known)
    named = cluster.sync.segments or []
    for place, name in enumerate(named):
        if name not in known:
            yield f"sync.segments.{place}: no segment is named {name}; there are {there}"
        elif name in named[:place]:
            yield f"sync.segments.{place}: {name} is listed twice"


def _groups(cluster: ClusterConfig) -> Iterator[str]:
    seen: dict[tuple[str, int], str] = {}
    for name, group in cluster.groups.items():
        for key, number in (("index", group.index), ("vrid", group.vrid)):
            if (key, number) in seen:
                yield f"groups.{name}.{key}: {number} is already used by {seen[key, number]}"
            seen.setdefault((key, number), name)
        for place, candidate in enumerate(group.order):
            if candidate in group.order[:place]:
                yield f"groups.{name}.order: {candidate} is listed twice"
            elif candidate not in cluster.nodes:
                yield f"groups.{name}.order.{place}: no node is named {candidate}"
            elif cluster.nodes[candidate].role != "gateway":
                yield f"groups.{name}.order.{place}: {candidate} is not a gateway"
        for weighed in sorted(group.weights.keys() - set(group.order)):
            there = ", ".join(group.order)
            yield f"groups.{name}.weights.{weighed}: no candidate has this name; there are {there}"
        if not any(map(group.weight, group.order)):
            yield f"groups.{name}.weights: all are 0, and somebody has to forward"


def _vips(cluster: ClusterConfig) -> Iterator[str]:
    own = {str(entry[3].ip): f"{entry[2]} ({entry[1]})" for entry in _interfaces(cluster)}
    seen: dict[str, str] = {}
    for name, group in cluster.groups.items():
        members = [(n, cluster.nodes[n]) for n in group.order if n in cluster.nodes]
        for segment, vips in group.vips.items():
            path = f"groups.{name}.vips.{segment}"
            for member, node in members:
                port = node.segments.get(segment)
                if port is None and node.role == "gateway":
                    yield f"{path}: {member} has no segment {segment}"
                elif port is not None and port.ipv4 is None and _has_ipv4(vips):
                    yield f"{path}: {member} needs an IPv4 address of its own on {segment}"
            for place, vip in enumerate(vips):
                address = str(vip)
                if vip.is_multicast or vip.is_unspecified or vip.is_loopback:
                    yield f"{path}.{place}: {address} cannot be a VIP"
                elif vip.is_link_local and vip.version == 6:
                    yield f"{path}.{place}: the virtual link-local address is made by hafw"
                elif address in own:
                    yield f"{path}.{place}: {address} is an own address of {own[address]}"
                elif address in seen:
                    yield f"{path}.{place}: {address} is already a VIP of {seen[address]}"
                seen.setdefault(address, f"{name} on {segment}")


def _other_devices(cluster: ClusterConfig) -> Iterator[str]:
    """What `devices` declares, looked at on each gateway: the first that is wrong is told."""
    gateways = {name: node for name, node in cluster.nodes.items() if node.role == "gateway"}
    segments = {segment for node in gateways.values() for segment in node.segments}
    for name, config in cluster.devices.items():
        path = f"devices.{name}"
        if name in segments:
            yield f"{path}: {name} is a segment already, and zones could not tell them apart"
        if config.group is not None and config.group not in cluster.groups:
            known = ", ".join(cluster.groups)
            yield f"{path}.group: no group is named {config.group}; there are {known}"
        if config.group is None and config.vip_port is not None:
            yield f"{path}.vip_port: a device without a group has no VIP"
        for node_name in config.device_on:
            if node_name not in gateways:
                known = ", ".join(gateways)
                yield f"{path}.device_on.{node_name}: no gateway has this name; there are {known}"
    told: set[str] = set()
    for node_name, node in gateways.items():
        for path, problem in _taken_devices(cluster, node_name, node):
            if path not in told:
                yield f"{path}: {problem}"
            told.add(path)


def _taken_devices(
    cluster: ClusterConfig, node_name: str, node: NodeConfig
) -> Iterator[tuple[str, str]]:
    taken = [(device, f"the device of {path}") for path, device in _devices(node_name, node)]
    taken += [
        (group.device(segment), "made by hafw")
        for group in cluster.groups.values()
        for segment in group.vips
    ]
    taken.append(("lo", "the node itself"))
    for name, config in cluster.devices.items():
        names = config.on(node_name)
        key = f"device_on.{node_name}" if node_name in config.device_on else "device"
        for other, what in taken:
            if _overlap(names, other):
                hint = f"{other} is {what}" if names != other else f"this is {what}"
                yield f"devices.{name}.{key}", f"{names} cannot be taken: {hint}"
                break
        taken.append((names, f"the device of devices.{name}"))


def _overlap(one: str, other: str) -> bool:
    """Whether a device can have both names; either may end in ``*``."""
    if one.endswith("*") and other.endswith("*"):
        return one[:-1].startswith(other[:-1]) or other[:-1].startswith(one[:-1])
    if other.endswith("*"):
        one, other = other, one
    return other.startswith(one[:-1]) if one.endswith("*") else one == other


def _own_next_hops(cluster: ClusterConfig) -> Iterator[str]:
    groups: dict[str, str] = {}
    for name, group in cluster.groups.items():
        for place, segment in enumerate(group.own_next_hop):
            path = f"groups.{name}.own_next_hop.{place}"
            lacking = [
                member
                for member in group.order
                if member in cluster.nodes and segment not in cluster.nodes[member].segments
            ]
            if lacking:
                yield f"{path}: {lacking[0]} has no segment {segment}"
            elif segment in groups:
                yield (
                    f"{path}: {segment} is already one of group {groups[segment]}, and what comes "
                    "to a node's own address can belong to one group only"
                )
            groups.setdefault(segment, name)


def _upstream(cluster: ClusterConfig) -> Iterator[str]:
    own = {str(entry[3].ip): f"an own address of {entry[2]}" for entry in _interfaces(cluster)}
    for name, group in cluster.groups.items():
        vips = {str(vip) for found in group.vips.values() for vip in found}
        for segment, check in group.upstream.items():
            path = f"groups.{name}.upstream.{segment}"
            if segment not in group.segments:
                yield f"{path}: the group has no VIP on segment {segment}"
                continue
            address = str(check.address)
            if address in own or address in vips:
                what = own.get(address, "a VIP of the group")
                yield f"{path}.address: {address} is {what}: it says nothing of the far side"
            for member in group.order:
                port = (
                    cluster.nodes[member].segments.get(segment)
                    if member in cluster.nodes
                    else None
                )
                if port is not None and all(
                    at.version != check.address.version for at in port.addresses
                ):
                    yield (
                        f"{path}.address: {member} has no IPv{check.address.version} address of "
                        f"its own on {segment} to ask from"
                    )


def _has_ipv4(vips: Sequence[object]) -> bool:
    return any(isinstance(vip, IPv4Address) for vip in vips)


RESTART_WAIT_MS = 2000
"""M: a voter that has (re)started votes for nobody for M(1+ε). A constant of the release: longer
leases are refused (ADR 0005)."""
LEASE_MS_MAX = 1000
DRIFT = 0.01
"""ε: the bound on the relative drift of two nodes' CLOCK_BOOTTIME."""

LEASE_MULTICAST = IPv4Network("224.0.0.0/24")
"""The local network control block (RFC 5771 section 4): switches flood it always."""
SYNC_MULTICAST = IPv4Network("239.0.0.0/8")
"""Administratively scoped (RFC 2365)."""

VIPS_MAX = 256
"""Of a group on one segment, both families together."""

WEIGHT, WEIGHT_MAX = 100, 1000

Vip = Address


class SegmentPort(Model):
    """How a gateway sits on a segment: its device and its own addresses (required: packets leave
    with the node's own MAC and resolve neighbours with its own address)."""

    device: Device = Field(description="The physical device.")
    addresses: list[Interface] = Field(
        min_length=1, max_length=8, description="The node's own addresses."
    )

    @property
    def ipv4(self) -> IPv4Interface | None:
        return next((a for a in self.addresses if isinstance(a, IPv4Interface)), None)


class LinkConfig(Model):
    """A path between nodes that hafw itself talks over."""

    device: Device = Field(description="The device; a link has it to itself.")
    address: LinkInterface = Field(description="The node's address on the link.")


class NodeConfig(Model):
    """A member of the cluster. A gateway forwards; a witness only votes."""

    id: int = Field(ge=1, le=62, description="Node id in marks and on the wire.")
    role: Literal["gateway", "witness"] = Field(
        "gateway", description="A gateway forwards and votes; a witness only votes."
    )
    segments: dict[SegmentName, SegmentPort] = Field(
        default_factory=dict, description="Where a gateway sits; hafw speaks over these too."
    )
    links: dict[Name, LinkConfig] = Field(
        min_length=1, max_length=8, description="Paths to the other nodes, by shared names."
    )


class UpstreamConfig(Model):
    """An address on the far side of a segment that answers echo requests: a router, or a host that
    is always there. A node that it does not answer ranks below one that it does, and hands its
    group over to such a one; if nobody is answered, nothing moves."""

    address: Address = Field(description="Asked from each gateway's own address there.")
    interval_ms: int = Field(200, ge=50, le=10_000, description="Between two asks.")
    count: int = Field(
        3, ge=1, le=20, description="Asks in a row without answer that make a failure, and back."
    )


class DeviceConfig(Model):
    """A device that carries flows and is on no segment: a tunnel, PPP, a management port. The
    system makes it; it may come and go. Zones of policy.yaml name it as they name segments."""

    device: DeviceNames = Field(description="Its name; `ppp*` is every device that begins so.")
    device_on: dict[Name, DeviceNames] = Field(
        default_factory=dict, description="Its name on gateways that name it otherwise."
    )
    group: Name | None = Field(
        None,
        description="It forwards on the node that is ACTIVE for this group, and its flows go on "
        "after a move. Without a group it forwards on each node by itself, and flows that "
        "begin there are not replicated.",
    )
    vip_port: int | None = Field(
        None,
        ge=1,
        le=65535,
        description="UDP port of a tunnel that cannot be bound to an address (WireGuard): what it "
        "sends has the group's first VIP of the segment as its source.",
    )

    def on(self, node_name: str) -> str:
        """Name, or beginning and ``*``, on one gateway."""
        return self.device_on.get(node_name, self.device)


class GroupConfig(Model):
    """A virtual gateway: one VRID, one virtual MAC, its VIPs on each segment, one ACTIVE node."""

    index: int = Field(ge=1, le=15, description="Group index in the ct mark.")
    vrid: int = Field(ge=1, le=255, description="Last byte of the virtual MAC 00:00:5e:00:01:xx.")
    order: list[Name] = Field(min_length=1, max_length=62, description="Candidates, best first.")
    vips: dict[SegmentName, Annotated[list[Vip], Field(min_length=1, max_length=VIPS_MAX)]] = (
        Field(min_length=1, description="VIPs by segment, both families.")
    )
    own_next_hop: list[SegmentName] = Field(
        default=[],
        description="Segments where a router may send to the ACTIVE node's own address instead of "
        "a VIP. Elsewhere only what comes to the virtual MAC is forwarded.",
    )
    upstream: dict[SegmentName, UpstreamConfig] = Field(
        default_factory=dict, description="Checks of what lies behind a segment, by segment."
    )
    balance: Literal["off", "syn-owner"] = Field(
        "off",
        description="`syn-owner`: the ACTIVE node treats first packets, and hands flows to the "
        "other candidates to forward.",
    )
    weights: dict[Name, Annotated[int, Field(ge=0, le=WEIGHT_MAX)]] = Field(
        default={},
        description=f"With `balance`: shares of the flows, by candidate; {WEIGHT} for one that is "
        "not named. `hafwctl group weights` changes them at run time.",
    )
    handoff_packets: int = Field(
        200,
        ge=1,
        le=1_000_000_000,
        description="With `balance`: a flow is handed off after so many packets, unless its rule "
        "says otherwise. Shorter ones are not worth it.",
    )
    addresses: list[ActiveAddress] = Field(
        default=[],
        max_length=ROUTES_MAX,
        description="Addresses beside the VIPs that only the ACTIVE node has.",
        exclude_if=operator.not_,
    )
    routes: list[ActiveRoute] = Field(
        default=[],
        max_length=ROUTES_MAX,
        description="Routes that only the ACTIVE node has.",
        exclude_if=operator.not_,
    )
    systemd_target: bool = Field(
        False,
        description="`hafw-active@NAME.target` runs on the ACTIVE node, and only there.",
        exclude_if=operator.not_,
    )
    on_role: list[RoleCommand] = Field(
        default=[],
        max_length=COMMANDS_MAX,
        description="Commands that are told the node's role, one after the other.",
        exclude_if=operator.not_,
    )

    @property
    def is_balanced(self) -> bool:
        return self.balance != "off"

    def weight(self, candidate: str) -> int:
        return self.weights.get(candidate, WEIGHT)

    @property
    def segments(self) -> list[str]:
        """Where its flows come in, to a VIP's MAC or to a node's own."""
        return sorted({*self.vips, *self.own_next_hop})

    @property
    def families(self) -> frozenset[int]:
        """Of its VIPs."""
        return frozenset(vip.version for vips in self.vips.values() for vip in vips)

    @property
    def virtual_mac(self) -> str:
        return f"00:00:5e:00:01:{self.vrid:02x}"

    def device(self, segment: str) -> str:
        """Name of the virtual MAC device (macvlan) on a segment; at most 15 characters."""
        return f"hv{self.vrid}-{segment}"


class LeaseConfig(Model):
    """Heartbeats and leases. 20/100 ms by default; 10/40 is the fast profile; 5/20 is an
    experiment."""

    heartbeat_ms: int = Field(20, ge=1, le=300, description="Between heartbeats.")
    lease_ms: int = Field(
        100, ge=5, le=LEASE_MS_MAX, description="How long a lease lasts: the outage is about this."
    )
    port: Port = Field(7410, description="UDP port of heartbeats and lease messages.")
    multicast: IPv4Address = Field(
        IPv4Address("224.0.0.141"), description="Where heartbeats go, in 224.0.0.0/24."
    )
    announce_interval_s: float = Field(
        10.0, ge=0.1, le=60, description="Slow announcement of the virtual MAC, for ever."
    )

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if self.heartbeat_ms * 3 > self.lease_ms:
            raise ValueError(
                "heartbeat_ms: heartbeat_ms * 3 must be <= lease_ms "
                f"({self.heartbeat_ms} * 3 > {self.lease_ms})"
            )
        if self.multicast not in LEASE_MULTICAST:
            raise ValueError(
                f"multicast: must be in {LEASE_MULTICAST}, which switches always flood"
            )
        return self


class SyncConfig(Model):
    """ct_sync: replication of conntrack entries."""

    port: Port = Field(7411, description="UDP port of deltas and beacons.")
    snapshot_port: Port = Field(7412, description="TCP port of snapshots.")
    multicast: IPv4Address = Field(
        IPv4Address("239.192.74.11"), description="Where deltas and beacons go, in 239.0.0.0/8."
    )
    transport: Literal["auto", "unicast"] = Field(
        "auto",
        description="unicast sends no multicast; auto sends to a peer by unicast where its "
        "multicast is not heard.",
    )
    segments: list[SegmentName] | None = Field(
        None,
        max_length=8,
        description="Segments that carry replication to a peer while all links to it are cut, the "
        "best first; an empty list forbids it. Default: all.",
    )
    beacon_ms: int = Field(20, ge=5, le=1000, description="Between beacons.")
    ring_datagrams: int = Field(8192, ge=64, le=1 << 20, description="Kept for repair by NACK.")
    hold_s: int = Field(
        900, ge=60, le=86400, description="Least timeout of a replica; it dies by DESTROY."
    )
    refresh_s: int = Field(
        300, ge=10, le=43200, description="Every published flow is re-announced this often."
    )
    delay_s: int = Field(
        5, ge=1, le=3600, description="Age at which flows of `sync: delayed` rules are published."
    )
    enabled: bool = Field(True, description="false only in drills that must fail.")

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if self.refresh_s * 2 > self.hold_s:
            raise ValueError(
                "refresh_s: refresh_s * 2 must be <= hold_s "
                f"({self.refresh_s} * 2 > {self.hold_s}), or replicas expire in between"
            )
        if self.multicast not in SYNC_MULTICAST:
            raise ValueError(f"multicast: must be in {SYNC_MULTICAST}, multicast of one site")
        return self


class RaftConfig(Model):
    """hafw-raftd: members, orders, the history of moves."""

    port: Port = Field(
        7413,
        description="UDP port of Raft, and TCP port by which gateways share policies; on links "
        "only.",
    )


class CpuConfig(Model):
    """Which CPU the lease loop has and which the policy worker must keep to. An nft load is not
    preemptible and would hold a lease loop on the same CPU for tens of milliseconds."""

    lease: int | None = Field(
        None, ge=0, description="Default: the last CPU online that is not the policy's."
    )
    policy: int | None = Field(
        None, ge=0, description="Default: the first CPU online that is not the lease's."
    )

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if self.lease is not None and self.lease == self.policy:
            raise ValueError("policy: lease and policy must be different CPUs")
        return self


class DampingConfig(Model):
    """A node that comes and goes ranks behind the others, and no group goes back to it, until it
    has been quiet: fit for the group without a break. Each further loss doubles the wait."""

    losses: int = Field(
        3, ge=0, le=1000, description="Losses that damp a node; 0: no node is ever damped."
    )
    quiet_s: int = Field(60, ge=1, le=86400, description="The first wait.")
    quiet_s_max: int = Field(
        3600,
        ge=1,
        le=86400,
        description="The longest wait; so long without a loss takes one away again.",
    )

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if self.quiet_s > self.quiet_s_max:
            raise ValueError(
                f"quiet_s: quiet_s must be <= quiet_s_max ({self.quiet_s} > {self.quiet_s_max})"
            )
        return self


Comparable = Literal[
    "net.netfilter.nf_conntrack_max",
    "net.netfilter.nf_conntrack_buckets",
    "net.netfilter.nf_conntrack_expect_max",
    "net.netfilter.nf_conntrack_tcp_timeout_established",
    "net.netfilter.nf_conntrack_udp_timeout",
    "net.netfilter.nf_conntrack_udp_timeout_stream",
    "net.netfilter.nf_conntrack_generic_timeout",
    "net.ipv4.neigh.default.gc_thresh3",
    "net.ipv6.neigh.default.gc_thresh3",
]
"""How much a gateway can carry, and for how long: what fits on one must fit on the next. What hafw
sets by itself is not among them (`hafw.kernel.sysctl`)."""


class MayDifferConfig(Model):
    """What each gateway has for itself on purpose. Everything else that is not alike is said by
    `hafwctl status`, and asked about before a group is moved. Routes that a routing daemon made
    are never compared."""

    routes: list[Network] = Field(
        [],
        max_length=1024,
        description="Routes to these networks and to parts of them. `0.0.0.0/0` and `::/0` are "
        "the default route alone. A rule of `ip rule` counts as a route to the network that it is "
        "for, or else from.",
    )
    sysctls: list[Comparable] = Field([], description="Sizes and timeouts.")


class VoterSet(Model):
    """Who votes. Named in every lease message by id and hash; voters refuse any other set."""

    id: int
    members: tuple[int, ...]

    @property
    def majority(self) -> int:
        return len(self.members) // 2 + 1

    @property
    def hash(self) -> str:
        """First 16 hex digits of SHA-256 over the id and the sorted member ids."""
        text = f"{self.id}:" + ",".join(str(member) for member in sorted(self.members))
        return hashlib.sha256(text.encode()).hexdigest()[:16]


class ClusterConfig(Model):
    """The whole file, the same on every node."""

    name: Name = Field(description="Cluster name; datagrams of other clusters are refused.")
    nodes: dict[Name, NodeConfig] = Field(
        min_length=1, max_length=62, description="The members, by name."
    )
    groups: dict[Name, GroupConfig] = Field(
        min_length=1, max_length=15, description="The virtual gateways, by name."
    )
    devices: dict[SegmentName, DeviceConfig] = Field(
        default_factory=dict,
        max_length=64,
        description="Devices beside the segments that carry flows, by name.",
    )
    lease: LeaseConfig = Field(LeaseConfig(), description="Heartbeats and leases.")
    sync: SyncConfig = Field(SyncConfig(), description="Replication.")
    raft: RaftConfig = Field(RaftConfig(), description="Membership and assignment.")
    cpus: CpuConfig = Field(CpuConfig(), description="Which CPUs are used for what.")
    damping: DampingConfig = Field(
        DampingConfig(), description="What becomes of nodes that come and go."
    )
    may_differ: MayDifferConfig = Field(
        MayDifferConfig(), description="What is not compared between the gateways."
    )
    metrics: MetricsConfig = Field(
        MetricsConfig(),
        description="Figures for Prometheus and Graphite.",
        exclude_if=MetricsConfig().__eq__,
    )
    accounting: AccountingConfig | None = Field(
        None, description="Records of flows and logged packets.", exclude_if=operator.not_
    )
    quorum: Literal["majority", "two-node"] = Field(
        "majority",
        description="`two-node`: two gateways without a witness, of which one goes on alone. If "
        "all links and segments between them are cut, both forward.",
    )
    policy: str = Field("policy.yaml", description="Policy file, relative to this one.")
    repair_policy: bool = Field(
        True,
        description="Load the policy again when somebody else has changed hafw's tables. Without, "
        "that is only an alarm; tables that were removed always come back.",
        exclude_if=bool,
    )

    @property
    def cluster_id(self) -> int:
        """32 bits of SHA-256 of the name; in every datagram's header."""
        return int.from_bytes(hashlib.sha256(self.name.encode()).digest()[:4], "big")

    @property
    def voters(self) -> VoterSet:
        """The nodes of the file, until Raft holds the set."""
        return VoterSet(id=1, members=tuple(sorted(node.id for node in self.nodes.values())))

    def followed_groups(self, node: str) -> dict[str, GroupConfig]:
        """Those in which something of a node's system follows its role."""
        return {
            name: group
            for name, group in self.groups.items()
            if node in group.order
            and (group.addresses or group.routes or group.systemd_target or group.on_role)
        }

    def node_name(self, node_id: int) -> str:
        """Name of a node id; ``-`` for 0, ``node<id>`` for an id that is not in the file."""
        if node_id == 0:
            return "-"
        for name, node in self.nodes.items():
            if node.id == node_id:
                return name
        return f"node{node_id}"

    @model_validator(mode="after")
    def _relations(self) -> Self:
        # Messages begin with the dotted path they are about; the loader splits it off.
        refuse(cluster_problems(self))
        return self
