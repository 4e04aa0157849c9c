"""What a VIP says of TCP packets that belong to no flow. Part of table hafw_policy. Pure.

A client whose connection to a service of the gateway began at the other node speaks to a stack
that has never heard of it. The stack answers with a reset, and the client connects anew; silence
would leave it hanging for a quarter of an hour. (First packets are another matter: a VIP does not
say that a port is closed, `hafw.policy.rules.filter`.)

But the same packet may belong to a flow that is translated: its entry can be on its way from the
other node, or be there and find the packet out of its window. A reset would then kill a live
connection. So a VIP answers where no such flow can be:

=============================== ===============================================================
VIP that no translation uses    answers as any address does, within the rules of the policy
VIP that some translation uses  silent, but for connections to ports that somebody on this node
                                listens to and that lead nowhere else
=============================== ===============================================================
"""

from __future__ import annotations

from collections.abc import Iterator

from hafw.policy.file.nat import Pool
from hafw.policy.tables.cluster_part import UNKNOWN_TO_VIP
from hafw.policy.tables.expressions import (
    DROP,
    RETURN,
    Expression,
    TableWriter,
    count,
    has_socket,
    meta,
    payload,
)
from hafw.policy.tables.nat import destination_parts
from hafw.policy.tables.site import Site


def vip_part(table: TableWriter, site: Site) -> None:
    """After all translations."""
    translated = _translated(table, site)
    for family, of in ((4, "ipv4_addr"), (6, "ipv6_addr")):
        vips = [str(vip) for vip in site.all_vips(family) if str(vip) in translated]
        table.set(f"translated{family}", of, vips)
    _unknown(table)


def _translated(table: TableWriter, site: Site) -> set[str]:
    """VIPs that flows through this gateway have as an end."""
    vips = [*site.all_vips(4), *site.all_vips(6)]
    if site.policy.nft_text.says("snat|dnat|redirect|masquerade"):
        return set(map(str, vips))  # A map or a variable may stand for any of them.
    new = {str(rule[-1]["snat"]["addr"]) for rule in table.rules_with("nat_postrouting", "snat")}
    pools = [pool for snat in site.policy.nat.snat for pool in snat.address if pool.size > 1]
    pools += [Pool.of(rule.outside) for _, rule in site.policy.nat.maps]
    new |= {str(vip) for vip in vips if any(vip in pool for pool in pools)}
    asked = {
        str(vip)
        for dnat in site.policy.nat.dnat
        for part in destination_parts(site, dnat)
        for vip in part.vips
    }
    return new | asked


def _unknown(table: TableWriter) -> None:
    """The chain that conntrack's invalid packets to a VIP come to. What returns goes on to the
    rules, and to the stack if one accepts it."""
    tcp = meta("l4proto", "tcp")
    for matches in _led_elsewhere(table):
        table.rule(UNKNOWN_TO_VIP, *matches, count("vip_invalid"), DROP)
    for protocol, vips in (("ip", "@translated4"), ("ip6", "@translated6")):
        table.rule(UNKNOWN_TO_VIP, tcp, payload(protocol, "daddr", vips, "!="), RETURN)
    table.rule(UNKNOWN_TO_VIP, tcp, has_socket(), RETURN)
    table.rule(UNKNOWN_TO_VIP, count("vip_invalid"), DROP)


def _led_elsewhere(table: TableWriter) -> Iterator[list[Expression]]:
    """Conditions of what the policy translates."""
    for rule in table.rules_with("nat_prerouting", "dnat"):
        yield [part for part in rule if "match" in part]
