"""The NAT rules of table hafw_policy. Pure.

Both nat chains always exist, even if empty. The kernel registers the NAT hooks with the first nat
chain of a namespace, and without them it would not translate replicated flows.

A source is translated to the VIP of the group through which the flow arrived, so that the reply
returns to the same virtual MAC. The group is read from the ct mark. A flow without a group is
local and is not translated.

A flow that SYNPROXY opens for a client has no incoming interface. Its zone is derived from its
source address, which works only for the zone's known networks.

A host that reaches a server on its own segment through a VIP (hairpin NAT) appears there as that
segment's VIP. Otherwise the server would reply directly, from the wrong address. On a routed
segment without VIPs it appears as another VIP of the group.

Targets are chosen by a hash with a fixed seed, and the kernel's hash for `persistent` has no seed.
All gateways therefore choose alike, even for a flow that was not replicated in time.

Each rule is first expanded to `SourcePart` and `DestinationPart` values, which
`hafw.policy.compiler.nat_coverage` compares with what the rule asks for.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from itertools import product
from typing import Any, TypeVar

from hafw.base.flow import GROUP_MASK, GROUP_SHIFT
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    RETURN,
    Expression,
    TableWriter,
    address_in,
    before_dnat,
    count,
    ct,
    ct_mark_is,
    ct_status_has,
    destination_not_local,
    either,
    family_is,
    goto,
    iifname,
    in_network,
    in_set,
    jump,
    meta,
    negated,
    one_of,
    payload,
    ports_in,
)
from hafw.policy.compiler.gateway_view import GatewayView, Ip, Net
from hafw.policy.compiler.handoff_hints import hint_jump
from hafw.policy.compiler.line_sets import delegated_matches
from hafw.policy.compiler.matches import rule_matches
from hafw.policy.compiler.names import FIXED_SOURCES_SET
from hafw.policy.compiler.providers import exempt_dhcp_from_nat
from hafw.policy.compiler.sync_classes import accept_as
from hafw.policy.compiler.zones import leaves_by, to_gateway, zone_set
from hafw.policy.schema.addresses import list_of, set_elements
from hafw.policy.schema.fields import TargetAddress
from hafw.policy.schema.nat import (
    Dnat,
    Masquerade,
    Netmap,
    Pool,
    Redirect,
    Snat,
    parse_pool,
    public_places,
)
from hafw.policy.schema.nptv6 import WORD_BITS, NeutralMapping, TailRange
from hafw.policy.schema.places import lines_with
from hafw.policy.sets.line_addresses import address_set, source_map

_SEED = 0x68616677
"""Without a seed each kernel picks a random one. Changing it would move every sticky source."""
_ICMP = {4: 1, 6: 58}
LEASED_ADDRESS = Pool(IPv4Address(0), IPv4Address(0))
"""The placeholder for the IPv4 address that an `active_only` device has at the moment."""
_NFT_SNAT = re.compile(r"\bsnat\b[^\n;]*?\bto\s+([\d./-]+)")
_Chosen = TypeVar("_Chosen")
UNTRANSLATABLE = "untranslatable"
"""The counter of first packets with an address that has no mapping."""
_FIELDS = {"snat": "saddr", "dnat": "daddr"}


@dataclass(frozen=True, slots=True)
class SourcePart:
    """One case of a source NAT rule: the new source address for flows of one zone, group, outgoing
    segment (or device) and IP version.
    """

    zone: str
    group: str
    segment: str
    family: int
    address: Pool


@dataclass(frozen=True, slots=True)
class DestinationPart:
    """One case of a destination NAT rule: the target for packets from some segments to some VIPs.

    `vips` is empty if the rule matches other destinations.
    """

    segments: tuple[str, ...]
    vips: tuple[Ip, ...]
    target: TargetAddress
    drawn: list[Expression]
    """The hash conditions that select this target, if the rule has several."""
    lines: tuple[str, ...] = ()
    """The providers whose current addresses are translated, besides `vips`."""


def add_nat_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the NAT chains with all DNAT, netmap, SNAT and hairpin rules of the policy."""
    table.base_chain("nat_prerouting", "prerouting", -100, of="nat")
    table.base_chain("nat_postrouting", "postrouting", 100, of="nat")
    # Every gateway has the VIPs configured, so it would reject a packet with a VIP as source.
    for protocol, gateways in (("ip", "@gateways4"), ("ip6", "@gateways6")):
        to_gateway = payload(protocol, "daddr", gateways)
        table.rule("nat_postrouting", to_gateway, ACCEPT, comment="to a gateway as it is")
    exempt_dhcp_from_nat(table, site)
    for path, rule in site.policy.nat.destinations:
        _add_dnat_rules(table, site, rule, rule_comment(path, rule.comment))
    for family in (4, 6):
        _add_netmap_rules(table, site, family)
    for path, snat in site.policy.nat.sources:
        _add_snat_rules(table, site, snat, rule_comment(path, snat.comment))
    _add_hairpin_rules(table, site)
    if any(device.active_only for device in site.cluster.devices.values()):
        _add_fixed_sources(table, site)


