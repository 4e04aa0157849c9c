"""The filter chains of table hafw_policy. Pure.

============== ============================================================================
first_packets  Assigns conntrack helpers (after conntrack, before NAT).
forward (0)    Policy drop: established flows, the policy's rules, then port forwards.
input (0)      Policy drop: what a gateway needs, then the rules to `self`.
output (0)     Policy accept: what a gateway needs, then the rules from `self`.
============== ============================================================================

These chains begin with the cluster's own rules (`hafw.policy.compiler.cluster_rules`). The chains
of the sync classes are in `hafw.policy.compiler.sync_classes`.

Most packets belong to established flows. They pass raw_prerouting
(`hafw.policy.compiler.antispoof`), hafw_state and the first rules of forward. That path is kept
short: one more base chain, even an empty one, costs about 2 %.

An `invalid` packet to the node itself can still be accepted by a rule, unless it is for a VIP.
Otherwise the first load would cut every ssh session whose start conntrack had not seen.
"""

from __future__ import annotations

from hafw.policy.compiler.address_sets import ETHERNET_SET
from hafw.policy.compiler.cluster_rules import (
    add_cluster_rules,
    add_early_forward_rules,
    add_unknown_flow_rules,
)
from hafw.policy.compiler.cluster_traffic import (
    accept_cluster_traffic,
    add_peer_sets,
    protect_cluster_ports,
)
from hafw.policy.compiler.dispatch import write_rules
from hafw.policy.compiler.ended_flows import add_ended_flow_rules
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    TableWriter,
    count,
    ct_state,
    iifname,
    jump,
    meta,
    oifname,
    one_of,
    payload,
    payload_bits,
    tcp_flags,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.handoff_hints import add_hint_chains
from hafw.policy.compiler.helpers import accept_established, add_helper_rules
from hafw.policy.compiler.inspection import add_inspection_chains
from hafw.policy.compiler.mss import add_default_mss_rules, add_mss_rules
from hafw.policy.compiler.nat import accept_translated, reject_untranslatable
from hafw.policy.compiler.peer_access import add_peer_access_rules
from hafw.policy.compiler.pickup import add_pickup_rules
from hafw.policy.compiler.providers import (
    accept_dhcp,
    ignore_own_advertisements,
    reject_retired_sources,
)
from hafw.policy.compiler.route_checks import add_route_checks
from hafw.policy.compiler.rule import add_synproxy_ack_rules, log_statements
from hafw.policy.compiler.self_test import accept_probes
from hafw.policy.compiler.sightings import record_own_mac_senders, record_tunnel_ends
from hafw.policy.compiler.sync_classes import add_sync_class_chains
from hafw.policy.compiler.transit import forward_for_backups
from hafw.policy.compiler.untracked import add_notrack_rules
from hafw.policy.compiler.zones import ROUTED, TO_GATEWAYS, add_zone_sets, to_gateway
from hafw.policy.compiler.zones import zone_set as zone_set  # Of the first release.
from hafw.policy.schema.model import Log

