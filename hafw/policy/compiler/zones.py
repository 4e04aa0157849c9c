"""Compile the zones of a rule to a chain and interface matches. Pure.

Each zone has two sets of interface names. In a rule from `any` to `any` or `self`, `any` also
covers undeclared interfaces. In `from: lan, to: any` it does not, so that an undeclared network is
not opened to the LAN.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hafw.policy.compiler.expressions import (
    Expression,
    TableWriter,
    address_in,
    iifname,
    oifname,
    one_of,
    payload,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.model import Rule

ROUTED = "input_routed"
"""The chain for packets that reach a standby gateway through the ACTIVE node."""

RulePlacement = tuple[str, list[Expression], int | None]
"""A chain, the interface conditions of a rule there, and the IP version they imply (None:
both).
"""


def zone_set(zone: str, way: str) -> str:
    """Return the name of the set of a zone's incoming (`way` "in") or outgoing ("out")
    interfaces.
    """
    return f"zone_{zone}_{way}"


def add_zone_sets(table: TableWriter, site: GatewayView) -> None:
    """Add the sets of incoming and outgoing interfaces for every zone."""
    for zone in ["any", *site.policy.zones]:
        table.device_set(zone_set(zone, "in"), site.incoming(zone))
        table.device_set(zone_set(zone, "out"), site.outgoing(zone))


def rule_placements(site: GatewayView, rule: Rule) -> Iterator[RulePlacement]:
    """Yield each chain in which a rule belongs, with the conditions for its `from` and `to`
    zones.
    """
    ingress = [zone for zone in rule.from_ if zone != "self"]
    egress = [zone for zone in rule.to if zone != "self"]
    if "any" in ingress and "any" in egress:
        # New flows from links need no check here: `add_unknown_flow_rules` has dropped them.
        yield "forward", _except_links(site, "out"), None
    elif ingress and egress:
        yield "forward", [*by_zones(site, ingress, "in"), *by_zones(site, egress, "out")], None
    if ingress and "self" in rule.to:
        yield "input", _zones_or_any(site, ingress, "in"), None
        yield from _to_all_gateways(site, ingress)
    if "self" in rule.from_ and egress:
        yield "output", _zones_or_any(site, egress, "out"), None


def to_gateway(family: int) -> Expression:
    """Return a match for packets addressed to another gateway's own address."""
    return payload("ip" if family == 4 else "ip6", "daddr", f"@gateways{family}")


def _to_all_gateways(site: GatewayView, zones: Sequence[str]) -> Iterator[RulePlacement]:
    """Yield the extra placements that make a rule to `self` apply to every gateway.

    The ACTIVE node forwards the packets for the other gateways, and a standby receives them
    routed.
    """
    for family in (4, 6):
        if site.other_gateways(family):
            yield "forward", [*_zones_or_any(site, zones, "in"), to_gateway(family)], family
    if "any" in zones:
        yield ROUTED, [], None
        return
    networks = [n for zone in zones for s in site.zone_segments(zone) for n in site.networks(s)]
    for family in (4, 6):
        if sources := address_in("saddr", networks, family):
            yield ROUTED, [sources], family


def _zones_or_any(site: GatewayView, zones: Sequence[str], way: str) -> list[Expression]:
    """Return the interface match for zones, where `any` means every interface except the links."""
    return _except_links(site, way) if "any" in zones else by_zones(site, zones, way)


def by_zones(site: GatewayView, zones: Sequence[str], way: str) -> list[Expression]:
    """Return the match for the incoming or outgoing interfaces of the given zones."""
    match = iifname if way == "in" else oifname
    found = site.incoming if way == "in" else site.outgoing
    devices = sorted({device for zone in zones for device in found(zone)})
    if len(zones) == 1 or "any" in zones or not devices:  # This node may have none of them.
        zone = "any" if "any" in zones else zones[0]
        return [match(f"@{zone_set(zone, way)}")]
    return [match(one_of(devices))]


def _except_links(site: GatewayView, way: str) -> list[Expression]:
    """Return a match for every incoming or outgoing interface except the cluster links."""
    links = sorted(config.device for config in site.node.links.values())
    return [(iifname if way == "in" else oifname)(one_of(links), "!=")]
