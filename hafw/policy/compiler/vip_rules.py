"""The rules of table hafw_policy for TCP packets to a VIP that belong to no known flow. Pure.

After a failover, a client of a service on the gateway talks to a TCP stack that does not know its
connection. A reset makes the client reconnect, whereas silence would leave it hanging for a
quarter of an hour. (First packets differ: a VIP never reports a closed port, see
`hafw.policy.compiler.filter`.)

But such a packet may also belong to a translated flow whose entry is still being replicated, or
finds the packet outside its window. A reset would then kill a live connection. Therefore:

- A VIP that no NAT rule uses replies like any address, subject to the policy.
- A VIP that NAT uses drops the packet, unless its port has a local listener and no port forward.
"""

from __future__ import annotations

from collections.abc import Iterator

from hafw.policy.compiler.cluster_rules import UNKNOWN_TO_VIP
from hafw.policy.compiler.expressions import (
    DROP,
    RETURN,
    Expression,
    TableWriter,
    count,
    has_socket,
    meta,
    payload,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.nat import destination_parts
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.nat import Pool


def add_vip_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that handle invalid packets to a VIP. Call it after adding all NAT rules."""
    translated = _nat_addresses(table, site)
    for family, address_type in ((4, "ipv4_addr"), (6, "ipv6_addr")):
        vips = [str(vip) for vip in site.all_vips(family) if str(vip) in translated]
        table.set(f"translated{family}", address_type, vips)
    _add_invalid_packet_rules(table)


def _nat_addresses(table: TableWriter, site: GatewayView) -> set[str]:
    """Return addresses that NAT uses as a new source or an original destination, including all
    such VIPs.
    """
    vips = [*site.all_vips(4), *site.all_vips(6)]
    if site.policy.nft_text.says("snat|dnat|redirect|masquerade"):
        return set(map(str, vips))  # A map or a variable may stand for any of them.
    new = {str(rule[-1]["snat"]["addr"]) for rule in table.rules_with("nat_postrouting", "snat")}
    pools = [
        pool for _, snat in enabled(site.policy.nat.snat) for pool in snat.address if pool.size > 1
    ]
    pools += [Pool.of(rule.outside) for _, rule in site.policy.nat.maps]
    new |= {str(vip) for vip in vips if any(vip in pool for pool in pools)}
    forwarded = {
        str(vip)
        for _, dnat in enabled(site.policy.nat.dnat)
        for part in destination_parts(site, dnat)
        for vip in part.vips
    }
    return new | forwarded


def _add_invalid_packet_rules(table: TableWriter) -> None:
    """Fill the chain that drops invalid packets to a VIP if they may belong to a NAT flow.

    Packets that return from the chain continue to the policy's rules.
    """
    tcp = meta("l4proto", "tcp")
    for matches in _dnat_matches(table):
        table.rule(UNKNOWN_TO_VIP, *matches, count("vip_invalid"), DROP)
    for protocol, vips in (("ip", "@translated4"), ("ip6", "@translated6")):
        table.rule(UNKNOWN_TO_VIP, tcp, payload(protocol, "daddr", vips, "!="), RETURN)
    table.rule(UNKNOWN_TO_VIP, tcp, has_socket(), RETURN)
    table.rule(UNKNOWN_TO_VIP, count("vip_invalid"), DROP)


def _dnat_matches(table: TableWriter) -> Iterator[list[Expression]]:
    """Yield the match conditions of each DNAT rule in the table."""
    for rule in table.rules_with("nat_prerouting", "dnat"):
        yield [part for part in rule if "match" in part]
