"""What the cluster itself needs of nftables, whatever the policy says. Part of table hafw_policy.
Pure.

====================== ========================================================================
first_packets           of type nat, for the kernel calls such a chain for the first packet of a
                        flow alone, between conntrack and NAT: in a hand-over no new flow; the
                        mark of a flow that comes by a virtual MAC device
forward                 before the rules: which events of a flow become messages
                        (`hafw.policy.tables.event_masks`); what is established goes on; untracked,
                        invalid, and first packets that came another way than by a virtual MAC
                        device drop
to_own_mac              before what is established: packets of another gateway's flows drop
input                   before the rules, to a VIP: first by another way drops; what is invalid
                        has its own chain (`hafw.policy.tables.vip_part`), because a stack without
                        the entry would answer with a RST from the VIP. A flow that ends here is
                        the node's own: its mark goes back to 0 (never replicated)
output                  a flow of the node's own, too: like that one it is silent. But a host's
                        flow may begin here: SYNPROXY answers the client itself, and its SYN to the
                        server makes the entry. By where it leaves it gets its group's mark
====================== ========================================================================

Every drop has a named counter. What is before connection tracking is in
`hafw.policy.tables.sources`.
"""

from __future__ import annotations

from hafw.flow import (
    GROUP_MASK,
    GROUP_SHIFT,
    MARK_MASK,
    OWNER_MASK,
    OWNER_SHIFT,
    USER_MARK_MASK,
    hafw_mark,
)
from hafw.policy.tables.event_masks import at_ends, at_tags, first_mask, mask_chain, silence
from hafw.policy.tables.expressions import (
    DROP,
    TableWriter,
    count,
    ct,
    ct_mark_is,
    ct_not_confirmed,
    ct_state,
    iifname,
    jump,
    mark_set,
    meta,
    oifname,
    one_of,
    payload,
    source_is_elsewhere,
)
from hafw.policy.tables.judged_devices import GATE_HANDOVER_MARK, drop_shut
from hafw.policy.tables.site import Site

FIRST_PACKETS, UNKNOWN_TO_VIP = "first_packets", "unknown_to_vip"
STRAYS = "to_own_mac"
FIRST_PACKETS_PRIORITY = -190
COUNTERS = {
    "handover": "first packets during a planned hand-over",
    "other_way": "first packets to a node's own MAC where only the virtual MAC is forwarded for",
    "invalid": "forwarded packets that conntrack finds invalid",
    "untracked": "packets to be forwarded that are not tracked: no rule knows their flow",
    "vip_invalid": "packets to a VIP that conntrack finds invalid",
}
"""Named counters and what each counts."""


def cluster_part(table: TableWriter, site: Site) -> None:
    """First rules of chains input and output, and the chain of first packets."""
    for name in COUNTERS:
        table.counter(name)
    virtual = sorted({d for segment in site.segments for d in site.virtual_devices(segment)})
    table.set("virtual", "ifname", virtual)
    own = [site.device(segment) for segment in site.segments]
    links = [config.device for config in site.node.links.values()]
    table.set("unforwarded", "ifname", sorted({*own, *links} - set(site.judged)))
    # nf_nat_core.c, nf_nat_inet_fn: once a nat chain has translated, later ones are not called.
    # So it comes before anybody's (nft takes none at or before conntrack, -200).
    table.base_chain(FIRST_PACKETS, "prerouting", FIRST_PACKETS_PRIORITY, of="nat")
    _first_packets(table, site)
    _input(table, site)
    _proxied(table, site)
    table.rule("output", *silence())


def _first_packets(table: TableWriter, site: Site) -> None:
    # A replica of one-way UDP may come here again and again (always `new`): it has an entry.
    handover = [ct_state("new"), ct_not_confirmed(), meta("mark", GATE_HANDOVER_MARK)]
    table.rule(FIRST_PACKETS, *handover, count("handover"), DROP)
    for group in site.groups.values():
        mark = hafw_mark(group.index, site.node.id, site.node.id)
        devices = sorted(group.device(s) for s in group.vips if s in site.node.segments)
        devices += sorted(name for name, index in site.judged.items() if index == group.index)
        # Only `new`: an ICMP error is `related` to a live flow and must never rewrite its mark.
        table.rule(
            FIRST_PACKETS,
            ct_state("new"),
            iifname(one_of(devices)),
            ct("direction", "original"),
            ct_mark_is(MARK_MASK, 0),
            mark_set(USER_MARK_MASK, mark),
        )


