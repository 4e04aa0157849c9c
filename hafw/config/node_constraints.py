"""Check the constraints of cluster.yaml on nodes, their networks and the quorum. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import (
    IPv4Interface,
    IPv6Interface,
)
from itertools import combinations

from hafw.base.errors import Violation
from hafw.config.fields import (
    needs_scope,
)
from hafw.config.quorum import lacks_own_link, take_over_problems
from hafw.config.sections import ClusterSections, NodeConfig


def port_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for lease, sync and Raft ports that are equal."""
    if cluster.lease.port == cluster.sync.port:
        yield Violation("sync.port", f"{cluster.sync.port} is already lease.port")
    for key, port in (("lease.port", cluster.lease.port), ("sync.port", cluster.sync.port)):
        if cluster.raft.port == port:
            yield Violation("raft.port", f"{port} is already {key}")


def quorum_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors if the quorum does not suit the nodes, or the heartbeat is too slow for it."""
    yield from take_over_problems(cluster)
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
    lease_ms = cluster.lease.base_ms
    if beat_ms * 4 > lease_ms:
        yield (
            Violation(
                "lease.heartbeat_ms",
                "with quorum: two-node heartbeat_ms * 4 must be <= lease_ms "
                f"({beat_ms} * 4 > {lease_ms}), or a late heartbeat looks like a dead peer",
            )
        )


def node_problems(cluster: ClusterSections) -> Iterator[Violation]:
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
        routed = {f"nodes.{name}.segments.{segment}" for segment in cluster.routed.segments}
        routed |= {f"nodes.{name}.links.{link}" for link in cluster.routed.links}
        on_segments = {f"nodes.{name}.links.{link}" for link in _links_on_segments(cluster, node)}
        for path, device in node_devices(name, node):
            if path in on_segments:
                continue
            if device in devices and not {path, devices[device]} <= routed:
                yield Violation(
                    f"{path}.device", f"{device} is already the device of {devices[device]}"
                )
            devices.setdefault(device, path)
        for (segment, a), (other, b) in combinations(node.segments.items(), 2):
            if a.device == b.device and {segment, other} <= cluster.routed.segments.keys():
                continue
            for x in a.addresses:
                for y in b.addresses:
                    if x.version == y.version and x.network.overlaps(y.network):
                        yield (
                            Violation(
                                f"nodes.{name}.segments.{other}.addresses",
                                f"{y.network} overlaps {x.network} of segment {segment}",
                            )
                        )


def _links_on_segments(cluster: ClusterSections, node: NodeConfig) -> list[str]:
    """Return a node's links on its Ethernet segments, which `segment_link_problems` checks."""
    return [link for link in cluster.segment_links if link in node.links and node.segment_of(link)]


def node_devices(name: str, node: NodeConfig) -> Iterator[tuple[str, str]]:
    """Yield (dotted path, interface name) for each segment and link of a node."""
    for segment, port in node.segments.items():
        yield f"nodes.{name}.segments.{segment}", port.device
    for link, config in node.links.items():
        yield f"nodes.{name}.links.{link}", config.device


def node_interfaces(
    cluster: ClusterSections,
) -> Iterator[tuple[str, str, str, IPv4Interface | IPv6Interface]]:
    """Yield (dotted path, segment or link, node name, address) for every node's own address."""
    for name, node in cluster.nodes.items():
        for segment, port in node.segments.items():
            for address in port.addresses:
                path = f"nodes.{name}.segments.{segment}.addresses"
                yield path, f"segment {segment}", name, address
        for link, config in node.links.items():
            yield f"nodes.{name}.links.{link}.address", f"link {link}", name, config.address


def address_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for nodes' own addresses that are used twice or have a host prefix."""
    owners: dict[str, tuple[str, str]] = {}
    routed = _routed_devices(cluster)
    on_segments: set[tuple[str, str]] = set()
    for name, node in cluster.nodes.items():
        on_segments |= {(name, f"link {link}") for link in _links_on_segments(cluster, node)}
    for path, place, name, interface in node_interfaces(cluster):
        if interface.ip.is_link_local or (name, place) in on_segments:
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


def _routed_devices(cluster: ClusterSections) -> dict[tuple[str, str], str]:
    """Return the interface of each routed place, by node and place as in `_interfaces`."""
    found = {}
    for name, node in cluster.nodes.items():
        for place in node.segments.keys() & cluster.routed.segments:
            found[name, f"segment {place}"] = node.segments[place].device
        for place in node.links.keys() & cluster.routed.links:
            found[name, f"link {place}"] = node.links[place].device
    return found


