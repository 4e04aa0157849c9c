"""Check the constraints of cluster.yaml on groups, their addresses and their checks. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import (
    IPv4Address,
)

from hafw.base.errors import Violation
from hafw.config.fields import (
    Address,
    needs_scope,
)
from hafw.config.node_constraints import node_devices, node_interfaces
from hafw.config.quorum import is_all_quiet
from hafw.config.roles import (
    ActiveAddress,
    Route,
)
from hafw.config.sections import VIRTUAL_LINK_LOCALS, ClusterSections, NodeConfig, device_of
from hafw.config.services import is_in_directories, variant_path


def role_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the routes and the groups' addresses that conflict with the cluster or each other."""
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
    for path, entry in _addresses_and_routes(cluster):
        if isinstance(entry, ActiveAddress):
            ip = entry.address.ip
            network = entry.address.network
            key: object = ip
            if ip.is_multicast or ip.is_unspecified or ip.is_loopback:
                yield Violation(f"{path}.address", f"{ip} cannot be the address of a node")
            for near, name in segments.items():
                if near.overlaps(network):
                    yield Violation(
                        f"{path}.address", f"it is on segment {name}: write {ip} in `vips`"
                    )
        else:
            key = (entry.to, entry.metric, entry.table)
            network = entry.to
            if network in segments and entry.table == 254:
                yield Violation(
                    f"{path}.to", f"it would hide the hosts of segment {segments[network]}"
                )
        for near, name in links.items():
            wider = isinstance(entry, Route) and network.prefixlen < near.prefixlen
            if near.overlaps(network) and not wider:
                yield Violation(path, f"{network} would hide the nodes on link {name}")
        if seen.setdefault(key, path) != path:
            yield Violation(path, f"this is {seen[key]} already")
        if entry.device in virtual:
            yield Violation(
                f"{path}.device",
                f"{entry.device} is managed by hafw; write {virtual[entry.device]}",
            )
        elif entry.device and any(
            "*" in device_of(cluster, n, entry.device) for n in cluster.nodes
        ):
            yield Violation(
                f"{path}.device", f"{entry.device} is a pattern; name one, such as ppp0"
            )


def _addresses_and_routes(
    cluster: ClusterSections,
) -> Iterator[tuple[str, ActiveAddress | Route]]:
    """Yield (dotted path, item) for every route, and every entry of the groups' `addresses`."""
    for place, static_route in enumerate(cluster.routes):
        yield f"routes.{place}", static_route
    for name, group in cluster.groups.items():
        for place, address in enumerate(group.addresses):
            yield f"groups.{name}.addresses.{place}", address
        for place, route in enumerate(group.routes):
            yield f"groups.{name}.routes.{place}", route


def group_problems(cluster: ClusterSections) -> Iterator[Violation]:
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
            candidate_names = ", ".join(group.order)
            yield Violation(
                f"groups.{name}.weights.{weighed}",
                f"no candidate has this name; there are {candidate_names}",
            )
        if not any(map(group.weight, group.order)):
            yield Violation(f"groups.{name}.weights", "all are 0, but some gateway must forward")


def vip_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for VIPs that are invalid, already in use, or on a missing segment."""
    own = {
        str(interface.ip): f"{owner} ({network})"
        for _, network, owner, interface in node_interfaces(cluster)
    }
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


def _link_local_problem(cluster: ClusterSections, segment: str, vip: Address) -> str:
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


def proxy_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for hosts in `proxy_arp` that conflict, or that the group cannot serve."""
    taken = {entry[3].ip: f"an own address of {entry[2]}" for entry in node_interfaces(cluster)}
    for name, group in cluster.groups.items():
        taken |= {vip: f"a VIP of {name}" for vips in group.vips.values() for vip in vips}
    links = []
    for node in cluster.nodes.values():
        dedicated = node.links.keys() - cluster.segment_links
        links += [node.links[link].address.network for link in dedicated]
    segments: dict[Address, str] = {}
    answered: dict[tuple[Address, str], str] = {}
    for name, group in cluster.groups.items():
        for place, host in enumerate(group.proxy_arp):
            path = f"groups.{name}.proxy_arp.{place}"
            ip = host.address
            special = ip.is_multicast or ip.is_unspecified or ip.is_loopback or needs_scope(ip)
            if special or "%" in str(ip):
                yield Violation(f"{path}.address", f"{ip} cannot be routed to a host")
            elif ip in taken:
                yield Violation(f"{path}.address", f"{ip} is {taken[ip]}")
            elif any(ip in network for network in links):
                yield Violation(f"{path}.address", f"{ip} is in the network of a link")
            elif (first := segments.setdefault(ip, host.segment)) != host.segment:
                yield Violation(f"{path}.segment", f"{ip} is on segment {first} already")
            elif (first := answered.setdefault((ip, host.answer_on), path)) != path:
                yield Violation(path, f"this is {first} already")
            if host.answer_on == host.segment:
                yield Violation(f"{path}.answer_on", "the host itself answers on its own segment")
            for key, segment in (("segment", host.segment), ("answer_on", host.answer_on)):
                if all(vip.version != ip.version for vip in group.vips.get(segment, [])):
                    text = f"the group has no IPv{ip.version} VIP on segment {segment}"
                    yield Violation(f"{path}.{key}", text)


