"""Check `vlans` against the rest of cluster.yaml, and derive its entries there. Pure.

A VLAN is shorthand for entries that the rest of hafw knows already (ADR 0032):

=============================== ===============================================================
nodes.*.segments.NAME           the interface ``hq-NAME``, with the gateway's own addresses
groups.*.vips.NAME              the VIPs
=============================== ===============================================================

Deriving twice changes nothing, so a dump of the result is a valid file.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import ip_interface
from typing import Any, NamedTuple

from hafw.base.errors import Violation
from hafw.config.fields import Interface, Network, needs_scope
from hafw.config.sections import ClusterSections, SegmentPort, device_of
from hafw.config.vlans import VLAN_PREFIX, VlanConfig, vlan_interface


class VlanInterface(NamedTuple):
    """An interface that hafwd creates on one gateway for an entry of `vlans`."""

    segment: str
    name: str
    parent: str
    vlan_id: int
    addresses: tuple[Interface, ...]


def vlan_interfaces(cluster: ClusterSections, node: str) -> dict[str, VlanInterface]:
    """Return the VLAN interfaces that hafwd creates on a node, by segment."""
    found = {}
    for name, vlan in cluster.vlans.items():
        port = cluster.nodes[node].segments.get(name)
        if port is not None and port.device == vlan_interface(name):
            parent = device_of(cluster, node, vlan.on)
            found[name] = VlanInterface(name, port.device, parent, vlan.id, tuple(port.addresses))
    return found


def vlan_sections(cluster: ClusterSections) -> dict[str, object]:
    """Return the sections that valid VLANs extend, by their key."""
    nodes = dict(cluster.nodes)
    groups = dict(cluster.groups)
    for name, vlan in cluster.vlans.items():
        group_name = _group_of(cluster, vlan)
        group = groups[group_name]
        if name not in group.vips:
            vips = group.vips | {name: [vip.ip for vip in vlan.vip]}
            groups[group_name] = group.model_copy(update={"vips": vips})
        for gateway in _served_gateways(cluster, name):
            segments = nodes[gateway].segments | {name: _port(cluster, name, gateway)}
            nodes[gateway] = nodes[gateway].model_copy(update={"segments": segments})
    return {"nodes": nodes, "groups": groups}


def follows_from_vlans(
    path: tuple[str, ...], old: Any, new: Any, clusters: Sequence[ClusterSections]
) -> bool:
    """Return True if a difference between two files only follows from that of their VLANs."""
    before, after = clusters
    match path:
        case ("nodes", _, "segments", name):
            is_derived = (old or new).device == vlan_interface(name)
        case ("nodes", node, "segments", name, "addresses"):
            is_derived = all(name in vlan_interfaces(cluster, node) for cluster in clusters)
        case ("groups", _, "vips", name):
            is_derived = True
        case _:
            return False
    return is_derived and before.vlans.get(name) != after.vlans.get(name)


def at_vlan_entries(cluster: ClusterSections, problems: list[Violation]) -> list[Violation]:
    """Return the errors, with those of derived entries moved to the VLAN that the file has."""
    if not cluster.vlans:
        return problems
    found = []
    for problem in problems:
        match problem.path.split("."):
            case ["nodes", node, "segments", name, *_] if name in vlan_interfaces(cluster, node):
                found.append(Violation(f"vlans.{name}", problem.message))
            case ["groups", _, "vips", name, *_] if name in cluster.vlans:
                found.append(Violation(f"vlans.{name}.vip", problem.message))
            case _:
                found.append(problem)
    return list(dict.fromkeys(found))


def _group_of(cluster: ClusterSections, vlan: VlanConfig) -> str:
    """Return the name of the group that has a VLAN's VIPs."""
    return vlan.group or next(iter(cluster.groups))


