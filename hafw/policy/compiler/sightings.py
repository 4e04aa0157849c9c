"""The rules of table hafw_policy that record packets whose path a failover would break. Pure.

They change no verdict. Each puts a packet's addresses into a set for a few seconds, where hafwd
finds them (`sightings`, `stray_replies` and `forwarded_links` in `hafw.features.network`). The
fast path hides none of them: it takes only frames for a virtual MAC, and only flows that have had
replies.
"""

from __future__ import annotations

from hafw.base.flow import GROUP_MASK
from hafw.config.balance import dispatch_tag
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.cluster_rules import DISPATCH_TAG_BITS, LOST_REPLY, TO_OWN_MAC
from hafw.policy.compiler.expressions import (
    RETURN,
    Expression,
    TableWriter,
    ct_mark_is,
    ct_state,
    iifname,
    jump,
    meta,
    payload,
    payload_bits,
    tcp_flags,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import (
    LOST_REPLIES_SET,
    OWN_MAC_SENDERS_SET,
    SIGHTING_S,
    TUNNEL_ENDS_SET,
)

ELEMENTS_MAX = 256
"""A full set keeps the elements that packets renew, and takes no others."""
_VXLAN_PORTS = (4789, 8472)
"""The port of RFC 7348, and the default of Linux."""
_TUNNELS = "record_tunnels"
_STRAY_REPLY = "record_stray_reply"
STRAY_REPLIES_SET = "stray_replies{}"
"""The sets, by IP version, with the interface and the ends of each SYN-ACK without an entry."""


def record_own_mac_senders(table: TableWriter, site: GatewayView) -> None:
    """Record who sends packets of a group's flows to this node's own MAC.

    Call it after `add_early_forward_rules`, whose drops must come first.
    """
    key_types = ["ifname", "ether_addr"]
    table.set(OWN_MAC_SENDERS_SET, key_types, [], flags=["timeout"], size=ELEMENTS_MAX)
    table.set(LOST_REPLIES_SET, [*key_types, "nf_proto"], [], flags=["timeout"], size=ELEMENTS_MAX)
    for group in sorted(site.cluster.groups.values(), key=lambda group: group.index):
        if group.is_balanced:
            tag = int.from_bytes(dispatch_tag(site.cluster, group))
            table.rule(TO_OWN_MAC, payload_bits("ll", *DISPATCH_TAG_BITS, tag), RETURN)
    sender = {"meta": {"key": "iifname"}}, _field("ether", "saddr")
    record = _record(OWN_MAC_SENDERS_SET, *sender)
    table.rule(TO_OWN_MAC, ct_state("established"), ct_mark_is(GROUP_MASK, 0, "!="), record)

    # A reply is invalid if it arrives before the replica of its flow.
    table.rule(TO_OWN_MAC, ct_state("invalid"), jump(LOST_REPLY))
    for protocol, gateways in (("ip", "@gateways4"), ("ip6", "@gateways6")):
        table.rule(LOST_REPLY, payload(protocol, "daddr", gateways), RETURN)
    # Later TCP segments are left out: they come for a while after a host has used the former MAC.
    record = _record(LOST_REPLIES_SET, *sender, {"meta": {"key": "nfproto"}})
    table.rule(LOST_REPLY, tcp_flags(("syn", "ack"), ("syn", "ack")), record)
    table.rule(LOST_REPLY, meta("l4proto", "tcp", "!="), record)
    if may_get_stray_replies(site.cluster, site.name):
        _record_stray_replies(table)


def may_get_stray_replies(cluster: ClusterConfig, node: str) -> bool:
    """Return True if a gateway has a group whose replies another group's gateway may need.

    Shards pass such packets on.
    """
    is_member = any(node in group.order for group in cluster.groups.values())
    return is_member and len(cluster.groups) > 1 and not cluster.shards


def _record_stray_replies(table: TableWriter) -> None:
    """Record each SYN-ACK that reaches a group's interface, although no SYN has passed here."""
    table.chain(_STRAY_REPLY)
    table.rule("forward", ct_state("invalid"), iifname("@virtual"), jump(_STRAY_REPLY))
    ports = _field("tcp", "sport"), _field("tcp", "dport")
    for family, protocol in ((4, "ip"), (6, "ip6")):
        name = STRAY_REPLIES_SET.format(family)
        key_types = ["ifname", *2 * [f"ipv{family}_addr"], *2 * ["inet_service"]]
        table.set(name, key_types, [], flags=["timeout"], size=ELEMENTS_MAX)
        addresses = _field(protocol, "saddr"), _field(protocol, "daddr")
        record = _record(name, {"meta": {"key": "iifname"}}, *addresses, *ports)
        table.rule(_STRAY_REPLY, tcp_flags(("syn", "ack"), ("syn", "ack")), record)


def record_tunnel_ends(table: TableWriter) -> None:
    """Record the datagrams that may carry another gateway's VXLAN link.

    VXLAN has no fixed source port, so hafwd cannot look its flows up in conntrack. They never
    become established, so this rule can follow the one that accepts established flows.
    """
    table.chain(_TUNNELS)
    table.rule("forward", meta("l4proto", "udp"), jump(_TUNNELS))
    for family, protocol in ((4, "ip"), (6, "ip6")):
        name = TUNNEL_ENDS_SET.format(family)
        key_types = [f"ipv{family}_addr", f"ipv{family}_addr", "inet_service"]
        table.set(name, key_types, [], flags=["timeout"], size=ELEMENTS_MAX)
        addresses = _field(protocol, "saddr"), _field(protocol, "daddr")
        record = _record(name, *addresses, _field("udp", "dport"))
        table.rule(_TUNNELS, payload(protocol, "daddr", f"@gateways{family}"), record)
        for port in _VXLAN_PORTS:
            table.rule(_TUNNELS, payload("udp", "dport", port), record)


def _field(protocol: str, field: str) -> Expression:
    """Return the expression for a header field."""
    return {"payload": {"protocol": protocol, "field": field}}


def _record(name: str, *key: Expression) -> Expression:
    """Return the statement that adds a key to a set, or renews its timeout."""
    element = {"elem": {"val": {"concat": list(key)}, "timeout": SIGHTING_S}}
    return {"set": {"op": "update", "elem": element, "set": f"@{name}"}}
