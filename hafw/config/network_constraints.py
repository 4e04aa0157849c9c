"""Check `routes` and `shaping` against the other sections of cluster.yaml. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from hafw.base.errors import Violation
from hafw.config.sections import ClusterSections, device_of


def static_route_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the routes whose router is the cluster itself, or is no neighbour of a gateway."""
    gateways = [node for node in cluster.nodes.values() if node.role == "gateway"]
    addresses = [
        address
        for node in gateways
        for port in node.segments.values()
        for address in port.addresses
    ]
    own = {address.ip for address in addresses}
    for group in cluster.groups.values():
        own.update(*group.vips.values())
    for place, route in enumerate(cluster.routes):
        path = f"routes.{place}.via"
        if route.via is None:
            continue
        if route.via in own:
            yield Violation(path, f"{route.via} is the cluster's own address; name the router's")
        elif not route.device and not any(route.via in each.network for each in addresses):
            yield Violation(
                path,
                f"{route.via} is in the network of no segment; if the router is behind a tunnel "
                "or in a delegated prefix, add its `device`",
            )


def shaped_interface(cluster: ClusterSections, node: str, place: str) -> str:
    """Return the interface on which a gateway shapes a line, or "" if it lacks that line.

    Without PPP, a provider's packets pass the modem's port as they are. That port has neither a
    gate nor the fast path.
    """
    provider = cluster.providers.get(place)
    if provider and not provider.pppoe:
        place = provider.segment
    if place in cluster.nodes[node].segments or place in cluster.devices:
        return device_of(cluster, node, place)
    return ""


def shaping_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield the entries of `shaping` that name no line, or one that cannot be shaped."""
    modems = {provider.segment: name for name, provider in cluster.providers.items()}
    gateways = [name for name, node in cluster.nodes.items() if node.role == "gateway"]
    seen: dict[tuple[str, str], str] = {}
    for place, rates in cluster.shaping.items():
        path = f"shaping.{place}"
        interfaces = [(node, shaped_interface(cluster, node, place)) for node in gateways]
        interfaces = [(node, interface) for node, interface in interfaces if interface]
        sharing = {seen.setdefault(interface, place) for interface in interfaces} - {place}
        if not interfaces:
            yield Violation(path, "no segment, provider or device has this name")
        elif place in modems and place not in cluster.providers:
            yield Violation(path, f"this is a modem's segment; name the provider {modems[place]}")
        elif any("*" in interface for _, interface in interfaces):
            yield Violation(path, "the device is a pattern; only one interface can be shaped")
        elif sharing:
            yield Violation(path, f"{min(sharing)} is shaped on the same interface")
        elif rates.download_mbit and place in cluster.routed.segments:
            text = "a routed segment's packets go to their group before a queue could get them"
            yield Violation(f"{path}.download_mbit", text)
