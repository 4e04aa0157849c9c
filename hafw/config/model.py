"""The schema of cluster.yaml, from which the reference page and JSON Schema are generated.

The models declare types, defaults, units and ranges. `hafw.config.load` turns a file into a
`ClusterConfig`, or into a `ConfigError` with file, line, path, value and remedy.

`cluster_problems` checks the constraints between sections. Each problem is a `Violation`, with a
path and a message. All problems are reported together, so that a file is fixed in one pass.
"""

from __future__ import annotations

import hashlib
import operator
import re
from collections.abc import Iterator, Sequence
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Interface,
    IPv6Network,
    ip_address,
)
from itertools import combinations
from typing import Annotated, Literal, Self

from hafw.config.accounting import AccountingConfig
from hafw.config.api import ApiConfig
from hafw.config.aws import AwsConfig
from hafw.config.fast_path import FastPathConfig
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
    needs_scope,
    raise_problems,
)
from hafw.config.health_checks import CHECKS_MAX, CheckConfig
from hafw.config.metrics import MetricsConfig
from hafw.config.notifications import RECEIVERS_MAX, Acknowledgement, ReceiverConfig
from hafw.config.proxy_arp import PROXIED_HOSTS_MAX, ProxiedHost
from hafw.config.pydantic_shim import Field, model_validator
from hafw.config.roles import (
    COMMANDS_MAX,
    ROUTES_MAX,
    ActiveAddress,
    ActiveRoute,
    RoleCommand,
)
from hafw.config.routed import (
    ANNOUNCE_TABLE,
    NETWORKS_MAX,
    Announcements,
    RoutedConfig,
    ShardsConfig,
)
from hafw.config.self_test import SelfTestConfig
from hafw.errors import ConstraintError, Violation
from hafw.ipc.messages import SEGMENT_WEIGHT
from hafw.ipc.messages import WEIGHT_MAX as FAULT_WEIGHT_MAX

CONSTRAINTS = (
    "`lease.lease_ms` must be at least three times `lease.heartbeat_ms`, so that a lease survives "
    "two lost heartbeats.",
    "`sync.hold_s` must be at least twice `sync.refresh_s`, so that a replica survives one missed "
    "refresh.",
    "`damping.quiet_s` must not exceed `damping.quiet_s_max`.",
    "`lease.port`, `sync.port` and `raft.port` must differ. `cpus.lease` and `cpus.policy` must "
    "be different CPUs.",
    "Node ids, group indexes and VRIDs must be unique.",
    "A gateway must have segments, and a witness must have none.",
    "An interface may belong to only one segment or link, and the networks of a node's segments "
    "must not overlap. Routed segments and routed links may, however, share an interface and its "
    "addresses. Exactly one of the segments on that interface must then omit `networks`. "
    "Addresses that no other segment lists belong to that segment.",
    "`quorum: two-node` requires exactly two nodes, both of them gateways. `lease.lease_ms` must "
    "then be at least four times `lease.heartbeat_ms`.",
    "The nodes' addresses must be unique. An address may be a /32 or /128 only on a routed "
    "segment or link.",
    "A link or segment must have the same subnet on every node that has it, unless it is routed.",
    "A link's addresses must be all IPv4 or all IPv6, and must not be IPv6 link-local addresses.",
    "The `networks` of two routed segments must not overlap. The same applies to the `networks` "
    "of two groups.",
    "A group must have a `vrid` if it has VIPs on a segment that is not routed. A group with only "
    "routed segments must not have a `vrid`.",
    "Keys that need shared Ethernet, such as `own_next_hop`, `proxy_arp` and "
    "`send_from_virtual_mac`, must not name a routed segment. A group with a routed segment "
    "cannot use `balance`.",
    "The groups in `shards` must have the same segments, all of them routed.",
    "In `stands_for`, `vip` must be an IPv4 VIP of a routed segment, and `address` must not be "
    "used for anything else.",
    "A group's `aws` may name only that group's routed segments and VIPs. Each route or Elastic "
    "IP may appear only once.",
    "`announce` needs `routed.daemon`, and may name only routed segments of its group. Two "
    "groups, or a group and `shards`, must not announce the same prefix.",
    "Any two nodes must share a link. Any two gateways of a group with `balance` must share a "
    "link that is not routed.",
    "`sync.segments` may list only segments that the gateways have, and none of them twice.",
    "`self_test.skip` may list only segments that the gateways have. `self_test.port` and "
    "`self_test.probe_port` must not be used for anything else.",
    "`api.port` must differ from `metrics.port`, `sync.snapshot_port` and `raft.port`.",
    "A group's `order` may list only gateways that have all of the group's segments. It must not "
    "list a gateway twice.",
    "A group's `weights` may name only gateways in its `order`, and at least one weight must be "
    "above 0.",
    "A gateway needs an IPv4 address of its own on each segment where its group has an IPv4 VIP.",
    "A VIP must be a unique unicast address, and must not be a node's own address. An IPv6 "
    "link-local VIP, such as fe80::1, has to be unique only within its segment.",
    "A host in `proxy_arp` may be on only one segment, and must not have one of the cluster's "
    "addresses. The group needs a VIP of the host's address family on `segment` and on "
    "`answer_on`.",
    "`send_from_virtual_mac` may list only segments on which the group has VIPs.",
    "A segment cannot be in both `quiet_segments` and `sync.segments`. With `quorum: two-node`, "
    "`quiet_segments` must not list all segments.",
    "An `active_only` device needs a `group`, and an exact interface name instead of a prefix "
    "such as `ppp*`.",
    "An entry of `devices` must not have the name of a segment, and its interface must not belong "
    "to a segment, a link or another entry.",
    "`own_next_hop` may list only segments that all gateways of the group have. Two groups must "
    "not have the same segment in `own_next_hop`.",
    "`ignore_conflicts` may list only segments on which the group has a VIP.",
    "An upstream check must be on a segment of the group, and must ping an address outside the "
    "cluster. Every gateway of the group needs its own address on that segment, in the same "
    "family as the pinged address.",
    "`optional_segments` and `segment_weights` may name only segments of the group, and no "
    "segment may be in both. `optional_segments` must not list all of the group's segments.",
    "A group's `addresses` must be outside the networks of all segments and links. The group's "
    "`routes` must not override the routes to those networks. Each entry of `addresses` or "
    "`routes` may appear only once in the file.",
    "The `groups` and `nodes` of a check must exist. If the check names a `segment`, every "
    "gateway that runs the check must have that segment.",
)
"""The constraints that `cluster_problems` and the models check, for the reference page."""


def cluster_problems(cluster: ClusterConfig) -> list[Violation]:
    """Return every violated constraint between the sections."""
    return [
        *_port_problems(cluster),
        *metrics_problems(cluster),
        *_quorum_problems(cluster),
        *_node_problems(cluster),
        *_network_problems(cluster),
        *_address_problems(cluster),
        *_link_problems(cluster),
        *_sync_segment_problems(cluster),
        *_self_test_problems(cluster),
        *_api_problems(cluster),
        *_group_problems(cluster),
        *_vip_problems(cluster),
        *_proxy_problems(cluster),
        *_provider_problems(cluster),
        *_device_problems(cluster),
        *_next_hop_problems(cluster),
        *_ignored_segment_problems(cluster),
        *_upstream_problems(cluster),
        *_segment_weight_problems(cluster),
        *role_problems(cluster),
        *_check_problems(cluster),
        *_acknowledgement_problems(cluster),
        *_routed_problems(cluster),
        *_routed_group_problems(cluster),
        *_handoff_link_problems(cluster),
        *_shard_problems(cluster),
        *_stand_in_problems(cluster),
        *_announce_problems(cluster),
        *_aws_problems(cluster),
    ]


def _is_address(text: str) -> bool:
    """Return True if `text` is an IPv4 or IPv6 address without a scope."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def _metrics_port_is_taken(cluster: ClusterConfig) -> bool:
    """Return True if the metrics port equals the snapshot port or the Raft port."""
    return cluster.metrics.port in (cluster.sync.snapshot_port, cluster.raft.port)


def listen_addresses(cluster: ClusterConfig, name: str) -> list[str]:
    """Return the addresses of a node's metrics endpoint, or none if its port has another use."""
    if _metrics_port_is_taken(cluster):
        return []
    return addresses_at(cluster, name, cluster.metrics.listen)


def addresses_at(cluster: ClusterConfig, name: str, listen: tuple[str, ...]) -> list[str]:
    """Return the addresses on a node for which a key `listen` stands."""
    node = cluster.nodes[name]
    found = [ip_address(place) for place in listen if _is_address(place)]
    found += [a.ip for at, port in node.segments.items() if at in listen for a in port.addresses]
    found += [link.address.ip for at, link in node.links.items() if at in listen]
    whole = {one.version for one in found if one.is_unspecified}
    found = [one for one in found if one.is_unspecified or one.version not in whole]
    return sorted(set(map(str, found)))


def _listen_problems(
    cluster: ClusterConfig, section: str, listen: tuple[str, ...]
) -> Iterator[Violation]:
    """Yield an error for each entry of a section's `listen` that is no address or known name."""
    places = sorted(
        {at for node in cluster.nodes.values() for at in (*node.segments, *node.links)}
    )
    for number, place in enumerate(listen):
        if place not in places and not _is_address(place):
            yield Violation(
                f"{section}.listen.{number}",
                f"must be an address without a port (that is {section}.port), or one of "
                f"{', '.join(places)}",
            )


