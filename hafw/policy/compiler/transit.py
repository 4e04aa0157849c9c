"""The rules of table hafw_policy for a BACKUP's own traffic to a provider (ADR 0085). Pure.

=============== ==============================================================================
to_transit      On the BACKUP, before the rules from `self`: what must never take this way.
from_transit    On the ACTIVE gateway: forwards another gateway's new flows to the line only.
=============== ==============================================================================

A frame reaches a transit interface only if its sender knows that interface's random MAC. These
flows get no group, so they are not replicated. As an outgoing interface, a transit interface is in
its provider's zone (`hafw.policy.compiler.zones`).
"""

from __future__ import annotations

from hafw.base.flow import UPLINK_ID_MAX, UPLINK_SHIFT
from hafw.config.transit import (
    TRANSIT_NETWORKS,
    transit_address,
    transit_families,
    transit_interface,
    transit_peers,
    transit_providers,
)
from hafw.policy.compiler.event_masks import disable_local_events
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    RETURN,
    TableWriter,
    address_in,
    count,
    ct_state,
    destination_is_remote,
    goto,
    iifname,
    in_network,
    jump,
    mark_set,
    meta,
    oifname,
    one_of,
    payload,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.marks import uplink_id

_FROM_TRANSIT = "from_transit"
_TO_TRANSIT = "to_transit"
_WRONG_SOURCE = "wrong_source"
_COMMENT = "a BACKUP's own traffic"


def forward_for_backups(table: TableWriter, site: GatewayView) -> None:
    """Add the forward rules for new flows. Call it after established flows are accepted."""
    providers = transit_providers(site.cluster, site.name)
    if not providers:
        return
    transit = one_of(sorted(map(transit_interface, providers)))
    table.chain(_FROM_TRANSIT)
    table.rule("forward", iifname(transit), goto(_FROM_TRANSIT))
    table.rule("forward", oifname(transit), count("forward_refused"), DROP, comment=_COMMENT)
    table.rule(_FROM_TRANSIT, *disable_local_events())
    for name in providers:
        way = iifname(transit_interface(name)), oifname(site.egress_device(name))
        peers = transit_peers(site.cluster, name, site.name)
        for family in transit_families(site.cluster, name):
            sources = [transit_address(site.cluster, name, peer, family).ip for peer in peers]
            matches = [ct_state("new"), *way, address_in("saddr", sources, family)]
            table.rule(_FROM_TRANSIT, *matches, count(), ACCEPT, comment=_COMMENT)
    table.rule(_FROM_TRANSIT, count("forward_refused"), DROP, comment=_COMMENT)


def add_transit_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules of all other chains. Call it after the rules of NAT and of `marks`."""
    providers = transit_providers(site.cluster, site.name)
    if not providers:
        return
    interfaces = sorted(map(transit_interface, providers))
    transit = one_of(interfaces)
    families = {4}
    for name in providers:
        families.update(transit_families(site.cluster, name))

    # These rules come last, so that a packet from a segment's network never meets them.
    table.rule("raw_prerouting", meta("pkttype", "host", "!="), iifname(transit), DROP)
    elsewhere = iifname(one_of([*interfaces, "lo"]), "!=")
    for family in sorted(families):
        from_gateway = in_network("saddr", TRANSIT_NETWORKS[family])
        table.rule("raw_prerouting", from_gateway, elsewhere, count("spoofed"), DROP)
        # After a takeover, the sockets of the former BACKUP still have this source.
        by_line = oifname(one_of(sorted(site.line_interfaces)))
        table.prepend("output", from_gateway, by_line, goto(_WRONG_SOURCE))

    unknown = ct_state("new", "invalid", "untracked")
    table.prepend("input", iifname(transit), unknown, count("input_refused"), DROP)
    table.prepend("nat_postrouting", iifname(transit), {"masquerade": None})
    table.prepend("output", oifname(transit), jump(_TO_TRANSIT))
    _add_output_chains(table, site, providers)
    _keep_on_uplinks(table, site, providers)


def _add_output_chains(table: TableWriter, site: GatewayView, providers: list[str]) -> None:
    """Add the chains that refuse the local packets which a transit interface must not carry."""
    table.chain(_WRONG_SOURCE)
    table.rule(_WRONG_SOURCE, meta("l4proto", "tcp"), {"reject": {"type": "tcp reset"}})
    table.rule(_WRONG_SOURCE, DROP, comment="the source address is not for this interface")
    table.chain(_TO_TRANSIT)
    tunnel_ports = {device.vip_port for device in site.cluster.devices.values() if device.vip_port}
    for port in sorted(tunnel_ports):
        why = "only the ACTIVE gateway may use a tunnel"
        table.rule(_TO_TRANSIT, payload("udp", "sport", port), DROP, comment=why)
    for name in providers:
        for family in transit_families(site.cluster, name):
            own = transit_address(site.cluster, name, site.name, family).ip
            # A broadcast or multicast would show the provider a second MAC.
            table.rule(
                _TO_TRANSIT, address_in("saddr", [own], family), destination_is_remote(), RETURN
            )
    table.rule(_TO_TRANSIT, goto(_WRONG_SOURCE))


def _keep_on_uplinks(table: TableWriter, site: GatewayView, providers: list[str]) -> None:
    """Add the rules that route a BACKUP's flow by the line that the BACKUP has chosen."""
    for name, uplink in site.policy.uplinks.items():
        if uplink.segment in providers:
            others = 0xFFFFFFFF ^ UPLINK_ID_MAX << UPLINK_SHIFT
            take = mark_set(others, uplink_id(site.policy, name) << UPLINK_SHIFT)
            table.prepend("mark_flow", iifname(transit_interface(uplink.segment)), take, RETURN)
