"""Table hafw_policy, NAT part. Pure.

Both nat chains are always there, even if empty: without one the kernel would not translate the
packets of replicas (the NAT hooks come with the first nat chain of the namespace).

A source is translated to the VIP of the *group that the flow came by*, told by the ct mark that
chain first_packets has set: the answer must come back to the same virtual MAC. A flow without a
group's mark is the node's own and is not translated.

A flow that SYNPROXY has begun for a client (`hafw.policy.tables.cluster_part`, output) came in by
no device: its zone is told by its source, so for hosts of the zone's own networks alone.

A host that reaches a server of its own segment by a VIP (hairpin) is seen there as that segment's
VIP: the server would answer the host itself, which waits for an answer of the VIP.

What each rule becomes is told first as `SourcePart` and `DestinationPart`, which
`hafw.policy.checks.coverage` compares with what the rule says.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from hafw.flow import GROUP_MASK, GROUP_SHIFT
from hafw.policy.file.fields import TargetAddress
from hafw.policy.file.model import Dnat, Masquerade, Redirect, Snat
from hafw.policy.tables.expressions import (
    ACCEPT,
    Expression,
    TableWriter,
    address_in,
    count,
    ct,
    ct_mark_is,
    ct_status_has,
    family_is,
    iifname,
    is_for_others,
    meta,
    oifname,
    one_of,
    payload,
    ports_in,
)
from hafw.policy.tables.site import Ip, Site
from hafw.policy.tables.sync_classes import accept_as
from hafw.policy.tables.ways import zone_set
from hafw.policy.tables.wishes import write_wish


@dataclass(frozen=True, slots=True)
class SourcePart:
    """Flows of one family that come from a zone by a group and leave by a segment (or one of
    `devices`), and their new source."""

    zone: str
    group: str
    segment: str
    family: int
    address: Ip


@dataclass(frozen=True, slots=True)
class DestinationPart:
    """Packets from some segments to some VIPs of one family (none: to anybody), and where they
    lead."""

    segments: tuple[str, ...]
    vips: tuple[Ip, ...]
    target: TargetAddress


def nat_part(table: TableWriter, site: Site) -> None:
    """The chains and their rules."""
    table.base_chain("nat_prerouting", "prerouting", -100, of="nat")
    table.base_chain("nat_postrouting", "postrouting", 100, of="nat")
    # Every gateway has the VIPs: none takes packets that come from one.
    for protocol, gateways in (("ip", "@gateways4"), ("ip6", "@gateways6")):
        to_gateway = payload(protocol, "daddr", gateways)
        table.rule("nat_postrouting", to_gateway, ACCEPT, comment="to a gateway as it is")
    for path, rule in site.policy.nat.destinations:
        _destination(table, site, rule, _comment(path, rule.comment))
    for number, snat in enumerate(site.policy.nat.snat):
        _source(table, site, snat, _comment(f"nat.snat.{number}", snat.comment))
    for number, masquerade in enumerate(site.policy.nat.masquerade):
        comment = _comment(f"nat.masquerade.{number}", masquerade.comment)
        _source(table, site, masquerade, comment)
    _hairpin(table, site)


def _comment(path: str, comment: str | None) -> str:
    return f"{path}: {comment}" if comment else path


def _protocol(family: int) -> str:
    return "ip" if family == 4 else "ip6"


def destination_parts(site: Site, rule: Dnat | Redirect) -> Iterator[DestinationPart]:
    """One for each target. A VIP of one segment is reached from the others, too."""
    segments = tuple(place for place in rule.on if site.has(place) and site.ways_in([place]))
    vips: list[Ip] = []
    if isinstance(rule, Dnat):
        vips = site.vips_on(rule.on) if rule.vip is None else rule.vip
    for target in rule.to:
        found = tuple(vip for vip in vips if vip.version == target.address.version)
        if segments and (found or isinstance(rule, Redirect)):
            yield DestinationPart(segments, found, target)


def _destination(table: TableWriter, site: Site, rule: Dnat | Redirect, comment: str) -> None:
    for part in destination_parts(site, rule):
        family = part.target.address.version
        sources = site.lists.only("saddr", rule.source, family)
        if sources is None:
            continue
        made: dict[str, object] = {
            "family": _protocol(family),
            "addr": str(part.target.address),
        }
        if part.target.port is not None:
            made["port"] = part.target.port
        for protocol in rule.protocol:
            matches = [
                iifname(one_of(site.ways_in(part.segments))),
                *sources,
                *_asked(site, rule, part),
                ports_in(protocol, "dport", rule.ports),
            ]
            # Here, for in chain forward a rule or another dnat may be the one that accepts it.
            if isinstance(rule, Dnat) and (wished := write_wish(site, rule)):
                table.rule("nat_prerouting", *matches, wished, comment=comment)
            table.rule("nat_prerouting", *matches, count(), {"dnat": made}, comment=comment)


def _asked(site: Site, rule: Dnat | Redirect, part: DestinationPart) -> list[Expression | None]:
    """Whom a packet is for."""
    address = part.target.address
    family = address.version
    if isinstance(rule, Dnat):
        return [address_in("daddr", part.vips, family)]
    protocol = _protocol(family)
    return [
        is_for_others(),
        payload(protocol, "daddr", f"@gateways{family}", "!="),
        payload(protocol, "saddr", str(address), "!="),
        *site.lists.none_of("daddr", rule.except_destination, family),
    ]


def _hairpin(table: TableWriter, site: Site) -> None:
    """After what the policy says of such flows itself. Only for neighbours of the server: others
    get their answers through the gateway as it is, and the server sees who they are."""
    wanted = {
        (segment, part.target.address.version)
        for _, rule in site.policy.nat.destinations
        for part in destination_parts(site, rule)
        for segment in part.segments
        if segment in site.node.segments
        and site.segment_of(part.target.address) in (segment, None)
    }
    for name, group in site.groups.items():
        for segment, family in sorted(wanted):
            vips = site.vips(group, segment, family)
            neighbours = address_in("saddr", site.networks(segment), family)
            if vips and neighbours:
                table.rule(
                    "nat_postrouting",
                    iifname(group.device(segment)),
                    oifname(site.device(segment)),
                    ct_status_has("dnat"),
                    neighbours,
                    count(),
                    {"snat": {"family": _protocol(family), "addr": str(vips[0])}},
                    comment=f"hairpin: {segment}, {name}",
                )


def source_parts(site: Site, rule: Masquerade) -> Iterator[SourcePart]:
    """A VIP only for flows of its own group, and only where flows come by that group."""
    for zone in rule.from_:
        for name in site.groups:
            if not any(site.families_by(place, name) for place in site.zone_places(zone)):
                continue
            for way in rule.to:
                for segment in site.zone_places(way):
                    for address in _new_sources(site, rule, name, segment):
                        yield SourcePart(zone, name, segment, address.version, address)


def _new_sources(site: Site, rule: Masquerade, group: str, segment: str) -> Iterator[Ip]:
    for family in (4, 6):
        of = site.groups[group]
        # A device on no segment has no VIP, and every one of its group may be routed there.
        segments = of.vips if segment in site.cluster.devices else [segment]
        vips = [vip for at in segments for vip in site.vips(of, at, family)]
        if isinstance(rule, Snat):
            others = site.group_of_vip
            yield from (
                a for a in rule.address if a.version == family and (a in vips or a not in others)
            )
        elif segment not in site.cluster.devices:
            yield from vips[:1]


def _source(table: TableWriter, site: Site, rule: Masquerade, comment: str) -> None:
    for part in source_parts(site, rule):
        sources = site.lists.only("saddr", rule.source, part.family)
        destinations = site.lists.only("daddr", rule.destination, part.family)
        if sources is None or destinations is None:
            continue
        index = site.groups[part.group].index
        for came in _ways_in(site, part.zone, part.family):
            table.rule(
                "nat_postrouting",
                *came,
                oifname(site.way_out(part.segment)),
                family_is(part.family),
                ct_mark_is(GROUP_MASK, index << GROUP_SHIFT),
                *sources,
                *destinations,
                *site.lists.none_of("daddr", rule.except_destination, part.family),
                count(),
                {"snat": {"family": _protocol(part.family), "addr": str(part.address)}},
                comment=comment,
            )


def _ways_in(site: Site, zone: str, family: int) -> Iterator[list[Expression]]:
    """Conditions of what comes from a zone."""
    yield [iifname(f"@{zone_set(zone, 'in')}")]
    networks = [n for segment in site.zone_segments(zone) for n in site.networks(segment)]
    if hosts := address_in("saddr", networks, family):
        yield [meta("iif", 0), hosts]


def accept_translated(table: TableWriter, site: Site) -> None:
    for path, dnat in site.policy.nat.destinations:
        _accept_translated(table, site, path, dnat)


def _accept_translated(table: TableWriter, site: Site, path: str, dnat: Dnat | Redirect) -> None:
    """After the rules: a rule may drop some sources of a translated service first. A target that
    is a VIP is a service of the node itself."""
    comment = path + (f": {dnat.comment}" if dnat.comment else "")
    ways = site.ways_in(dnat.on)
    if not ways:
        return
    asked = {vip for part in destination_parts(site, dnat) for vip in part.vips}
    for target in dnat.to:
        family = target.address.version
        to_self = target.address in site.all_vips(family)
        sources = site.lists.only("saddr", dnat.source, family)
        if sources is None:
            continue
        ports = dnat.ports if target.port is None else [(target.port, target.port)]
        # nf_nat_core.c, nf_nat_setup_info: what keeps its address and port has no such status.
        as_it_is = target.address in asked and ports == dnat.ports
        for protocol in dnat.protocol:
            table.rule(
                "input" if to_self else "forward",
                iifname(one_of(ways)),
                None if as_it_is else ct("status", "dnat", "in"),
                *sources,
                address_in("daddr", [target.address], family),
                ports_in(protocol, "dport", ports),
                count(),
                ACCEPT if to_self else accept_as(dnat.sync),
                comment=comment,
            )
