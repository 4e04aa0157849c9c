"""Compile the zones of a rule to a chain and interface matches. Pure.

Each zone has two sets of interface names. In a rule from `any` to `any` or `self`, `any` also
covers undeclared interfaces. In `from: lan, to: any` it does not, so that an undeclared network is
not opened to the LAN.

An interface that a zone shares with a segment of another zone is in neither zone's sets. There the
remote address decides, by the sets ``networks_SEGMENT_4`` and ``_6``. Forwarded packets need that
only on their way out, because they arrive on a group's interface for their segment.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import product

from hafw.config.transit import transit_interface, transit_providers
from hafw.policy.compiler.expressions import (
    Expression,
    TableWriter,
    address_in,
    iifname,
    oifname,
    one_of,
    payload,
)
from hafw.policy.compiler.gateway_view import GatewayView, Placement
from hafw.policy.compiler.line_sets import delegated_matches
from hafw.policy.schema.addresses import list_of, set_elements
from hafw.policy.schema.model import Rule

ROUTED = "input_routed"
"""The chain for packets that reach a standby gateway through the ACTIVE node."""
TO_GATEWAYS = "to_gateways"
"""The chain in which the ACTIVE node decides about those packets."""


def zone_set(zone: str, way: str) -> str:
    """Return the name of the set of a zone's incoming (`way` "in") or outgoing ("out")
    interfaces.
    """
    return f"zone_{zone}_{way}"


def zone_sets(site: GatewayView) -> dict[str, list[str]]:
    """Return the interfaces in each zone's two sets, by the names of the sets."""
    sets = {}
    for zone in ["any", *site.policy.zones]:
        sets[zone_set(zone, "in")] = site.incoming(zone)
        sets[zone_set(zone, "out")] = _outgoing(site, zone)
    return sets


def add_zone_sets(table: TableWriter, site: GatewayView) -> None:
    """Add the sets of incoming and outgoing interfaces for every zone."""
    for name, devices in zone_sets(site).items():
        table.device_set(name, devices)
    for segment in (name for segments in site.shared_interfaces.values() for name in segments):
        networks = site.cluster.routed.segments[segment].networks
        for family in (4, 6) if networks else ():
            elements = set_elements(list_of(networks).of(family), family)
            name = f"networks_{segment}_{family}"
            table.set(name, f"ipv{family}_addr", elements, flags=["interval"])


def _outgoing(site: GatewayView, zone: str) -> list[str]:
    """Return a zone's outgoing interfaces, with those by which a BACKUP reaches its providers."""
    places = site.zone_places(zone)
    lines = [name for name in transit_providers(site.cluster, site.name) if name in places]
    return [*site.outgoing(zone), *map(transit_interface, lines)]


def rule_placements(site: GatewayView, rule: Rule) -> Iterator[Placement]:
    """Yield each chain in which a rule belongs, with the conditions for its `from` and `to`
    zones.
    """
    key = tuple(rule.from_), tuple(rule.to)
    if key not in site.compiled_zones:
        site.compiled_zones[key] = list(_compile_placements(site, rule))
    yield from site.compiled_zones[key]


def _compile_placements(site: GatewayView, rule: Rule) -> Iterator[Placement]:
    """Do the work of `rule_placements`, which depends only on the rule's zones."""
    ingress = [zone for zone in rule.from_ if zone != "self"]
    egress = [zone for zone in rule.to if zone != "self"]
    if "any" in ingress and "any" in egress:
        # New flows from links need no check here: `add_unknown_flow_rules` has dropped them.
        yield Placement("forward", _except_links(site, "out"))
    elif ingress and egress:
        way_in = by_zones(site, ingress, "in")
        for way_out, family in zone_cases(site, egress, "out"):
            yield Placement("forward", [*way_in, *way_out], family)
    if ingress and "self" in rule.to:
        yield from _local_placements(site, "input", ingress, "in")
        yield from _to_all_gateways(site, ingress)
    if "self" in rule.from_ and egress:
        yield from _local_placements(site, "output", egress, "out")


def _local_placements(
    site: GatewayView, chain: str, zones: Sequence[str], way: str
) -> list[Placement]:
    """Return the placements for packets between this node and the given zones."""
    if "any" in zones:
        return [Placement(chain, _except_links(site, way))]
    return [Placement(chain, matches, family) for matches, family in zone_cases(site, zones, way)]