def _api_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield the errors in the section `api`."""
    yield from _listen_problems(cluster, "api", cluster.api.listen)
    taken = {cluster.sync.snapshot_port: "sync.snapshot_port", cluster.raft.port: "raft.port"}
    if cluster.metrics.listen:
        taken[cluster.metrics.port] = "metrics.port"
    if cluster.api.enabled and cluster.api.port in taken:
        yield Violation("api.port", f"{cluster.api.port} is already {taken[cluster.api.port]}")


def metrics_problems(cluster: ClusterConfig) -> Iterator[Violation]:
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


def device_of(cluster: ClusterConfig, node: str, place: str) -> str:
    """Return a gateway's interface name for the `device` of a group's address or route."""
    if port := cluster.nodes[node].segments.get(place):
        return port.device
    return cluster.devices[place].on(node) if place in cluster.devices else place


def role_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield the groups' addresses and routes that conflict with the cluster or each other."""
    nodes = cluster.nodes.values()
    groups = cluster.groups.values()
    links = {link.address.network: name for node in nodes for name, link in node.links.items()}
    segments = {
        address.network: name
        for node in nodes
        for name, port in node.segments.items()
        for address in port.addresses
    }
    virtual = {group.device(segment): segment for group in groups for segment in group.vips}
    seen: dict[object, str] = {
        vip: "a VIP" for group in groups for vips in group.routable_vips.values() for vip in vips
    }
    for path, one in _addresses_and_routes(cluster):
        if isinstance(one, ActiveAddress):
            ip = one.address.ip
            network = one.address.network
            key: object = ip
            if ip.is_multicast or ip.is_unspecified or ip.is_loopback:
                yield Violation(f"{path}.address", f"{ip} cannot be the address of a node")
            for near, name in segments.items():
                if near.overlaps(network):
                    yield Violation(
                        f"{path}.address", f"it is on segment {name}: write {ip} in `vips`"
                    )
        else:
            key = (one.to, one.metric, one.table)
            network = one.to
            if network in segments and one.table == 254:
                yield Violation(
                    f"{path}.to", f"it would hide the hosts of segment {segments[network]}"
                )
        for near, name in links.items():
            wider = isinstance(one, ActiveRoute) and network.prefixlen < near.prefixlen
            if near.overlaps(network) and not wider:
                yield Violation(path, f"{network} would hide the nodes on link {name}")
        if seen.setdefault(key, path) != path:
            yield Violation(path, f"this is {seen[key]} already")
        if one.device in virtual:
            yield Violation(
                f"{path}.device", f"{one.device} is managed by hafw; write {virtual[one.device]}"
            )
        elif one.device and any("*" in device_of(cluster, n, one.device) for n in cluster.nodes):
            yield Violation(f"{path}.device", f"{one.device} is a pattern; name one, such as ppp0")


def _addresses_and_routes(
    cluster: ClusterConfig,
) -> Iterator[tuple[str, ActiveAddress | ActiveRoute]]:
    """Yield (dotted path, item) for every entry of the groups' `addresses` and `routes`."""
    for name, group in cluster.groups.items():
        for place, address in enumerate(group.addresses):
            yield f"groups.{name}.addresses.{place}", address
        for place, route in enumerate(group.routes):
            yield f"groups.{name}.routes.{place}", route


def _port_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for lease, sync and Raft ports that are equal."""
    if cluster.lease.port == cluster.sync.port:
        yield Violation("sync.port", f"{cluster.sync.port} is already lease.port")
    for key, port in (("lease.port", cluster.lease.port), ("sync.port", cluster.sync.port)):
        if cluster.raft.port == port:
            yield Violation("raft.port", f"{port} is already {key}")


def _fallback_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors if the cluster could not fall back to the two-node rules."""
    key = "lease.two_node_fallback"
    lease = cluster.lease
    if sorted(node.role for node in cluster.nodes.values()) != ["gateway", "gateway", "witness"]:
        yield Violation(key, "two_node_fallback is for two gateways and one witness: leave it out")
    if lease.strict_majority:
        yield Violation(key, "two_node_fallback contradicts strict_majority: leave one out")
    if lease.heartbeat_ms * 4 > lease.lease_ms:
        yield Violation(
            key,
            f"with two_node_fallback heartbeat_ms * 4 must be <= lease_ms ({lease.heartbeat_ms} "
            f"* 4 > {lease.lease_ms}), or a late heartbeat looks like a dead peer",
        )
    if any(group.aws for group in cluster.groups.values()):
        yield Violation(key, "two_node_fallback cannot be combined with aws: leave it out")


def _quorum_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors if two-node mode has the wrong nodes or too slow a heartbeat."""
    if cluster.lease.two_node_fallback:
        yield from _fallback_problems(cluster)
    if cluster.quorum != "two-node":
        return
    witnesses = [name for name, node in cluster.nodes.items() if node.role == "witness"]
    if witnesses:
        yield (
            Violation(
                "quorum",
                f"two-node is for two gateways without a witness, and {witnesses[0]} is one: "
                "leave it out, a majority is safer",
            )
        )
    elif len(cluster.nodes) != 2:
        yield (
            Violation(
                "quorum",
                f"two-node takes exactly two gateways, and there are {len(cluster.nodes)}: "
                "leave it out",
            )
        )
    beat_ms = cluster.lease.heartbeat_ms
    lease_ms = cluster.lease.lease_ms
    if beat_ms * 4 > lease_ms:
        yield (
            Violation(
                "lease.heartbeat_ms",
                "with quorum: two-node heartbeat_ms * 4 must be <= lease_ms "
                f"({beat_ms} * 4 > {lease_ms}), or a late heartbeat looks like a dead peer",
            )
        )


def _node_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors in `nodes`: reused ids or devices, and wrong or overlapping segments."""
    ids: dict[int, str] = {}
    for name, node in cluster.nodes.items():
        if node.id in ids:
            yield Violation(f"nodes.{name}.id", f"{node.id} is already the id of {ids[node.id]}")
        ids.setdefault(node.id, name)
        if node.role == "witness" and node.segments:
            yield Violation(f"nodes.{name}.segments", "a witness has no segments")
        if node.role == "gateway" and not node.segments:
            yield Violation(f"nodes.{name}.segments", "a gateway needs at least one segment")
        devices: dict[str, str] = {}
        routed = {f"nodes.{name}.segments.{at}" for at in cluster.routed.segments}
        routed |= {f"nodes.{name}.links.{at}" for at in cluster.routed.links}
        for path, device in _devices(name, node):
            if device in devices and not {path, devices[device]} <= routed:
                yield Violation(
                    f"{path}.device", f"{device} is already the device of {devices[device]}"
                )
            devices.setdefault(device, path)
        for (one, a), (other, b) in combinations(node.segments.items(), 2):
            if a.device == b.device and {one, other} <= cluster.routed.segments.keys():
                continue
            for x in a.addresses:
                for y in b.addresses:
                    if x.version == y.version and x.network.overlaps(y.network):
                        yield (
                            Violation(
                                f"nodes.{name}.segments.{other}.addresses",
                                f"{y.network} overlaps {x.network} of segment {one}",
                            )
                        )


def _devices(name: str, node: NodeConfig) -> Iterator[tuple[str, str]]:
    """Yield (dotted path, interface name) for each segment and link of a node."""
    for segment, port in node.segments.items():
        yield f"nodes.{name}.segments.{segment}", port.device
    for link, config in node.links.items():
        yield f"nodes.{name}.links.{link}", config.device


def _interfaces(
    cluster: ClusterConfig,
) -> Iterator[tuple[str, str, str, IPv4Interface | IPv6Interface]]:
    """Yield (dotted path, segment or link, node name, address) for every node's own address."""
    for name, node in cluster.nodes.items():
        for segment, port in node.segments.items():
            for address in port.addresses:
                path = f"nodes.{name}.segments.{segment}.addresses"
                yield path, f"segment {segment}", name, address
        for link, config in node.links.items():
            yield f"nodes.{name}.links.{link}.address", f"link {link}", name, config.address


def _address_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for nodes' own addresses that are used twice or have a host prefix."""
    owners: dict[str, tuple[str, str]] = {}
    routed = _routed_devices(cluster)
    for path, place, name, interface in _interfaces(cluster):
        if interface.ip.is_link_local:
            continue
        if interface.network.prefixlen == interface.max_prefixlen and (name, place) not in routed:
            yield (
                Violation(
                    path,
                    f"{interface} has no network: its peers could not be reached; give the "
                    "prefix length of the segment or link, or list it under `routed`",
                )
            )
        address = str(interface.ip)
        if first := owners.get(address):
            shared = first in routed and routed[first] == routed.get((name, place))
            if not shared or first[0] != name or first[1] == place:
                text = f"{address} is already an address of {first[0]} ({first[1]})"
                yield Violation(path, text)
        owners.setdefault(address, (name, place))


