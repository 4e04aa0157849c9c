"""The rules of table hafw_policy for interfaces on which the gate can only mark packets. Pure.

On a virtual MAC interface the gate drops packets itself. On other interfaces, such as tunnels, it
cannot, because some packets are for the node itself. There the gate marks the packets that it
would let in (`cluster.gate.open_mark`), and these rules give all others `SHUT_MARK`. A
packet with that mark is not forwarded and reaches no VIP. An interface without the gate program,
such as one just created, is therefore closed.

These packets are dropped before connection tracking. Otherwise a replica would learn TCP windows
from them, and the windows would be out of date when this node takes over. Only a packet to one of
the node's own addresses is tracked first; if NAT sends it on, chain forward drops it.
"""

from __future__ import annotations

from hafw.base.flow import OPEN_MARK
from hafw.policy.compiler.dialled import add_dialled_rules
from hafw.policy.compiler.expressions import (
    DROP,
    Expression,
    TableWriter,
    address_in,
    count,
    destination_is_remote,
    fails_reverse_path,
    iifname,
    jump,
    meta,
    meta_set,
    payload,
    payload_set,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.self_test import backup_probes
from hafw.policy.compiler.zones import leaves_by

GATE_HANDOVER_MARK = 0x4841
"""The skb mark that the gate sets during a handover (accept is open, announce is closed). A test
checks that the gate's own constant is equal.
"""
GATE_OPEN_MARK = OPEN_MARK
"""The skb mark that the gate sets on a mark-only interface while its group is ACTIVE here."""
SHUT_MARK = 0x4844

COUNTERS = {"held_elsewhere": "packets by devices of a group that is not ACTIVE here"}

AS_VIP = "as_vip"


def add_gate_mark_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the first rules of raw_prerouting, which drop traffic of groups that are not ACTIVE here
    on interfaces where the gate only marks.
    """
    for name in COUNTERS:
        table.counter(name)
    table.device_set("judged", list(site.marked_devices))
    if site.marked_devices:
        table.chain("judge")
        table.rule("raw_prerouting", iifname("@judged"), jump("judge"))
        for matches in ([meta("mark", GATE_HANDOVER_MARK)], *backup_probes(site)):
            table.rule("judge", *matches, {"return": None})
        table.rule("judge", meta("mark", GATE_OPEN_MARK, "!="), meta_set("mark", SHUT_MARK))
        table.rule("judge", meta("mark", GATE_OPEN_MARK), meta_set("mark", 0))
        drop_if_gate_closed(table, site, "judge", destination_is_remote())
        drop_if_gate_closed(table, site, "judge", payload("ip", "daddr", "@vips4"))
        drop_if_gate_closed(table, site, "judge", payload("ip6", "daddr", "@vips6"))


def drop_if_gate_closed(
    table: TableWriter, site: GatewayView, chain: str, *matches: Expression
) -> None:
    """Add a rule that drops matching packets which the gate has not let in, even of established
    flows.
    """
    if site.marked_devices:
        table.rule(chain, meta("mark", SHUT_MARK), *matches, count("held_elsewhere"), DROP)


def add_reverse_path_check(table: TableWriter, chain: str) -> None:
    """Add a rule that drops packets failing the reverse path check, as spoofed.

    The rule is for a segment's source addresses on an undeclared interface. They are legitimate if
    routed there, such as a PPP client with a LAN address and proxy ARP.
    """
    table.rule(chain, iifname("lo", "!="), fails_reverse_path(), count("spoofed"), DROP)


def add_tunnel_source_rules(table: TableWriter, site: GatewayView) -> None:
    """Add rules that rewrite a tunnel's source address to the VIP (`vip_port`).

    This serves tunnels that cannot be bound to an address. It happens before conntrack, so that
    both directions form one flow. NAT would choose another port if the incoming flow exists
    already, and routers on the path would drop the packets.
    """
    tunnels = [config for config in site.cluster.devices.values() if config.vip_port is not None]
    if tunnels:
        # The chain runs before the gate for locally sent packets, which must see the VIP.
        table.base_chain(AS_VIP, "output", -450)
        add_dialled_rules(table, site, AS_VIP)
    for config in tunnels:
        group = site.groups.get(config.group or "")
        for segment in group.vips if group else ():
            own = [a.ip for a in site.node.segments[segment].addresses if not a.ip.is_link_local]
            for family, protocol in ((4, "ip"), (6, "ip6")):
                from_own = address_in("saddr", own, family)
                vips = site.vips(group, segment, family) if group else []
                if from_own is not None and vips:
                    table.rule(
                        AS_VIP,
                        *leaves_by(site, segment, family),
                        payload("udp", "sport", config.vip_port),
                        from_own,
                        payload_set(protocol, "saddr", str(vips[0])),
                    )