def provider_problems(cluster: ClusterSections) -> Iterator[Violation]:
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
    if cluster.quorum == "two-node" and is_all_quiet(cluster):
        yield Violation(
            "quiet_segments",
            "with quorum: two-node some segment must carry heartbeats, or cutting the links "
            "causes a split brain",
        )


def own_mac_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for `own_mac` segments that are unknown, or used in an unsupported way."""
    for name, group in cluster.groups.items():
        for place, segment in enumerate(group.own_mac):
            path = f"groups.{name}.own_mac.{place}"
            if segment in group.own_mac[:place]:
                yield Violation(path, f"{segment} is listed twice")
            elif problem := _own_mac_problem(cluster, name, segment):
                yield Violation(path, problem)


def _own_mac_problem(cluster: ClusterSections, name: str, segment: str) -> str:
    """Return why a group cannot use the cards' own MACs on a segment, or "" if it can."""
    group = cluster.groups[name]
    if segment not in group.vips:
        return f"the group has no VIP on segment {segment}; it has VIPs on {', '.join(group.vips)}"
    if segment in group.send_from_virtual_mac:
        return f"{segment} is in send_from_virtual_mac too; choose one MAC for the segment"
    if segment in group.own_next_hop:
        return (
            f"remove {segment} from own_next_hop; with own_mac, a router may use a gateway's own "
            "address anyway"
        )
    if group.is_balanced:
        return "a group with balance needs the virtual MAC; remove own_mac or balance"
    carries_link = False
    for node in cluster.nodes.values():
        if port := node.segments.get(segment):
            carries_link |= any(link.device == port.device for link in node.links.values())
    for other_name, other in cluster.groups.items():
        if other_name != name and segment in other.segments:
            return (
                f"group {other_name} uses {segment} too, and frames to a card's own MAC can "
                "belong to one group only; put the segment's VIPs into one group"
            )
        if other.is_balanced and carries_link:
            return (
                f"a link shares the interface of {segment}, and group {other_name} would send "
                "from other MACs there; remove that group's balance"
            )
    return ""


def device_problems(cluster: ClusterSections) -> Iterator[Violation]:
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
    cluster: ClusterSections, node_name: str, node: NodeConfig
) -> Iterator[tuple[str, str]]:
    """Yield (dotted path, error) for entries of `devices` whose name a node already uses."""
    taken = [(device, f"the device of {path}") for path, device in node_devices(node_name, node)]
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


def _overlap(first: str, other: str) -> bool:
    """Return True if some interface name matches both patterns. Either may end in ``*``."""
    if first.endswith("*") and other.endswith("*"):
        return first[:-1].startswith(other[:-1]) or other[:-1].startswith(first[:-1])
    if other.endswith("*"):
        first, other = other, first
    return other.startswith(first[:-1]) if first.endswith("*") else first == other


def ignored_segment_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for `ignore_conflicts` segments on which the group has no VIP."""
    for name, group in cluster.groups.items():
        for place, segment in enumerate(group.ignore_conflicts):
            if segment not in group.vips:
                path = f"groups.{name}.ignore_conflicts.{place}"
                yield Violation(path, f"the group has no VIP on a segment {segment}")


def next_hop_problems(cluster: ClusterSections) -> Iterator[Violation]:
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


def segment_weight_problems(cluster: ClusterSections) -> Iterator[Violation]:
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


def upstream_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for upstream checks with a wrong segment, target or address family."""
    own = {str(entry[3].ip): f"an own address of {entry[2]}" for entry in node_interfaces(cluster)}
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
                    address.version != check.address.version for address in port.addresses
                ):
                    yield (
                        Violation(
                            f"{path}.address",
                            f"{member} has no IPv{check.address.version} address of "
                            f"its own on {segment} to ping from",
                        )
                    )


