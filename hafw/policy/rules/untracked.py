"""`notrack`: what is forwarded without a conntrack entry. Part of table hafw_policy. Pure.

Nothing remembers who asked, so the way back is the way there with sources and destinations
swapped, but for a SYN. It is decided before routing: the routing table is asked where the packet
will leave.
"""

from __future__ import annotations

from typing import Any

from hafw.policy.tables.expressions import (
    ACCEPT,
    RETURN,
    TableWriter,
    count,
    ct_state,
    iifname,
    is_for_others,
    jump,
    routed_by,
    syn,
)
from hafw.policy.tables.matches import rule_matches
from hafw.policy.tables.site import Site
from hafw.policy.tables.ways import by_zones

CHAIN = "untracked"
_SWAPPED = {"saddr": "daddr", "daddr": "saddr", "sport": "dport", "dport": "sport"}


def untracked_part(table: TableWriter, site: Site) -> None:
    """Before chain forward drops what is not tracked."""
    if not site.policy.notrack:
        return
    table.base_chain(CHAIN, "prerouting", -290)
    table.rule(CHAIN, iifname("@unforwarded"), ACCEPT)
    for chain, verdict in (("untrack_answer", {"notrack": None}), ("accept_answer", ACCEPT)):
        table.chain(chain)
        table.rule(chain, syn(), RETURN)
        table.rule(chain, verdict)
    for number, item in enumerate(site.policy.notrack):
        comment = f"notrack.{number}" + (f": {item.comment}" if item.comment else "")
        for _, there in rule_matches(site, item):
            for came, goes, matches, untrack, accept in (
                (item.from_, item.to, there, {"notrack": None}, ACCEPT),
                (
                    item.to,
                    item.from_,
                    _swapped(there),
                    jump("untrack_answer"),
                    jump("accept_answer"),
                ),
            ):
                (way_in,), (way_out,) = by_zones(site, came, "in"), by_zones(site, goes, "out")
                for device in sorted({d for zone in goes for d in site.outgoing(zone)}):
                    routed = [is_for_others(), routed_by(device)]
                    table.rule(CHAIN, way_in, *matches, *routed, untrack, comment=comment)
                ways = [ct_state("untracked"), way_in, way_out]
                table.rule("forward", *ways, *matches, count(), accept, comment=comment)


def _swapped(part: Any) -> Any:
    if isinstance(part, list):
        return [_swapped(each) for each in part]
    if isinstance(part, dict):
        return {k: _SWAPPED.get(v, v) if k == "field" else _swapped(v) for k, v in part.items()}
    return part
