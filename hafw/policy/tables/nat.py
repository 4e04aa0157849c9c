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

Targets are drawn by a hash with a fixed seed, and the kernel's for `persistent` has none: so all
gateways choose alike, also for a flow whose replica came too late.

What each rule becomes is told first as `SourcePart` and `DestinationPart`, which
`hafw.policy.checks.coverage` compares with what the rule says.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any, TypeVar

from hafw.flow import GROUP_MASK, GROUP_SHIFT
from hafw.policy.file.addresses import list_of, set_elements
from hafw.policy.file.fields import TargetAddress
from hafw.policy.file.nat import Dnat, Masquerade, Netmap, Pool, Redirect, Snat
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
    in_set,
    is_for_others,
    meta,
    negated,
    oifname,
    one_of,
    payload,
    ports_in,
)
from hafw.policy.tables.matches import rule_matches
from hafw.policy.tables.site import Ip, Net, Site
from hafw.policy.tables.sync_classes import accept_as
from hafw.policy.tables.ways import zone_set
from hafw.policy.tables.wishes import write_wish

_SEED = 0x68616677
"""Without one each kernel draws its own. Another would move every sticky source."""
_ICMP = {4: 1, 6: 58}
_Chosen = TypeVar("_Chosen")


@dataclass(frozen=True, slots=True)
class SourcePart:
    """Flows of one family that come from a zone by a group and leave by a segment (or one of
    `devices`), and their new source."""

    zone: str
    group: str
    segment: str
    family: int
    address: Pool


@dataclass(frozen=True, slots=True)
class DestinationPart:
    """Packets from some segments to some VIPs of one family (none: to other addresses), and where
    they lead."""

    segments: tuple[str, ...]
    vips: tuple[Ip, ...]
    target: TargetAddress
    drawn: list[Expression]
    """Which of them, if there are several targets."""


def nat_part(table: TableWriter, site: Site) -> None:
    """The chains and their rules."""
    table.base_chain("nat_prerouting", "prerouting", -100, of="nat")
    table.base_chain("nat_postrouting", "postrouting", 100, of="nat")
    # Every gateway has the VIPs: none takes packets that come from one.
    for protocol, gateways in (("ip", "@gateways4"), ("ip6", "@gateways6")):
        to_gateway = payload(protocol, "daddr", gateways)
        table.rule("nat_postrouting", to_gateway, ACCEPT, comment="to a gateway as it is")
    for path, rule in site.policy.nat.destinations:
        _destination(table, site, rule, titled(path, rule.comment))
    for family in (4, 6):
        _netmaps(table, site, family)
    for path, snat in site.policy.nat.sources:
        _source(table, site, snat, titled(path, snat.comment))
    _hairpin(table, site)


def titled(path: str, comment: str | None) -> str:
    return f"{path}: {comment}" if comment else path


def _protocol(family: int) -> str:
    return "ip" if family == 4 else "ip6"


def by_weight(
    shares: Sequence[tuple[_Chosen, int]], family: int, *, sticky: bool
) -> Iterator[tuple[list[Expression], _Chosen]]:
    """Conditions that give each its share of flows if they are tried in this order."""
    fields = ((_protocol(family), "saddr"), (_protocol(family), "daddr"), ("th", "sport"))
    keys = [{"payload": {"protocol": header, "field": field}} for header, field in fields]
    total, below = sum(weight for _, weight in shares), 0
    lot = {"jhash": {"mod": total, "seed": _SEED, "expr": keys[0] if sticky else {"concat": keys}}}
    for chosen, weight in shares:
        below += weight
        drawn = {"match": {"op": "<", "left": lot, "right": below}}
        yield [drawn] if below < total else [], chosen


def destination_parts(site: Site, rule: Dnat | Redirect) -> Iterator[DestinationPart]:
    """One for each target. A VIP of one segment is reached from the others, too."""
    segments = tuple(place for place in rule.on if site.has(place) and site.ways_in([place]))
    for family in dict.fromkeys(target.address.version for target in rule.to if segments):
        vips: list[Ip] = []
        if isinstance(rule, Dnat) and rule.destination:
            if family not in site.lists.families(rule.destination):
                continue
            vips = [v for v in site.all_vips(family) if v in site.lists.resolved(rule.destination)]
        elif isinstance(rule, Dnat):
            vips = [vip for vip in rule.vip or site.vips_on(rule.on) if vip.version == family]
            if not vips:
                continue
        for drawn, target in by_weight(rule.shares(family), family, sticky=rule.sticky):
            yield DestinationPart(segments, tuple(vips), target, drawn)


