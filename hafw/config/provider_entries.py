"""Check `providers` against the rest of cluster.yaml, and derive its entries there. Pure.

A provider is shorthand for entries that the rest of hafw knows already (ADR 0085):

=============================== ===============================================================
devices.NAME                    the interface with the line's addresses, which zones can name
groups.*.own_next_hop           the modem's segment, so that a lost carrier moves the group
groups.*.vips                   a link-local VIP on each delegated segment without an IPv6 VIP
services.provider-NAME          the password file of PPPoE
=============================== ===============================================================

Deriving twice changes nothing, so a dump of the result is a valid file.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv6Address
from typing import Any

from hafw.base.errors import Violation
from hafw.config.node_constraints import node_interfaces
from hafw.config.providers import ProviderConfig, password_service, routed_interface
from hafw.config.sections import ClusterSections, DeviceConfig, GroupConfig
from hafw.config.services import ServiceConfig
from hafw.config.transit import TRANSIT_NETWORKS

_ROUTER_ADDRESSES = IPv6Address("fe80::141:0")
"""The derived link-local VIP is this address plus the group's index."""


def derived_sections(cluster: ClusterSections) -> dict[str, object]:
    """Return the sections that valid providers extend, by their key."""
    devices = dict(cluster.devices)
    groups = dict(cluster.groups)
    services = dict(cluster.services)
    for name, provider in cluster.providers.items():
        group = cluster.provider_group(name)
        devices[name] = _device(name, provider, group)
        groups[group] = _with_provider(groups[group], provider)
        if provider.pppoe:
            services[password_service(name)] = _service(provider.pppoe.password_file, group)
    return {"devices": devices, "groups": groups, "services": services}


def is_derived(
    path: tuple[str, ...], old: Any, new: Any, clusters: Sequence[ClusterSections]
) -> bool:
    """Return True if a difference between two files only follows from that of their providers."""
    before, after = clusters
    if before.providers == after.providers:
        return False
    names = before.providers | after.providers
    match path:
        case ("devices", name, *_):
            return all(
                name in cluster.providers for cluster in clusters if name in cluster.devices
            )
        case ("services", service, *_):
            return service in map(password_service, names)
        case ("groups", _, "own_next_hop"):
            modems = {line.segment for cluster in clusters for line in cluster.providers.values()}
            return set(old) ^ set(new) <= modems
        case ("groups", group, "vips", _) if old and new:
            return set(old) ^ set(new) == {_ROUTER_ADDRESSES + after.groups[group].index}
    return False


def _device(name: str, provider: ProviderConfig, group: str) -> DeviceConfig:
    """Return a provider's entry of `devices`."""
    return DeviceConfig(device=routed_interface(name, provider), group=group, active_only=True)


def _service(password_file: str, group: str) -> ServiceConfig:
    """Return the service that carries a password file."""
    return ServiceConfig(files=[password_file], group=group)


def _with_provider(group: GroupConfig, provider: ProviderConfig) -> GroupConfig:
    """Return a group that depends on a provider's segment, and routes its delegated networks."""
    own_next_hop = list(group.own_next_hop)
    if provider.segment not in group.segments:
        own_next_hop.append(provider.segment)
    vips = dict(group.vips)
    for segment in provider.delegate:
        if all(vip.version == 4 for vip in vips[segment]):
            vips[segment] = [*vips[segment], _ROUTER_ADDRESSES + group.index]
    return group.model_copy(update={"own_next_hop": own_next_hop, "vips": vips})


def line_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the errors in `providers`, and in the segments that have no addresses."""
    modems = {provider.segment for provider in cluster.providers.values()}
    for node_name, node in cluster.nodes.items():
        for segment, port in node.segments.items():
            if not port.addresses and segment not in modems:
                yield Violation(
                    f"nodes.{node_name}.segments.{segment}",
                    "needs `addresses`, unless it is the segment of one of `providers`",
                )
    for _, place, _, own in node_interfaces(cluster) if cluster.providers else ():
        reserved = TRANSIT_NETWORKS[own.version]
        if own.ip in reserved or reserved[0] in own.network:
            message = f"need {reserved} for the BACKUP's own traffic, but {place} overlaps it"
            yield Violation("providers", message)
            break
    for name, provider in cluster.providers.items():
        groups = ", ".join(cluster.groups)
        if provider.group is None and len(cluster.groups) > 1:
            yield Violation(f"providers.{name}", f"needs a `group`: {groups}")
        elif cluster.provider_group(name) not in cluster.groups:
            message = f"no group is named {provider.group}; there are {groups}"
            yield Violation(f"providers.{name}.group", message)
        else:
            for key, message in (*_conflicts(cluster, name), *_segment_problems(cluster, name)):
                yield Violation(f"providers.{name}.{key}".removesuffix("."), message)


def _conflicts(cluster: ClusterSections, name: str) -> Iterator[tuple[str, str]]:
    """Yield a key and an error for each thing of a provider that is used already."""
    provider = cluster.providers[name]
    group = cluster.provider_group(name)
    if any(name in node.segments for node in cluster.nodes.values()):
        yield "", f"{name} is a segment already; give the provider another name, such as isp"
    device = _device(name, provider, group)
    if cluster.devices.get(name, device) != device:
        yield "", f"{name} is in `devices` already; a provider needs no entry there"
    if provider.pppoe:
        service = _service(provider.pppoe.password_file, group)
        if cluster.services.get(password_service(name), service) != service:
            yield "pppoe", f"needs the name {password_service(name)} in `services` for itself"
    if provider.address:
        for _, place, _, own in node_interfaces(cluster):
            if own.version == 4 and own.network.overlaps(provider.address.network):
                yield "address", f"overlaps {own.network} of {place}"
                break
    for other_name, other in cluster.providers.items():
        if other_name == name:
            break
        if other.segment == provider.segment:
            yield "segment", f"{other_name} uses it already; give each line a port or a VLAN"
        if other.delegate and provider.delegate:
            yield "delegate", f"only one provider can delegate a prefix, and {other_name} does"


def _segment_problems(cluster: ClusterSections, name: str) -> Iterator[tuple[str, str]]:
    """Yield a key and an error for each segment or setting that does not suit a provider."""
    provider = cluster.providers[name]
    group_name = cluster.provider_group(name)
    group = cluster.groups[group_name]
    segment = provider.segment
    for gateway in group.order:
        if gateway in cluster.nodes and segment not in cluster.nodes[gateway].segments:
            yield "segment", f"{gateway} has no segment {segment}"
    if segment in cluster.routed.segments:
        yield "segment", f"{segment} is routed, but a line needs shared Ethernet"
    if segment in cluster.segment_links.values():
        yield "segment", f"{segment} carries a link, whose packets the provider would get"
    if any(segment in other.own_mac for other in cluster.groups.values()):
        yield "segment", f"{segment} is in own_mac, but its ports must pass the line's MAC"
    if group.is_balanced:
        yield "", f"only the ACTIVE gateway can use a line; remove the balance of {group_name}"
    if cluster.vrf:
        yield "", "cannot be combined with `vrf`"
    for delegated in provider.delegate:
        if not group.vips.get(delegated) or delegated in cluster.routed.segments:
            known = ", ".join(sorted(group.vips.keys() - cluster.routed.segments.keys()))
            yield "delegate", f"{delegated} is not an Ethernet segment with a VIP: {known}"
        elif delegated == segment:
            yield f"delegate.{delegated}", "this is the provider's own segment"