def zone_cases(
    site: GatewayView, zones: Sequence[str], way: str
) -> Iterator[tuple[list[Expression], int | None]]:
    """Yield the alternative conditions for packets from or to zones, each with the IP version that
    it implies. No packet meets two of them.
    """
    shared = list(shared_interface_cases(site, zones, way))
    if not shared or way == "in" or any(map(site.outgoing, zones)):
        yield by_zones(site, zones, way), None
    for device, matches, family in shared:
        yield [(iifname if way == "in" else oifname)(device), *matches], family


def shared_interface_cases(
    site: GatewayView, zones: Sequence[str], way: str
) -> Iterator[tuple[str, list[Expression], int]]:
    """Yield interface, address conditions and IP version for packets that `by_zones` misses."""
    for device, sharing in site.shared_interfaces.items():
        if not any(device in site.outgoing(zone) for zone in zones):
            segments = {segment for zone in zones for segment in site.zone_segments(zone)}
            for segment, family in product(filter(segments.__contains__, sharing), (4, 6)):
                yield device, behind_segment(site, segment, way, family), family


def behind_segment(site: GatewayView, place: str, way: str, family: int) -> list[Expression]:
    """Return the address conditions that tell a place from the other segments on its interface."""
    sharing = site.shared_interfaces.get(site.egress_device(place), ())
    listed = [segment for segment in sharing if site.cluster.routed.segments[segment].networks]
    header = "ip" if family == 4 else "ip6", "saddr" if way == "in" else "daddr"
    if place in listed:
        return [payload(*header, f"@networks_{place}_{family}")]
    return [payload(*header, f"@networks_{other}_{family}", "!=") for other in listed]


def leaves_by(site: GatewayView, place: str, family: int) -> list[Expression]:
    """Return the conditions for packets of one IP version that leave by a segment or device."""
    return [oifname(site.egress_device(place)), *behind_segment(site, place, "out", family)]


def to_gateway(family: int) -> Expression:
    """Return a match for packets addressed to another gateway's own address."""
    return payload("ip" if family == 4 else "ip6", "daddr", f"@gateways{family}")


def _to_all_gateways(site: GatewayView, zones: Sequence[str]) -> Iterator[Placement]:
    """Yield the extra placements that make a rule to `self` apply to every gateway.

    The ACTIVE node forwards the packets for the other gateways, and a standby receives them
    routed.
    """
    if site.other_gateways(4) or site.other_gateways(6):
        yield Placement(TO_GATEWAYS, _zones_or_any(site, zones, "in"))
    if "any" in zones:
        yield Placement(ROUTED, [])
        return
    networks = [n for zone in zones for s in site.zone_segments(zone) for n in site.networks(s)]
    for family in (4, 6):
        if sources := address_in("saddr", networks, family):
            yield Placement(ROUTED, [sources], family)
    for zone in zones:
        for delegated in delegated_matches(site, "saddr", site.zone_segments(zone)):
            yield Placement(ROUTED, [delegated], 6)


def _zones_or_any(site: GatewayView, zones: Sequence[str], way: str) -> list[Expression]:
    """Return the interface match for zones, where `any` means every interface except the links."""
    return _except_links(site, way) if "any" in zones else by_zones(site, zones, way)


def by_zones(site: GatewayView, zones: Sequence[str], way: str) -> list[Expression]:
    """Return the match for the incoming or outgoing interfaces that lie wholly in a zone."""
    match = iifname if way == "in" else oifname
    found = site.incoming if way == "in" else partial(_outgoing, site)
    if len(zones) > 1 and "any" not in zones:
        devices = sorted({device for zone in zones for device in found(zone)})
        if devices:  # This node may have none of them.
            return [match(one_of(devices))]
    zone = "any" if "any" in zones else zones[0]
    return [match(f"@{zone_set(zone, way)}")]


def _except_links(site: GatewayView, way: str) -> list[Expression]:
    """Return a match for every incoming or outgoing interface except those of links alone."""
    links = site.dedicated_link_devices
    return [(iifname if way == "in" else oifname)(one_of(links), "!=")] if links else []