def _routed_devices(cluster: ClusterConfig) -> dict[tuple[str, str], str]:
    """Return the interface of each routed place, by node and place as in `_interfaces`."""
    found = {}
    for name, node in cluster.nodes.items():
        for at in node.segments.keys() & cluster.routed.segments:
            found[name, f"segment {at}"] = node.segments[at].device
        for at in node.links.keys() & cluster.routed.links:
            found[name, f"link {at}"] = node.links[at].device
    return found


def _network_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for a segment or link whose networks differ between nodes."""
    first: dict[tuple[str, int], tuple[str, set[str]]] = {}
    found: dict[tuple[str, str, int], tuple[str, set[str]]] = {}
    routed = _routed_devices(cluster)
    for path, place, name, interface in _interfaces(cluster):
        if not interface.ip.is_link_local and (name, place) not in routed:
            entry = found.setdefault((place, name, interface.version), (path, set()))
            entry[1].add(str(interface.network))
    for (place, name, version), (path, networks) in found.items():
        known = first.setdefault((place, version), (name, networks))
        if networks != known[1]:
            yield (
                Violation(
                    path,
                    f"{place} is {', '.join(sorted(networks))} here, but "
                    f"{', '.join(sorted(known[1]))} on {known[0]}; if routers connect them, list "
                    "it under `routed`",
                )
            )


def _link_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield an error for each pair of nodes that share no link, or cannot use it."""
    first: dict[str, tuple[str, int]] = {}
    for name, node in cluster.nodes.items():
        for at, link in node.links.items():
            path = f"nodes.{name}.links.{at}.address"
            other, version = first.setdefault(at, (name, link.address.version))
            if version != link.address.version:
                yield Violation(path, f"link {at} is IPv{version} on {other}")
            elif needs_scope(link.address.ip) or "%" in str(link.address):
                yield Violation(path, "must not be link-local; use an address in fd00::/8")
        for (one, a_link), (other, b_link) in combinations(node.links.items(), 2):
            if a_link.address.ip == b_link.address.ip and a_link.device == b_link.device:
                text = f"link {one} has this address too; each link needs its own"
                yield Violation(f"nodes.{name}.links.{other}.address", text)
    for (one, a), (other, b) in combinations(cluster.nodes.items(), 2):
        if not a.links.keys() & b.links.keys():
            yield (
                Violation(
                    f"nodes.{other}.links",
                    f"no link has the same name as one of {one} "
                    f"({', '.join(a.links)}), so the two cannot communicate",
                )
            )


def _sync_segment_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for unknown or repeated names in `sync.segments`."""
    known = sorted({name for node in cluster.nodes.values() for name in node.segments})
    there = ", ".join(known)
    named = cluster.sync.segments or []
    for place, name in enumerate(named):
        if name not in known:
            yield Violation(
                f"sync.segments.{place}", f"no segment is named {name}; there are {there}"
            )
        elif name in named[:place]:
            yield Violation(f"sync.segments.{place}", f"{name} is listed twice")


def _self_test_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for unknown segments in `self_test.skip`, and for ports that are in use."""
    config = cluster.self_test
    known = sorted({name for node in cluster.nodes.values() for name in node.segments})
    for place, name in enumerate(config.skip):
        if name not in known:
            message = f"no segment is named {name}; there are {', '.join(known)}"
            yield Violation(f"self_test.skip.{place}", message)
    taken = {cluster.lease.port: "lease", cluster.sync.port: "sync", cluster.raft.port: "raft"}
    for key, port in (("port", config.port), ("probe_port", config.probe_port)):
        if config.enabled and port in taken:
            yield Violation(f"self_test.{key}", f"{port} is already {taken[port]}.port")
        taken.setdefault(port, "self_test")


def _group_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors in `groups`: reused indexes or VRIDs, and invalid candidates or weights."""
    seen: dict[tuple[str, int], str] = {}
    for name, group in cluster.groups.items():
        for key, number in (("index", group.index), ("vrid", group.vrid)):
            if number is None:
                continue
            if (key, number) in seen:
                yield Violation(
                    f"groups.{name}.{key}", f"{number} is already used by {seen[key, number]}"
                )
            seen.setdefault((key, number), name)
        for place, candidate in enumerate(group.order):
            if candidate in group.order[:place]:
                yield Violation(f"groups.{name}.order", f"{candidate} is listed twice")
            elif candidate not in cluster.nodes:
                yield Violation(f"groups.{name}.order.{place}", f"no node is named {candidate}")
            elif cluster.nodes[candidate].role != "gateway":
                yield Violation(f"groups.{name}.order.{place}", f"{candidate} is not a gateway")
        for weighed in sorted(group.weights.keys() - set(group.order)):
            there = ", ".join(group.order)
            yield Violation(
                f"groups.{name}.weights.{weighed}",
                f"no candidate has this name; there are {there}",
            )
        if not any(map(group.weight, group.order)):
            yield Violation(f"groups.{name}.weights", "all are 0, but some gateway must forward")


def _vip_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for VIPs that are invalid, already in use, or on a missing segment."""
    own = {str(entry[3].ip): f"{entry[2]} ({entry[1]})" for entry in _interfaces(cluster)}
    seen: dict[str, str] = {}
    for name, group in cluster.groups.items():
        members = [(n, cluster.nodes[n]) for n in group.order if n in cluster.nodes]
        for segment, vips in group.vips.items():
            path = f"groups.{name}.vips.{segment}"
            for member, node in members:
                port = node.segments.get(segment)
                if port is None and node.role == "gateway":
                    yield Violation(path, f"{member} has no segment {segment}")
                elif port is not None and port.ipv4 is None and _has_ipv4(vips):
                    yield Violation(
                        path, f"{member} needs an IPv4 address of its own on {segment}"
                    )
            for place, vip in enumerate(vips):
                address = f"{vip} on {segment}" if needs_scope(vip) else str(vip)
                if vip.is_multicast or vip.is_unspecified or vip.is_loopback:
                    yield Violation(f"{path}.{place}", f"{address} cannot be a VIP")
                elif needs_scope(vip) and (why := _link_local_problem(cluster, segment, vip)):
                    yield Violation(f"{path}.{place}", why)
                elif address in own:
                    yield Violation(
                        f"{path}.{place}", f"{address} is an own address of {own[address]}"
                    )
                elif address in seen:
                    yield Violation(
                        f"{path}.{place}", f"{vip} is already a VIP of {seen[address]}"
                    )
                seen.setdefault(address, f"{name} on {segment}")


def _link_local_problem(cluster: ClusterConfig, segment: str, vip: Address) -> str:
    """Return why a link-local address cannot be a VIP on a segment, or "" if it can."""
    if "%" in str(vip):
        return f"must be without a device; write {str(vip).partition('%')[0]}"
    if vip in VIRTUAL_LINK_LOCALS:
        return "the virtual link-local address is created by hafw"
    for name, node in cluster.nodes.items():
        port = node.segments.get(segment)
        if port is not None and any(vip == own.ip for own in port.addresses):
            return f"{vip} is an own address of {name} (segment {segment})"
    return ""


def _proxy_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for hosts in `proxy_arp` that conflict, or that the group cannot serve."""
    taken = {entry[3].ip: f"an own address of {entry[2]}" for entry in _interfaces(cluster)}
    for name, group in cluster.groups.items():
        taken |= {vip: f"a VIP of {name}" for vips in group.vips.values() for vip in vips}
    links = [link.address.network for n in cluster.nodes.values() for link in n.links.values()]
    segments: dict[Address, str] = {}
    answered: dict[tuple[Address, str], str] = {}
    for name, group in cluster.groups.items():
        for place, host in enumerate(group.proxy_arp):
            path = f"groups.{name}.proxy_arp.{place}"
            at = host.address
            special = at.is_multicast or at.is_unspecified or at.is_loopback or needs_scope(at)
            if special or "%" in str(at):
                yield Violation(f"{path}.address", f"{at} cannot be routed to a host")
            elif at in taken:
                yield Violation(f"{path}.address", f"{at} is {taken[at]}")
            elif any(at in network for network in links):
                yield Violation(f"{path}.address", f"{at} is in the network of a link")
            elif (first := segments.setdefault(at, host.segment)) != host.segment:
                yield Violation(f"{path}.segment", f"{at} is on segment {first} already")
            elif (first := answered.setdefault((at, host.answer_on), path)) != path:
                yield Violation(path, f"this is {first} already")
            if host.answer_on == host.segment:
                yield Violation(f"{path}.answer_on", "the host itself answers on its own segment")
            for key, segment in (("segment", host.segment), ("answer_on", host.answer_on)):
                if all(vip.version != at.version for vip in group.vips.get(segment, [])):
                    text = f"the group has no IPv{at.version} VIP on segment {segment}"
                    yield Violation(f"{path}.{key}", text)


def _provider_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors in `send_from_virtual_mac` and `quiet_segments`."""
    for name, group in cluster.groups.items():
        for place, segment in enumerate(group.send_from_virtual_mac):
            if segment not in group.vips:
                path = f"groups.{name}.send_from_virtual_mac.{place}"
                yield Violation(path, f"the group has no VIP on segment {segment}")
    ports = [port for node in cluster.nodes.values() for port in node.segments.items()]
    known = sorted({name for name, _ in ports})
    for place, name in enumerate(cluster.quiet_segments):
        if name not in known:
            text = f"no segment is named {name}; there are {', '.join(known)}"
            yield Violation(f"quiet_segments.{place}", text)
        elif name in (cluster.sync.segments or []):
            yield Violation(f"quiet_segments.{place}", f"{name} is in sync.segments too")
    beating = {name for name, port in ports if port.ipv4 is not None}
    beating -= cluster.routed.segments.keys()
    falls_back = cluster.lease.two_node_fallback
    is_all_quiet = beating and beating <= set(cluster.quiet_segments)
    if is_all_quiet and (falls_back or cluster.quorum == "two-node"):
        setting = "lease.two_node_fallback" if falls_back else "quorum: two-node"
        yield Violation(
            "quiet_segments",
            f"with {setting} some segment must carry heartbeats, or cutting the links "
            "causes a split brain",
        )


