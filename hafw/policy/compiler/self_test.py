"""The rules of table hafw_policy that let the probes of the self-test through (ADR 0033). Pure.

A probe is forwarded whatever the policy says, so it must not be possible to forge one. Each probe
carries a random ticket, which the local hafw-probed has put into the set `self_test_tickets`. The
first packet with that ticket removes it. Other packets that look like probes are dropped before
conntrack.

================== ===========================================================================
self_test_raw      Drops markers, and admits messages and probes for this node untracked.
self_test_ticket   Checks the ticket of a probe to be forwarded, and assigns `PROBE_ZONE`.
self_test_ends     Tells a probe to be forwarded from a host's packet to the same port.
self_test_forward  Accepts it, and keeps its entry from being replicated or accounted.
self_test_nat      Gives it the source address that the hosts of its segment would get.
================== ===========================================================================

Without the self-test, these functions add nothing.
"""

from __future__ import annotations

from collections.abc import Iterator

from hafw.base.flow import GROUP_MASK, HANDOVER_MARK, PROBE_ZONE
from hafw.config.probe_paths import (
    HOP_LIMIT,
    ROUTED_HOP_LIMIT_MIN,
    TICKET_S,
    Marker,
    message_detour,
    probe_address,
    probe_paths,
)
from hafw.policy.compiler.cluster_traffic import link_matches
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    RETURN,
    Expression,
    TableWriter,
    arrives_at,
    count,
    ct,
    ct_mark_is,
    ct_state,
    event_set,
    family_is,
    goto,
    iifname,
    in_set,
    jump,
    mark_set,
    meta,
    meta_set,
    oifname,
    one_of,
    payload,
    payload_bits,
    payload_set,
    peer,
    set_add,
)
from hafw.policy.compiler.gateway_view import GatewayView, Ip
from hafw.policy.compiler.nat import source_parts

COUNTERS = {"self_test_forged": "packets that look like probes of the self-test and lack a ticket"}
TICKETS = "self_test_tickets"
TICKETS_MAX = 4096
_RAW, _TICKET, _ENDS, _FORWARD, _NAT = (
    f"self_test_{suffix}" for suffix in ("raw", "ticket", "ends", "forward", "nat")
)
_PROTOCOLS = {4: "ip", 6: "ip6"}
_NOTRACK: Expression = {"notrack": None}
_IS_PROBE = ct("zone", PROBE_ZONE)
_MARK: Expression = {"meta": {"key": "mark"}}
_LOAD_TICKET: Expression = {
    "mangle": {"key": _MARK, "value": {"payload": {"base": "th", "offset": 64, "len": 32}}}
}
"""nft 1.0.6 has no set type for raw payload, so the ticket goes through the packet mark."""
_OF_BACKUP = payload_bits("th", 64, 1, 1)
"""The condition that a probe's ticket has `hafw.features.selftest.contract.BACKUP_BIT`."""


def backup_probes(site: GatewayView) -> list[list[Expression]]:
    """Return the conditions for probes that pass a closed gate on the node's own interfaces.

    Their tickets are checked afterwards, like all others.
    """
    if not site.cluster.runs_self_test:
        return []
    probe = payload("udp", "dport", site.cluster.self_test.probe_port)
    return [[probe, *ends, _OF_BACKUP] for ends in _between_gateways()]