def _add_fixed_sources(table: TableWriter, site: GatewayView) -> None:
    """Add the set by which hafwd tells the policy's NAT addresses from expired dynamic ones."""
    nat = site.policy.nat
    pools = [pool for _, rule in nat.sources if isinstance(rule, Snat) for pool in rule.address]
    pools += [Pool.of(rule.outside) for _, rule in nat.maps]
    for written in _NFT_SNAT.findall(site.policy.nft_text.code):
        with suppress(ValueError):
            pools.append(parse_pool(written))
    ranges = sorted({(str(pool.first), str(pool.last)) for pool in pools if pool.version == 4})
    elements = [{"concat": list(ends)} for ends in ranges]
    table.set(FIXED_SOURCES_SET, ["ipv4_addr", "ipv4_addr"], elements)


def rule_comment(path: str, comment: str | None) -> str:
    """Return an nft rule comment: the policy path, followed by the user's comment if any."""
    return f"{path}: {comment}" if comment else path


def _protocol(family: int) -> str:
    """Return nft's header name for an IP version: ip or ip6."""
    return "ip" if family == 4 else "ip6"


def by_weight(
    shares: Sequence[tuple[_Chosen, int]], family: int, *, sticky: bool
) -> Iterator[tuple[list[Expression], _Chosen]]:
    """Yield each choice with hash conditions that give it its weighted share of flows.

    The conditions must be tried in order. With `sticky`, only the source address is hashed.
    """
    fields = ((_protocol(family), "saddr"), (_protocol(family), "daddr"), ("th", "sport"))
    keys = [{"payload": {"protocol": header, "field": field}} for header, field in fields]
    total = sum(weight for _, weight in shares)
    below = 0
    bucket = {
        "jhash": {"mod": total, "seed": _SEED, "expr": keys[0] if sticky else {"concat": keys}}
    }
    for chosen, weight in shares:
        below += weight
        drawn = {"match": {"op": "<", "left": bucket, "right": below}}
        yield [drawn] if below < total else [], chosen


def destination_parts(site: GatewayView, rule: Dnat | Redirect) -> Iterator[DestinationPart]:
    """Yield the cases of a DNAT or redirect rule on this gateway, one per target.

    A VIP on one segment can be reached from the other segments too.
    """
    segments = tuple(
        place for place in rule.on if site.has(place) and site.ingress_devices([place])
    )
    for family in dict.fromkeys(target.address.version for target in rule.to if segments):
        vips: list[Ip] = []
        lines: list[str] = []
        if isinstance(rule, Dnat) and rule.destination:
            if family not in site.lists.families(rule.destination):
                continue
            vips = [v for v in site.all_vips(family) if v in site.lists.resolved(rule.destination)]
        elif isinstance(rule, Dnat):
            public = public_places(site.policy, site.cluster, rule)
            vips = [vip for vip in rule.vip or site.vips_on(public) if vip.version == family]
            if not rule.vip:
                lines = lines_with(site.cluster, rule.on, family)
            if not vips and not lines:
                continue
        for drawn, target in by_weight(rule.shares(family), family, sticky=rule.sticky):
            yield DestinationPart(segments, tuple(vips), target, drawn, tuple(lines))


