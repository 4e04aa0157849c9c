"""Check that the NAT rules of a policy take effect on every gateway of a cluster. Pure.

A NAT rule stands for many cases: one per segment or zone, group, IP version and address. The
compiler writes an nft rule for each case that can occur. This module compares the two:

- An entry in the file that yields no case at all is an error.
- So are IPv4 flows that would leave untranslated although the rule names their outgoing zone.
- Other missing cases are valid, and `hafwctl check` reports them as gaps.

Conditions (`source`, `destination`) only narrow a rule, so parts of them may match nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from hafw.base.errors import Violation
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.hint_checks import hint_errors
from hafw.policy.compiler.nat import LEASED_ADDRESS, SourcePart, destination_parts, source_parts
from hafw.policy.compiler.routed_checks import routed_errors, routed_notes, routed_warnings
from hafw.policy.compiler.vrf import vrf_errors
from hafw.policy.schema.conditions import Conditions, enabled
from hafw.policy.schema.model import (
    Dnat,
    Masquerade,
    Policy,
    Redirect,
    Snat,
    families_of,
    service_families,
    site_problems,
)
from hafw.policy.schema.nat import Pool

_UNSERVED_ZONE = "no group has a VIP or a device in zone {}, so nothing is forwarded from there"


def cluster_conflicts(policy: Policy, cluster: ClusterConfig) -> list[Violation]:
    """Return the errors that prevent a cluster from loading a policy."""
    sites = _sites(policy, cluster)
    found = site_problems(policy, cluster) or [
        *(p for path, rule in policy.nat.destinations for p in _dnat_errors(path, rule, sites)),
        *(p for path, rule in policy.nat.sources for p in _snat_errors(path, rule, sites)),
        *(p for path, rule in policy.nat.maps for p in _unserved_segments(path, rule.on, sites)),
    ]
    found += [*hint_errors(policy, cluster), *vrf_errors(policy, cluster)]
    if found := found or routed_errors(sites):
        return found
    gaps = _untranslated(policy, sites)
    return list(dict.fromkeys(Violation(f"{g.path}.to", g.message) for g in gaps if g.refused))


def coverage_gaps(policy: Policy, cluster: ClusterConfig) -> list[str]:
    """Return notes about traffic that a valid policy leaves untranslated or never matches."""
    sites = _sites(policy, cluster)
    found = _untranslated(policy, sites)
    notes = [f"{gap.path}: {gap.message}" for gap in found if not gap.refused]
    unmatched = [*_unserved_zones(policy, sites), *_unmatched_families(policy, sites[0])]
    return list(dict.fromkeys([*unmatched, *notes, *_one_family(policy), *routed_notes(sites)]))


def reply_path_warnings(policy: Policy, cluster: ClusterConfig) -> list[str]:
    """Return warnings about NAT rules whose replies will probably not reach the gateway.

    These are not errors, because hafw does not know the routes of other hosts.
    """
    sites = _sites(policy, cluster)
    found = list(routed_warnings(sites))
    for site in sites:
        routed = [use for use in _outside_pools(site) if use.pool.first not in site.group_of_vip]
        found += [
            *_unanswered_neighbours(site, routed),
            *_shared_between_groups(routed),
            *_untranslated_uplinks(site),
        ]
    return list(dict.fromkeys(found))


class _OutsidePool(NamedTuple):
    """An address pool that a NAT rule exposes to the outside, with its group and segments."""

    path: str
    pool: Pool
    group: str | None
    on: list[str]


def _outside_pools(site: GatewayView) -> Iterator[_OutsidePool]:
    """Yield the outside addresses of a gateway's SNAT, netmap and DNAT rules."""
    for path, rule in site.policy.nat.sources:
        yield from (
            _OutsidePool(path, p.address, p.group, [p.segment])
            for p in source_parts(site, rule)
            if p.address != LEASED_ADDRESS
        )
    for path, netmap in site.policy.nat.maps:
        near = [s for s in site.segments if any(map(netmap.inside.overlaps, site.networks(s)))]
        inner = near or [place for place in site.zone_places("any") if place not in netmap.on]
        if site.contested_segments.keys() & inner:
            continue  # The addresses choose the group, which `routed_errors` has checked.
        for group in site.groups:
            if any(
                netmap.inside.version in site.forwarded_families(place, group) for place in inner
            ):
                yield _OutsidePool(path, Pool.of(netmap.outside), group, netmap.on)
    for number, dnat in enabled(site.policy.nat.dnat):
        for entry in dnat.destination or ():
            if not isinstance(entry, str) and site.segment_of(entry[0]) in dnat.on:
                yield _OutsidePool(f"nat.dnat.{number}", Pool.of(entry), None, dnat.on)


