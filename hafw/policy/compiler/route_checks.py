"""The rules of table hafw_policy that keep a route from bypassing a zone's rules. Pure.

A rule's `to` matches the outgoing interface. If a second interface is in a segment's subnet, the
kernel may reach the segment's hosts through it, and no rule for their zone would match. Such new
flows are dropped before the policy's rules.

A group's tunnels are exempt. A host that is routed into one, such as a PPP client with a LAN
address, really is in the tunnel's zone.
"""

from __future__ import annotations

from hafw.policy.compiler.antispoof import add_network_dispatch
from hafw.policy.compiler.expressions import (
    DROP,
    RETURN,
    TableWriter,
    count,
    family_is,
    jump,
    next_hop_in,
    oifname,
    one_of,
)
from hafw.policy.compiler.gateway_view import GatewayView, Net
from hafw.policy.compiler.line_sets import add_delegated_dispatch

COUNTERS = {"misrouted": "first packets for a segment that would leave by another interface"}

_FORWARDED = "check_route"
_OWN = "check_own_route"


def add_route_checks(table: TableWriter, site: GatewayView) -> None:
    """Add the checks to the chains forward and output. Call it before adding policy rules."""
    for name in COUNTERS:
        table.counter(name)
    for segment in site.segments:
        chain = _chain_name(segment)
        table.chain(chain)
        table.rule(chain, oifname(site.device(segment), "!="), count("misrouted"), DROP)
    _add_check(table, site, _FORWARDED, site.segments)
    table.rule("forward", jump(_FORWARDED))
    # The gateway's own packets pass by default, so there is nothing to bypass without a refusal.
    if restricted := _segments_refused_to_self(site):
        _add_check(table, site, _OWN, restricted)
        table.rule("output", oifname("@virtual", "!="), jump(_OWN))


def _chain_name(segment: str) -> str:
    """Return the name of the chain that checks packets for a segment's networks."""
    return f"to_{segment}_network"


def _add_check(table: TableWriter, site: GatewayView, chain: str, segments: list[str]) -> None:
    """Add a chain that drops misrouted packets for the hosts and routers of these segments."""
    table.chain(chain)
    for name, device in site.cluster.devices.items():
        if device.group is not None and name not in site.cluster.providers:
            table.rule(chain, oifname(site.egress_device(name)), RETURN)
    chains: dict[Net, str] = {}
    subnets: list[Net] = []
    for segment in segments:
        chains |= dict.fromkeys(site.networks(segment), _chain_name(segment))
        add_delegated_dispatch(table, site, chain, "daddr", {segment: _chain_name(segment)})
        if segment not in site.cluster.routed.segments:
            subnets += site.networks(segment)
    add_network_dispatch(table, chain, "daddr", chains)
    elsewhere = oifname(one_of(sorted(set(map(site.device, site.segments)))), "!=")
    for family in (4, 6):
        if routers := next_hop_in(subnets, family):
            table.rule(chain, family_is(family), elsewhere, routers, count("misrouted"), DROP)


def _segments_refused_to_self(site: GatewayView) -> list[str]:
    """Return the segments of the zones to which a rule refuses the gateway's own packets."""
    found = set[str]()
    for rule in site.policy.enabled_rules:
        if "self" in rule.from_ and rule.action in ("drop", "reject"):
            for zone in set(rule.to) - {"any", "self"}:
                found.update(site.zone_segments(zone))
    return sorted(found)