def _add_dnat_rules(
    table: TableWriter, site: GatewayView, rule: Dnat | Redirect, comment: str
) -> None:
    """Add the nat_prerouting rules for one DNAT or redirect rule."""
    for part in destination_parts(site, rule):
        family = part.target.address.version
        senders = site.lists.sources(rule.source, rule.except_source, family)
        arguments: dict[str, object] = {
            "family": _protocol(family),
            "addr": str(part.target.address),
        }
        if part.target.port is not None:
            arguments["port"] = part.target.port
        for sources, (protocol, ports) in product(senders, rule.traffic):
            matches = [
                iifname(one_of(site.ingress_devices(part.segments))),
                *sources,
                *_destination_matches(site, rule, part),
                _service_match(protocol, ports, family),
                *part.drawn,
            ]
            # The hint is written here, because in chain forward another rule may accept the flow.
            if isinstance(rule, Dnat) and (hint := hint_jump(site, rule)):
                table.rule("nat_prerouting", *matches, hint, comment=comment)
            table.rule("nat_prerouting", *matches, count(), {"dnat": arguments}, comment=comment)


def _service_match(
    protocol: str, ports: list[tuple[int, int]] | None, family: int
) -> Expression | None:
    """Return the match for a protocol and its destination ports, or None for any protocol."""
    if ports:
        return ports_in(protocol, "dport", ports)
    if protocol == "any":
        return None
    if protocol == "icmp":
        return meta("l4proto", _ICMP[family])
    return meta("l4proto", int(protocol) if protocol.isdecimal() else protocol)


def _destination_matches(
    site: GatewayView, rule: Dnat | Redirect, part: DestinationPart
) -> list[Expression | None]:
    """Return a DNAT or redirect rule's destination conditions, which never match a gateway's own
    address.
    """
    family = part.target.address.version
    no_gateway = payload(_protocol(family), "daddr", f"@gateways{family}", "!=")
    if isinstance(rule, Redirect):
        servers = address_in("saddr", [target.address for target in rule.to], family)
        excepted = site.lists.none_of("daddr", rule.except_destination, family)
        return [destination_not_local(), no_gateway, servers and negated(servers), *excepted]
    if rule.destination:
        ports = site.node.segments.values()
        own = address_in("daddr", [a.ip for port in ports for a in port.addresses], family)
        listed = site.lists.match("daddr", rule.destination, family)
        return [listed, no_gateway, own and negated(own)]
    return [_to_public_address(part)]


def _to_public_address(part: DestinationPart) -> Expression:
    """Return the match for packets to the VIPs and lines of a port forward."""
    family = part.target.address.version
    sets = [address_set(line, family) for line in part.lines]
    matches = [payload(_protocol(family), "daddr", f"@{name}") for name in sets]
    if to_vips := address_in("daddr", part.vips, family):
        matches.append(to_vips)
    return either(matches)


def _add_netmap_rules(table: TableWriter, site: GatewayView, family: int) -> None:
    """Add the 1:1 prefix translation (netmap) rules of one IP version, for both directions.

    Mapped hosts reach and see each other by their outside addresses (hairpinning, RFC 6296),
    except with mappings that are limited to certain destinations.
    """
    maps = [(path, rule) for path, rule in site.policy.nat.maps if rule.inside.version == family]
    public = [rule for _, rule in maps if rule.destination is None]
    for side in ("inside", "outside") if public else ():
        ranges = list_of(getattr(rule, side) for rule in public).of(family)
        elements = set_elements(ranges, family)
        table.set(f"mapped_{side}{family}", f"ipv{family}_addr", elements, flags=["interval"])
    for path, rule in maps:
        translations = {}
        for kind, old, new in (
            ("dnat", rule.outside, rule.inside),
            ("snat", rule.inside, rule.outside),
        ):
            if rule.checksum_neutral:
                mapping = NeutralMapping(old, new)
                translations[kind] = add_mapping_chains(table, path, kind, mapping)
            else:
                translations[kind] = {kind: _prefix_arguments(new)}
        comment = rule_comment(path, rule.comment)
        for kind, matches in _netmap_cases(site, rule):
            chain = "nat_prerouting" if kind == "dnat" else "nat_postrouting"
            table.rule(chain, *matches, count(), translations[kind], comment=comment)