def _device_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors in `devices`. A conflict on several gateways is reported once."""
    gateways = {name: node for name, node in cluster.nodes.items() if node.role == "gateway"}
    segments = {segment for node in gateways.values() for segment in node.segments}
    for name, config in cluster.devices.items():
        path = f"devices.{name}"
        if name in segments:
            yield Violation(
                path, f"{name} is a segment already, and zones could not tell them apart"
            )
        if config.group is not None and config.group not in cluster.groups:
            known = ", ".join(cluster.groups)
            yield Violation(
                f"{path}.group", f"no group is named {config.group}; there are {known}"
            )
        if config.group is None and config.vip_port is not None:
            yield Violation(f"{path}.vip_port", "a device without a group has no VIP")
        if config.active_only and config.group is None:
            yield Violation(f"{path}.active_only", "a device without a group has no ACTIVE node")
        elif config.active_only and any("*" in config.on(node) for node in gateways):
            yield Violation(f"{path}.active_only", "it needs one interface; give a name without *")
        for node_name in config.device_on:
            if node_name not in gateways:
                known = ", ".join(gateways)
                yield Violation(
                    f"{path}.device_on.{node_name}", f"no gateway has this name; there are {known}"
                )
    reported: set[str] = set()
    for node_name, node in gateways.items():
        for path, problem in _device_conflicts(cluster, node_name, node):
            if path not in reported:
                yield Violation(path, problem)
            reported.add(path)


def _device_conflicts(
    cluster: ClusterConfig, node_name: str, node: NodeConfig
) -> Iterator[tuple[str, str]]:
    """Yield (dotted path, error) for entries of `devices` whose name a node already uses."""
    taken = [(device, f"the device of {path}") for path, device in _devices(node_name, node)]
    taken += [
        (group.device(segment), "created by hafw")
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
                yield f"devices.{name}.{key}", f"{names} cannot be used: {hint}"
                break
        taken.append((names, f"the device of devices.{name}"))


def _overlap(one: str, other: str) -> bool:
    """Return True if some interface name matches both patterns. Either may end in ``*``."""
    if one.endswith("*") and other.endswith("*"):
        return one[:-1].startswith(other[:-1]) or other[:-1].startswith(one[:-1])
    if other.endswith("*"):
        one, other = other, one
    return other.startswith(one[:-1]) if one.endswith("*") else one == other


def _ignored_segment_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for `ignore_conflicts` segments on which the group has no VIP."""
    for name, group in cluster.groups.items():
        for place, segment in enumerate(group.ignore_conflicts):
            if segment not in group.vips:
                path = f"groups.{name}.ignore_conflicts.{place}"
                yield Violation(path, f"the group has no VIP on a segment {segment}")


def _next_hop_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for `own_next_hop` segments that a candidate lacks or two groups use."""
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
                yield Violation(path, f"{lacking[0]} has no segment {segment}")
            elif segment in groups:
                yield (
                    Violation(
                        path,
                        f"{segment} is already used by group {groups[segment]}, and traffic "
                        "to a node's own address can belong to one group only",
                    )
                )
            groups.setdefault(segment, name)


def _segment_weight_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors in a group's `optional_segments` and `segment_weights`."""
    for name, group in cluster.groups.items():
        optional = group.optional_segments
        weighted = group.segment_weights
        unknown = f"the group has no such segment; it has {', '.join(group.segments)}"
        for place, segment in enumerate(optional):
            path = f"groups.{name}.optional_segments.{place}"
            if segment not in group.segments:
                yield Violation(path, unknown)
            elif segment in optional[:place]:
                yield Violation(path, f"{segment} is listed twice")
        for segment in weighted:
            path = f"groups.{name}.segment_weights.{segment}"
            if segment not in group.segments:
                yield Violation(path, unknown)
            elif segment in optional:
                yield Violation(path, f"{segment} is optional, so its faults weigh nothing")
        if set(optional) >= set(group.segments):
            yield Violation(
                f"groups.{name}.optional_segments",
                "all segments are optional, so a gateway without cables would keep the group",
            )


def _upstream_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for upstream checks with a wrong segment, target or address family."""
    own = {str(entry[3].ip): f"an own address of {entry[2]}" for entry in _interfaces(cluster)}
    for name, group in cluster.groups.items():
        vips = {str(vip) for found in group.routable_vips.values() for vip in found}
        for segment, check in group.upstream.items():
            path = f"groups.{name}.upstream.{segment}"
            if segment not in group.segments:
                yield Violation(path, f"the group has no VIP on segment {segment}")
                continue
            address = str(check.address)
            if address in own or address in vips or check.address in group.vips.get(segment, []):
                what = own.get(address, "a VIP of the group")
                yield Violation(
                    f"{path}.address", f"{address} is {what}; ping a host outside the cluster"
                )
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
                        Violation(
                            f"{path}.address",
                            f"{member} has no IPv{check.address.version} address of "
                            f"its own on {segment} to ping from",
                        )
                    )


def _acknowledgement_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for acknowledgements that name unknown nodes."""
    for place, entry in enumerate(cluster.acknowledged):
        for name in entry.nodes:
            if name not in cluster.nodes:
                message = f"no node is named {name}; there are {', '.join(cluster.nodes)}"
                yield Violation(f"acknowledged.{place}.nodes", message)


def _check_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for checks that name unknown groups, gateways or segments, or probe a VIP."""
    gateways = [name for name, node in cluster.nodes.items() if node.role == "gateway"]
    groups = cluster.groups.values()
    vips = {vip for group in groups for of in group.routable_vips.values() for vip in of}
    for name, check in cluster.checks.items():
        path = f"checks.{name}"
        interface = check.interface
        named = [
            *((f"groups.{n}", at, "group") for n, at in enumerate(check.groups or ())),
            *((f"nodes.{n}", at, "gateway") for n, at in enumerate(check.nodes or ())),
            *((f"interface.device_on.{at}", at, "gateway") for at in check.devices_on),
        ]
        unknown = [
            Violation(f"{path}.{key}", f"no {what} is named {at}; there are {', '.join(known)}")
            for key, at, what in named
            if at not in (known := list(cluster.groups) if what == "group" else gateways)
        ]
        yield from unknown
        runners = [] if unknown else [at for at in gateways if cluster.runs_check(at, check)]
        if check.nodes and not (unknown or runners):
            yield Violation(f"{path}.nodes", "none of them is a candidate of the check's groups")
        key = "segment"
        place = check.segment
        if interface:
            key = "interface.port_of"
            place = interface.port_of
        if check.segment in cluster.devices:
            if any("*" in device_of(cluster, at, check.segment or "") for at in runners):
                yield Violation(f"{path}.{key}", f"the device of {place} is a pattern")
        elif place and (lack := [n for n in runners if place not in cluster.nodes[n].segments]):
            yield Violation(f"{path}.{key}", f"{lack[0]} has no segment {place}")
        for key, address in check.targets.items():
            if address in vips or any(address in of.vips.get(place or "", ()) for of in groups):
                message = (
                    f"{address} is a VIP, which every gateway has itself; use another address"
                )
                yield Violation(f"{path}.{key}", message)


def _routed_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield the errors in the section `routed`."""
    routed = cluster.routed
    nodes = cluster.nodes.values()
    segments = sorted({at for node in nodes for at in node.segments})
    links = sorted({at for node in nodes for at in node.links})
    for name in routed.segments:
        path = f"routed.segments.{name}"
        if name not in segments:
            yield Violation(path, f"no segment is named {name}; there are {', '.join(segments)}")
        elif name in (cluster.sync.segments or []):
            yield Violation(path, f"{name} is in sync.segments; add a routed link over it instead")
    for place, name in enumerate(routed.links):
        if name not in links:
            text = f"no link is named {name}; there are {', '.join(links)}"
            yield Violation(f"routed.links.{place}", text)
    yield from _overlaps(
        {f"routed.segments.{n}": at.networks for n, at in routed.segments.items()}
    )
    for name, node in cluster.nodes.items():
        sharing: dict[str, list[str]] = {}
        for at in sorted(node.segments.keys() & routed.segments):
            sharing.setdefault(node.segments[at].device, []).append(at)
        for device, names in sharing.items():
            if len(names) > 1 and sum(not routed.segments[at].networks for at in names) != 1:
                yield Violation(
                    f"nodes.{name}.segments.{names[-1]}.device",
                    f"{' and '.join(names)} share {device}, so all but one of them need "
                    "`networks` in routed.segments; that one gets all other addresses",
                )
    ports = {
        cluster.lease.port: "lease.port", cluster.sync.port: "sync.port",
        cluster.raft.port: "raft.port", cluster.self_test.port: "self_test.port",
        cluster.self_test.probe_port: "self_test.probe_port",
    }  # fmt: skip
    if routed.segments and (key := ports.get(routed.relay_port)):
        yield Violation("routed.relay_port", f"{routed.relay_port} is already {key}")
    if routed.segments and cluster.vrf:
        yield Violation("vrf", "VRFs cannot be combined with routed segments")


