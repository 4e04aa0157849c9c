"""The rules of table hafw_policy that assign conntrack helpers. Pure."""

from __future__ import annotations

from hafw.policy.compiler.cluster_rules import FIRST_PACKETS
from hafw.policy.compiler.expressions import (
    ACCEPT,
    Expression,
    TableWriter,
    ct,
    ct_state,
    iifname,
    jump,
    meta,
    payload_bits,
    ports_in,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.zones import zone_set
from hafw.policy.schema.helpers import KERNEL_HELPERS

_BROADCAST_HELPERS = ("netbios-ns", "snmp")
"""Helpers that expect the replies to broadcasts sent by the node itself."""


def add_helper_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that assign the policy's conntrack helpers to new flows by port."""
    for helper, ports in site.policy.helpers.items():
        comment = f"helpers.{helper}"
        ingress = iifname(f"@{zone_set('any', 'in')}")
        for protocol in KERNEL_HELPERS[helper]:
            port = ports_in(protocol, "dport", ports)
            assign = _helper_statement(table, helper, protocol)
            # The port comes first, which saves most flows the lookup of the interface.
            table.rule(FIRST_PACKETS, port, ct_state("new"), ingress, assign, comment=comment)
            if helper in _BROADCAST_HELPERS:
                table.rule("output", ct_state("new"), port, assign, comment=comment)


def _helper_statement(table: TableWriter, helper: str, protocol: str) -> Expression:
    """Declare a `ct helper` object in the table and return the statement that assigns it."""
    name = f"{helper}_{protocol}"
    table.helper(name, KERNEL_HELPERS[helper][protocol], protocol)
    return {"ct helper": name}


def accept_established(table: TableWriter, site: GatewayView, chain: str) -> None:
    """Add the rules that accept established and related packets in a chain."""
    if "sip" in site.policy.helpers or any(
        rule.helper == "sip" for rule in site.policy.enabled_rules
    ):
        related = f"{chain}_related_flows"
        table.chain(related)
        table.rule(chain, ct_state("established"), ACCEPT)
        table.rule(chain, ct_state("related"), jump(related))
        _add_sip_signalling_rules(table, related)
        table.rule(related, ct_state("related"), ACCEPT)
    else:
        table.rule(chain, ct_state("established", "related"), ACCEPT)


def _add_sip_signalling_rules(table: TableWriter, chain: str) -> None:
    """Add rules that assign the SIP helper to signalling flows, in a chain for related packets.

    A call to a registered telephone is an expected flow that the helper must inspect too. The
    kernel's own expectations say so, but a replicated one created through ctnetlink cannot. `ct
    helper` matches the master's helper. Media flows are also expected: RTP begins with the bits
    10, a SIP request with a capital letter. Expected flows skip chain first_packets, because they
    are already translated.
    """
    for protocol in KERNEL_HELPERS["sip"]:
        table.rule(
            chain,
            meta("l4proto", protocol),
            ct("helper", "sip"),
            payload_bits("th", 64, 3, 0b010) if protocol == "udp" else None,
            _helper_statement(table, "sip", protocol),
            comment="helpers.sip: signalling of an expected flow",
        )


def assign_helper(table: TableWriter, chain: str, helper: str, comment: str) -> None:
    """Add rules that assign a conntrack helper to every flow that passes through a chain."""
    for protocol in KERNEL_HELPERS[helper]:
        assigned = _helper_statement(table, helper, protocol)
        table.rule(chain, meta("l4proto", protocol), assigned, comment=comment)