def _unanswered_neighbours(site: GatewayView, routed: list[_OutsidePool]) -> Iterator[str]:
    """Yield warnings about on-link NAT addresses for which no node answers ARP or NDP."""
    for segment in (name for name in site.segments if name not in site.cluster.routed.segments):
        networks = [Pool.of(network) for network in site.networks(segment)]
        for path, pool, _, rule_segments in routed:
            if segment in rule_segments and any(map(pool.overlaps, networks)):
                asked = "ARP" if pool.version == 4 else "neighbour solicitations"
                yield (
                    f"{path}: no node answers {asked} for {pool} on {segment}: add it to the "
                    "group's vips in cluster.yaml, or give the neighbours a route to it by a VIP"
                )


def _shared_between_groups(routed: list[_OutsidePool]) -> Iterator[str]:
    """Yield warnings about routed NAT addresses that two groups share; a route leads to only
    one.
    """
    farthest: _OutsidePool | None = None
    for use in sorted(
        (use for use in routed if use.group), key=lambda u: (u.pool.version, int(u.pool.first))
    ):
        if farthest and farthest.group != use.group and use.pool.first in farthest.pool:
            yield (
                f"{use.path}: groups {farthest.group} and {use.group} both translate to "
                f"{use.pool.first}, and replies reach only one of them: give each a VIP of its "
                "own"
            )
        if farthest is None or use.pool.last not in farthest.pool:
            farthest = use


def _untranslated_uplinks(site: GatewayView) -> Iterator[str]:
    """Yield warnings about uplinks without source NAT for a zone that is translated elsewhere."""
    policy = site.policy
    if not policy.uplinks or policy.nft_text.says("snat|masquerade"):
        return
    parts = [p for _, rule in policy.nat.sources for p in source_parts(site, rule)]
    translated = {part.segment for part in parts}.union(*(r.on for _, r in policy.nat.maps))
    zones = {part.zone for part in parts}
    for number, item in enabled(policy.marks):
        if zones and ("any" in (*zones, *item.from_) or zones.intersection(item.from_)):
            for name in item.uplink or ():
                place = policy.uplinks[name].segment
                if place in site.segments and place not in translated:
                    yield (
                        f"marks.{number}: traffic through uplink {name} is not translated: name "
                        f"the zone of {place} in a masquerade"
                    )


def _unserved_zones(policy: Policy, sites: list[GatewayView]) -> Iterator[str]:
    """Yield notes about rules that forward from a zone of segments on which no group has a VIP.

    An entry of `devices` forwards even without a group.
    """
    unmatched = set(policy.zones)
    for site in sites:
        for zone in policy.zones:
            places = site.zone_places(zone)
            if site.ingress_devices(places) or site.cluster.devices.keys() & places:
                unmatched.discard(zone)
    for number, rule in enabled(policy.rules if unmatched else []):
        for zone in unmatched.intersection(rule.from_ if set(rule.to) != {"self"} else ()):
            why = "no group has a VIP or a device there"
            yield f"rules.{number}.from: nothing is forwarded from {zone}: {why}"


