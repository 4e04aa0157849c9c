"""The rules of table hafw_policy for packets that reach one gateway through another. Pure.

=============== ==============================================================================
to_gateways     On the ACTIVE node: the rules to `self`, for packets to another gateway. No
                other rule can open a gateway, because only the ACTIVE node sees the real zone.
foreign_source  On the receiver: packets to its own address with a source of another segment.
input_routed    The rules to `self` for those that pass, with the zone of their source.
check_reply     On every gateway: its replies to a segment's hosts must not go to a neighbour
                on another segment, or to a provider.
=============== ==============================================================================

The receiver must not believe a source address. The ACTIVE node therefore forwards with a hop limit
of 255, which no sender beyond a router can imitate (RFC 5082). A neighbour can, so this admits
only TCP and ping. Both are useless without the replies, which go to the address's real owner.
Routes alone do not ensure that: while a segment's interface is down or has no address, the default
route leads to its hosts. The replies are checked, and not the route to the source, because `fib`
sees neither a VRF nor an uplink on every kernel. The check also covers `ssh_from`.

The receiver replies directly, so the ACTIVE node sees half of a TCP connection, and finds every
packet after the SYN invalid. Those packets go through the rules too, or anybody could send them.
"""

from __future__ import annotations

from itertools import product

from hafw.base.flow import UPLINK_SHIFT
from hafw.policy.compiler.antispoof import add_network_dispatch
from hafw.policy.compiler.expressions import (
    DROP,
    RETURN,
    Expression,
    TableWriter,
    address_in,
    count,
    ct,
    ct_mark_is,
    ct_state,
    goto,
    iifname,
    jump,
    meta,
    oifname,
    one_of,
    payload,
    payload_set,
    peer,
)
from hafw.policy.compiler.gateway_view import GatewayView, Net
from hafw.policy.compiler.line_sets import add_delegated_dispatch, delegated_matches
from hafw.policy.compiler.zones import ROUTED, TO_GATEWAYS, to_gateway
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.marks import uplink_id

_FOREIGN_SOURCE = "foreign_source"
_CHECK_REPLY = "check_reply"
_STRAY_REPLY = "stray_reply"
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
        others = [segment for segment in site.segments if site.device(segment) != device]
        foreign = []
        for segment in others:
            foreign += site.networks(segment)
        for delegated in delegated_matches(site, "saddr", others):
            table.rule("input", iifname(device), delegated, goto(_FOREIGN_SOURCE))
        for family in (4, 6):
            if sources := address_in("saddr", foreign, family):
                table.rule("input", iifname(device), sources, goto(_FOREIGN_SOURCE))
    _add_reply_check(table, site)


def _add_reply_check(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that drop this node's replies to a segment's hosts if others would get them.

    Tunnels and undeclared interfaces are exempt, because a host may really be routed there.
    """
    table.chain(_CHECK_REPLY)
    table.chain(_STRAY_REPLY)
    # The kernel may answer a packet that conntrack finds invalid. Its answer has no direction.
    table.prepend("output", ct_state("invalid"), jump(_CHECK_REPLY))
    table.prepend("output", ct("direction", "reply"), jump(_CHECK_REPLY))
    chains: dict[Net, str] = {}
    neighbours = {*_provider_devices(site), *site.line_interfaces}
    for segment in site.segments:
        chain = f"reply_to_{segment}_network"
        devices = [site.device(segment), *site.virtual_devices(segment)]
        table.chain(chain)
        table.rule(chain, oifname(one_of(devices)), RETURN)
        table.rule(chain, goto(_STRAY_REPLY))
        chains |= dict.fromkeys(site.networks(segment), chain)
        add_delegated_dispatch(table, site, _CHECK_REPLY, "daddr", {segment: chain})
        neighbours.update(devices)
    add_network_dispatch(table, _CHECK_REPLY, "daddr", chains)
    table.rule(_STRAY_REPLY, oifname(one_of(sorted(neighbours))), count("spoofed"), DROP)
    # `oifname` is the interface of the first lookup, even if an uplink has rerouted the reply.
    # ICMP errors about forwarded flows have an uplink too, but they are `related`.
    for name in site.policy.uplinks:
        mark = uplink_id(site.policy, name) << UPLINK_SHIFT
        by_uplink = ct_mark_is(site.names.uplink_mask, mark)
        table.rule(_STRAY_REPLY, ct_state("established"), by_uplink, count("spoofed"), DROP)


def _provider_devices(site: GatewayView) -> list[str]:
    """Return the interfaces in `devices` that hide the site behind a masquerade, such as PPPoE."""
    found = []
    for _, masquerade in enabled(site.policy.nat.masquerade):
        for zone in set(masquerade.to) - {"any"}:
            found += site.outgoing(zone)
    return [device for device in found if not device.endswith("*")]


def _adjacent(site: GatewayView, family: int) -> list[Expression]:
    """Return (interface, address) set elements for the gateways that no router separates from us.

    Raising the hop limit towards a router could make a routing loop endless.
    """
    found: list[Expression] = []
    for port, gateway in product(site.node.segments.values(), site.other_gateways(family)):
        if any(gateway in own.network for own in port.addresses):
            found.append({"concat": [port.device, str(gateway)]})
    return found
