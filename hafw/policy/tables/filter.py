"""Table hafw_policy, filter part: who may send what where. Pure.

====================== ========================================================================
first_packets           conntrack helpers (after conntrack, before NAT)
forward (0)             policy drop: what goes on, the rules, what dnat let in
input (0)               policy drop: what a gateway needs, then the rules to `self`
output (0)              policy accept: what a gateway needs, then the rules from `self`
====================== ========================================================================

These chains begin with what the cluster needs (`hafw.policy.tables.cluster_part`); the chains of
replication classes are in `hafw.policy.tables.sync_classes`.

A packet of an established flow is what a gateway has most of. It passes chain raw_prerouting
(`hafw.policy.tables.sources`), hafw_state, and the first rules of forward; so few rules stand
before the one that accepts it, and a base chain more, even an empty one, costs it some 2 %.

First packets to the node itself that are `invalid` may still meet an accepting rule, unless they
are for a VIP (dropped before): else the first load would cut every ssh session that conntrack had
not seen begin.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hafw.policy.file.fields import ANY_TYPE, Rate
from hafw.policy.file.model import HELPER_PROTOCOLS, Dnat, Redirect, Rule
from hafw.policy.tables.cluster_part import (
    FIRST_PACKETS,
    before_established,
    cluster_part,
    not_established,
)
from hafw.policy.tables.event_masks import CHAIN as TCP_ENDS
from hafw.policy.tables.expressions import (
    ACCEPT,
    DROP,
    LOG_PREFIX_BYTES_MAX,
    Expression,
    TableWriter,
    address_in,
    count,
    ct,
    ct_state,
    cut_bytes,
    family_is,
    goto,
    iifname,
    jump,
    meta,
    oifname,
    one_of,
    payload,
    payload_bits,
    ports_in,
    tcp_flags,
)
from hafw.policy.tables.nat import destination_parts
from hafw.policy.tables.own_protocols import accept_own, peer_sets
from hafw.policy.tables.site import Site
from hafw.policy.tables.sync_classes import accept_as, class_chains
from hafw.policy.tables.ways import ROUTED, rule_ways, to_gateway, zone_set, zone_sets
from hafw.policy.tables.wishes import accept_by, wish_chains

COUNTERS = {
    "forward_refused": "first packets that no rule accepts, to be forwarded",
    "input_refused": "packets to the node that no rule accepts",
    "vip_refused": "packets to a VIP that nothing translates and no rule accepts",
}
"""Named counters of the table and what each counts."""

_ND = ["nd-router-solicit", "nd-router-advert", "nd-neighbor-solicit", "nd-neighbor-advert"]
_MLD = ["mld-listener-query", "mld-listener-report", "mld-listener-done", "mld2-listener-report"]
_ICMP_ERRORS = ["destination-unreachable", "time-exceeded", "parameter-problem"]
_ICMPV6_ERRORS = [
    "destination-unreachable",
    "packet-too-big",
    "time-exceeded",
    "parameter-problem",
]
_CLOSED: dict[int, list[tuple[str, int]]] = {
    4: [("destination-unreachable", 2), ("destination-unreachable", 3)],
    6: [("destination-unreachable", 4), ("parameter-problem", 1)],
}
"""Types and codes that say that nobody listens to a port or a protocol (RFC 792, RFC 4443)."""
_LOG_RATE: Expression = {"limit": {"rate": 10, "per": "second", "burst": 20}}
_ICMP_PROTOCOLS = {4: 1, 6: 58}
SOURCES_MAX = 65_536
"""Sources of one rule and family whose new flows are counted at a time."""
_TRANSPORTS = ("tcp", "udp", "sctp")


def filter_part(table: TableWriter, site: Site) -> None:
    """Sets, helper objects, chains and rules, in evaluation order."""
    for name in COUNTERS:
        table.counter(name)
    for family, of in ((4, "ipv4_addr"), (6, "ipv6_addr")):
        table.set(f"vips{family}", of, [str(vip) for vip in site.all_vips(family)])
        table.set(f"gateways{family}", of, [str(a) for a in site.other_gateways(family)])
    peer_sets(table, site)
    site.lists.declare(table)
    zone_sets(table, site)
    table.base_chain("forward", "forward", 0, policy="drop")
    table.base_chain("input", "input", 0, policy="drop")
    table.base_chain("output", "output", 0)
    cluster_part(table, site)
    _helpers(table, site)
    before_established(table, site)
    if site.policy.clamp_mss:
        _clamp_mss(table)
    class_chains(table, site)
    wish_chains(table, site)
    _before_rules(table, site)
    _routed_input(table, site)
    for number, rule in enumerate(site.policy.rules):
        _rule(table, site, number, rule)
    for path, dnat in site.policy.nat.destinations:
        _accept_translated(table, site, path, dnat)
    if site.policy.log_refused:
        _log_refused(table)
    table.rule("forward", count("forward_refused"))
    table.rule("input", payload("ip", "daddr", "@vips4"), count("vip_refused"), DROP)
    table.rule("input", payload("ip6", "daddr", "@vips6"), count("vip_refused"), DROP)
    for chain in ("input", ROUTED):
        table.rule(chain, count("input_refused"))


def _clamp_mss(table: TableWriter) -> None:
    """Both sides say their size with SYN set, and such packets have a chain of their own in
    forward. The kernel lowers the size only (nft_exthdr.c:
    nft_exthdr_tcp_set_eval)."""
    size: Expression = {"tcp option": {"name": "maxseg", "field": "size"}}
    lowered: Expression = {"mangle": {"key": size, "value": {"rt": {"key": "mtu"}}}}
    table.rule(TCP_ENDS, tcp_flags(("syn",), (), "!="), lowered, comment="clamp_mss")


def _log_refused(table: TableWriter) -> None:
    """At the end of the chains, with one bucket."""
    table.chain("log_refused")
    table.rule("log_refused", _LOG_RATE, {"log": {"prefix": "hafw refused "}})
    for chain in ("forward", "input", ROUTED):
        table.rule(chain, jump("log_refused"), comment="log_refused")


def _helpers(table: TableWriter, site: Site) -> None:
    for helper, ports in site.policy.helpers.items():
        for protocol in HELPER_PROTOCOLS[helper]:
            name = f"{helper}_{protocol}"
            table.helper(name, helper, protocol)
            table.rule(
                FIRST_PACKETS,
                ct_state("new"),
                iifname(f"@{zone_set('any', 'in')}"),
                ports_in(protocol, "dport", ports),
                {"ct helper": name},
                comment=f"helpers.{helper}",
            )


def _accept_known(table: TableWriter, site: Site, chain: str) -> None:
    if "sip" in site.policy.helpers:
        table.rule(chain, ct_state("established"), ACCEPT)
        _sip_signalling(table, chain)
    table.rule(chain, ct_state("established", "related"), ACCEPT)


def _sip_signalling(table: TableWriter, chain: str) -> None:
    """A call to a telephone that has registered is expected, and must be looked into as well. The
    kernel says so in its own expectations; one that ctnetlink made (a replica's) cannot, and then
    these rules do. `ct helper` is that of the master. Media are expected too: RTP begins with the
    bits 10, a SIP request with a capital letter. Not in first_packets: what is expected has its
    translation from the beginning, and does not come there."""
    for protocol in HELPER_PROTOCOLS["sip"]:
        table.rule(
            chain,
            ct_state("related"),
            meta("l4proto", protocol),
            ct("helper", "sip"),
            payload_bits("th", 64, 3, 0b010) if protocol == "udp" else None,
            {"ct helper": f"sip_{protocol}"},
            comment="helpers.sip: signalling of an expected flow",
        )


def _silent_vips(table: TableWriter) -> None:
    """A stack says "closed" for what no socket waits for. From a VIP that may be a lie: the packet
    can belong to a flow that is translated, and whose entry is on its way from the other node."""
    why = "a VIP does not say that a port is closed"
    refusal = [
        tcp_flags(("rst", "ack", "syn", "fin"), ("rst", "ack")),
        payload_bits("th", 32, 32, 0),
    ]
    for family, errors in _CLOSED.items():
        protocol, icmp = ("ip", "icmp") if family == 4 else ("ip6", "icmpv6")
        from_vip = payload(protocol, "saddr", f"@vips{family}")
        # RFC 9293, section 3.10.7.1: only the answer to a packet without ACK has sequence 0.
        table.rule("output", from_vip, *refusal, DROP, comment=why)
        for kind, code in errors:
            error = [payload(icmp, "type", kind), payload(icmp, "code", code)]
            table.rule("output", from_vip, *error, DROP, comment=why)


def _before_rules(table: TableWriter, site: Site) -> None:
    _silent_vips(table)
    _accept_known(table, site, "forward")
    not_established(table)
    table.rule("input", iifname("lo"), ACCEPT)
    table.rule("output", oifname("lo"), ACCEPT)
    _accept_known(table, site, "input")
    table.rule("output", ct_state("established", "related"), ACCEPT)
    table.rule("output", ct_state("untracked"), ACCEPT, comment="hafw's own, and ND")
    accept_own(table, site)
    hop = payload("ip6", "hoplimit", 255)
    table.rule("input", hop, payload("icmpv6", "type", one_of(_ND)), ACCEPT)
    table.rule("input", payload("icmpv6", "type", one_of(_MLD)), ACCEPT)
    # Errors about hafw's own untracked packets are not `related`; snapshots need them for PMTU.
    table.rule("input", payload("icmp", "type", one_of(_ICMP_ERRORS)), ACCEPT)
    table.rule("input", payload("icmpv6", "type", one_of(_ICMPV6_ERRORS)), ACCEPT)
    table.rule("input", meta("l4proto", "igmp"), ACCEPT)
    for family in (4, 6):
        if sources := site.lists.match("saddr", site.policy.ssh_from, family):
            not_vip = payload("ip" if family == 4 else "ip6", "daddr", f"@vips{family}", "!=")
            ssh = payload("tcp", "dport", 22)
            table.rule("input", sources, not_vip, ssh, ACCEPT)
            table.rule("forward", sources, to_gateway(family), ssh, ACCEPT)


def _rule(table: TableWriter, site: Site, number: int, rule: Rule) -> None:
    comment = f"rules.{number}" + (f": {rule.comment}" if rule.comment else "")
    shared = _one_bucket(table, rule, f"rules_{number}", comment)
    for chain, way, only in rule_ways(site, rule):
        for family, matches in rule_matches(site, rule):
            if only is not None and family not in (None, only):
                continue
            if shared is not None:
                table.rule(chain, *way, *matches, shared, comment=comment)
                continue
            expressions = [*way, *matches, *rule.nft]
            if rule.action == "reject" and chain == "input":
                _no_reject_to_vips(table, chain, family or only, expressions, rule, comment)
            _verdict(table, chain, expressions, rule, comment)


def _routed_input(table: TableWriter, site: Site) -> None:
    """Who is on another segment than a standby's address gets there through the ACTIVE node. The
    standby sees such packets come by the device of its address: their source tells the zone."""
    table.chain(ROUTED)
    for segment in site.segments:
        others = [net for s in site.segments if s != segment for net in site.networks(s)]
        for family in (4, 6):
            if sources := address_in("saddr", others, family):
                table.rule("input", iifname(site.device(segment)), sources, goto(ROUTED))


def _one_bucket(table: TableWriter, rule: Rule, name: str, comment: str) -> Expression | None:
    """A limit has one bucket for each nft rule that it stands in, and a rule of ours may become a
    dozen. So what is limited, the log too, is written once, in a chain that all jump to. So is a
    reject with conditions of its own: nft takes no TCP reset beside one that speaks of UDP."""
    limited = any("limit" in snippet for snippet in rule.nft)
    apart = limited or (rule.nft and rule.action == "reject")
    if not (apart or rule.log or rule.limit_per_source):
        return None
    table.chain(name)
    called, conditions = jump(name), rule.nft
    if conditions and (rule.log or rule.limit_per_source or rule.action == "reject"):
        table.chain(f"{name}_then")  # Several rules: they must not ask once each.
        table.rule(name, *conditions, jump(f"{name}_then"), comment=comment)
        name, conditions = f"{name}_then", []
    if rule.limit_per_source:
        _limit_sources(table, name, rule.limit_per_source, comment)
    if rule.log:
        prefix = cut_bytes(f"hafw {rule.comment or comment}", LOG_PREFIX_BYTES_MAX - 1)
        log: Expression = {"log": {"prefix": f"{prefix} "}}
        table.rule(name, *conditions, _LOG_RATE, log, comment=comment)
    if rule.action == "reject":
        _no_reject_to_vips(table, name, None, conditions, rule, comment)
    _verdict(table, name, conditions, rule, comment)
    return called


def _limit_sources(table: TableWriter, chain: str, rate: Rate, comment: str) -> None:
    """A source's bucket is full again when its element is gone. While the set is full, sources
    that are not in it are not limited."""
    limit = {"rate": rate.count, "per": rate.per, "burst": rate.count, "inv": True}
    for family, of in ((4, "ipv4_addr"), (6, "ipv6_addr")):
        source: Expression = {
            "payload": {"protocol": "ip" if family == 4 else "ip6", "field": "saddr"}
        }
        if family == 6:  # A host has a whole /64 to choose from.
            source = {"&": [source, "ffff:ffff:ffff:ffff::"]}
        name = f"{chain}_sources{family}"
        table.set(name, of, [], flags=["timeout"], size=SOURCES_MAX)
        counted: Expression = {
            "set": {
                "op": "update",
                "elem": {"elem": {"val": source, "timeout": rate.seconds}},
                "set": f"@{name}",
                "stmt": [{"limit": limit}],
            }
        }
        table.rule(chain, counted, count(), DROP, comment=comment)


def _no_reject_to_vips(
    table: TableWriter,
    chain: str,
    family: int | None,
    matches: list[Expression],
    rule: Rule,
    comment: str,
) -> None:
    """A VIP must not answer for a flow whose entry is still on its way."""
    counter = count() if rule.counter else None
    for number, protocol in ((4, "ip"), (6, "ip6")):
        if family in (None, number):
            to_vip = payload(protocol, "daddr", f"@vips{number}")
            table.rule(chain, *matches, to_vip, counter, DROP, comment=comment)


def _verdict(
    table: TableWriter, chain: str, matches: list[Expression], rule: Rule, comment: str
) -> None:
    counter = count() if rule.counter else None
    if rule.action == "accept":
        # For flows of the node itself the chains of classes do nothing but accept.
        verdict = ACCEPT if chain in ("input", ROUTED, "output") else accept_by(rule)
        table.rule(chain, *matches, counter, verdict, comment=comment)
    elif rule.action == "drop":
        table.rule(chain, *matches, counter, DROP, comment=comment)
    else:
        protocol = _protocol_of(matches)
        if protocol in (None, "tcp"):
            tcp = meta("l4proto", "tcp") if protocol is None else None
            table.rule(chain, *matches, tcp, counter, _REJECT_TCP, comment=comment)
        if protocol != "tcp":
            table.rule(chain, *matches, counter, _REJECT, comment=comment)


def _protocol_of(matches: list[Expression]) -> str | None:
    """The protocol that the conditions imply; None if they leave it open."""
    for part in matches:
        left = part.get("match", {}).get("left", {})
        name = left.get("payload", {}).get("protocol")
        if name in (*_TRANSPORTS, "icmp", "icmpv6"):
            return str(name)
        if left.get("meta", {}).get("key") == "l4proto":
            return "other"  # Services give whole protocols; none of them is TCP.
    return None


_REJECT_TCP: Expression = {"reject": {"type": "tcp reset"}}
_REJECT: Expression = {"reject": {"type": "icmpx", "expr": "admin-prohibited"}}


def rule_matches(site: Site, rule: Rule) -> Iterator[tuple[int | None, list[Expression]]]:
    """The address and service conditions of a rule, one list for each nft rule it takes, and the
    family they imply (None: both)."""
    for family, addresses in _addresses(site, rule):
        for service_family, service in _services(site, rule):
            if family is None or service_family is None or family == service_family:
                yield family or service_family, [*addresses, *service]


def _addresses(site: Site, rule: Rule) -> Iterator[tuple[int | None, list[Expression]]]:
    if rule.source is None and rule.destination is None:
        yield None, []
        return
    for family in (4, 6):
        matches: list[Expression] = []
        for field, networks in (("saddr", rule.source), ("daddr", rule.destination)):
            if networks is None:
                continue
            match = site.lists.match(field, networks, family)
            if match is None:
                break
            matches.append(match)
        else:
            yield family, matches


def _services(site: Site, rule: Rule) -> Iterator[tuple[int | None, list[Expression]]]:
    if rule.services is None:
        yield None, []
        return
    found = [site.service(name) for name in rule.services]
    for protocol in _TRANSPORTS:
        ports = [p for service in found for p in getattr(service, protocol)]
        if ports:
            yield None, [ports_in(protocol, "dport", ports)]
    for family, protocol in ((4, "icmp"), (6, "icmpv6")):
        types: list[Any] = sorted({t for service in found for t in getattr(service, protocol)})
        if ANY_TYPE in types:
            yield family, [family_is(family), meta("l4proto", _ICMP_PROTOCOLS[family])]
        elif types:
            yield family, [payload(protocol, "type", one_of(types))]
    protocols = sorted({p for service in found for p in service.protocols})
    if protocols:
        yield None, [meta("l4proto", one_of(protocols))]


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