def _unmatched_families(policy: Policy, site: GatewayView) -> Iterator[str]:
    """Yield notes about empty lists, and addresses whose IP version the rest of a rule
    excludes.
    """
    items: list[tuple[str, Conditions | Dnat | Redirect, set[int]]] = [
        *((f"rules.{n}", r, service_families(policy, r)) for n, r in enabled(policy.rules)),
        *((f"marks.{n}", r, service_families(policy, r)) for n, r in enabled(policy.marks)),
        *((p, r, service_families(policy, r)) for p, r in policy.nat.sources),
        *((p, r, families_of([t.address for t in r.to])) for p, r in policy.nat.destinations),
    ]
    for path, rule, own in items:
        given = {key: getattr(rule, key, None) for key in ("source", "destination")}
        conditions = {key: entries for key, entries in given.items() if entries is not None}
        families = {key: site.lists.families(entries) for key, entries in conditions.items()}
        possible = own.intersection(*families.values())
        if not possible and all(families.values()):
            yield f"{path}: nothing matches: its conditions have no address family in common"
            continue
        for key, entries in conditions.items():
            if not families[key]:
                yield (f"{path}.{key}: the list is empty, so it matches nothing")
                continue
            written = {e.version for e in entries if not isinstance(e, str) and e.prefixlen}
            for family in sorted(written - possible):
                yield (
                    f"{path}.{key}: nothing else in this rule is IPv{family}: its addresses are "
                    "unused"
                )


def _sites(policy: Policy, cluster: ClusterConfig) -> list[GatewayView]:
    """Return the compiler's view of each gateway of the cluster."""
    gateways = [name for name, node in cluster.nodes.items() if node.role == "gateway"]
    return [GatewayView(policy, cluster, name) for name in gateways]


def _unserved_segments(
    path: str, places: list[str], sites: list[GatewayView]
) -> Iterator[Violation]:
    """Yield an error for each segment in a NAT rule's `on` where no group receives traffic."""
    for number, place in enumerate(places):
        if not any(site.ingress_devices([place]) for site in sites):
            yield (
                Violation(
                    f"{path}.on.{number}",
                    f"no group has a VIP on segment {place}, so no traffic arrives there",
                )
            )


def _dnat_errors(
    path: str, rule: Dnat | Redirect, sites: list[GatewayView]
) -> Iterator[Violation]:
    """Yield errors for the segments and VIPs of a DNAT or redirect rule that have no effect."""
    parts = [part for site in sites for part in destination_parts(site, rule)]
    if not rule.from_:
        yield from _unserved_segments(path, rule.on, sites)
    elif not any(site.ingress_devices([place]) for site in sites for place in rule.on):
        yield Violation(f"{path}.from", _UNSERVED_ZONE.format(rule.from_[0]))
    for place, vip in enumerate((rule.vip or []) if isinstance(rule, Dnat) else []):
        if not any(vip in part.vips for part in parts):
            yield Violation(
                f"{path}.vip.{place}", f"it leads nowhere: `to` has no IPv{vip.version} address"
            )


def _one_family(policy: Policy) -> Iterator[str]:
    """Yield notes about redirects that cover only one IP version, which is usually an
    oversight.
    """
    for path, rule in policy.nat.destinations:
        families = {target.address.version for target in rule.to}
        if isinstance(rule, Redirect) and len(families) == 1:
            yield (
                f"{path}: only IPv{min(families)} is redirected; `to` may have one target per "
                "address family"
            )


