"""The conditions of the hosts and routers on a gateway's segments."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, Failover, Follows, Kind, Need

PORTS_SWAPPED = Kind(
    "ports_swapped",
    FAILURE,
    "its ports are swapped: {address} of segment {segment} is behind {other_interface}, the port "
    "for {other}",
    "on {node}: `ip -br link`; swap the cables, VLANs or names of {interface} and "
    "{other_interface}",
    takes=Need.ROUTER,
    failover=Failover.BLOCKED,
)
PORT_MISPLACED = Kind(
    "port_misplaced",
    FAILURE,
    "the port of {peer} for segment {other} is connected to segment {segment}",
    "on {peer}: `ip -br link`; look for swapped cables, VLANs or names of interfaces",
    follows=[Follows("ports_swapped", node="peer")],
    failover=Failover.COUNTED,
)
"""Neighbours answer this gateway, so its own port is right."""
PORTS_CROSSED = Kind(
    "ports_crossed",
    FAILURE,
    "its port for segment {segment} is connected to the port of {peer} for segment {other}",
    "look for swapped cables, VLANs or names of interfaces on {node} and on {peer}",
    follows=[
        Follows("ports_swapped", node="node"),
        Follows("ports_swapped", node="peer"),
        Follows("port_misplaced", peer="node"),
    ],
    failover=Failover.COUNTED,
)
"""No neighbour has shown this gateway whose port is wrong."""
SEGMENT_DEAD = Kind(
    "segment_dead",
    FAILURE,
    "segment {segment} is dead: its hosts and the other gateways have stopped answering at once",
    "check the switch and the VLAN of {segment}",
    follows=[Follows("ports_swapped", node="node"), Follows("ports_crossed", node="node")],
    takes=Need.ROUTER,
    failover=Failover.UNAFFECTED,
)
DEFAULT_ROUTER_SILENT = Kind(
    "default_router_silent",
    FAILURE,
    "the default router {router} on segment {segment} does not answer",
    "check that router, its cable, and the switch and the VLAN of {segment}",
    follows=[
        Follows("ports_swapped", node="node"),
        Follows("ports_crossed", node="node"),
        Follows("self_test_port", node="node", segment="segment"),
    ],
    takes=Need.INTERNET,
    failover=Failover.UNAFFECTED,
)

HOSTS_SILENT = Kind("hosts_silent", NOTE, "no host on segment {segment} answers")
"""They may all be switched off, so this is no failure."""
NOT_SEEN = Kind("not_seen", NOTE, "nothing has been heard from {what}")
"""The cause of a need that is unknown for lack of evidence."""