def add_probe_raw_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that run before conntrack. Call it before adding the anti-spoofing rules."""
    config = site.cluster.self_test
    if not site.cluster.runs_self_test:
        return
    for name in COUNTERS:
        table.counter(name)
    table.set(TICKETS, "mark", [], flags=["timeout"], size=TICKETS_MAX)
    table.chain(_RAW)
    table.chain(_TICKET)
    ports = one_of(sorted((config.port, config.probe_port)))
    table.rule("raw_prerouting", payload("udp", "dport", ports), jump(_RAW))
    probe = payload("udp", "dport", config.probe_port)
    table.rule(_RAW, probe, payload("udp", "sport", max(Marker).value, "<="), DROP)
    for matches, new_source in _incoming_matches(site):
        table.rule(_RAW, *matches, _NOTRACK, new_source, ACCEPT)
    for source, destination in _between_gateways():
        table.rule(_RAW, probe, source, destination, goto(_TICKET))
        table.rule("raw_output", probe, destination, _NOTRACK)

    table.rule(_TICKET, meta("mark", HANDOVER_MARK), DROP)
    spend = {"set": {"op": "delete", "elem": _MARK, "set": f"@{TICKETS}"}}
    zone = {"mangle": {"key": {"ct": {"key": "zone"}}, "value": PROBE_ZONE}}
    valid = [_LOAD_TICKET, in_set(_MARK, TICKETS)]
    # The `networks` of a routed segment may contain a peer's address on another segment.
    verdict = ACCEPT if config.routed else RETURN
    table.rule(_TICKET, *valid, spend, meta_set("mark", 0), zone, verdict)
    table.rule(_TICKET, count("self_test_forged"), DROP)

    own = [payload("udp", "sport", config.port), payload("udp", "dport", config.port)]
    admit = set_add(_MARK, TICKETS, timeout_s=TICKET_S)
    # Any local user can bind the port in IPv6, and in IPv4 while hafw-probed is down. `skuid` is
    # the user who opened the socket, and hafw-probed opens it before it gives up root.
    from_probed = [family_is(4), *own, oifname("lo"), meta("skuid", 0)]
    table.rule("raw_output", *from_probed, _LOAD_TICKET, admit, DROP)
    for family in site.link_families:
        table.rule("raw_output", *own, peer(family, "out", "links"), _NOTRACK)
    if detour := message_detour(site.cluster, site.name):
        table.rule("raw_output", *own, peer(detour.own.version, "out", "segments"), _NOTRACK)


def _between_gateways() -> list[list[Expression]]:
    """Return, for each family, the conditions that source and destination are other gateways."""
    return [
        [payload(protocol, field, f"@gateways{family}") for field in ("saddr", "daddr")]
        for family, protocol in _PROTOCOLS.items()
    ]


def _incoming_matches(site: GatewayView) -> Iterator[tuple[list[Expression], Expression | None]]:
    """Yield the conditions for each kind of packet to hafw-probed, and its new source if any.

    A probe returns with this node's own address or a VIP as its source, and IPv4 would drop it as
    a martian (fib_validate_source). It therefore gets another gateway's address.
    """
    config = site.cluster.self_test
    for way in link_matches(site).values():
        yield [payload("udp", "dport", config.port), *way], None
    if detour := message_detour(site.cluster, site.name):
        from_peer = peer(detour.own.version, "in", "segments")
        to_us = payload(_PROTOCOLS[detour.own.version], "daddr", str(detour.own))
        yield [payload("udp", "dport", config.port), from_peer, to_us], None
    skipped = site.cluster.unprobed_segments
    hop_limit = ROUTED_HOP_LIMIT_MIN if config.routed else HOP_LIMIT - 1
    devices = sorted(site.device(segment) for segment in site.segments if segment not in skipped)
    for family, protocol in _PROTOCOLS.items():
        if devices and (others := site.other_gateways(family)):
            matches = [
                payload("udp", "dport", config.probe_port),
                iifname(one_of(devices)),
                arrives_at(family, f"own{family}"),
                payload(protocol, "ttl" if family == 4 else "hoplimit", hop_limit, ">="),
            ]
            yield matches, payload_set("ip", "saddr", str(others[0])) if family == 4 else None


def accept_probes(table: TableWriter, site: GatewayView) -> None:
    """Add the filter rules. Call it before adding the rules that drop misdirected packets."""
    if not site.cluster.runs_self_test:
        return
    for matches, _ in _incoming_matches(site):
        table.rule("input", *matches, ACCEPT)
    table.chain(_ENDS)
    table.chain(_FORWARD)
    table.rule("forward", payload("udp", "dport", site.cluster.self_test.probe_port), jump(_ENDS))
    for ends in _between_gateways():  # Only packets with a ticket get this far.
        table.rule(_ENDS, *ends, goto(_FORWARD))
    # A host's flow fails without its group or its entry, as with br_netfilter. So must a probe.
    table.rule(_FORWARD, iifname("@unforwarded", "!="), ct_mark_is(GROUP_MASK, 0), DROP)
    table.rule(_FORWARD, ct_state("new"), event_set(), mark_set(0, 0), ACCEPT)
    table.rule(_FORWARD, DROP)


def add_probe_nat_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the NAT rules. Call it before adding any other.

    A probe through a BACKUP gets the node's own address, because a VIP must not appear there.
    """
    if not site.cluster.runs_self_test:
        return
    sources = _translated_sources(site)
    table.chain(_NAT)
    table.rule("nat_prerouting", _IS_PROBE, ACCEPT)
    table.rule("nat_postrouting", _IS_PROBE, goto(_NAT))
    as_backup: dict[tuple[str, str, int], Ip | None] = {}
    as_active: dict[tuple[str, str, int], Ip | None] = {}
    for group, _, ingress, egress, family in probe_paths(site.cluster, site.name):
        way_in = site.ingress[group][ingress].interface
        way_out = site.device(egress)
        as_backup["", way_out, family] = probe_address(site.cluster, site.name, egress, family)
        as_active[way_in, way_out, family] = sources.get((group, ingress, egress, family))
    for (incoming, outgoing, family), address in (as_backup | as_active).items():
        if address is not None:
            origin = iifname(incoming) if incoming else _OF_BACKUP
            snat = {"snat": {"family": _PROTOCOLS[family], "addr": str(address)}}
            table.rule(_NAT, origin, oifname(outgoing), family_is(family), snat)


def _translated_sources(site: GatewayView) -> dict[tuple[str, str, str, int], Ip]:
    """Return the policy's first new source address by group, way in, way out and family."""
    found: dict[tuple[str, str, str, int], Ip] = {}
    for _, rule in site.policy.nat.sources:
        for part in source_parts(site, rule):
            for ingress in site.zone_segments(part.zone):
                way = part.group, ingress, part.segment, part.family
                found.setdefault(way, part.address.first)
    return found
