"""The rules of table hafw_policy around the steering of routed segments (ADR 0049). Pure.

``bpf/steer.bpf.c`` passes a group's packets to the group's interface. A packet that is still on
the segment's own interface must therefore be for the node itself. Any other has missed the gate,
and is dropped before conntrack can see it.
"""

from __future__ import annotations

from hafw.base.flow import USER_MARK_MASK
from hafw.config.attraction.routed import RELAY_DEVICE
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    RETURN,
    Expression,
    TableWriter,
    address_in,
    count,
    ct_state,
    destination_is_remote,
    iifname,
    jump,
    mark_set,
    one_of,
    payload,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.self_test import backup_probes

_UNSTEERED = "unsteered"
_RELAY = "relay"
_NOTRACK: Expression = {"notrack": None}


def add_relay_rules(table: TableWriter, site: GatewayView) -> None:
    """Put the rules for unsteered packets, the relay and the health ports before all others."""
    routed = [segment for segment in site.segments if segment in site.cluster.routed.segments]
    if not routed:
        return
    own = sorted({site.device(segment) for segment in routed})
    table.chain(_UNSTEERED)
    table.rule(_UNSTEERED, iifname(RELAY_DEVICE), count("other_way"), DROP)
    for matches in backup_probes(site) if site.cluster.self_test.routed else ():
        table.rule(_UNSTEERED, *matches, RETURN)
    vips = payload("ip", "daddr", "@vips4"), payload("ip6", "daddr", "@vips6")
    for destination in (destination_is_remote(), *vips):
        table.rule(_UNSTEERED, destination, count("held_elsewhere"), DROP)
    table.prepend("raw_prerouting", iifname(one_of([*own, RELAY_DEVICE])), jump(_UNSTEERED))
    _admit_relay(table, site)
    if ports := sorted(group.health_port for group in site.groups.values() if group.health_port):
        devices = [
            *own,
            *(interface.name for interface in site.group_interfaces if interface.routed),
        ]
        probe = payload("tcp", "dport", one_of(ports))
        local = mark_set(USER_MARK_MASK, 0)  # A flow without a group is not replicated.
        table.prepend("input", probe, iifname(one_of(devices)), ct_state("new"), local, ACCEPT)


def _admit_relay(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that pass VXLAN between gateways untracked, and close its port to others."""
    port = payload("udp", "dport", site.cluster.routed.relay_port)
    table.chain(_RELAY)
    table.prepend("raw_prerouting", port, jump(_RELAY))
    table.prepend("input", port, count("input_refused"), DROP)
    for link in site.replicas():
        family = link.own[0].version
        from_peer, to_peer = (
            address_in(field, link.others, family) for field in ("saddr", "daddr")
        )
        to_us = address_in("daddr", link.own, family)
        if from_peer and to_peer and to_us:
            table.rule(_RELAY, iifname(link.device), from_peer, to_us, _NOTRACK, ACCEPT)
            table.prepend("input", port, iifname(link.device), from_peer, to_us, ACCEPT)
            table.prepend("raw_output", port, to_peer, _NOTRACK, ACCEPT)
