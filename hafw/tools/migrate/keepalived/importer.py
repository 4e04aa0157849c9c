"""The entry point of the import: from configuration files to a cluster.yaml and a report.
Shell.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network, ip_interface
from pathlib import Path

from pydantic import ValidationError

from hafw.base.errors import RefusedError
from hafw.config.roles import ROUTES_MAX, ActiveRoute
from hafw.tools.migrate.keepalived.blocks import Statement
from hafw.tools.migrate.keepalived.cluster_yaml import render_cluster_yaml
from hafw.tools.migrate.keepalived.conntrackd import ConntrackdConfig, read_conntrackd
from hafw.tools.migrate.keepalived.groups import master_order, match_virtual_routers, plan_groups
from hafw.tools.migrate.keepalived.interfaces import (
    dedicated_links,
    link_interfaces,
    report_unused_channels,
    segment_interfaces,
)
from hafw.tools.migrate.keepalived.local_host import LocalHost, is_local_keepalived_file
from hafw.tools.migrate.keepalived.members import OldClusterMember, identify_members, name_members
from hafw.tools.migrate.keepalived.names import is_in_path
from hafw.tools.migrate.keepalived.plan import Keys, PlannedCluster, PlannedGroup, PlannedNode
from hafw.tools.migrate.keepalived.preprocessor import node_ids
from hafw.tools.migrate.keepalived.scripts import ScriptConverter
from hafw.tools.migrate.keepalived.segments import infer_segments
from hafw.tools.migrate.keepalived.sources import ConfigSource, LeftOutStatement, read_source
from hafw.tools.migrate.keepalived.vrrp import KeepalivedConfig, read_vrrp

_KEYS = {
    "to": "to", "via": "via", "gw": "via", "dev": "device", "oif": "device", "src": "source",
    "metric": "metric", "preference": "metric", "table": "table",
}  # fmt: skip
_INSTEAD = "the system's own routes on both gateways, or `ip route` in groups.NAME.on_role"


@dataclass(slots=True)
class ImportedCluster:
    """The result of a keepalived import: the cluster.yaml text, and the statements left out."""

    text: str
    left_out: list[LeftOutStatement] = field(default_factory=list)
    has_commands: bool = False
    """True if the text has commands, which may hold secrets."""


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
    has_commands = any(group.on_role for group in plan.groups) or any(
        "command" in check for check in plan.checks.values()
    )
    text = render_cluster_yaml(plan, map(str, files))
    return ImportedCluster(text, list(dict.fromkeys(left_out)), has_commands)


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
    files = {member.name: member.vrrp for member in members if member.vrrp}
    segment_of = {(m.name, dev): s.name for (m, dev), s in segments.items() if s.name in used}
    _add_upstream_checks(files, nodes.values(), groups)
    add_routes(groups, segment_of, {net for _, net in _networks(nodes.values())}, left_out)
    scripts = ScriptConverter(files, segment_of, left_out)
    checks = scripts.checks(groups)
    for group in groups:
        group.on_role = scripts.role_commands(group)
    left_out += _report_unused_instances(members, groups)
    left_out += report_unused_channels(members)
    if any(member.vrrp is None for member in members):
        for group in groups:
            group.order_note = "check this: only one node's file was read"
    is_unicast = any(member.sync and member.sync.is_unicast for member in members)
    return PlannedCluster(list(nodes.values()), groups, is_unicast, checks)


def _report_unused_instances(
    members: list[OldClusterMember], groups: list[PlannedGroup]
) -> Iterator[LeftOutStatement]:
    """Yield a report entry for each instance that is in no group."""
    used = {id(instance) for group in groups for _, instance in group.instances}
    why = "it has no usable VIP, so its VRID, scripts and routes are not converted"
    for instance in (
        instance for member in members for instance in member.instances if id(instance) not in used
    ):
        what = f"vrrp_instance {instance.name[:40]}"
        yield LeftOutStatement(
            instance.file, instance.line, what, why, "add them to another group"
        )


def _node_comment(member: OldClusterMember) -> str:
    """Return the comment for a node in cluster.yaml, which says what file it came from."""
    if member.vrrp is None:
        return "its file was not read: check its devices"
    return f"{member.vrrp.file}{', this machine' if member.machine else ''}"


def _own_addresses(
    nodes: Collection[PlannedNode],
) -> list[tuple[str, IPv4Interface | IPv6Interface]]:
    """Return the nodes' own addresses that are known, each with its segment."""
    return [
        (segment, ip_interface(address))
        for node in nodes
        for segment, port in node.segments.items()
        for address in port.addresses
        if address is not None
    ]