def _overlaps(lists: dict[str, list[Network]]) -> Iterator[Violation]:
    """Yield an error for each entry of `networks` that lies in another. Keys are dotted paths."""
    entries = sorted(
        (network.version, network, f"{path}.networks.{place}")
        for path, networks in lists.items()
        for place, network in enumerate(networks)
    )
    outer: tuple[Network, str] | None = None
    for _, network, path in entries:
        if outer and network.network_address in outer[0]:
            yield Violation(path, f"{network} overlaps {outer[0]} ({outer[1]})")
        else:
            outer = network, path


def _routed_group_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for keys of a group that do not fit its routed or its Ethernet segments."""
    ports = {
        cluster.sync.snapshot_port: "sync.snapshot_port", cluster.raft.port: "raft.port",
        cluster.metrics.port: "metrics.port", cluster.api.port: "api.port",
    }  # fmt: skip
    for name, group in cluster.groups.items():
        path = f"groups.{name}"
        routed = cluster.routed_segments_of(group)
        ethernet = [at for at in group.vips if at not in routed]
        if ethernet and group.vrid is None:
            text = f"is required, because segment {ethernet[0]} is not in routed.segments"
            yield Violation(f"{path}.vrid", text)
        elif group.vrid and not ethernet:
            yield Violation(f"{path}.vrid", "all segments of the group are routed; leave it out")
        for at, vips in group.vips.items():
            if at in ethernet and not vips:
                yield Violation(f"{path}.vips.{at}", "only a routed segment may have no VIP")
            elif at in routed and any(map(needs_scope, vips)):
                yield Violation(f"{path}.vips.{at}", "a link-local VIP cannot be routed")
        for key, named in (
            ("own_next_hop", group.own_next_hop),
            ("send_from_virtual_mac", group.send_from_virtual_mac),
            ("proxy_arp", [at for of in group.proxy_arp for at in (of.segment, of.answer_on)]),
        ):
            if wrong := cluster.routed.segments.keys() & named:
                text = f"this key is for shared Ethernet, and {min(wrong)} is routed"
                yield Violation(f"{path}.{key}", text)
        if routed and group.is_balanced:
            text = f"needs shared Ethernet, and {routed[0]} is routed; use `shards` instead"
            yield Violation(f"{path}.balance", text)
        for key in ("networks", "health_port"):
            if getattr(group, key) and not routed:
                yield Violation(f"{path}.{key}", "the group has no routed segment")
        if port := group.health_port:
            if port in ports:
                yield Violation(f"{path}.health_port", f"{port} is already {ports[port]}")
            ports.setdefault(port, f"{path}.health_port")
    yield from _overlaps({f"groups.{n}": group.networks for n, group in cluster.groups.items()})


def _handoff_link_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield an error for two candidates of a balanced group that only routed links connect."""
    for name, group in cluster.groups.items():
        candidates = [at for at in group.order if group.is_balanced and at in cluster.nodes]
        for one, other in combinations(candidates, 2):
            shared = cluster.nodes[one].links.keys() & cluster.nodes[other].links.keys()
            if shared and shared.issubset(cluster.routed.links):
                text = f"needs a link between {one} and {other} that is not in routed.links"
                yield Violation(f"groups.{name}.balance", text)
                break


def _shard_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield the errors in the section `shards`."""
    names = cluster.shards.groups if cluster.shards else []
    for place, name in enumerate(names):
        path = f"shards.groups.{place}"
        group = cluster.groups.get(name)
        if group is None:
            yield Violation(
                path, f"no group is named {name}; there are {', '.join(cluster.groups)}"
            )
        elif name in names[:place]:
            yield Violation(path, f"{name} is listed twice")
        elif ethernet := set(group.segments) - cluster.routed.segments.keys():
            yield Violation(path, f"segment {min(ethernet)} of {name} is not in routed.segments")
        elif group.segments != cluster.groups.get(names[0], group).segments:
            yield Violation(path, f"{name} and {names[0]} have different segments in `vips`")


def _stand_in_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield the errors in the keys `stands_for`."""
    taken = {entry[3].ip: f"an own address of {entry[2]}" for entry in _interfaces(cluster)}
    for name, group in cluster.groups.items():
        taken |= {vip: f"a VIP of {name}" for vips in group.vips.values() for vip in vips}
    for name, node in cluster.nodes.items():
        for at, port in node.segments.items():
            path = f"nodes.{name}.segments.{at}.stands_for"
            if port.stands_for and at not in cluster.routed.segments:
                yield Violation(path, f"{at} is not in routed.segments")
            for place, entry in enumerate(port.stands_for):
                if all(entry.vip not in of.vips.get(at, ()) for of in cluster.groups.values()):
                    yield Violation(f"{path}.{place}.vip", f"{entry.vip} is no VIP on {at}")
                elif any(entry.vip == other.vip for other in port.stands_for[:place]):
                    yield Violation(f"{path}.{place}.vip", f"{entry.vip} is listed twice")
                if use := taken.get(entry.address):
                    text = f"{entry.address} is {use}; use a secondary address of the interface"
                    yield Violation(f"{path}.{place}.address", text)
                taken.setdefault(entry.address, f"in {path} already")


def _aws_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield the errors in the groups' sections `aws`."""
    taken: dict[str, str] = {}
    for name, group in cluster.groups.items():
        if group.aws is None:
            continue
        path = f"groups.{name}.aws"
        vips = {at: group.vips[at] for at in cluster.routed_segments_of(group)}
        stood_for = {
            at: [entry.vip for port in node.segments.values() for entry in port.stands_for]
            for at, node in cluster.nodes.items()
            if at in group.order
        }
        yield from group.aws.problems(path, vips, stood_for)
        for key, what in group.aws.resources():
            if what in taken:
                yield Violation(f"{path}.{key}", f"{what} is already in {taken[what]}")
            taken.setdefault(what, f"{path}.{key}")


