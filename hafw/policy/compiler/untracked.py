"""The rules of table hafw_policy for `notrack`: forwarding without conntrack entries. Pure.

Without state, replies are matched by swapping sources and destinations; a SYN is not accepted as a
reply. The decision is made before routing, so a fib lookup finds the outgoing interface.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hafw.policy.compiler.expressions import (
    ACCEPT,
    RETURN,
    Expression,
    TableWriter,
    count,
    ct_state,
    destination_not_local,
    iifname,
    jump,
    routed_by,
    syn,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.matches import rule_matches
from hafw.policy.compiler.zones import by_zones, shared_interface_cases, to_gateway, zone_cases
from hafw.policy.schema.conditions import enabled

CHAIN = "untracked"
_SWAPPED = {"saddr": "daddr", "daddr": "saddr", "sport": "dport", "dport": "sport"}


def add_notrack_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that exempt `notrack` traffic from conntrack and accept it in both directions.

    Call it before adding the forward rule that drops untracked packets.
    """
    if not (items := list(enabled(site.policy.notrack))):
        return
    table.base_chain(CHAIN, "prerouting", -290)
    table.rule(CHAIN, iifname("@unforwarded"), ACCEPT)
    for version in (4, 6):
        table.rule(CHAIN, to_gateway(version), ACCEPT)  # Only rules to `self` open a gateway.
    for chain, verdict in (("untrack_answer", {"notrack": None}), ("accept_answer", ACCEPT)):
        table.chain(chain)
        table.rule(chain, syn(), RETURN)
        table.rule(chain, verdict)
    for number, item in items:
        comment = f"notrack.{number}" + (f": {item.comment}" if item.comment else "")
        for family, request in rule_matches(site, item, macs=False):
            for ingress, egress, matches, untrack, accept in (
                (item.from_, item.to, request, {"notrack": None}, ACCEPT),
                (
                    item.to,
                    item.from_,
                    _swapped(request),
                    jump("untrack_answer"),
                    jump("accept_answer"),
                ),
            ):
                (way_in,) = by_zones(site, ingress, "in")
                for routed in _routed_to(site, egress, family):
                    table.rule(CHAIN, way_in, *matches, *routed, untrack, comment=comment)
                for way_out, only in zone_cases(site, egress, "out"):
                    if {only, family} != {4, 6}:
                        ways = [ct_state("untracked"), way_in, *way_out]
                        table.rule("forward", *ways, *matches, count(), accept, comment=comment)


def _routed_to(
    site: GatewayView, zones: list[str], family: int | None
) -> Iterator[list[Expression]]:
    """Yield the alternative conditions for packets that will be routed to one of the zones."""
    for device in sorted({device for zone in zones for device in site.outgoing(zone)}):
        yield [destination_not_local(), routed_by(device)]
    for device, matches, only in shared_interface_cases(site, zones, "out"):
        if family in (None, only):
            yield [*matches, destination_not_local(), routed_by(device)]


def _swapped(part: Any) -> Any:
    """Return a copy of nft expressions with source and destination addresses and ports swapped."""
    if isinstance(part, list):
        return [_swapped(child) for child in part]
    if isinstance(part, dict):
        return {k: _SWAPPED.get(v, v) if k == "field" else _swapped(v) for k, v in part.items()}
    return part