def _served_gateways(cluster: ClusterSections, name: str) -> list[str]:
    """Return the gateways of a VLAN's group that do not use an interface of the system for it."""
    found = []
    for gateway in cluster.groups[_group_of(cluster, cluster.vlans[name])].order:
        node = cluster.nodes.get(gateway)
        if node is None or node.role != "gateway":
            continue  # The group's own constraints report this.
        if name not in node.segments or node.segments[name].device == vlan_interface(name):
            found.append(gateway)
    return found


def _first_vips(vlan: VlanConfig) -> dict[Network, Interface]:
    """Return the first VIP of each of a VLAN's networks, except the link-local one."""
    found: dict[Network, Interface] = {}
    for vip in vlan.vip:
        if not needs_scope(vip.ip):
            found.setdefault(vip.network, vip)
    return found


def _is_host(address: Interface) -> bool:
    """Return True unless an address is its network's own, or IPv4's broadcast address."""
    network = address.network
    is_broadcast = address.version == 4 and address.ip == network.broadcast_address
    return address.ip != network.network_address and not is_broadcast


def _derived_address(vip: Interface, node_id: int) -> Interface | None:
    """Return a gateway's default address in a VIP's network, or None if that is too small."""
    network = vip.network
    place = node_id
    if int(vip.ip) - int(network.network_address) <= node_id:
        place += 1
    if place >= network.num_addresses:
        return None
    address = ip_interface(f"{network[place]}/{network.prefixlen}")
    return address if _is_host(address) else None


def _own_addresses(vlan: VlanConfig, gateway: str, node_id: int) -> dict[Network, list[Interface]]:
    """Return a gateway's addresses in each network of a VLAN. A full network has none."""
    found = {}
    for network, vip in _first_vips(vlan).items():
        addresses = [own for own in vlan.addresses.get(gateway, ()) if own.network == network]
        if not addresses and (derived := _derived_address(vip, node_id)):
            addresses = [derived]
        found[network] = addresses
    return found


def _port(cluster: ClusterSections, name: str, gateway: str) -> SegmentPort:
    """Return a gateway's entry of `segments` for a VLAN."""
    by_network = _own_addresses(cluster.vlans[name], gateway, cluster.nodes[gateway].id)
    addresses = [address for listed in by_network.values() for address in listed]
    return SegmentPort(device=vlan_interface(name), addresses=addresses)