def _destination(table: TableWriter, site: Site, rule: Dnat | Redirect, comment: str) -> None:
    for part in destination_parts(site, rule):
        family = part.target.address.version
        sources = _askers(site, rule, family)
        if sources is None:
            continue
        made: dict[str, object] = {"family": _protocol(family), "addr": str(part.target.address)}
        if part.target.port is not None:
            made["port"] = part.target.port
        for protocol in rule.protocol:
            matches = [
                iifname(one_of(site.ways_in(part.segments))),
                *sources,
                *_asked(site, rule, part),
                _service(protocol, rule.ports, family),
                *part.drawn,
            ]
            # Here, for in chain forward a rule or another dnat may be the one that accepts it.
            if isinstance(rule, Dnat) and (wished := write_wish(site, rule)):
                table.rule("nat_prerouting", *matches, wished, comment=comment)
            table.rule("nat_prerouting", *matches, count(), {"dnat": made}, comment=comment)


def _askers(site: Site, rule: Dnat | Redirect, family: int) -> list[Expression] | None:
    only = site.lists.only("saddr", rule.source, family)
    return None if only is None else only + site.lists.none_of("saddr", rule.except_source, family)


def _service(protocol: str, ports: list[tuple[int, int]] | None, family: int) -> Expression | None:
    if ports:
        return ports_in(protocol, "dport", ports)
    if protocol == "any":
        return None
    return meta("l4proto", _ICMP[family] if protocol == "icmp" else protocol)


def _asked(site: Site, rule: Dnat | Redirect, part: DestinationPart) -> list[Expression | None]:
    """Whom a packet is for: never a gateway's own address."""
    family = part.target.address.version
    no_gateway = payload(_protocol(family), "daddr", f"@gateways{family}", "!=")
    if isinstance(rule, Redirect):
        servers = address_in("saddr", [target.address for target in rule.to], family)
        excepted = site.lists.none_of("daddr", rule.except_destination, family)
        return [is_for_others(), no_gateway, servers and negated(servers), *excepted]
    if rule.destination:
        ports = site.node.segments.values()
        own = address_in("daddr", [a.ip for port in ports for a in port.addresses], family)
        asked = site.lists.match("daddr", rule.destination, family)
        return [asked, no_gateway, own and negated(own)]
    return [address_in("daddr", part.vips, family)]


def _netmaps(table: TableWriter, site: Site, family: int) -> None:
    """Mapped hosts reach each other by their outside addresses, and see each other so (RFC 6296
    calls it hairpinning); but not by those that only some far ends know."""
    maps = [(path, rule) for path, rule in site.policy.nat.maps if rule.inside.version == family]
    public = [rule for _, rule in maps if rule.destination is None]
    for side in ("inside", "outside") if public else ():
        ranges = list_of(getattr(rule, side) for rule in public).of(family)
        elements = set_elements(ranges, family)
        table.set(f"mapped_{side}{family}", f"ipv{family}_addr", elements, flags=["interval"])
    mapped = payload(_protocol(family), "saddr", f"@mapped_inside{family}")
    first = {"ct": {"key": f"{_protocol(family)} daddr", "dir": "original"}}
    turned = in_set(first, f"mapped_outside{family}")
    for path, rule in maps:
        ways: list[tuple[str, list[Expression]]] = []
        for place in filter(site.has, rule.on):
            came, goes = _far_end(site, rule, "saddr"), _far_end(site, rule, "daddr")
            if came is not None and goes is not None and (devices := site.ways_in([place])):
                ways.append(("dnat", [iifname(one_of(devices)), *came]))
                ways.append(("snat", [oifname(site.way_out(place)), *goes]))
        if rule.destination is None:
            ways += [("dnat", [mapped]), ("snat", [turned])]
        group = site.group_of_vip.get(rule.outside[0])
        index = site.cluster.groups[group].index if group else 0
        whose = ct_mark_is(GROUP_MASK, index << GROUP_SHIFT, "==" if group else "!=")
        inward = [address_in("daddr", [rule.outside], family)]
        outward = [address_in("saddr", [rule.inside], family), whose]
        for kind, way in ways:
            chain, hosts, new = (
                ("nat_prerouting", inward, rule.inside)
                if kind == "dnat"
                else ("nat_postrouting", outward, rule.outside)
            )
            comment = titled(path, rule.comment)
            table.rule(chain, *hosts, *way, count(), {kind: _prefix(new)}, comment=comment)