def _snat_errors(path: str, rule: Masquerade, sites: list[GatewayView]) -> Iterator[Violation]:
    """Yield errors for the addresses and zones of a source NAT rule that have no effect."""
    parts = [part for site in sites for part in source_parts(site, rule)]
    if isinstance(rule, Snat):
        for place, address in enumerate(rule.address):
            if not any(part.address == address for part in parts):
                yield Violation(f"{path}.address.{place}", _why_unused(rule, place, sites))
    for place, zone in enumerate(rule.from_):
        if not any(site.ingress_devices(site.zone_places(zone)) for site in sites):
            yield Violation(f"{path}.from.{place}", _UNSERVED_ZONE.format(zone))
        elif parts and not any(part.zone == zone for part in parts):
            yield Violation(
                f"{path}.from.{place}", f"traffic from {zone} is not translated: the VIPs differ"
            )
    for place, zone in enumerate(rule.to if parts else []):
        ways = {segment for site in sites for segment in site.zone_places(zone)}
        if not any(part.segment in ways for part in parts):
            yield Violation(
                f"{path}.to.{place}", f"traffic to {zone} is not translated: the VIPs differ"
            )


def _why_unused(rule: Snat, place: int, sites: list[GatewayView]) -> str:
    """Return the error text that explains why an SNAT rule never uses one of its addresses."""
    address = rule.address[place]
    group = sites[0].group_of_vip.get(address.first)
    zones = " and ".join(rule.from_)
    if group is None and (owner := sites[0].group_of_pool(address)):
        return f"{address} is in the networks of group {owner}, which gets nothing from {zones}"
    if group is None:
        return _UNSERVED_ZONE.format(zones)
    return (
        f"{address} is a VIP of group {group}, and nothing comes from {zones} by that group: the "
        "answers would reach another node; use a VIP of the group that does, or an address that "
        "is routed to one"
    )


@dataclass(frozen=True, slots=True)
class _Gap:
    """A finding about flows that a source NAT rule names but does not translate; an error if
    `refused`.
    """

    path: str
    message: str
    refused: bool


def _untranslated(policy: Policy, sites: list[GatewayView]) -> Iterator[_Gap]:
    """Yield a finding for the flows that each source NAT rule names but does not translate."""
    rules = policy.nat.sources
    for site in sites:
        parts = {path: set(source_parts(site, rule)) for path, rule in rules}
        every = {(p.group, p.segment, p.family) for found in parts.values() for p in found}
        for path, rule in rules:
            for missing, named in _missing_cases(site, rule, parts[path]):
                group, segment, family = missing
                flows = f"IPv{family} flows by group {group}"
                if missing not in every:
                    why = "this address is" if isinstance(rule, Snat) else "the VIPs there are"
                    message = f"{flows} leave {segment} untranslated: {why} another group's"
                    has_vip = any(vip.version == family for vip in site.vips_on([segment]))
                    if not (has_vip or isinstance(rule, Snat)):
                        message = (
                            f"{flows} leave {segment} untranslated: no IPv{family} VIP is there"
                        )
                    yield _Gap(path, message, refused=named and family == 4)
                elif isinstance(rule, Snat):
                    yield _Gap(
                        path, f"{flows} leave {segment} with another address", refused=False
                    )


def _translatable_places(site: GatewayView, rule: Masquerade, zone: str) -> list[str]:
    """Return the places of an outgoing zone where a rule can translate. Masquerade needs a
    segment's VIP.
    """
    return site.zone_places(zone) if isinstance(rule, Snat) else site.zone_segments(zone)


def _missing_cases(
    site: GatewayView, rule: Masquerade, parts: set[SourcePart]
) -> Iterator[tuple[tuple[str, str, int], bool]]:
    """Yield each (group, segment, family) that a source NAT rule names but has no case for.

    The accompanying flag is True if the segment's zone is named explicitly rather than by `any`.
    """
    cases = {(part.zone, part.group, part.segment, part.family) for part in parts}
    families = {a.version for a in rule.address} if isinstance(rule, Snat) else {4, 6}
    for entries in filter(None, (rule.source, rule.destination)):
        families &= site.lists.families(entries)
    for zone in rule.from_:
        for name in site.groups:
            arriving = {
                f for place in site.zone_places(zone) for f in site.forwarded_families(place, name)
            }
            for way in rule.to:
                for segment in _translatable_places(site, rule, way):
                    for family in sorted(families & arriving):
                        if (zone, name, segment, family) not in cases:
                            yield (name, segment, family), way != "any"