def _netmap_cases(site: GatewayView, rule: Netmap) -> Iterator[tuple[str, list[Expression]]]:
    """Yield `dnat` or `snat`, with the conditions, for each case in which a netmap applies."""
    family = rule.inside.version
    group = site.group_of_vip.get(rule.outside[0])
    index = site.cluster.groups[group].index if group else 0
    group_match = ct_mark_is(GROUP_MASK, index << GROUP_SHIFT, "==" if group else "!=")
    inward = [in_network("daddr", rule.outside)]
    outward = [in_network("saddr", rule.inside), group_match]
    for place in filter(site.has, rule.on):
        ingress = _remote_matches(site, rule, "saddr")
        egress = _remote_matches(site, rule, "daddr")
        if ingress is None or egress is None:
            continue
        if devices := site.ingress_devices([place]):
            yield "dnat", [*inward, iifname(one_of(devices)), *ingress]
            yield "snat", [*outward, *leaves_by(site, place, family), *egress]
    if rule.destination is None:
        yield "dnat", [*inward, payload(_protocol(family), "saddr", f"@mapped_inside{family}")]
        original = {"ct": {"key": f"{_protocol(family)} daddr", "dir": "original"}}
        yield "snat", [*outward, in_set(original, f"mapped_outside{family}")]


def reject_untranslatable(table: TableWriter, site: GatewayView) -> None:
    """Add the forward rules that reject the sources that a checksum-neutral entry cannot map.

    RFC 6296 asks for an ICMPv6 error, but nftables cannot reject in postrouting. These rules
    therefore repeat the choice of the entry. Call this before adding the policy's rules.
    """
    rules = [rule for _, rule in site.policy.nat.maps if rule.inside.version == 6]
    if not any(rule.checksum_neutral for rule in rules):
        return
    chain = "check_nptv6_source"
    reject = {"reject": {"type": "icmpv6", "expr": "policy-fail"}}
    table.counter(UNTRANSLATABLE)
    table.chain(chain)
    table.rule(chain, to_gateway(6), RETURN)
    for rule in rules:
        cases = [matches for kind, matches in _netmap_cases(site, rule) if kind == "snat"]
        if rule.checksum_neutral:
            untranslatable = source_is_untranslatable(NeutralMapping(rule.inside, rule.outside))
            table.rule("forward", in_network("saddr", rule.inside), untranslatable, jump(chain))
            for matches in cases:
                table.rule(chain, *matches, untranslatable, count(UNTRANSLATABLE), reject)
        for matches in cases:
            table.rule(chain, *matches, RETURN)


def _remote_matches(site: GatewayView, rule: Netmap, field: str) -> list[Expression] | None:
    """Return the conditions on the remote address of a netmap rule, or None if none can match."""
    family = rule.inside.version
    only = site.lists.only(field, rule.destination, family)
    excepted = site.lists.none_of(field, rule.except_destination, family)
    return None if only is None else only + excepted


def _prefix_arguments(network: Net) -> dict[str, Any]:
    """Return the NAT arguments for ``ip prefix to NETWORK``, which keeps the host bits."""
    arguments: dict[str, Any] = {"family": _protocol(network.version), "addr": str(network[0])}
    if network.num_addresses > 1:
        prefix = {"prefix": {"addr": arguments["addr"], "len": network.prefixlen}}
        arguments |= {"addr": prefix, "flags": "netmap", "type_flags": "prefix"}
    return arguments


