"""Packets that are forwarded and come by no virtual MAC device. Part of table hafw_policy. Pure.

Virtual MAC devices have the gate on them. Others cannot drop what comes, since some of it is for
the node itself; so the gate marks what it would let in (`cluster.gate.open_mark_program`), and
here the rest gets `SHUT_MARK`, with which nothing is forwarded and no VIP is reached. Where nobody
marked anything, as on a device that was made a moment ago, all is shut.

These packets are dropped before connection tracking. Otherwise a replica would learn TCP windows
from them, and the windows would be out of date when this node takes over. Only a packet to one of
the node's own addresses is tracked first; if NAT sends it on, chain forward drops it.
"""

from __future__ import annotations

from hafw.policy.tables.expressions import (
    DROP,
    Expression,
    TableWriter,
    address_in,
    count,
    iifname,
    is_routed_on,
    jump,
    meta,
    meta_set,
    not_routed_back,
    oifname,
    payload,
    payload_set,
)
from hafw.policy.tables.site import Site

GATE_HANDOVER_MARK = 0x4841
"""The skb mark of a packet let in while accept is open and announce is not; the gate program sets
it (cluster/gate/attach.py has the same name; a test holds the two equal)."""
GATE_OPEN_MARK = 0x4843
"""Of one that came by another device while its group is ACTIVE here, as above
(cluster/gate/open_mark_program.py)."""
SHUT_MARK = 0x4844

COUNTERS = {"held_elsewhere": "packets by devices of a group that is not ACTIVE here"}

AS_VIP = "as_vip"


def judge(table: TableWriter, site: Site) -> None:
    """First of all in chain raw_prerouting."""
    for name in COUNTERS:
        table.counter(name)
    table.device_set("judged", list(site.judged))
    if site.judged:
        table.chain("judge")
        table.rule("raw_prerouting", iifname("@judged"), jump("judge"))
        table.rule("judge", meta("mark", GATE_HANDOVER_MARK), {"return": None})
        table.rule("judge", meta("mark", GATE_OPEN_MARK, "!="), meta_set("mark", SHUT_MARK))
        table.rule("judge", meta("mark", GATE_OPEN_MARK), meta_set("mark", 0))
        drop_shut(table, site, "judge", is_routed_on())
        drop_shut(table, site, "judge", payload("ip", "daddr", "@vips4"))
        drop_shut(table, site, "judge", payload("ip6", "daddr", "@vips6"))


def drop_shut(table: TableWriter, site: Site, chain: str, *matches: Expression) -> None:
    """Drop matching packets that the gate has not let in, whatever flow they belong to."""
    if site.judged:
        table.rule(chain, meta("mark", SHUT_MARK), *matches, count("held_elsewhere"), DROP)


def strangers(table: TableWriter, chain: str) -> None:
    """For sources in a segment's networks, by a device that no segment and no link has: only what
    is routed there, such as a caller who was given an address of the LAN (PPP with proxy ARP)."""
    table.rule(chain, iifname("lo", "!="), not_routed_back(), count("spoofed"), DROP)


def as_vip(table: TableWriter, site: Site) -> None:
    """What a tunnel sends that cannot be bound to an address. Before conntrack, so that it is of
    one flow with what comes to the VIP: NAT would give it another port where that flow is there
    already, and no router on the way would let it in."""
    told = [config for config in site.cluster.devices.values() if config.vip_port is not None]
    if told:
        # Before the gate for what a node sends itself (cluster/gate/own_packets.py), which is to
        # see it.
        table.base_chain(AS_VIP, "output", -450)
    for config in told:
        group = site.groups.get(config.group or "")
        for segment in group.vips if group else ():
            own = [a.ip for a in site.node.segments[segment].addresses if not a.ip.is_link_local]
            for family, protocol in ((4, "ip"), (6, "ip6")):
                from_own = address_in("saddr", own, family)
                vips = site.vips(group, segment, family) if group else []
                if from_own is not None and vips:
                    table.rule(
                        AS_VIP,
                        oifname(site.device(segment)),
                        payload("udp", "sport", config.vip_port),
                        from_own,
                        payload_set(protocol, "saddr", str(vips[0])),
                    )
