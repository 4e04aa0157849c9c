"""Conntrack helpers. Part of table hafw_policy. Pure."""

from __future__ import annotations

from hafw.policy.file.helpers import KERNEL_HELPERS
from hafw.policy.tables.cluster_part import FIRST_PACKETS
from hafw.policy.tables.expressions import (
    ACCEPT,
    Expression,
    TableWriter,
    ct,
    ct_state,
    iifname,
    meta,
    payload_bits,
    ports_in,
)
from hafw.policy.tables.site import Site
from hafw.policy.tables.ways import zone_set

_OF_BROADCASTS = ("netbios-ns", "snmp")
"""These expect the answers to what the node itself asks of a whole network."""


def helpers_part(table: TableWriter, site: Site) -> None:
    for helper, ports in site.policy.helpers.items():
        comment, came = f"helpers.{helper}", iifname(f"@{zone_set('any', 'in')}")
        for protocol in KERNEL_HELPERS[helper]:
            assigned = [ports_in(protocol, "dport", ports), _assign(table, helper, protocol)]
            table.rule(FIRST_PACKETS, ct_state("new"), came, *assigned, comment=comment)
            if helper in _OF_BROADCASTS:
                table.rule("output", ct_state("new"), *assigned, comment=comment)


def _assign(table: TableWriter, helper: str, protocol: str) -> Expression:
    """The statement; its object is declared."""
    name = f"{helper}_{protocol}"
    table.helper(name, KERNEL_HELPERS[helper][protocol], protocol)
    return {"ct helper": name}


def accept_known(table: TableWriter, site: Site, chain: str) -> None:
    if "sip" in site.policy.helpers or any(rule.helper == "sip" for rule in site.policy.rules):
        table.rule(chain, ct_state("established"), ACCEPT)
        _sip_signalling(table, chain)
    table.rule(chain, ct_state("established", "related"), ACCEPT)


def _sip_signalling(table: TableWriter, chain: str) -> None:
    """A call to a telephone that has registered is expected, and must be looked into as well. The
    kernel says so in its own expectations; one that ctnetlink made (a replica's) cannot, and then
    these rules do. `ct helper` is that of the master. Media are expected too: RTP begins with the
    bits 10, a SIP request with a capital letter. Not in first_packets: what is expected has its
    translation from the beginning, and does not come there."""
    for protocol in KERNEL_HELPERS["sip"]:
        table.rule(
            chain,
            ct_state("related"),
            meta("l4proto", protocol),
            ct("helper", "sip"),
            payload_bits("th", 64, 3, 0b010) if protocol == "udp" else None,
            _assign(table, "sip", protocol),
            comment="helpers.sip: signalling of an expected flow",
        )


def assign_helper(table: TableWriter, chain: str, helper: str, comment: str) -> None:
    """For the flows of a rule, whose first packets come by this chain."""
    for protocol in KERNEL_HELPERS[helper]:
        assigned = _assign(table, helper, protocol)
        table.rule(chain, meta("l4proto", protocol), assigned, comment=comment)