def network_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for a segment or link whose networks differ between nodes."""
    first: dict[tuple[str, int], tuple[str, set[str]]] = {}
    found: dict[tuple[str, str, int], tuple[str, set[str]]] = {}
    routed = _routed_devices(cluster)
    for path, place, name, interface in node_interfaces(cluster):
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


def link_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield an error for each pair of nodes that share no link, or cannot use it."""
    first: dict[str, tuple[str, int]] = {}
    for name, node in cluster.nodes.items():
        for link_name, link in node.links.items():
            path = f"nodes.{name}.links.{link_name}.address"
            other, version = first.setdefault(link_name, (name, link.address.version))
            if version != link.address.version:
                yield Violation(path, f"link {link_name} is IPv{version} on {other}")
            elif needs_scope(link.address.ip) or "%" in str(link.address):
                yield Violation(path, "must not be link-local; use an address in fd00::/8")
        for (first_name, a_link), (other, b_link) in combinations(node.links.items(), 2):
            if a_link.address.ip == b_link.address.ip and a_link.device == b_link.device:
                text = f"link {first_name} has this address too; each link needs its own"
                yield Violation(f"nodes.{name}.links.{other}.address", text)
    for (first_name, a), (other, b) in combinations(cluster.nodes.items(), 2):
        if not a.links.keys() & b.links.keys():
            yield (
                Violation(
                    f"nodes.{other}.links",
                    f"no link has the same name as one of {first_name} "
                    f"({', '.join(a.links)}), so the two cannot communicate",
                )
            )


def segment_link_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for links that use the interface of an Ethernet segment (ADR 0032)."""
    segment_links = cluster.segment_links
    gateways = {name: node for name, node in cluster.nodes.items() if node.segments}
    first_links: dict[str, str] = {}
    for link, segment in segment_links.items():
        first_link = first_links.setdefault(segment, link)
        for name, node in gateways.items():
            if link not in node.links:
                continue
            path = f"nodes.{name}.links.{link}"
            if node.segment_of(link) != segment:
                text = f"must be the device of segment {segment}, as on another gateway"
                yield Violation(f"{path}.device", text)
            elif first_link != link:
                text = f"segment {segment} already carries link {first_link}"
                yield Violation(f"{path}.device", text)
            elif node.links[link].address not in node.segments[segment].addresses:
                yield Violation(
                    f"{path}.address",
                    f"{node.links[link].device} is the device of segment {segment}, so the link "
                    f"needs the node's address there: {node.segments[segment].addresses[0]}",
                )
        for key, is_set in (
            ("quiet_segments", segment in cluster.quiet_segments),
            ("routed.segments", bool(cluster.routed.segments)),
            ("vrf", cluster.vrf),
        ):
            if is_set:
                yield Violation(
                    key,
                    f"cannot be combined with link {link} on segment {segment}; give the link an "
                    "interface of its own",
                )
    if cluster.quorum == "two-node" and lacks_own_link(cluster):
        yield Violation(
            "quorum",
            "gateways that decide without a witness need a link with an interface of its own, "
            "such as a cable or a VLAN",
        )


def sync_segment_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for unknown or repeated names in `sync.segments`."""
    known = sorted({name for node in cluster.nodes.values() for name in node.segments})
    known_names = ", ".join(known)
    named = cluster.sync.segments or []
    for place, name in enumerate(named):
        if name not in known:
            yield Violation(
                f"sync.segments.{place}", f"no segment is named {name}; there are {known_names}"
            )
        elif name in named[:place]:
            yield Violation(f"sync.segments.{place}", f"{name} is listed twice")


def _hides_probes(node: NodeConfig, segment: str) -> bool:
    """Return True if a node could not tell a routed segment's probes by their addresses."""
    port = node.segments.get(segment)
    devices = [other.device for other in node.segments.values()]
    return port is not None and (bool(port.stands_for) or devices.count(port.device) > 1)


def self_test_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for unknown or unsuitable segments, and for ports that are in use."""
    config = cluster.self_test
    known = sorted({name for node in cluster.nodes.values() for name in node.segments})
    for place, name in enumerate(config.skip):
        if name not in known:
            message = f"no segment is named {name}; there are {', '.join(known)}"
            yield Violation(f"self_test.skip.{place}", message)
    probed = cluster.routed.segments.keys() - {*config.skip} if config.routed else set()
    for name in sorted(probed):
        if any(_hides_probes(node, name) for node in cluster.nodes.values()):
            message = f"{name} shares its interface or has stands_for; put it into self_test.skip"
            yield Violation("self_test.routed", message)
    taken = {cluster.lease.port: "lease", cluster.sync.port: "sync", cluster.raft.port: "raft"}
    for key, port in (("port", config.port), ("probe_port", config.probe_port)):
        if config.enabled and port in taken:
            yield Violation(f"self_test.{key}", f"{port} is already {taken[port]}.port")
        taken.setdefault(port, "self_test")


def acknowledgement_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for acknowledgements that name unknown nodes."""
    for place, entry in enumerate(cluster.acknowledged):
        for name in entry.nodes:
            if name not in cluster.nodes:
                message = f"no node is named {name}; there are {', '.join(cluster.nodes)}"
                yield Violation(f"acknowledged.{place}.nodes", message)