def _networks(nodes: Collection[PlannedNode]) -> list[tuple[str, IPv4Network | IPv6Network]]:
    """Return the networks that are known, each with its segment."""
    found = [(segment, address.network) for segment, address in _own_addresses(nodes)]
    return found + [(s, p.network) for n in nodes for s, p in n.segments.items() if p.network]


def _add_upstream_checks(
    files: Mapping[str, KeepalivedConfig],
    nodes: Collection[PlannedNode],
    groups: list[PlannedGroup],
) -> None:
    """Turn tracked ping scripts into upstream checks on the segments that hold their targets.

    Any other ping remains a script, and becomes one of `checks`.
    """
    networks = _networks(nodes)
    taken = {address.ip for _, address in _own_addresses(nodes)} | {
        vip for group in groups for vips in group.vips.values() for vip in vips
    }
    for group in groups:
        lines = [
            (node, line) for node, instance in group.instances for line in instance.tracked_scripts
        ]
        for ping in filter(None, (files[node].ping_of(line) for node, line in lines)):
            for segment, network in networks:
                if segment in group.vips and ping.address in network and ping.address not in taken:
                    group.upstream.setdefault(segment, ping.address)


# ---- Conversion of `virtual_routes` to a group's `routes` ---------------------------------------


def add_routes(
    groups: Collection[PlannedGroup],
    segment_of: Mapping[tuple[str, str], str],
    networks: Collection[IPv4Network | IPv6Network],
    left_out: list[LeftOutStatement],
) -> None:
    """Give each group the routes that all of its nodes have, and report the others.

    `segment_of` maps a node's name and interface to the segment's name. `networks` are those of
    the segments.
    """
    taken: set[object] = set()
    for group in groups:
        found: dict[ActiveRoute, dict[str, Statement]] = {}
        refused: list[tuple[Statement, str]] = []
        for node, instance in group.instances:
            for line in instance.routes:
                try:
                    route = _parse_route(line.words)
                except ValueError as error:
                    refused.append((line, str(error)))
                    continue
                device = instance.device if route.device in instance.vmacs else route.device
                device = segment_of.get((node, device or ""), device)
                found.setdefault(route.model_copy(update={"device": device}), {})[node] = line
        nodes = {node for node, _ in group.instances}
        for route, lines in found.items():
            key = route.to, route.metric, route.table
            if lines.keys() != nodes:
                why = "the nodes' files differ in this route, and a group has the same on all"
            elif route.to in networks and route.table == 254:
                why = "it leads to the network of a segment, which has its route already"
            elif key in taken or len(group.routes) >= ROUTES_MAX:
                why = f"a group has at most {ROUTES_MAX} routes, and a destination only one"
            else:
                taken.add(key)
                group.routes.append(route.model_dump(mode="json", exclude_defaults=True))
                continue
            refused += [(line, why) for line in lines.values()]
        left_out += [
            LeftOutStatement(line.file, line.line, "virtual_routes", why, _INSTEAD)
            for line, why in refused
        ]


def _parse_route(words: tuple[str, ...]) -> ActiveRoute:
    """Parse one line of `virtual_routes`. Raises ValueError with the reason for the report."""
    keys: Keys = {}
    rest = (word for word in words if word not in ("no_track", "blackhole", "unicast"))
    for word in rest:
        key, value = (_KEYS[word], next(rest, "")) if word in _KEYS else ("to", word)
        if key in keys:
            raise ValueError("it has several next hops, or an option that `routes` lacks")
        keys[key] = value
    if keys.get("to") in ("default", "default6"):
        is_ipv6 = keys["to"] == "default6" or any(":" in word for word in words)
        keys["to"] = "::/0" if is_ipv6 else "0.0.0.0/0"
    if keys.get("table") == "main":
        del keys["table"]
    try:
        route = ActiveRoute.model_validate(keys)
    except ValidationError as error:
        place = error.errors()[0]["loc"]
        what = f"its value for `{place[0]}`" if place else "this combination of values"
        raise ValueError(f"`routes` does not accept {what}") from None
    if bool(route.via or route.device) == ("blackhole" in words):
        raise ValueError("it must either be a blackhole or have a next hop")
    return route