def _far_end(site: Site, rule: Netmap, field: str) -> list[Expression] | None:
    family = rule.inside.version
    only = site.lists.only(field, rule.destination, family)
    excepted = site.lists.none_of(field, rule.except_destination, family)
    return None if only is None else only + excepted


def _prefix(network: Net) -> dict[str, Any]:
    """``ip prefix to NETWORK``: the host's bits stay."""
    made: dict[str, Any] = {"family": _protocol(network.version), "addr": str(network[0])}
    if network.num_addresses > 1:
        prefix = {"prefix": {"addr": made["addr"], "len": network.prefixlen}}
        made |= {"addr": prefix, "flags": "netmap", "type_flags": "prefix"}
    return made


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


def _new_sources(site: Site, rule: Masquerade, group: str, segment: str) -> Iterator[Pool]:
    for family in (4, 6):
        of = site.groups[group]
        # A device on no segment has no VIP, and every one of its group may be routed there.
        segments = of.vips if segment in site.cluster.devices else [segment]
        vips = [vip for at in segments for vip in site.vips(of, at, family)]
        if isinstance(rule, Snat):
            for pool in rule.address:
                routed = pool.first not in site.group_of_vip
                if pool.version == family and (routed or pool.first in vips):
                    yield pool
        elif segment not in site.cluster.devices and vips:
            yield Pool(vips[0], vips[0])


def _source(table: TableWriter, site: Site, rule: Masquerade, comment: str) -> None:
    conditions = list(rule_matches(site, rule))
    for part in source_parts(site, rule):
        of_family = family_is(part.family)
        index = site.groups[part.group].index
        for came, (family, matches), (protocols, made) in product(
            _ways_in(site, part.zone, part.family), conditions, _snats(part.address, rule.ports)
        ):
            if family in (None, part.family):
                table.rule(
                    "nat_postrouting",
                    *came,
                    oifname(site.way_out(part.segment)),
                    of_family,
                    ct_mark_is(GROUP_MASK, index << GROUP_SHIFT),
                    *(match for match in matches if match != of_family),
                    protocols,
                    count(),
                    {"snat": made},
                    comment=comment,
                )


def _snats(
    pool: Pool, ports: tuple[int, int] | None
) -> Iterator[tuple[Expression | None, dict[str, Any]]]:
    """Statements, each after its condition: what has no ports gets the address alone."""
    made: dict[str, Any] = {"family": _protocol(pool.version), "addr": str(pool.first)}
    if pool.size > 1:
        made |= {"addr": {"range": [str(pool.first), str(pool.last)]}, "flags": "persistent"}
    if ports:
        numbered = meta("l4proto", one_of(["tcp", "udp", "sctp", _ICMP[pool.version]]))
        yield numbered, made | {"port": {"range": [*ports]} if ports[0] < ports[1] else ports[0]}
    yield None, made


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
    name = dnat.comment or path
    for part in destination_parts(site, dnat):
        target = part.target
        family = target.address.version
        to_self = target.address in site.all_vips(family)
        sources = _askers(site, dnat, family)
        if sources is None:
            continue
        ports = dnat.ports if target.port is None else [(target.port, target.port)]
        # nf_nat_core.c, nf_nat_setup_info: what keeps its address and port has no such status.
        as_it_is = target.address in part.vips and ports == dnat.ports
        for protocol in dnat.protocol:
            table.rule(
                "input" if to_self else "forward",
                iifname(one_of(site.ways_in(part.segments))),
                None if as_it_is else ct("status", "dnat", "in"),
                *sources,
                address_in("daddr", [target.address], family),
                _service(protocol, ports, family),
                count(),
                ACCEPT if to_self else site.names.accepting(table, name, accept_as(dnat.sync)),
                comment=titled(path, dnat.comment),
            )
