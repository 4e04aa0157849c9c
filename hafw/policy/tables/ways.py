"""By which devices the packets of a rule come and leave. Part of table hafw_policy. Pure.

Each zone has two sets of device names. `any` is wider where nothing narrows it down: a rule from
`any` to `any` or `self` speaks of devices that no configuration names, too. Not so `from: lan, to:
any`, or a network that nobody has declared would be open to the LAN.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hafw.policy.file.model import Rule
from hafw.policy.tables.expressions import (
    Expression,
    TableWriter,
    address_in,
    iifname,
    oifname,
    one_of,
    payload,
)
from hafw.policy.tables.site import Site

ROUTED = "input_routed"
"""The chain for what comes to a standby through the ACTIVE node."""

Way = tuple[str, list[Expression], int | None]
"""A chain, a rule's conditions there, and the family they imply (None: both)."""


def zone_set(zone: str, way: str) -> str:
    """Name of the set of devices by which a zone's packets come (`in`) or leave (`out`)."""
    return f"zone_{zone}_{way}"


def zone_sets(table: TableWriter, site: Site) -> None:
    for zone in ["any", *site.policy.zones]:
        table.device_set(zone_set(zone, "in"), site.incoming(zone))
        table.device_set(zone_set(zone, "out"), site.outgoing(zone))


def rule_ways(site: Site, rule: Rule) -> Iterator[Way]:
    """Where a rule belongs."""
    ingress = [zone for zone in rule.from_ if zone != "self"]
    egress = [zone for zone in rule.to if zone != "self"]
    if "any" in ingress and "any" in egress:
        # Nothing new comes by links so far: `not_established` has dropped it.
        yield "forward", _but_links(site, "out"), None
    elif ingress and egress:
        yield "forward", [*by_zones(site, ingress, "in"), *by_zones(site, egress, "out")], None
    if ingress and "self" in rule.to:
        yield "input", _by_any(site, ingress, "in"), None
        yield from _to_all_gateways(site, ingress)
    if "self" in rule.from_ and egress:
        yield "output", _by_any(site, egress, "out"), None


def to_gateway(family: int) -> Expression:
    """To another gateway's own address."""
    return payload("ip" if family == 4 else "ip6", "daddr", f"@gateways{family}")


def _to_all_gateways(site: Site, zones: Sequence[str]) -> Iterator[Way]:
    """`self` is every gateway of the cluster: the ACTIVE node has the others' packets to forward,
    and a standby gets them from there."""
    for family in (4, 6):
        if site.other_gateways(family):
            yield "forward", [*_by_any(site, zones, "in"), to_gateway(family)], family
    if "any" in zones:
        yield ROUTED, [], None
        return
    networks = [n for zone in zones for s in site.zone_segments(zone) for n in site.networks(s)]
    for family in (4, 6):
        if sources := address_in("saddr", networks, family):
            yield ROUTED, [sources], family


def _by_any(site: Site, zones: Sequence[str], way: str) -> list[Expression]:
    return _but_links(site, way) if "any" in zones else by_zones(site, zones, way)


def by_zones(site: Site, zones: Sequence[str], way: str) -> list[Expression]:
    """Devices of some zones: a named set for one, an anonymous one for several."""
    match = iifname if way == "in" else oifname
    found = site.incoming if way == "in" else site.outgoing
    devices = sorted({device for zone in zones for device in found(zone)})
    if len(zones) == 1 or "any" in zones or not devices:  # This node may have none of them.
        zone = "any" if "any" in zones else zones[0]
        return [match(f"@{zone_set(zone, way)}")]
    return [match(one_of(devices))]


def _but_links(site: Site, way: str) -> list[Expression]:
    links = sorted(config.device for config in site.node.links.values())
    return [(iifname if way == "in" else oifname)(one_of(links), "!=")]
