"""The rules of table hafw_policy that the cluster needs whatever the policy says. Pure.

=============== ==============================================================================
first_packets   Drops new flows during a handover, and writes group and node into the ct mark.
                Its type is nat, so the kernel calls it only for the first packet of a flow.
forward         Before the policy's rules: selects conntrack events
                (`hafw.policy.compiler.event_masks`), accepts established flows, and drops packets
                that are untracked, invalid, or new and not sent to a group.
without_flow    Drops the untracked and invalid packets, so that other packets pass one check.
to_own_mac      Drops packets of another gateway's flows, even established ones. The senders
                of all packets are recorded (`hafw.policy.compiler.sightings`).
input           Drops new flows that reach a VIP on the wrong interface. Invalid packets to a
                VIP go to `hafw.policy.compiler.vip_rules`. A flow that ends here is local: its
                mark is cleared, so it is never replicated.
output          Disables events for local flows. Marks flows that SYNPROXY opens for a client
                with the group of the outgoing interface.
=============== ==============================================================================

Every drop has a named counter. The rules before conntrack are in `hafw.policy.compiler.antispoof`.
"""

from __future__ import annotations

from itertools import product

from hafw.base.flow import (
    GROUP_MASK,
    GROUP_SHIFT,
    MARK_MASK,
    OWNER_MASK,
    OWNER_SHIFT,
    USER_MARK_MASK,
    hafw_mark,
)
from hafw.config.balance import dispatch_tag
from hafw.policy.compiler.event_masks import (
    add_event_mask_chains,
    disable_local_events,
    initial_tcp_mask,
    sctp_tags_jump,
    tcp_mask_jump,
)
from hafw.policy.compiler.expressions import (
    DROP,
    Expression,
    TableWriter,
    address_in,
    count,
    ct,
    ct_mark_is,
    ct_not_confirmed,
    ct_state,
    iifname,
    jump,
    mark_set,
    meta,
    midstream,
    oifname,
    one_of,
    payload,
    payload_bits,
    source_is_remote,
)
from hafw.policy.compiler.gate_marks import GATE_HANDOVER_MARK, drop_if_gate_closed
from hafw.policy.compiler.gateway_view import GatewayView

FIRST_PACKETS = "first_packets"
UNKNOWN_TO_VIP = "unknown_to_vip"
TO_OWN_MAC = "to_own_mac"
LOST_REPLY = "lost_reply"
WITHOUT_FLOW = "without_flow"
DISPATCH_TAG_BITS = 56, 24
"""The offset and length of the tag in the Ethernet header of a dispatched frame."""
FIRST_PACKETS_PRIORITY = -190
COUNTERS = {
    "handover": "first packets during a switchover or a stand-in",
    "other_way": "first packets to a node's own MAC where only the virtual MAC is forwarded for",
    "invalid": "forwarded packets that conntrack finds invalid",
    "untracked": "packets to be forwarded that are not tracked: no rule knows their flow",
    "vip_invalid": "packets to a VIP that conntrack finds invalid",
}
"""Named counters and what each counts."""


def add_cluster_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the chain first_packets and the cluster's own leading rules of input and output."""
    for name in COUNTERS:
        table.counter(name)
    virtual = sorted(interface.name for interface in site.group_interfaces)
    table.set("virtual", "ifname", virtual)
    table.fixed_set("unforwarded", "ifname", _unforwarded_devices(site))
    # nf_nat_core.c, nf_nat_inet_fn: once a nat chain has translated, later ones are not called.
    # This chain must therefore come first; nft allows no priority at or before conntrack (-200).
    table.base_chain(FIRST_PACKETS, "prerouting", FIRST_PACKETS_PRIORITY, of="nat")
    _add_first_packet_rules(table, site)
    _add_input_rules(table, site)
    _mark_synproxy_flows(table, site)
    table.rule("output", *disable_local_events())


def _add_first_packet_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that drop new flows during a handover and mark other new flows with their
    group and node.
    """
    # A replicated one-way UDP flow is always `new`, but it is confirmed, so it is not dropped.
    # A flow that a helper expects passes, because its first packet has used up the expectation.
    handover = [meta("mark", GATE_HANDOVER_MARK), ct_state("new"), ct_not_confirmed()]
    table.rule(FIRST_PACKETS, *handover, count("handover"), DROP)
    for group in site.groups.values():
        mark = hafw_mark(group.index, site.node.id, site.node.id)
        devices = sorted(
            interface.name
            for interface in site.group_interfaces
            if interface.group_index == group.index
        )
        devices += sorted(
            name for name, index in site.marked_devices.items() if index == group.index
        )
        # Only `new`: an ICMP error is `related` to a live flow and must never rewrite its mark.
        table.rule(
            FIRST_PACKETS,
            ct_state("new"),
            iifname(one_of(devices)),
            ct("direction", "original"),
            ct_mark_is(MARK_MASK, 0),
            mark_set(USER_MARK_MASK, mark),
        )


def add_early_forward_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the forward rules that every packet passes before established flows are accepted."""
    drop_if_gate_closed(table, site, "forward")
    _drop_other_gateways_flows(table, site)
    add_event_mask_chains(table, *site.required_events)
    table.rule("forward", *tcp_mask_jump())
    table.rule("forward", *sctp_tags_jump())


def _unforwarded_devices(site: GatewayView) -> list[str]:
    """Return the interfaces that receive frames for this node's own MAC, and not for a group."""
    own = [site.device(segment) for segment in site.segments]
    links = [config.device for config in site.node.links.values()]
    return sorted({*own, *links} - set(site.marked_devices))


