"""The rules of table hafw_policy for packets that reach one gateway through another. Pure.

=============== ==============================================================================
to_gateways     On the ACTIVE node: the rules to `self`, for packets to another gateway. No
                other rule can open a gateway, because only the ACTIVE node sees the real zone.
foreign_source  On the receiver: packets to its own address with a source of another segment.
input_routed    The rules to `self` for those that pass, with the zone of their source.
=============== ==============================================================================

The receiver must not believe a source address. The ACTIVE node therefore forwards with a hop limit
of 255, which no sender beyond a router can imitate (RFC 5082). A neighbour can, so this admits
only TCP and ping. Both are useless without the replies, which go to the address's real owner.
"""

from __future__ import annotations

from itertools import product

from hafw.policy.compiler.expressions import (
    DROP,
    Expression,
    TableWriter,
    address_in,
    count,
    goto,
    iifname,
    meta,
    payload,
    payload_set,
    peer,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.zones import ROUTED, TO_GATEWAYS, to_gateway

_FOREIGN_SOURCE = "foreign_source"
_ADJACENT = "adjacent_gateways"
_HOP_LIMIT = 255
_HOP_LIMIT_FIELDS = {4: ("ip", "ttl"), 6: ("ip6", "hoplimit")}


def add_peer_access_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the chains, and the rules that lead to them. Call it before adding policy rules."""
    for chain in (TO_GATEWAYS, _FOREIGN_SOURCE, ROUTED):
        table.chain(chain)
    for family, field in _HOP_LIMIT_FIELDS.items():
        table.set(f"{_ADJACENT}{family}", ["ifname", f"ipv{family}_addr"], _adjacent(site, family))
        table.rule("forward", to_gateway(family), goto(TO_GATEWAYS))
        to_adjacent = peer(family, "out", _ADJACENT)
        ping = payload("icmp" if family == 4 else "icmpv6", "type", "echo-request")
        for service in (meta("l4proto", "tcp"), ping):
            table.rule(TO_GATEWAYS, to_adjacent, service, payload_set(*field, _HOP_LIMIT))
            table.rule(_FOREIGN_SOURCE, payload(*field, _HOP_LIMIT), service, goto(ROUTED))
    table.rule(_FOREIGN_SOURCE, count("spoofed"), DROP)
    for device in dict.fromkeys(map(site.device, site.segments)):
        foreign = []
        for segment in site.segments:
            if site.device(segment) != device:
                foreign += site.networks(segment)
        for family in (4, 6):
            if sources := address_in("saddr", foreign, family):
                table.rule("input", iifname(device), sources, goto(_FOREIGN_SOURCE))


def _adjacent(site: GatewayView, family: int) -> list[Expression]:
    """Return (interface, address) set elements for the gateways that no router separates from us.

    Raising the hop limit towards a router could make a routing loop endless.
    """
    found: list[Expression] = []
    for port, gateway in product(site.node.segments.values(), site.other_gateways(family)):
        if any(gateway in own.network for own in port.addresses):
            found.append({"concat": [port.device, str(gateway)]})
    return found