def service_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for services without a definite group, and for shared units and files."""
    groups = ", ".join(cluster.groups)
    owners: dict[str, str] = {}
    directories: dict[str, str] = {}
    for name, service in cluster.services.items():
        directories |= dict.fromkeys(service.directories, f"services.{name}")
    for name, service in cluster.services.items():
        path = f"services.{name}"
        if service.group and service.group not in cluster.groups:
            message = f"no group is named {service.group}; there are {groups}"
            yield Violation(f"{path}.group", message)
        elif service.is_active_only and len(cluster.service_groups(service)) > 1:
            yield Violation(path, f"runs on the ACTIVE gateway, and needs a `group`: {groups}")
        claims = [(f"files.{index}", file) for index, file in enumerate(service.files)]
        for index, file in enumerate(service.node_files):
            variants = [variant_path(file, node) for node in cluster.nodes]
            claims += [(f"node_files.{index}", claim) for claim in (file, *variants)]
        if service.unit:
            claims.append(("unit", service.unit_name))
        for key, claim in claims:
            directory = claim.rpartition("/")[0] + "/"
            if claim in owners:
                yield Violation(f"{path}.{key}", f"{claim} is already in {owners[claim]}")
            elif is_in_directories(claim, directories):
                message = f"{claim} is already in {directories[directory]}, as part of {directory}"
                yield Violation(f"{path}.{key}", message)
            owners.setdefault(claim, path)


def check_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors for checks that name unknown groups, gateways or segments, or probe a VIP."""
    gateways = [name for name, node in cluster.nodes.items() if node.role == "gateway"]
    groups = cluster.groups.values()
    vips = {
        vip
        for group in groups
        for segment_vips in group.routable_vips.values()
        for vip in segment_vips
    }
    for name, check in cluster.checks.items():
        path = f"checks.{name}"
        interface = check.interface
        named = [
            *((f"groups.{n}", group, "group") for n, group in enumerate(check.groups or ())),
            *((f"nodes.{n}", node, "gateway") for n, node in enumerate(check.nodes or ())),
            *((f"interface.device_on.{node}", node, "gateway") for node in check.devices_on),
        ]
        unknown = [
            Violation(
                f"{path}.{key}", f"no {what} is named {referenced}; there are {', '.join(known)}"
            )
            for key, referenced, what in named
            if referenced not in (known := list(cluster.groups) if what == "group" else gateways)
        ]
        yield from unknown
        runners = (
            []
            if unknown
            else [gateway for gateway in gateways if cluster.runs_check(gateway, check)]
        )
        if check.nodes and not (unknown or runners):
            yield Violation(f"{path}.nodes", "none of them is a candidate of the check's groups")
        key = "segment"
        place = check.segment
        if interface:
            key = "interface.port_of"
            place = interface.port_of
        if check.segment in cluster.devices:
            if any("*" in device_of(cluster, gateway, check.segment or "") for gateway in runners):
                yield Violation(f"{path}.{key}", f"the device of {place} is a pattern")
        elif place and (lack := [n for n in runners if place not in cluster.nodes[n].segments]):
            yield Violation(f"{path}.{key}", f"{lack[0]} has no segment {place}")
        for provider_name, provider in cluster.providers.items():
            ports = [cluster.nodes[runner].segments.get(provider.segment) for runner in runners]
            if check.segment == provider.segment and any(p and not p.addresses for p in ports):
                message = f"the gateways have no address there; name the provider {provider_name}"
                yield Violation(f"{path}.segment", message)
        for key, address in check.targets.items():
            if address in vips or any(
                address in group.vips.get(place or "", ()) for group in groups
            ):
                message = (
                    f"{address} is a VIP, which every gateway has itself; use another address"
                )
                yield Violation(f"{path}.{key}", message)


def _has_ipv4(vips: Sequence[object]) -> bool:
    """Return True if any of the VIPs is an IPv4 address."""
    return any(isinstance(vip, IPv4Address) for vip in vips)