def _sent_to_own_mac(site: GatewayView) -> list[Expression]:
    """Return the matches for packets that arrived on one of the unforwarded interfaces.

    Nearly all packets arrive on a group's interface, whose name begins with `hv` or `hr`. One
    comparison with that prefix saves them the lookup.
    """
    lookup = iifname("@unforwarded")
    if not site.group_interfaces:
        return [lookup]
    prefix = site.group_interfaces[0].name[:2]
    if any(device.startswith(prefix) for device in _unforwarded_devices(site)):
        return [lookup]
    return [iifname(f"{prefix}*", "!="), lookup]


def _drop_other_gateways_flows(table: TableWriter, site: GatewayView) -> None:
    """Drop packets of another gateway's flows that were sent to this node's own MAC.

    A replica would let them pass as established. The ACTIVE node would then miss a part of the
    stream, and find the rest outside its TCP windows. In a balanced group, dispatched frames are
    exempt: an owner gets them this way, before the flow's mark names it.
    """
    table.chain(TO_OWN_MAC)
    table.chain(LOST_REPLY)
    not_ours = ct_mark_is(OWNER_MASK, site.node.id << OWNER_SHIFT, "!=")
    table.rule("forward", *_sent_to_own_mac(site), jump(TO_OWN_MAC))
    for group in sorted(site.cluster.groups.values(), key=lambda group: group.index):
        matches = [not_ours, ct_mark_is(GROUP_MASK, group.index << GROUP_SHIFT)]
        if group.is_balanced:
            tag = int.from_bytes(dispatch_tag(site.cluster, group))
            matches.append(payload_bits("ll", *DISPATCH_TAG_BITS, tag, "!="))
        table.rule(TO_OWN_MAC, *matches, jump(LOST_REPLY))
        table.rule(TO_OWN_MAC, *matches, count("other_way"), DROP)


def add_unknown_flow_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the forward rules that drop untracked, invalid and misdirected new packets."""
    # Packets that an nft file exempts from tracking go through the policy's rules one by one.
    way = iifname("@unforwarded") if site.policy.nft_text.says("notrack") else None
    table.chain(WITHOUT_FLOW)
    table.rule("forward", ct_state("untracked", "invalid"), jump(WITHOUT_FLOW))
    table.rule(WITHOUT_FLOW, ct_state("untracked"), way, count("untracked"), DROP)
    # Another gateway replies directly to hosts on its other segments, so this node sees only half
    # of such a connection. The policy's rules decide about each of those packets.
    for protocol, gateways in (("ip", "@gateways4"), ("ip6", "@gateways6")):
        elsewhere = payload(protocol, "daddr", gateways, "!=")
        table.rule(WITHOUT_FLOW, ct_state("invalid"), elsewhere, count("invalid"), DROP)
    table.rule("forward", *_sent_to_own_mac(site), ct_state("new"), count("other_way"), DROP)
    table.rule("forward", *disable_local_events(*site.required_events))


def _add_input_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the input rules that guard the VIPs and keep local flows from being replicated."""
    table.chain(UNKNOWN_TO_VIP)
    for protocol, vips in (("ip", "@vips4"), ("ip6", "@vips6")):
        to_vip = payload(protocol, "daddr", vips)
        drop_if_gate_closed(table, site, "input", to_vip)
        table.rule("input", to_vip, ct_state("invalid"), jump(UNKNOWN_TO_VIP))
        table.rule("input", to_vip, *midstream(), jump(UNKNOWN_TO_VIP))
        way = [iifname("lo", "!="), iifname("@virtual", "!="), iifname("@judged", "!=")]
        table.rule("input", to_vip, *way, ct_state("new"), count("other_way"), DROP)
    table.rule(
        "input", ct_state("new"), ct_mark_is(MARK_MASK, 0, "!="), mark_set(USER_MARK_MASK, 0)
    )
    table.rule("input", *disable_local_events())


def _mark_synproxy_flows(table: TableWriter, site: GatewayView) -> None:
    """Add output rules that mark flows opened by SYNPROXY for a client with their group.

    If several groups share the outgoing segment, only their `networks` can tell the group. Other
    flows get none, and are not replicated.
    """

    def add_rule(index: int, segments: list[str], hosts: Expression | None = None) -> None:
        """Give a group to the flows that leave by these segments."""
        table.rule(
            "output",
            ct_state("new"),
            ct_mark_is(MARK_MASK, 0),
            oifname(one_of(sorted({site.device(segment) for segment in segments}))),
            hosts,
            source_is_remote(),
            mark_set(USER_MARK_MASK, hafw_mark(index, site.node.id, site.node.id)),
            *initial_tcp_mask(*site.required_events),
        )

    if any(rule.synproxy for rule in site.policy.enabled_rules):
        # Between the networks of two groups, the steering chooses the higher index.
        for group in sorted(site.groups.values(), key=lambda group: -group.index):
            for field, family in product(("saddr", "daddr"), (4, 6)):
                if hosts := address_in(field, group.networks, family):
                    add_rule(group.index, site.cluster.routed_segments_of(group), hosts)
    for group in site.groups.values():
        others = (other for other in site.groups.values() if other is not group)
        shared = {site.device(segment) for other in others for segment in other.vips}
        if segments := [segment for segment in group.vips if site.device(segment) not in shared]:
            add_rule(group.index, segments)
