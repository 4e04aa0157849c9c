"""The conditions of packets that take a path which a failover would break, or which is wrong."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, WARNING, Failover, Follows, Kind, Need

CUT_OFF = Kind(
    "cut_off",
    FAILURE,
    "cut off: it has no carrier on {interfaces}[ and {count} more], so it reaches no other node",
    "check the cables and switch ports of {node}, and `ip -br link` there. Leave the other nodes "
    "running, because they may be forwarding",
    failover=Failover.COUNTED,
)
LINK_FORWARDED = Kind(
    "link_forwarded",
    WARNING,
    "link {link} of {peer} passes through {observer}, and would fail with that gateway",
    "route the packets between {peer} and {address} past the VIPs, in both directions",
    failover=Failover.COUNTED,
)
SENT_TO_OWN_MAC = Kind(
    "sent_to_own_mac",
    WARNING,
    "segment {segment}: the host {mac} sends to the gateway's own MAC, so its connections end "
    "when their group moves",
    "make the host route through the VIP on {segment}, and not through the gateway's own address",
    failover=Failover.LOSES_HOSTS,
)
REPLIES_DROPPED = Kind(
    "replies_dropped",
    FAILURE,
    "segment {segment}: {mac} sends IPv{family} replies to this BACKUP, which drops them",
    "on the router or host {mac}, make the VIP on {segment} the next hop",
    takes=Need.ROUTER,
    takes_as_backup=True,
    failover=Failover.UNAFFECTED,
)
REPLIES_MISDIRECTED = Kind(
    "replies_misdirected",
    FAILURE,
    "segment {segment}: IPv{family} replies for connections through {peer} arrive at the VIP of "
    "group {group}, where they are dropped",
    "on the routers of {segment}, route each network to the VIP of the group that its hosts use",
    takes=Need.ROUTER,
    takes_as_backup=True,
    failover=Failover.UNAFFECTED,
)
MISROUTED = Kind(
    "connections_misrouted",
    WARNING,
    "new connections are dropped, because the route to a segment's host uses another interface",
    "on {node}: `hafwctl log`; delete the route to the addresses that it shows as misrouted",
    follows=[Follows("route_competes", node="node")],
    failover=Failover.UNAFFECTED,
)
PROVIDER_PORT_DEAD = Kind(
    "provider_port_dead",
    FAILURE,
    "its port on the provider's segment {segment} does not reach another gateway",
    "check the cable, switch port and VLAN of {node} on {segment}; the gateways' ports must reach "
    "each other",
    failover=Failover.BLOCKED,
)
STATIC_ROUTE_REFUSED = Kind(
    "static_route_refused",
    FAILURE,
    "{route} cannot be added: {error}",
    "on {node}: `ip address`; the router must be in a network of an interface that is up",
    failover=Failover.BLOCKED,
)
SHAPING_FAILED = Kind(
    "shaping_failed",
    FAILURE,
    "[the line {segment} is not shaped|an earlier shaper stays]: {error}",
    "on {node}: `modprobe -a sch_cake ifb cls_u32 act_mirred`, and `tc qdisc`",
    failover=Failover.UNAFFECTED,
)
"""The line works without its shaper, so this keeps no group from moving."""