def _add_hairpin_rules(table: TableWriter, site: GatewayView) -> None:
    """Add SNAT rules for hosts that reach a server on their own segment by a translated address.

    These follow the policy's own SNAT rules. Hosts elsewhere keep their address, because their
    replies pass through the gateway anyway.
    """
    wanted = {
        (segment, part.target.address.version)
        for _, rule in site.policy.nat.destinations
        for part in destination_parts(site, rule)
        for segment in part.segments
        if segment in site.node.segments
        and site.segment_of(part.target.address) in (segment, None)
    }
    for _, netmap in site.policy.nat.maps:
        for segment in site.node.segments.keys() & netmap.on:
            # Mapped hosts behind a router reply directly to that router's neighbours too.
            is_behind_router = len(netmap.on) > 1 and site.segment_of(netmap.inside[0]) is None
            if is_behind_router or any(map(netmap.inside.overlaps, site.networks(segment))):
                wanted.add((segment, netmap.inside.version))
    for name, group in site.groups.items():
        for segment, family in sorted(wanted):
            vips = site.vips(group, segment, family)
            if segment in site.cluster.routed_segments_of(group):
                vips += [
                    vip
                    for segment in sorted(group.vips)
                    for vip in site.vips(group, segment, family)
                ]
            neighbours = _from_segments(site, [segment], family)
            if vips and neighbours:
                table.rule(
                    "nat_postrouting",
                    iifname(site.ingress[name][segment].interface),
                    *leaves_by(site, segment, family),
                    ct_status_has("dnat"),
                    neighbours,
                    count(),
                    {"snat": {"family": _protocol(family), "addr": str(vips[0])}},
                    comment=f"hairpin: {segment}, {name}",
                )


def source_parts(site: GatewayView, rule: Masquerade) -> Iterator[SourcePart]:
    """Yield the cases of a masquerade or SNAT rule on this gateway.

    A VIP is used only for flows of its own group, and only for zones that the group serves. So is
    a pool in a group's `networks`.
    """
    for zone in rule.from_:
        for name in site.groups:
            if not any(site.forwarded_families(place, name) for place in site.zone_places(zone)):
                continue
            for way in rule.to:
                for segment in site.zone_places(way):
                    for address in _source_pools(site, rule, name, segment):
                        yield SourcePart(zone, name, segment, address.version, address)


def _source_pools(site: GatewayView, rule: Masquerade, group: str, segment: str) -> Iterator[Pool]:
    """Yield the address pools to which a rule translates a group's flows leaving by a segment."""
    for family in (4, 6):
        group_config = site.groups[group]
        # A device outside any segment has no VIP, and any VIP of its group may be routed there.
        segments = group_config.vips if segment in site.cluster.devices else [segment]
        vips = [vip for place in segments for vip in site.vips(group_config, place, family)]
        if isinstance(rule, Snat):
            for pool in rule.address:
                routed = pool.first not in site.group_of_vip
                routed &= site.group_of_pool(pool) in (None, group)
                routed &= pool.size > 1 or site.fixed_lines.get(pool.first, segment) == segment
                if pool.version == family and (routed or pool.first in vips):
                    yield pool
        elif segment not in site.cluster.devices and vips:
            yield Pool(vips[0], vips[0])
        elif family == 4 and (device := site.cluster.devices.get(segment)) and device.active_only:
            yield LEASED_ADDRESS


def _add_snat_rules(table: TableWriter, site: GatewayView, rule: Masquerade, comment: str) -> None:
    """Add the nat_postrouting rules for one masquerade or SNAT rule."""
    conditions = list(rule_matches(site, rule))
    for part in source_parts(site, rule):
        of_family = family_is(part.family)
        index = site.groups[part.group].index
        for ingress, (family, matches), (protocols, arguments) in product(
            _zone_matches(site, part.zone, part.family),
            conditions,
            _snat_variants(part.address, rule.ports),
        ):
            if family not in (None, part.family):
                continue
            for statement in _source_nats(site, part, arguments):
                table.rule(
                    "nat_postrouting",
                    *ingress,
                    *leaves_by(site, part.segment, part.family),
                    of_family,
                    ct_mark_is(GROUP_MASK, index << GROUP_SHIFT),
                    *(match for match in matches if match != of_family),
                    protocols,
                    count(),
                    statement,
                    comment=comment,
                )