def vlan_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the errors in `vlans` that must be corrected before its entries can be derived."""
    if cluster.vlans and cluster.vrf:
        yield Violation("vlans", "cannot be combined with `vrf`")
    groups = ", ".join(cluster.groups)
    for name, vlan in cluster.vlans.items():
        if vlan.group is None and len(cluster.groups) > 1:
            yield Violation(f"vlans.{name}", f"needs a `group`: {groups}")
        elif _group_of(cluster, vlan) not in cluster.groups:
            message = f"no group is named {vlan.group}; there are {groups}"
            yield Violation(f"vlans.{name}.group", message)
        else:
            found = [*_port_problems(cluster, name), *_vip_problems(cluster, name)]
            found = found or list(_address_problems(cluster, name))
            found = found or list(_conflicts(cluster, name))
            for key, message in dict.fromkeys(found):
                yield Violation(f"vlans.{name}.{key}".removesuffix("."), message)


def _port_problems(cluster: ClusterSections, name: str) -> Iterator[tuple[str, str]]:
    """Yield a key and an error for each reason why a VLAN cannot be on its port."""
    vlan = cluster.vlans[name]
    if vlan.on in cluster.vlans or vlan.on.startswith(VLAN_PREFIX):
        yield "on", f"{vlan.on} is a VLAN itself; name the port that carries it"
        return
    if vlan.on in cluster.providers:
        yield "on", f"{vlan.on} is a provider; name a segment or an interface"
        return
    is_segment = any(vlan.on in node.segments for node in cluster.nodes.values())
    for gateway in _served_gateways(cluster, name):
        parent = device_of(cluster, gateway, vlan.on)
        if is_segment and vlan.on not in cluster.nodes[gateway].segments:
            yield "on", f"{gateway} has no segment {vlan.on}"
        elif parent.endswith("*"):
            yield "on", f"must be one interface, and {parent} is a prefix"
        for other_name, other in cluster.vlans.items():
            if other_name == name:
                break
            if other.id == vlan.id and device_of(cluster, gateway, other.on) == parent:
                yield "id", f"{other_name} is VLAN {vlan.id} on this port already"


def _vip_problems(cluster: ClusterSections, name: str) -> Iterator[tuple[str, str]]:
    """Yield a key and an error for each VIP whose network is unusable."""
    vlan = cluster.vlans[name]
    if not _first_vips(vlan):
        yield "vip", "needs an address that is not link-local"
    links = [link for node in cluster.nodes.values() for link in node.links.items()]
    for place, vip in enumerate(vlan.vip):
        if needs_scope(vip.ip):
            continue
        if vip.network.num_addresses <= 2:
            example = f"{vip.ip}/{24 if vip.version == 4 else 64}"
            yield f"vip.{place}", f"needs the prefix length of the network, such as {example}"
        elif not _is_host(vip):
            yield f"vip.{place}", f"is not the address of a host in {vip.network}"
        for link_name, link in links:
            # The VLAN's route would take the link's packets.
            if link.address.version == vip.version and link.address.network.overlaps(vip.network):
                yield f"vip.{place}", f"overlaps {link.address.network} of link {link_name}"


def _address_problems(cluster: ClusterSections, name: str) -> Iterator[tuple[str, str]]:
    """Yield a key and an error for each own address that is wrong, or cannot be derived."""
    vlan = cluster.vlans[name]
    gateways = _served_gateways(cluster, name)
    networks = _first_vips(vlan)
    for gateway, addresses in vlan.addresses.items():
        if gateway not in gateways:
            listed = ", ".join(gateways) or "none"
            yield f"addresses.{gateway}", f"the gateways that get this VLAN are: {listed}"
        for place, address in enumerate(addresses):
            if address.network not in networks or not _is_host(address):
                listed = " or ".join(map(str, networks))
                yield f"addresses.{gateway}.{place}", f"must be a host's address in {listed}"
    for gateway in gateways:
        by_network = _own_addresses(vlan, gateway, cluster.nodes[gateway].id)
        for network, addresses in by_network.items():
            if not addresses:
                yield "", f"{network} is too small for the id of {gateway}; give it `addresses`"
            for other, given in vlan.addresses.items():
                is_default = addresses and addresses[0] not in vlan.addresses.get(gateway, ())
                if is_default and addresses[0] in given:
                    taken = f"{addresses[0].ip} is the default address of {gateway}"
                    yield f"addresses.{other}", f"{taken}; give {gateway} another one"
        if sum(map(len, by_network.values())) > 8:
            yield f"addresses.{gateway}", "a gateway can have at most 8 addresses on a segment"


def _conflicts(cluster: ClusterSections, name: str) -> Iterator[tuple[str, str]]:
    """Yield a key and an error for each other entry of the file that contradicts a VLAN."""
    vlan = cluster.vlans[name]
    interface = vlan_interface(name)
    group = _group_of(cluster, vlan)
    vips = cluster.groups[group].vips.get(name)
    if vips is not None and any(vip.ip not in vips for vip in vlan.vip):
        yield "vip", f"groups.{group}.vips.{name} has other VIPs; remove that line"
    if name in cluster.routed.segments:
        yield "", f"{name} is in `routed.segments`, but a VLAN is shared Ethernet"
    for gateway in _served_gateways(cluster, name):
        port = cluster.nodes[gateway].segments.get(name)
        if port is not None and port != _port(cluster, name, gateway):
            yield "", f"nodes.{gateway}.segments.{name} contradicts this entry; remove that line"
    for node in cluster.nodes.values():
        for link_name, link in node.links.items():
            if link.device == interface:
                yield "", f"must not carry link {link_name}, which needs a system's interface"
