"""Check the constraints of cluster.yaml on routed segments, shards, BGP and AWS. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations

from hafw.base.errors import Violation
from hafw.config.fields import (
    Network,
    needs_scope,
)
from hafw.config.node_constraints import node_interfaces
from hafw.config.routed import (
    ANNOUNCE_TABLE,
)
from hafw.config.sections import ClusterSections


def routed_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the errors in the section `routed`."""
    routed = cluster.routed
    nodes = cluster.nodes.values()
    segments = sorted({segment for node in nodes for segment in node.segments})
    links = sorted({link for node in nodes for link in node.links})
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
        {f"routed.segments.{n}": segment.networks for n, segment in routed.segments.items()}
    )
    for name, node in cluster.nodes.items():
        sharing: dict[str, list[str]] = {}
        for segment in sorted(node.segments.keys() & routed.segments):
            sharing.setdefault(node.segments[segment].device, []).append(segment)
        for device, names in sharing.items():
            if (
                len(names) > 1
                and sum(not routed.segments[segment].networks for segment in names) != 1
            ):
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


def routed_group_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for keys of a group that do not fit its routed or its Ethernet segments."""
    ports = {
        cluster.sync.snapshot_port: "sync.snapshot_port", cluster.raft.port: "raft.port",
        cluster.metrics.port: "metrics.port", cluster.api.port: "api.port",
    }  # fmt: skip
    for name, group in cluster.groups.items():
        path = f"groups.{name}"
        routed = cluster.routed_segments_of(group)
        ethernet = [segment for segment in group.vips if segment not in routed]
        if ethernet and group.vrid is None:
            text = f"is required, because segment {ethernet[0]} is not in routed.segments"
            yield Violation(f"{path}.vrid", text)
        elif group.vrid and not ethernet:
            yield Violation(f"{path}.vrid", "all segments of the group are routed; leave it out")
        for segment, vips in group.vips.items():
            if segment in ethernet and not vips:
                yield Violation(f"{path}.vips.{segment}", "only a routed segment may have no VIP")
            elif segment in routed and any(map(needs_scope, vips)):
                yield Violation(f"{path}.vips.{segment}", "a link-local VIP cannot be routed")
        for key, named in (
            ("own_next_hop", group.own_next_hop),
            ("own_mac", group.own_mac),
            ("send_from_virtual_mac", group.send_from_virtual_mac),
            (
                "proxy_arp",
                [
                    segment
                    for host in group.proxy_arp
                    for segment in (host.segment, host.answer_on)
                ],
            ),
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


def handoff_link_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield an error for two candidates of a balanced group without a link for the hand-off."""
    for name, group in cluster.groups.items():
        candidates = [node for node in group.order if group.is_balanced and node in cluster.nodes]
        for first, other in combinations(candidates, 2):
            shared = cluster.nodes[first].links.keys() & cluster.nodes[other].links.keys()
            if shared and shared.issubset(cluster.links_without_handoff):
                text = (
                    f"needs a link between {first} and {other} that is not in routed.links, and "
                    "not on a segment's interface"
                )
                yield Violation(f"groups.{name}.balance", text)
                break


def shard_problems(cluster: ClusterSections) -> Iterator[Violation]:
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


def stand_in_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the errors in the keys `stands_for`."""
    taken = {entry[3].ip: f"an own address of {entry[2]}" for entry in node_interfaces(cluster)}
    for name, group in cluster.groups.items():
        taken |= {vip: f"a VIP of {name}" for vips in group.vips.values() for vip in vips}
    for name, node in cluster.nodes.items():
        for segment, port in node.segments.items():
            path = f"nodes.{name}.segments.{segment}.stands_for"
            if port.stands_for and segment not in cluster.routed.segments:
                yield Violation(path, f"{segment} is not in routed.segments")
            for place, entry in enumerate(port.stands_for):
                if all(
                    entry.vip not in group.vips.get(segment, ())
                    for group in cluster.groups.values()
                ):
                    yield Violation(f"{path}.{place}.vip", f"{entry.vip} is no VIP on {segment}")
                elif any(entry.vip == other.vip for other in port.stands_for[:place]):
                    yield Violation(f"{path}.{place}.vip", f"{entry.vip} is listed twice")
                if use := taken.get(entry.address):
                    text = f"{entry.address} is {use}; use a secondary address of the interface"
                    yield Violation(f"{path}.{place}.address", text)
                taken.setdefault(entry.address, f"in {path} already")


def aws_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the errors in the groups' sections `aws`."""
    taken: dict[str, str] = {}
    for name, group in cluster.groups.items():
        if group.aws is None:
            continue
        path = f"groups.{name}.aws"
        vips = {segment: group.vips[segment] for segment in cluster.routed_segments_of(group)}
        stood_for = {
            node_name: [entry.vip for port in node.segments.values() for entry in port.stands_for]
            for node_name, node in cluster.nodes.items()
            if node_name in group.order
        }
        yield from group.aws.problems(path, vips, stood_for)
        for key, what in group.aws.resources():
            if what in taken:
                yield Violation(f"{path}.{key}", f"{what} is already in {taken[what]}")
            taken.setdefault(what, f"{path}.{key}")


def announce_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the errors in the keys `announce`."""
    sections = {
        f"groups.{name}": (group.announce, group) for name, group in cluster.groups.items()
    }
    if cluster.shards and (first := cluster.groups.get(cluster.shards.groups[0])):
        sections["shards"] = cluster.shards.announce, first
    owners: dict[Network, str] = {}
    for section, (announce, group) in sections.items():
        if announce and not cluster.routed.daemon:
            yield Violation(f"{section}.announce", "needs routed.daemon, which is frr or bird")
        for segment, prefixes in announce.items():
            path = f"{section}.announce.{segment}"
            if segment not in cluster.routed_segments_of(group):
                yield Violation(
                    path, f"{segment} must be in routed.segments and in the group's `vips`"
                )
            for place, prefix in enumerate(prefixes):
                if (owner := owners.setdefault(prefix, section)) != section:
                    text = f"{prefix} is in {owner}.announce too; a prefix has only one metric"
                    yield Violation(f"{path}.{place}", text)
    for name, group in cluster.groups.items():
        for place, route in enumerate(group.routes):
            if owners and route.table == ANNOUNCE_TABLE:
                text = f"table {ANNOUNCE_TABLE} holds the prefixes of `announce`"
                yield Violation(f"groups.{name}.routes.{place}.table", text)