def _source_nats(
    site: GatewayView, part: SourcePart, arguments: dict[str, Any]
) -> Iterator[Expression]:
    """Yield the statements to try: `snat`, or `masquerade` if only the kernel knows the address.

    The kernel deletes masqueraded entries with their interface. Those of a PPPoE session must
    outlast it, because the next session may get the same address, even on another gateway.
    """
    if part.address != LEASED_ADDRESS:
        yield {"snat": arguments}
        return
    provider = site.cluster.providers.get(part.segment)
    if provider and provider.pppoe:
        key = {"meta": {"key": "nfproto"}}
        address = {"map": {"key": key, "data": f"@{source_map(part.segment)}"}}
        yield {"snat": arguments | {"addr": address}}
    yield {"masquerade": {"port": arguments["port"]} if "port" in arguments else None}


def _snat_variants(
    pool: Pool, ports: tuple[int, int] | None
) -> Iterator[tuple[Expression | None, dict[str, Any]]]:
    """Yield the protocol condition and arguments of each `snat` statement for a pool.

    The port range applies only to protocols with ports; the others get just the address.
    """
    arguments: dict[str, Any] = {"family": _protocol(pool.version), "addr": str(pool.first)}
    if pool.size > 1:
        arguments |= {"addr": {"range": [str(pool.first), str(pool.last)]}, "flags": "persistent"}
    if ports:
        numbered = meta("l4proto", one_of(["tcp", "udp", "sctp", _ICMP[pool.version]]))
        yield (
            numbered,
            arguments | {"port": {"range": [*ports]} if ports[0] < ports[1] else ports[0]},
        )
    yield None, arguments


def _zone_matches(site: GatewayView, zone: str, family: int) -> Iterator[list[Expression]]:
    """Yield alternative conditions for packets from a zone: by interface, or by source address for
    flows opened by SYNPROXY.
    """
    yield [iifname(f"@{zone_set(zone, 'in')}")]
    if hosts := _from_segments(site, site.zone_segments(zone), family):
        yield [meta("iif", 0), hosts]


def _from_segments(site: GatewayView, segments: list[str], family: int) -> Expression | None:
    """Return the match for sources in the networks of some segments, or None without any."""
    networks: list[Net] = []
    for segment in segments:
        networks += site.networks(segment)
    matches = delegated_matches(site, "saddr", segments) if family == 6 else []
    if fixed := address_in("saddr", networks, family):
        matches.append(fixed)
    return either(matches) if matches else None


def accept_translated(table: TableWriter, site: GatewayView) -> None:
    """Add the filter rules that accept the flows of every DNAT and redirect rule."""
    for path, dnat in site.policy.nat.destinations:
        _accept_translated(table, site, path, dnat)


def _original_matches(
    site: GatewayView, rule: Dnat | Redirect, part: DestinationPart, protocol: str
) -> list[Expression]:
    """Return the conditions for flows that were sent to an address and port that the rule names.

    Another translation, such as a netmap, may lead to the same target without accepting the flow.
    """
    family = part.target.address.version
    matches: list[Expression | None]
    if isinstance(rule, Redirect):
        matches = [payload(_protocol(family), "daddr", f"@vips{family}", "!=")]
        matches += site.lists.none_of("daddr", rule.except_destination, family)
    elif rule.destination:
        matches = [site.lists.match("daddr", rule.destination, family)]
    else:
        matches = [_to_public_address(part)]
    if ports := dict(rule.traffic)[protocol]:
        matches.append(ports_in(protocol, "dport", ports))
    return [before_dnat(match) for match in matches if match is not None]