def before_established(table: TableWriter, site: Site) -> None:
    """Rules of chain forward that every packet meets."""
    drop_shut(table, site, "forward")
    _drop_strays(table, site)
    mask_chain(table, *site.told)
    table.rule("forward", *at_ends())
    table.rule("forward", *at_tags())


def _drop_strays(table: TableWriter, site: Site) -> None:
    """Drop packets of another gateway's flows that were sent to this node's own MAC.

    A replica would let them pass as established. The ACTIVE node would then miss a part of the
    stream, and find the rest outside its TCP windows. Balanced groups are exempt: an owner gets
    handed-off packets this way, before the flow's mark names it.
    """
    groups = [group.index for group in site.cluster.groups.values() if not group.is_balanced]
    if not groups:
        return
    table.chain(STRAYS)
    not_ours = ct_mark_is(OWNER_MASK, site.node.id << OWNER_SHIFT, "!=")
    table.rule("forward", not_ours, iifname("@unforwarded"), jump(STRAYS))
    for index in sorted(groups):
        table.rule(STRAYS, ct_mark_is(GROUP_MASK, index << GROUP_SHIFT), count("other_way"), DROP)


def not_established(table: TableWriter, site: Site) -> None:
    """Rules of chain forward for what belongs to no flow that is known."""
    # What an nft file does not want tracked meets the rules, packet by packet.
    way = iifname("@unforwarded") if site.policy.nft_text.says("notrack") else None
    table.rule("forward", ct_state("untracked"), way, count("untracked"), DROP)
    # Another gateway answers hosts of its other segments itself, so that this one sees half of a
    # connection: the rules judge each packet.
    for protocol, gateways in (("ip", "@gateways4"), ("ip6", "@gateways6")):
        elsewhere = payload(protocol, "daddr", gateways, "!=")
        table.rule("forward", ct_state("invalid"), elsewhere, count("invalid"), DROP)
    table.rule("forward", iifname("@unforwarded"), ct_state("new"), count("other_way"), DROP)
    table.rule("forward", *silence(*site.told))


def _input(table: TableWriter, site: Site) -> None:
    table.chain(UNKNOWN_TO_VIP)
    for protocol, vips in (("ip", "@vips4"), ("ip6", "@vips6")):
        to_vip = payload(protocol, "daddr", vips)
        drop_shut(table, site, "input", to_vip)
        table.rule("input", to_vip, ct_state("invalid"), jump(UNKNOWN_TO_VIP))
        way = [iifname("lo", "!="), iifname("@virtual", "!="), iifname("@judged", "!=")]
        table.rule("input", to_vip, *way, ct_state("new"), count("other_way"), DROP)
    table.rule(
        "input", ct_state("new"), ct_mark_is(MARK_MASK, 0, "!="), mark_set(USER_MARK_MASK, 0)
    )
    table.rule("input", *silence())


def _proxied(table: TableWriter, site: Site) -> None:
    """First packets that this node sends for somebody else. Where several groups have VIPs on the
    segment, nothing tells whose flow it is, and it is replicated by none."""
    for group in site.groups.values():
        devices = [
            site.device(s) for s in site.segments if site.virtual_devices(s) == [group.device(s)]
        ]
        if devices:
            mark = hafw_mark(group.index, site.node.id, site.node.id)
            table.rule(
                "output",
                ct_state("new"),
                ct_mark_is(MARK_MASK, 0),
                oifname(one_of(sorted(devices))),
                source_is_elsewhere(),
                mark_set(USER_MARK_MASK, mark),
                *first_mask(*site.told),
            )
