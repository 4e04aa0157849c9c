"""Notice that this gateway forwards the packets of another gateway's link (ADR 0021). Shell.

Such a link fails with this gateway, just when the other one needs its votes. The ends of routed
links are in cluster.yaml, and the gateways report the ends of their tunnels. Flows are looked up
one by one, because even a filtered dump would walk the whole conntrack table.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing
from ipaddress import ip_address

from hafw.base.conditions import Condition, paths
from hafw.base.flow import FlowKey, Tuple, mark_group
from hafw.config.model import ClusterConfig
from hafw.kernel.nft.messages import set_contains
from hafw.kernel.nft.tables import open_query_socket
from hafw.policy.compiler.names import POLICY_TABLE, TUNNEL_ENDS_SET
from hafw.runtime.component import WHEN_WOKEN, LeasedPolled, NextPass, NodeEvent, Reconciler
from hafw.status.facts import PeerReportFacts
from hafw.status.report import LinkEnds
from sync.conntrack.table import LocalConntrackTable

POLL_S = 4.5


def routed_link_ends(config: ClusterConfig, gateway: str) -> Iterator[LinkEnds]:
    """Yield the ends of a gateway's heartbeats on routed links. Pure."""
    port = config.lease.port
    for link, own in config.nodes[gateway].links.items():
        for name, node in config.nodes.items():
            if link in config.routed.links and link in node.links and name != gateway:
                remote = node.links[link].address.ip
                yield LinkEnds(link, str(own.address.ip), port, str(remote), port)


def link_tuples(config: ClusterConfig, gateway: str, ends: LinkEnds) -> Iterator[Tuple]:
    """Yield the tuples that a link's packets may have, in both directions. Pure.

    The far end of a tunnel may send to any of the gateway's addresses.
    """
    remote = ip_address(ends.remote)
    family = socket.AF_INET if remote.version == 4 else socket.AF_INET6
    addresses = {ip_address(ends.local)}
    for port in config.nodes[gateway].segments.values():
        addresses.update(address.ip for address in port.addresses)
    udp = socket.IPPROTO_UDP
    for own in addresses:
        if own.version == remote.version:
            yield Tuple(family, udp, own.packed, remote.packed, ends.local_port, ends.remote_port)
            yield Tuple(family, udp, remote.packed, own.packed, ends.remote_port, ends.local_port)


class ForwardedLinkMonitor(Reconciler):
    """The component that looks for other gateways' links among the flows of the ACTIVE groups."""

    gateway_only = True

    def __init__(
        self, config: ClusterConfig, node: str, reports: Callable[[], Iterable[PeerReportFacts]]
    ) -> None:
        super().__init__()
        self._config = config
        self._node = node
        self._reports = reports
        self._active: set[int] = set()
        self._poll_at = 0.0
        self._found: list[Condition] = []

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop after a move, and every few ticks while a group is ACTIVE here."""
        if isinstance(event, LeasedPolled) and event.status:
            active = {group.group for group in event.status.groups if group.active}
            if active != self._active or (active and time.monotonic() >= self._poll_at):
                self._active = active
                self.wake()

    async def reconcile(self) -> NextPass:
        """Look the links up, if any is routed or a tunnel."""
        self._poll_at = time.monotonic() + POLL_S
        watched = []
        for peer in self._reports():
            if self._active and peer.report.role == "gateway":
                name = peer.report.node
                links = [*peer.report.tunnels, *routed_link_ends(self._config, name)]
                watched += [(name, ends) for ends in links]
        self._found = await asyncio.to_thread(self._find, watched, self._active) if watched else []
        return WHEN_WOKEN

    def conditions(self) -> list[Condition]:
        """Return a warning for each link that this gateway forwards."""
        return self._found

    def _find(
        self, watched: list[tuple[str, LinkEnds]], active: Collection[int]
    ) -> list[Condition]:
        """Return the links that conntrack or the ruleset has seen. Raises KernelError."""
        found = {}
        with closing(LocalConntrackTable()) as table, open_query_socket() as sock:
            for gateway, ends in watched:
                tuples = list(link_tuples(self._config, gateway, ends))
                entries = table.get([FlowKey(0, flow) for flow in tuples])
                is_tracked = any(mark_group(entry.mark) in active for entry in entries)
                if is_tracked or any(_is_recorded(sock, flow) for flow in tuples):
                    found[gateway, ends.link] = paths.LINK_FORWARDED(
                        link=ends.link, peer=gateway, observer=self._node, address=ends.remote
                    )
        return list(found.values())


def _is_recorded(sock: socket.socket, flow: Tuple) -> bool:
    """Return True if the ruleset has just seen such a packet, from any source port."""
    name = TUNNEL_ENDS_SET.format(4 if flow.family == socket.AF_INET else 6)
    key = flow.src + flow.dst + flow.dport.to_bytes(2) + bytes(2)
    return set_contains(sock, POLICY_TABLE, name, key)