def _accept_translated(
    table: TableWriter, site: GatewayView, path: str, dnat: Dnat | Redirect
) -> None:
    """Add the filter rules that accept the flows translated by one DNAT or redirect rule.

    They follow the policy's rules, which may thus drop some sources first. A target that is a VIP
    is a service on the node itself.
    """
    name = dnat.comment or path
    for part in destination_parts(site, dnat):
        target = part.target
        family = target.address.version
        to_self = target.address in site.all_vips(family)
        senders = site.lists.sources(dnat.source, dnat.except_source, family)
        for sources, (protocol, ports) in product(senders, dnat.target_traffic(target)):
            # nf_nat_setup_info: a flow with unchanged address and port lacks `dnat`.
            unchanged = target.address in part.vips and (protocol, ports) in dnat.traffic
            table.rule(
                "input" if to_self else "forward",
                iifname(one_of(site.ingress_devices(part.segments))),
                None if unchanged else ct("status", "dnat", "in"),
                *sources,
                address_in("daddr", [target.address], family),
                _service_match(protocol, ports, family),
                *_original_matches(site, dnat, part, protocol),
                count(),
                ACCEPT if to_self else site.names.accepting(table, name, accept_as(dnat.sync)),
                comment=rule_comment(path, dnat.comment),
            )


# ---- The chains of table hafw_policy that compute checksum-neutral NPTv6 addresses --------------
# nftables cannot add, and its registers do not outlast a rule. These chains therefore compute the
# new address bit by bit in the header of a flow's first packet, and end with ``snat to ip6 saddr``
# or ``dnat to ip6 daddr``. Conntrack has recorded the original address by then, so the result is
# an ordinary NAT entry (ADR 0006).


def add_mapping_chains(
    table: TableWriter, path: str, kind: str, mapping: NeutralMapping
) -> Expression:
    """Add the chains for the `snat` or `dnat` of an entry, and return a verdict that uses them."""
    field = _FIELDS[kind]
    chain = f"{path.replace('.', '_')}_{kind}"
    table.chain(chain)
    for number, tails in enumerate(mapping.ranges):
        adder = f"{chain}_{number}"
        table.chain(adder)
        # If the packet cannot be written, this rule ends before its verdict, and the drop follows.
        table.rule(
            chain,
            _compare(field, mapping.tail_mask, ">=", tails.first),
            _compare(field, mapping.tail_mask, "<=", tails.last),
            _flip(field, mapping.prefix_flips),
            goto(adder),
        )
        for rule in _addition_rules(field, tails):
            table.rule(adder, *rule)
        table.rule(adder, {kind: {"family": "ip6", "addr": _address(field)}})
    table.rule(chain, count(UNTRANSLATABLE), DROP)
    return goto(chain)


def source_is_untranslatable(mapping: NeutralMapping) -> Expression:
    """Return a match for those sources in the mapping's old prefix that it cannot translate."""
    return _compare("saddr", mapping.tail_mask, ">", mapping.ranges[-1].last)


def _addition_rules(field: str, tails: TailRange) -> Iterator[list[Expression]]:
    """Yield the rules that add a constant to one word of an address.

    A bit flips if either the constant has that bit or the lower bits carry into it, but not both.
    The highest bit comes first, so that each rule still sees the original lower bits.
    """
    for position in reversed(range(WORD_BITS)):
        bit = 1 << position
        flip = _flip(field, bit << tails.shift)
        if added_below := tails.addend % bit:
            lower_bits = (bit - 1) << tails.shift
            carries_from = (bit - added_below) << tails.shift
            op = "<" if tails.addend & bit else ">="
            yield [_compare(field, lower_bits, op, carries_from), flip]
        elif tails.addend & bit:
            yield [flip]


def _address(field: str) -> Expression:
    """Return the expression ``ip6 FIELD``."""
    return {"payload": {"protocol": "ip6", "field": field}}


def _compare(field: str, mask: int, op: str, value: int) -> Expression:
    """Return the match ``ip6 FIELD & MASK op VALUE``."""
    masked = {"&": [_address(field), str(IPv6Address(mask))]}
    return {"match": {"op": op, "left": masked, "right": str(IPv6Address(value))}}


def _flip(field: str, bits: int) -> Expression:
    """Return the statement ``ip6 FIELD set ip6 FIELD ^ BITS``."""
    flipped = {"^": [_address(field), str(IPv6Address(bits))]}
    return {"mangle": {"key": _address(field), "value": flipped}}
