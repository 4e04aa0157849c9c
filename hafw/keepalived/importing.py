"""The entry point of the import: from configuration files to a cluster.yaml and a report.
Shell.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_interface
from pathlib import Path

from hafw.errors import RefusedError
from hafw.keepalived.cluster_text import cluster_text
from hafw.keepalived.expand import node_ids
from hafw.keepalived.groups import groups_of, order_of, routers_of
from hafw.keepalived.left_out import of_tracked_device
from hafw.keepalived.machine import Machine, is_its_own
from hafw.keepalived.members import Member, members_of, name_members
from hafw.keepalived.names import is_in_path
from hafw.keepalived.plan import Group, Node, Plan
from hafw.keepalived.ports import dedicated_links, link_ports, segment_ports, unused_channels
from hafw.keepalived.replication import SyncNode, read_replication
from hafw.keepalived.segments import Segment, segments_of
from hafw.keepalived.sources import LeftOut, Source, read_source
from hafw.keepalived.vrrp import VrrpNode, read_vrrp


@dataclass(slots=True)
class Imported:
    """The result of a keepalived import: the cluster.yaml text, and the statements left out."""

    text: str
    left_out: list[LeftOut] = field(default_factory=list)


def import_files(files: list[Path], machine: Machine) -> Imported:
    """Convert keepalived.conf and conntrackd.conf files to the text of a cluster.yaml.

    Raises ConfigError if a file cannot be read, and RefusedError if the files contain no VIP.
    """
    left_out: list[LeftOut] = []
    nodes: list[VrrpNode] = []
    links: list[SyncNode] = []
    sources = [read_source(file) for file in dict.fromkeys(files)]
    for source in sources:
        left_out += source.left_out
        if source.kind == "conntrackd":
            links.append(read_replication(source, left_out))
        else:
            nodes += _read_nodes(source, sources, machine, left_out)
    if not any(instance.vips for node in nodes for instance in node.instances):
        raise RefusedError(
            "no vrrp_instance with a virtual_ipaddress was found in these files, and a "
            "cluster.yaml needs VIPs: pass the keepalived.conf of a gateway"
        )
    installed = {node.file for node in nodes if is_its_own(node.file)}
    plan = _build_plan(members_of(nodes, links, machine, installed), left_out)
    return Imported(cluster_text(plan, map(str, files)), list(dict.fromkeys(left_out)))


def _read_nodes(
    source: Source, sources: list[Source], machine: Machine, left_out: list[LeftOut]
) -> list[VrrpNode]:
    """Parse a keepalived.conf into one node, or into several if it has ``@node`` conditions."""
    ids: list[str | None] = [*node_ids(source)]
    if len(ids) == 1:
        ids.append(None)
    copies = [other for other in sources if other.kind == "keepalived"]
    if len(copies) > 1 and ids:
        # Each node has its own copy. Identify it by host name, else by file name, else by
        # position.
        named = [i for i in ids if i == machine.name and is_its_own(source.file)]
        named += [i for i in ids if i and is_in_path(i, source.file)]
        ids = [*named, ids[copies.index(source) % len(ids)]][:1]
    return [read_vrrp(source, node_id, left_out) for node_id in ids or [None]]


def _build_plan(members: list[Member], left_out: list[LeftOut]) -> Plan:
    """Combine the members' configurations into the nodes, links and groups of one cluster."""
    segments = segments_of(members)
    routers = routers_of(members, segments)
    members = list(order_of(routers, members))
    name_members(members)
    groups = list(groups_of(members, routers, segments, left_out))
    used = {name for group in groups for name in group.vips}
    links = link_ports(members)
    link_addresses = {link.own for m in members for link in dedicated_links(m) if link.own}
    nodes = {member: Node(member.name, _node_comment(member)) for member in members}
    for segment in dict.fromkeys(segments.values()):
        if segment.name in used:
            for member, port in segment_ports(segment, members, set(link_addresses)).items():
                nodes[member].segments[segment.name] = port
    for number, link in enumerate(links):
        for member, port in link.items():
            nodes[member].links[f"sync{number}"] = port
    _add_upstream_checks(members, nodes.values(), groups, left_out)
    left_out += _report_tracked_devices(members, segments, groups)
    left_out += unused_channels(members)
    if any(member.vrrp is None for member in members):
        for group in groups:
            group.order_note = "check this: only one node's file was read"
    is_unicast = any(member.sync and member.sync.is_unicast for member in members)
    return Plan(list(nodes.values()), groups, is_unicast)


def _report_tracked_devices(
    members: list[Member], segments: dict[tuple[Member, str], Segment], groups: list[Group]
) -> Iterator[LeftOut]:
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
                yield of_tracked_device(line, is_watched=is_watched)


def _node_comment(member: Member) -> str:
    """Return the comment for a node in cluster.yaml, which says what file it came from."""
    if member.vrrp is None:
        return "its file was not read: check its devices"
    return f"{member.vrrp.file}{', this machine' if member.machine else ''}"


def _add_upstream_checks(
    members: list[Member], nodes: Collection[Node], groups: list[Group], left_out: list[LeftOut]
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
            left_out.append(LeftOut(ping.file, ping.line, "vrrp_script", why, instead))