def _announce_problems(cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield the errors in the keys `announce`."""
    sections = {f"groups.{name}": (at.announce, at) for name, at in cluster.groups.items()}
    if cluster.shards and (first := cluster.groups.get(cluster.shards.groups[0])):
        sections["shards"] = cluster.shards.announce, first
    owners: dict[Network, str] = {}
    for section, (announce, group) in sections.items():
        if announce and not cluster.routed.daemon:
            yield Violation(f"{section}.announce", "needs routed.daemon, which is frr or bird")
        for at, prefixes in announce.items():
            path = f"{section}.announce.{at}"
            if at not in cluster.routed_segments_of(group):
                yield Violation(path, f"{at} must be in routed.segments and in the group's `vips`")
            for place, prefix in enumerate(prefixes):
                if (owner := owners.setdefault(prefix, section)) != section:
                    text = f"{prefix} is in {owner}.announce too; a prefix has only one metric"
                    yield Violation(f"{path}.{place}", text)
    for name, group in cluster.groups.items():
        for place, route in enumerate(group.routes):
            if owners and route.table == ANNOUNCE_TABLE:
                text = f"table {ANNOUNCE_TABLE} holds the prefixes of `announce`"
                yield Violation(f"groups.{name}.routes.{place}.table", text)


def _has_ipv4(vips: Sequence[object]) -> bool:
    """Return True if any of the VIPs is an IPv4 address."""
    return any(isinstance(vip, IPv4Address) for vip in vips)


RESTART_WAIT_MS = 2000
"""M: a voter votes for nobody for M(1+ε) after it starts. M grows by as much as the lease
exceeds `LEASE_MS_MAX` (ADR 0051).
"""
LEASE_MS_MAX = 1000
"""The longest lease that every voter grants, whatever its cluster.yaml and its release."""
LONG_LEASE_MS_MAX = 60_000
DRIFT = 0.01
"""ε: the bound on the relative drift of two nodes' CLOCK_BOOTTIME."""

LEASE_MULTICAST = IPv4Network("224.0.0.0/24")
"""The local network control block (RFC 5771 section 4), which switches always flood."""
SYNC_MULTICAST = IPv4Network("239.0.0.0/8")
"""Administratively scoped (RFC 2365)."""

VIPS_MAX = 256
"""The most VIPs of one group on one segment, both families together."""

VIRTUAL_LINK_LOCALS = IPv6Network("fe80::200:5eff:fe00:100/120")
"""The link-local addresses that are derived from the virtual MACs 00:00:5e:00:01:xx."""

WEIGHT = 100
WEIGHT_MAX = 1000

Vip = Address


class StandIn(Model):
    """A private address that a cloud maps to a public VIP. The gateway translates between the two
    addresses statelessly. Its conntrack entries therefore contain only the VIP, and are valid on a
    gateway in any availability zone.
    """

    address: IPv4Address = Field(description="A secondary private address of the interface.")
    vip: IPv4Address = Field(description="The public address, which is a VIP on the segment.")


class SegmentPort(Model):
    """A gateway's connection to a segment: its interface and its own addresses. A gateway needs
    addresses of its own, because it sends ARP and ND requests from them, also while it is a
    BACKUP.
    """

    device: Device = Field(description="The network interface on the segment.")
    addresses: list[Interface] = Field(
        min_length=1, max_length=8, description="The node's own addresses on the segment."
    )
    accept_ra: bool = Field(
        False,
        description="Learn IPv6 routes and addresses from router advertisements on the segment.",
        exclude_if=operator.not_,
    )
    stands_for: list[StandIn] = Field(
        default=[],
        max_length=VIPS_MAX,
        description="On a routed segment: pairs of a private address and a public VIP. Packets on "
        "this interface carry the private address instead of the VIP, as AWS requires for Elastic "
        "IPs.",
        exclude_if=operator.not_,
    )

    @property
    def families(self) -> frozenset[int]:
        """The address families (4, 6) of the gateway's addresses on the segment."""
        return frozenset(address.version for address in self.addresses)

    @property
    def ipv4(self) -> IPv4Interface | None:
        """The gateway's first IPv4 address on the segment, or None."""
        return next((a for a in self.addresses if isinstance(a, IPv4Interface)), None)


class LinkConfig(Model):
    """A node's connection to a link, a network that only hafw's own traffic uses."""

    device: Device = Field(
        description="The network interface. Only a routed link may share its interface with a "
        "segment or another link."
    )
    address: LinkInterface = Field(description="The node's address on the link.")


class NodeConfig(Model):
    """A member of the cluster. A gateway forwards; a witness only votes."""

    id: int = Field(
        ge=1,
        le=62,
        description="The number that identifies the node in conntrack marks and in messages.",
    )
    role: Literal["gateway", "witness"] = Field(
        "gateway", description="A gateway forwards and votes; a witness only votes."
    )
    segments: dict[SegmentName, SegmentPort] = Field(
        default_factory=dict,
        description="The segments that a gateway is connected to. They also carry heartbeats, "
        "unless they are routed, have no IPv4 address, or are listed in `quiet_segments`.",
    )
    links: dict[Name, LinkConfig] = Field(
        min_length=1,
        max_length=8,
        description="The links to the other nodes. A link has the same name on every node.",
    )


class UpstreamConfig(Model):
    """A ping check of a router or always-on host that the gateways reach through the segment NAME.
    If the ACTIVE gateway gets no replies and another gateway does, the group moves to that
    gateway. If no gateway gets replies, there is no failover.
    """

    address: Address = Field(
        description="The address that each gateway pings from its own address on the segment."
    )
    interval_ms: int = Field(200, ge=50, le=10_000, description="The interval between pings.")
    count: int = Field(
        3,
        ge=1,
        le=20,
        description="The check fails after this many lost pings in a row. It passes again after "
        "as many replies in a row.",
    )


class DeviceConfig(Model):
    """An interface that carries flows but is on no segment, such as a tunnel, PPP or a management
    port. hafw does not create the interface, and it need not exist at all times. You can list it
    in a zone of policy.yaml, like a segment.
    """

    device: DeviceNames = Field(
        description="The interface name. `ppp*` matches every name with that prefix."
    )
    device_on: dict[Name, DeviceNames] = Field(
        default_factory=dict,
        description="The interface name on gateways where it differs, by gateway.",
    )
    group: Name | None = Field(
        None,
        description="The group whose ACTIVE node forwards on this interface. The interface's "
        "flows survive when that group moves. Without a group, every node forwards on the "
        "interface independently, and flows that start there are not replicated.",
    )
    vip_port: int | None = Field(
        None,
        ge=1,
        le=65535,
        description="The UDP port of a tunnel that cannot be bound to an address (WireGuard). "
        "When the gateway sends from this port, hafw changes the source address to the group's "
        "first VIP on the outgoing segment.",
    )

    active_only: bool = Field(
        False,
        description="The interface is up only on the group's ACTIVE node, for example with an "
        "address from DHCP. `masquerade` uses the interface's current IPv4 address.",
        exclude_if=operator.not_,
    )

    def on(self, node_name: str) -> str:
        """Return the interface's name, or its pattern ending in ``*``, on one gateway."""
        return self.device_on.get(node_name, self.device)


class GroupConfig(Model):
    """A virtual router, which has VIPs on its segments and one ACTIVE node. On shared Ethernet it
    also has a VRID and a virtual MAC address.
    """

    index: int = Field(
        ge=1, le=15, description="The number that identifies the group in conntrack marks."
    )
    vrid: int | None = Field(
        None,
        ge=1,
        le=255,
        description="The last byte of the virtual MAC 00:00:5e:00:01:xx. It is required unless "
        "all of the group's segments are routed.",
    )
    order: list[Name] = Field(
        min_length=1,
        max_length=62,
        description="The gateways that may become ACTIVE for the group, called its candidates. "
        "The preferred one comes first.",
    )
    preempt_after_s: float | None = Field(
        None,
        ge=1,
        le=86400,
        description="Turns on failback. The group moves to a more preferred gateway once that "
        "gateway has been healthy and synced for this long. `hafwctl group preempt` overrides "
        "this key.",
        exclude_if=operator.not_,
    )
    vips: dict[SegmentName, Annotated[list[Vip], Field(max_length=VIPS_MAX)]] = Field(
        min_length=1,
        description="The IPv4 and IPv6 VIPs, by segment. The list of a routed segment may be "
        "empty.",
    )
    networks: list[Network] = Field(
        default=[],
        max_length=NETWORKS_MAX,
        description="The hosts and NAT pools that this group serves, if several groups share a "
        "routed segment. This list takes precedence over `shards`.",
        exclude_if=operator.not_,
    )
    announce: Announcements = Field(
        default={},
        description="The prefixes that the routing daemon announces by BGP, by routed segment. "
        "The ACTIVE node announces them with the best metric.",
        exclude_if=operator.not_,
    )
    health_port: Port | None = Field(
        None,
        description="A TCP port for a load balancer's health checks on routed segments. Only the "
        "ACTIVE node answers on it.",
        exclude_if=operator.not_,
    )
    aws: AwsConfig | None = Field(
        None,
        description="Routes and Elastic IPs in AWS that follow the ACTIVE node.",
        exclude_if=operator.not_,
    )
    own_next_hop: list[SegmentName] = Field(
        default=[],
        description="Segments where a router may use the ACTIVE node's own address as its next "
        "hop, instead of a VIP. On shared Ethernet, a gateway otherwise forwards only frames that "
        "are sent to the virtual MAC.",
    )
    send_from_virtual_mac: list[SegmentName] = Field(
        default=[],
        description="Segments on which the gateway sends from the virtual MAC instead of its own "
        "MAC. This applies to forwarded packets and to packets from a VIP.",
        exclude_if=operator.not_,
    )
    proxy_arp: list[ProxiedHost] = Field(
        default=[],
        max_length=PROXIED_HOSTS_MAX,
        description="Hosts for which the ACTIVE node answers ARP or ND on another segment.",
        exclude_if=operator.not_,
    )
    ignore_conflicts: list[SegmentName] = Field(
        default=[],
        description="Segments on which hafw does not check whether another host uses the group's "
        "VRID, virtual MAC or VIPs.",
        exclude_if=operator.not_,
    )
    upstream: dict[SegmentName, UpstreamConfig] = Field(
        default_factory=dict, description="Ping checks of a host behind a segment, by segment."
    )
    optional_segments: list[SegmentName] = Field(
        default=[],
        description="Segments whose faults are only warnings, and never move the group.",
        exclude_if=operator.not_,
    )
    segment_weights: dict[SegmentName, Annotated[int, Field(ge=1, le=FAULT_WEIGHT_MAX)]] = Field(
        default={},
        description=f"The weight of each segment's faults. The default is {SEGMENT_WEIGHT}. If "
        "all gateways have faults, the group goes to the one whose faults weigh least.",
        exclude_if=operator.not_,
    )
    balance: Literal["off", "syn-owner"] = Field(
        "off",
        description="With `syn-owner`, the ACTIVE node applies the policy to the first packet of "
        "each flow. It then hands off flows to the other candidates, which forward them.",
    )
    weights: dict[Name, Annotated[int, Field(ge=0, le=WEIGHT_MAX)]] = Field(
        default={},
        description=f"With `balance`: each candidate's share of the flows. The default is "
        f"{WEIGHT}. `hafwctl group weights` changes the shares at run time.",
    )
    handoff_packets: int = Field(
        200,
        ge=1,
        le=1_000_000_000,
        description="With `balance`: the number of packets after which a flow is handed off, "
        "unless its rule in policy.yaml sets `handoff` or `owner`. Handing off a short flow costs "
        "more CPU time than it saves.",
    )
    addresses: list[ActiveAddress] = Field(
        default=[],
        max_length=ROUTES_MAX,
        description="Addresses other than VIPs that only the ACTIVE node has.",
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
        description="Run `hafw-active@NAME.target` on the ACTIVE node, and only there.",
        exclude_if=operator.not_,
    )
    on_role: list[RoleCommand] = Field(
        default=[],
        max_length=COMMANDS_MAX,
        description="Commands that run, in order, when the node's role changes.",
        exclude_if=operator.not_,
    )

    @property
    def is_balanced(self) -> bool:
        """Whether the group is active-active."""
        return self.balance != "off"

    def weight(self, candidate: str) -> int:
        """Return a candidate's configured weight, or the default weight."""
        return self.weights.get(candidate, WEIGHT)

    @property
    def segments(self) -> list[str]:
        """The segments on which the group receives traffic: those with VIPs or `own_next_hop`."""
        return sorted({*self.vips, *self.own_next_hop})

    @property
    def routable_vips(self) -> dict[str, list[Address]]:
        """The VIPs by segment, without IPv6 link-local ones. A segment's list may be empty."""
        return {at: [v for v in vips if not needs_scope(v)] for at, vips in self.vips.items()}

    def proxied_on(self, segment: str) -> list[Address]:
        """Return the addresses of the hosts in `proxy_arp` that are answered for on a segment."""
        return [host.address for host in self.proxy_arp if host.answer_on == segment]

    @property
    def families(self) -> frozenset[int]:
        """The address families (4, 6) of the group's VIPs."""
        return frozenset(vip.version for vips in self.vips.values() for vip in vips)

    @property
    def virtual_mac(self) -> str:
        """The group's VRRP MAC address, which ends in its VRID (RFC 9568)."""
        return f"00:00:5e:00:01:{self.vrid:02x}"

    def device(self, segment: str) -> str:
        """Return the name of the group's macvlan device on a segment."""
        return f"hv{self.vrid}-{segment}" if self.vrid else f"hr{self.index}-{segment}"


class LeaseConfig(Model):
    """The timers and addresses of heartbeats and leases. The default is 20/100 ms, the fast
    profile is 10/40 ms, and 5/20 ms is experimental.
    """

    heartbeat_ms: int = Field(20, ge=1, le=300, description="The interval between heartbeats.")
    lease_ms: int = Field(
        100,
        ge=5,
        le=LONG_LEASE_MS_MAX,
        description="The duration of a lease. A failover takes about this long. A node that has "
        "just started waits before it votes. The wait is `lease_ms` plus one second, and at least "
        "two seconds.",
    )
    port: Port = Field(7410, description="The UDP port of heartbeats and lease messages.")
    multicast: IPv4Address = Field(
        IPv4Address("224.0.0.141"),
        description="The multicast address of heartbeats, in 224.0.0.0/24.",
    )
    announce_interval_s: float = Field(
        10.0,
        ge=0.1,
        le=60,
        description="The interval at which the ACTIVE node announces the virtual MAC.",
    )
    alone_after_s: int = Field(
        60,
        ge=1,
        le=86_400,
        description="When one of three voters has been absent for this long, the other two agree "
        "that the ACTIVE gateway may continue alone. A gateway that was stopped in an orderly way "
        "gets ten times as long, because it may be rebooting.",
    )
    strict_majority: bool = Field(
        False,
        description="Always require a majority of the voters. Traffic then stops when two of "
        "three nodes are down, but any two nodes restore it without a command.",
    )
    two_node_fallback: bool = Field(
        False,
        description="When the witness of two gateways has been absent for `alone_after_s`, use "
        "the rules of `quorum: two-node` until all nodes are back. A crash of either gateway is "
        "then survived, but both forward (split brain) if all paths between them are cut.",
    )

    @property
    def longest_ms(self) -> int:
        """The longest lease that a node with these timers requests or grants."""
        return max(self.lease_ms, LEASE_MS_MAX)

    @property
    def restart_wait_ms(self) -> int:
        """M, the time for which a voter with these timers does not vote after its start."""
        return RESTART_WAIT_MS + self.longest_ms - LEASE_MS_MAX

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that a lease spans three heartbeats, and that the multicast address is valid."""
        if self.heartbeat_ms * 3 > self.lease_ms:
            raise ConstraintError(
                Violation(
                    "heartbeat_ms",
                    "heartbeat_ms * 3 must be <= lease_ms "
                    f"({self.heartbeat_ms} * 3 > {self.lease_ms})",
                )
            )
        if self.multicast not in LEASE_MULTICAST:
            raise ConstraintError(
                Violation(
                    "multicast", f"must be in {LEASE_MULTICAST}, which switches always flood"
                )
            )
        return self


class SyncConfig(Model):
    """Settings for the replication of conntrack entries."""

    port: Port = Field(7411, description="The UDP port of replication.")
    snapshot_port: Port = Field(
        7412, description="The TCP port over which a gateway fetches the whole connection table."
    )
    multicast: IPv4Address = Field(
        IPv4Address("239.192.74.11"),
        description="The multicast address of replication, in 239.0.0.0/8.",
    )
    transport: Literal["auto", "unicast"] = Field(
        "auto",
        description="`auto` uses multicast, and falls back to unicast for peers that multicast "
        "does not reach. `unicast` never uses multicast.",
    )
    segments: list[SegmentName] | None = Field(
        None,
        max_length=8,
        description="The segments that carry replication to a peer while all links to that peer "
        "are down, in order of preference. The default is all segments that are neither routed "
        "nor in `quiet_segments`. With an empty list, replication uses only the links.",
    )
    beacon_ms: int = Field(
        20,
        ge=5,
        le=1000,
        description="The interval between beacons. A beacon tells the peers the number of a "
        "gateway's latest replication message, so that they notice a loss. While no flow changes, "
        "the interval is twice as long, and at least 80 ms.",
    )
    ring_datagrams: int = Field(
        8192,
        ge=64,
        le=1 << 20,
        description="The number of sent datagrams that are kept for retransmission.",
    )
    hold_s: int = Field(
        900,
        ge=60,
        le=86400,
        description="The minimum timeout of a replica. A replica is normally deleted earlier, "
        "when its flow ends.",
    )
    refresh_s: int = Field(
        300,
        ge=10,
        le=43200,
        description="The interval at which every replicated flow is sent again.",
    )
    delay_s: int = Field(
        5,
        ge=1,
        le=3600,
        description="How old a flow must be before it is replicated, if its rule has `sync: "
        "delayed`.",
    )
    enabled: bool = Field(
        True,
        description="Replicate flows. Set it to `false` only for drills that are meant to fail.",
    )

    @property
    def rest_beacon_ms(self) -> int:
        """The interval between beacons at rest: 0.4 of the silence after which links count as cut.

        A peer begins to doubt the links at half of that silence (`sync.peers.detour`).
        """
        return max(80, 2 * self.beacon_ms)

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that replicas outlive a missed refresh, and that the multicast address is
        valid.
        """
        if self.refresh_s * 2 > self.hold_s:
            raise ConstraintError(
                Violation(
                    "refresh_s",
                    "refresh_s * 2 must be <= hold_s "
                    f"({self.refresh_s} * 2 > {self.hold_s}), or replicas expire in between",
                )
            )
        if self.multicast not in SYNC_MULTICAST:
            raise ConstraintError(
                Violation("multicast", f"must be in {SYNC_MULTICAST}, the site-local range")
            )
        return self


class RaftConfig(Model):
    """Settings of hafw-raftd, which replicates members, orders and the history of moves."""

    port: Port = Field(
        7413,
        description="The UDP port of Raft, and the TCP port over which policies, revisions and "
        "run-time changes to address lists are sent. Both are used on links only.",
    )


class CpuConfig(Model):
    """The CPUs of the lease loop and of the policy worker. Loading an nftables ruleset is not
    preemptible, and would block a lease loop on the same CPU for tens of milliseconds.
    """

    lease: int | None = Field(
        None,
        ge=0,
        description="The lease loop's CPU. The default is the last online CPU other than "
        "`policy`.",
    )
    policy: int | None = Field(
        None,
        ge=0,
        description="The CPU of the process that loads the policy. The default is the first "
        "online CPU other than `lease`.",
    )

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that the lease loop and the policy worker have different CPUs."""
        if self.lease is not None and self.lease == self.policy:
            raise ConstraintError(Violation("policy", "lease and policy must be different CPUs"))
        return self


class DampingConfig(Model):
    """Flap damping. A node that fails repeatedly ranks behind the others, and no group fails back
    to it, until it has been fit without a break for some time. Each further loss doubles the wait.
    """

    losses: int = Field(
        3,
        ge=0,
        le=1000,
        description="The number of failures after which a node is damped. 0 disables damping.",
    )
    quiet_s: int = Field(
        60,
        ge=1,
        le=86400,
        description="How long a newly damped node must stay healthy before its damping ends. Each "
        "further failure doubles this time.",
    )
    quiet_s_max: int = Field(
        3600,
        ge=1,
        le=86400,
        description="The upper limit for the doubling of `quiet_s`. hafw also forgets one of a "
        "node's failures each time the node runs this long without failing.",
    )

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that the first wait does not exceed the longest wait."""
        if self.quiet_s > self.quiet_s_max:
            raise ConstraintError(
                Violation(
                    "quiet_s",
                    f"quiet_s must be <= quiet_s_max ({self.quiet_s} > {self.quiet_s_max})",
                )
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
"""The capacity and timeout sysctls that are compared between gateways, because one gateway's flows
must fit on the next. Those that hafw sets itself are not included (`hafw.kernel.sysctl`).
"""


class MayDifferConfig(Model):
    """Settings that differ between the gateways on purpose. `hafwctl status` reports any other
    difference, and a group move asks for confirmation. Routes from a routing daemon are never
    compared.
    """

    routes: list[Network] = Field(
        [],
        max_length=1024,
        description="Routes to these networks and their subnets may differ. `0.0.0.0/0` and "
        "`::/0` match only the default route. A gateway needs no default route to be fit if you "
        "list that route here and the cluster has an `active_only` device. An `ip rule` may "
        "differ if its destination is in these networks. For a rule without a destination, the "
        "source counts.",
    )
    sysctls: list[Comparable] = Field(
        [], description="The table sizes and timeouts that may differ."
    )


class VoterSet(Model):
    """A numbered set of the nodes that vote on leases.

    Every lease message names its set by id and hash, and voters refuse any other set.
    """

    id: int
    members: tuple[int, ...]

    @property
    def majority(self) -> int:
        """The number of votes that make a majority of this set."""
        return len(self.members) // 2 + 1

    @property
    def hash(self) -> str:
        """The first 16 hex digits of SHA-256 over the id and the sorted member ids."""
        text = f"{self.id}:" + ",".join(str(member) for member in sorted(self.members))
        return hashlib.sha256(text.encode()).hexdigest()[:16]


class ClusterConfig(Model):
    """The whole of cluster.yaml, which describes all nodes and is the same on every gateway."""

    name: Name = Field(
        description="The cluster's name. A node refuses messages from a cluster with another name."
    )
    nodes: dict[Name, NodeConfig] = Field(
        min_length=1, max_length=62, description="The members, by name."
    )
    groups: dict[Name, GroupConfig] = Field(
        min_length=1, max_length=15, description="The virtual routers, by name."
    )
    devices: dict[SegmentName, DeviceConfig] = Field(
        default_factory=dict,
        max_length=64,
        description="Interfaces that carry traffic but belong to no segment, such as tunnels, by "
        "name.",
    )
    checks: dict[Name, CheckConfig] = Field(
        default={},
        max_length=CHECKS_MAX,
        description="Health checks that can cause a failover, by name.",
        exclude_if=operator.not_,
    )
    quiet_segments: list[SegmentName] = Field(
        default=[],
        description="Segments that carry no heartbeats, self-test or replication, such as a "
        "provider's network.",
        exclude_if=operator.not_,
    )
    routed: RoutedConfig = Field(
        RoutedConfig(),
        description="Segments and links that are not shared Ethernet.",
        exclude_if=RoutedConfig().__eq__,
    )
    shards: ShardsConfig | None = Field(
        None,
        description="Division of the hosts among several groups, to use more gateways.",
        exclude_if=operator.not_,
    )
    vrf: bool = Field(
        False,
        description="Allow the interfaces of segments and of `devices` to be in VRFs, which you "
        "set up outside hafw.",
        exclude_if=operator.not_,
    )
    lease: LeaseConfig = Field(LeaseConfig(), description="Heartbeats and leases.")
    sync: SyncConfig = Field(SyncConfig(), description="Replication of conntrack entries.")
    raft: RaftConfig = Field(
        RaftConfig(),
        description="The Raft protocol, with which the nodes store the members and settings.",
    )
    cpus: CpuConfig = Field(
        CpuConfig(), description="Which CPU runs the lease loop, and which CPU loads the policy."
    )
    damping: DampingConfig = Field(
        DampingConfig(),
        description="Flap damping: if a gateway fails repeatedly, hafw prefers the other gateways "
        "for a while. That gateway is then called damped.",
    )
    may_differ: MayDifferConfig = Field(
        MayDifferConfig(),
        description="Routes and sysctls that may differ between the gateways without a warning.",
    )
    notify: dict[Name, ReceiverConfig] = Field(
        default={},
        max_length=RECEIVERS_MAX,
        description="The receivers of notifications about failovers and conditions, by name.",
        exclude_if=operator.not_,
    )
    acknowledged: list[Acknowledgement] = Field(
        default=[],
        max_length=64,
        description="Warnings that you accept, each with a reason.",
        exclude_if=operator.not_,
    )
    metrics: MetricsConfig = Field(
        MetricsConfig(),
        description="Metrics for Prometheus and Graphite.",
        exclude_if=MetricsConfig().__eq__,
    )
    api: ApiConfig = Field(
        ApiConfig(), description="The HTTP API and the web page.", exclude_if=ApiConfig().__eq__
    )
    accounting: AccountingConfig | None = Field(
        None, description="Records of flows and logged packets.", exclude_if=operator.not_
    )
    self_test: SelfTestConfig = Field(
        SelfTestConfig(),
        description="The self-test, which sends test packets (probes) to check that each gateway "
        "forwards.",
        exclude_if=SelfTestConfig().__eq__,
    )
    fast_path: FastPathConfig = Field(
        FastPathConfig(),
        description="Forwarding of established flows in BPF.",
        exclude_if=FastPathConfig().__eq__,
    )
    quorum: Literal["majority", "two-node"] = Field(
        "majority",
        description="`two-node` is for two gateways without a witness. Each then keeps forwarding "
        "if the other fails. If all links and segments between them are cut, both forward (split "
        "brain).",
    )
    policy: str = Field("policy.yaml", description="The policy file, relative to this file.")
    repair_policy: bool = Field(
        True,
        description="Reload the policy when another program changes hafw's tables. With `false`, "
        "a change only raises an alarm. Deleted tables are always restored.",
        exclude_if=bool,
    )

    @property
    def cluster_id(self) -> int:
        """The cluster's id in datagram headers: 32 bits of the SHA-256 of its name."""
        return int.from_bytes(hashlib.sha256(self.name.encode()).digest()[:4], "big")

    @property
    def voters(self) -> VoterSet:
        """The founding voter set: all nodes of this file."""
        return VoterSet(id=1, members=tuple(sorted(node.id for node in self.nodes.values())))

    @property
    def optional_segments(self) -> list[str]:
        """The segments that are optional in every group that uses them."""
        groups = self.groups.values()
        required = {at for one in groups for at in one.segments if at not in one.optional_segments}
        return sorted({at for one in groups for at in one.optional_segments} - required)

    @property
    def accounts_flows(self) -> bool:
        """Whether accounting records the packets and bytes of flows."""
        return self.accounting is not None and self.accounting.flows

    @property
    def uses_fast_path(self) -> bool:
        """Whether the gateways try to load the fast path."""
        if self.fast_path.enabled != "auto":
            return self.fast_path.enabled
        is_balanced = any(group.is_balanced for group in self.groups.values())
        return self.sync.enabled and not (self.vrf or is_balanced)

    @property
    def proxied_hosts(self) -> dict[Address, str]:
        """The segment of each host in the groups' `proxy_arp`, by address."""
        return {at.address: at.segment for g in self.groups.values() for at in g.proxy_arp}

    @property
    def silent_segments(self) -> frozenset[str]:
        """The segments without heartbeats, self-test or replication: quiet and routed ones."""
        return frozenset({*self.quiet_segments, *self.routed.segments})

    @property
    def has_segment_heartbeats(self) -> bool:
        """Whether any segment carries heartbeats, and so stands in for links that are cut."""
        return any(
            port.ipv4 is not None and name not in self.silent_segments
            for node in self.nodes.values()
            for name, port in node.segments.items()
        )

    def routed_segments_of(self, group: GroupConfig) -> list[str]:
        """Return the routed segments of a group."""
        return [at for at in group.vips if at in self.routed.segments]

    def families_of(self, group: GroupConfig) -> frozenset[int]:
        """Return the address families of a group's VIPs and of its routed segments."""
        routed = self.routed_segments_of(group)
        ports = (self.nodes[name].segments[at] for name in group.order for at in routed)
        return group.families.union(*(port.families for port in ports))

    def announced_by(self, group: str) -> list[tuple[str, Network]]:
        """Return the segments and prefixes that a group announces, with those of its shards."""
        sections = [self.groups[group].announce]
        if self.shards and group in self.shards.groups:
            sections.append(self.shards.announce)
        return [(at, prefix) for of in sections for at, listed in of.items() for prefix in listed]

    def followed_groups(self, node: str) -> dict[str, GroupConfig]:
        """Return the node's groups for which hafw-roled has something to do."""
        return {
            name: group
            for name, group in self.groups.items()
            if node in group.order
            and (
                group.addresses
                or group.routes
                or group.systemd_target
                or group.on_role
                or self.announced_by(name)
            )
        }

    def runs_check(self, node: str, check: CheckConfig) -> bool:
        """Return True if the check is meant for this node, and for a group that it can hold."""
        orders = [self.groups[name].order for name in check.groups or self.groups]
        return node in (check.nodes or [node]) and any(node in order for order in orders)

    def checks_of(self, node: str) -> dict[str, CheckConfig]:
        """Return the checks that a node runs, by name."""
        return {name: at for name, at in self.checks.items() if self.runs_check(node, at)}

    def node_name(self, node_id: int) -> str:
        """Return the name of a node id: ``-`` for 0, and ``node<id>`` for an unknown one."""
        if node_id == 0:
            return "-"
        for name, node in self.nodes.items():
            if node.id == node_id:
                return name
        return f"node{node_id}"

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check the constraints between the sections of the file."""
        # Each message starts with its dotted path, which the loader splits off.
        raise_problems(cluster_problems(self))
        return self
