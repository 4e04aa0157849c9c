"""The entry point of the import: from configuration files to a cluster.yaml and a report.
Shell.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_interface
from pathlib import Path

from hafw.errors import RefusedError
from hafw.migrate.keepalived.cluster_yaml import render_cluster_yaml
from hafw.migrate.keepalived.conntrackd import ConntrackdConfig, read_conntrackd
from hafw.migrate.keepalived.groups import master_order, match_virtual_routers, plan_groups
from hafw.migrate.keepalived.interfaces import (
    dedicated_links,
    link_interfaces,
    report_unused_channels,
    segment_interfaces,
)
from hafw.migrate.keepalived.left_out import explain_tracked_device
from hafw.migrate.keepalived.local_host import LocalHost, is_local_keepalived_file
from hafw.migrate.keepalived.members import OldClusterMember, identify_members, name_members
from hafw.migrate.keepalived.names import is_in_path
from hafw.migrate.keepalived.plan import PlannedCluster, PlannedGroup, PlannedNode
from hafw.migrate.keepalived.preprocessor import node_ids
from hafw.migrate.keepalived.segments import InferredSegment, infer_segments
from hafw.migrate.keepalived.sources import ConfigSource, LeftOutStatement, read_source
from hafw.migrate.keepalived.vrrp import KeepalivedConfig, read_vrrp


@dataclass(slots=True)
class ImportedCluster:
    """The result of a keepalived import: the cluster.yaml text, and the statements left out."""

    text: str
    left_out: list[LeftOutStatement] = field(default_factory=list)


def import_files(files: list[Path], machine: LocalHost) -> ImportedCluster:
    """Convert keepalived.conf and conntrackd.conf files to the text of a cluster.yaml.

    Raises ConfigError if a file cannot be read, and RefusedError if the files contain no VIP.
    """
    left_out: list[LeftOutStatement] = []
    nodes: list[KeepalivedConfig] = []
    links: list[ConntrackdConfig] = []
    sources = [read_source(file) for file in dict.fromkeys(files)]
    for source in sources:
        left_out += source.left_out
        if source.kind == "conntrackd":
            links.append(read_conntrackd(source, left_out))
        else:
            nodes += _read_nodes(source, sources, machine, left_out)
    if not any(instance.vips for node in nodes for instance in node.instances):
        raise RefusedError(
            "no vrrp_instance with a virtual_ipaddress was found in these files, and a "
            "cluster.yaml needs VIPs: pass the keepalived.conf of a gateway"
        )
    installed = {node.file for node in nodes if is_local_keepalived_file(node.file)}
    plan = _build_plan(identify_members(nodes, links, machine, installed), left_out)
    return ImportedCluster(
        render_cluster_yaml(plan, map(str, files)), list(dict.fromkeys(left_out))
    )


def _read_nodes(
    source: ConfigSource,
    sources: list[ConfigSource],
    machine: LocalHost,
    left_out: list[LeftOutStatement],
) -> list[KeepalivedConfig]:
    """Parse a keepalived.conf into one node, or into several if it has ``@node`` conditions."""
    ids: list[str | None] = [*node_ids(source)]
    if len(ids) == 1:
        ids.append(None)
    copies = [other for other in sources if other.kind == "keepalived"]
    if len(copies) > 1 and ids:
        # Each node has its own copy. Identify it by host name, else by file name, else by
        # position.
        named = [i for i in ids if i == machine.name and is_local_keepalived_file(source.file)]
        named += [i for i in ids if i and is_in_path(i, source.file)]
        ids = [*named, ids[copies.index(source) % len(ids)]][:1]
    return [read_vrrp(source, node_id, left_out) for node_id in ids or [None]]


def _build_plan(
    members: list[OldClusterMember], left_out: list[LeftOutStatement]
) -> PlannedCluster:
    """Combine the members' configurations into the nodes, links and groups of one cluster."""
    segments = infer_segments(members)
    routers = match_virtual_routers(members, segments)
    members = list(master_order(routers, members))
    name_members(members)
    groups = list(plan_groups(members, routers, segments, left_out))
    used = {name for group in groups for name in group.vips}
    links = link_interfaces(members)
    link_addresses = {link.own for m in members for link in dedicated_links(m) if link.own}
    nodes = {member: PlannedNode(member.name, _node_comment(member)) for member in members}
    for segment in dict.fromkeys(segments.values()):
        if segment.name in used:
            for member, port in segment_interfaces(segment, members, set(link_addresses)).items():
                nodes[member].segments[segment.name] = port
    for number, link in enumerate(links):
        for member, port in link.items():
            nodes[member].links[f"sync{number}"] = port
    _add_upstream_checks(members, nodes.values(), groups, left_out)
    left_out += _report_tracked_devices(members, segments, groups)
    left_out += report_unused_channels(members)
    if any(member.vrrp is None for member in members):
        for group in groups:
            group.order_note = "check this: only one node's file was read"
    is_unicast = any(member.sync and member.sync.is_unicast for member in members)
    return PlannedCluster(list(nodes.values()), groups, is_unicast)


def _report_tracked_devices(
    members: list[OldClusterMember],
    segments: dict[tuple[OldClusterMember, str], InferredSegment],
    groups: list[PlannedGroup],
) -> Iterator[LeftOutStatement]:
    """Yield a report entry for each `track_interface` device.

    A group monitors only the interfaces that have one of its VIPs.
    """
    group_of = {vip: group for group in groups for vips in group.vips.values() for vip in vips}
    for member in members:
        for instance in member.instances:
            own = [group_of[vip.address] for vip in instance.vips if vip.address in group_of]
            for line in instance.tracked_devices:
                segment = segments.get((member, line.keyword))
                is_watched = bool(segment and own and segment.name in own[0].vips)
                yield explain_tracked_device(line, is_watched=is_watched)


def _node_comment(member: OldClusterMember) -> str:
    """Return the comment for a node in cluster.yaml, which says what file it came from."""
    if member.vrrp is None:
        return "its file was not read: check its devices"
    return f"{member.vrrp.file}{', this machine' if member.machine else ''}"


def _add_upstream_checks(
    members: list[OldClusterMember],
    nodes: Collection[PlannedNode],
    groups: list[PlannedGroup],
    left_out: list[LeftOutStatement],
) -> None:
    """Turn tracked ping scripts into upstream checks on the segments that hold their targets.

    A ping that cannot be placed is reported in `left_out`.
    """
    own = [
        (segment, ip_interface(address))
        for node in nodes
        for segment, port in node.segments.items()
        for address in port.addresses
        if address is not None
    ]
    networks = [(segment, address.network) for segment, address in own]
    networks += [(s, p.network) for node in nodes for s, p in node.segments.items() if p.network]
    taken = {address.ip for _, address in own} | {
        vip for group in groups for vips in group.vips.values() for vip in vips
    }
    for ping in dict.fromkeys(p for m in members if m.vrrp for p in m.vrrp.pings):
        near = {segment for segment, network in networks if ping.address in network}
        found = [(g, s) for g in groups for s in g.vips if s in near and ping.address not in taken]
        for group, segment in found:
            group.upstream.setdefault(segment, ping.address)
        if not any(group.upstream[segment] == ping.address for group, segment in found):
            why = (
                f"a segment has only one upstream check, and {ping.address} would be its second"
                if found
                else f"{ping.address} is not another host on a segment with known addresses"
            )
            instead = "groups.NAME.upstream.SEGMENT, if you know which segment leads to it"
            left_out.append(LeftOutStatement(ping.file, ping.line, "vrrp_script", why, instead))