COUNTERS = {
    "forward_refused": "first packets that no rule accepts, to be forwarded",
    "input_refused": "packets to a gateway that no rule accepts",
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
"""The ICMP types and codes that report a closed port or unknown protocol (RFC 792, RFC 4443)."""


def add_filter_rules(table: TableWriter, site: GatewayView, *, merged: bool = True) -> None:
    """Add the forward, input and output chains with all their sets and rules, in evaluation order.

    With `merged`, similar rules become verdict maps.
    """
    for name in COUNTERS:
        table.counter(name)
    for family, address_type in ((4, "ipv4_addr"), (6, "ipv6_addr")):
        table.set(f"vips{family}", address_type, [str(vip) for vip in site.all_vips(family)])
        gateways = [str(address) for address in site.other_gateways(family)]
        table.fixed_set(f"gateways{family}", address_type, gateways)
    add_peer_sets(table, site)
    site.lists.declare(table)
    if site.lists.has_macs:
        table.fixed_set(ETHERNET_SET, "ifname", site.ethernet_interfaces)
    add_zone_sets(table, site)
    table.base_chain("forward", "forward", 0, policy="drop")
    table.base_chain("input", "input", 0, policy="drop")
    table.base_chain("output", "output", 0)
    add_cluster_rules(table, site)
    add_helper_rules(table, site)
    add_early_forward_rules(table, site)
    record_own_mac_senders(table, site)
    if site.policy.clamp_mss:
        add_mss_rules(table, site)
    add_default_mss_rules(table, site)
    reject_retired_sources(table, site)
    add_sync_class_chains(table, site)
    add_inspection_chains(table, site)
    add_hint_chains(table, site)
    _add_builtin_rules(table, site)
    add_peer_access_rules(table, site)
    add_route_checks(table, site)
    reject_untranslatable(table, site)
    write_rules(table, site, merged=merged)
    accept_translated(table, site)
    if site.policy.log_refused:
        _log_refused(table, site, site.policy.log_refused)
    site.names.declare(table)
    table.rule("forward", count("forward_refused"))
    table.rule("input", payload("ip", "daddr", "@vips4"), count("vip_refused"), DROP)
    table.rule("input", payload("ip6", "daddr", "@vips6"), count("vip_refused"), DROP)
    for chain in ("input", ROUTED, TO_GATEWAYS):
        table.rule(chain, count("input_refused"))


def _log_refused(table: TableWriter, site: GatewayView, log: Log | bool) -> None:
    """Append rules that log the packets that no rule accepted, under one shared rate limit."""
    table.chain("log_refused")
    table.rule("log_refused", *site.names.logging("log_refused", log_statements(log, "refused")))
    for chain in ("forward", "input", ROUTED, TO_GATEWAYS):
        table.rule(chain, jump("log_refused"), comment="log_refused")


def _drop_refusals_from_vips(table: TableWriter) -> None:
    """Add output rules that drop "port closed" replies (TCP RST, ICMP errors) sent from a VIP.

    The refused packet may belong to a translated flow whose entry is still being replicated.
    """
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


def _add_builtin_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the built-in rules that precede the policy's: established flows, loopback, cluster
    traffic, essential ICMP and `ssh_from`.
    """
    _drop_refusals_from_vips(table)
    accept_established(table, site, "forward")
    forward_for_backups(table, site)
    accept_probes(table, site)
    record_tunnel_ends(table)
    add_notrack_rules(table, site)
    add_synproxy_ack_rules(table, site)
    add_ended_flow_rules(table)
    add_pickup_rules(table, site)
    add_unknown_flow_rules(table, site)
    table.rule("input", iifname("lo"), ACCEPT)
    table.rule("output", oifname("lo"), ACCEPT)
    accept_established(table, site, "input")
    table.rule("output", ct_state("established", "related"), ACCEPT)
    table.rule("output", ct_state("untracked"), ACCEPT, comment="hafw's own, and ND")
    accept_cluster_traffic(table, site)
    accept_dhcp(table, site)
    ignore_own_advertisements(table, site)
    hop = payload("ip6", "hoplimit", 255)
    table.rule("input", hop, payload("icmpv6", "type", one_of(_ND)), ACCEPT)
    table.rule("input", payload("icmpv6", "type", one_of(_MLD)), ACCEPT)
    # Errors about hafw's own untracked packets are not `related`; snapshots need them for PMTU.
    table.rule("input", payload("icmp", "type", one_of(_ICMP_ERRORS)), ACCEPT)
    table.rule("input", payload("icmpv6", "type", one_of(_ICMPV6_ERRORS)), ACCEPT)
    table.rule("input", meta("l4proto", "igmp"), ACCEPT)
    for family in (4, 6):
        not_vip = payload("ip" if family == 4 else "ip6", "daddr", f"@vips{family}", "!=")
        ssh = payload("tcp", "dport", 22)
        for sources in site.lists.sources(site.policy.ssh_from, None, family):
            table.rule("input", *sources, not_vip, ssh, ACCEPT, comment="ssh_from")
            table.rule("forward", *sources, to_gateway(family), ssh, ACCEPT, comment="ssh_from")
        if site.policy.macs_in(site.policy.ssh_from):  # The ACTIVE gateway has seen the MAC.
            table.rule(ROUTED, not_vip, ssh, ACCEPT, comment="ssh_from")
    protect_cluster_ports(table, site)
