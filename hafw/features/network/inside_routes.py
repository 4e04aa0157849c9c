"""Make a gateway unfit if it has no route at all to the `networks` of a routed segment. Shell.

Its replies would leave by the default route instead. One route for each IP version is enough,
because `networks` may be aggregates of which a routing daemon learns only parts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_network

from hafw.base.conditions import fitness
from hafw.base.ipc.messages import Fault
from hafw.config.fields import Network
from hafw.config.model import ClusterConfig
from hafw.kernel import uapi
from hafw.kernel.device_list import has_carrier, index_of
from hafw.kernel.netlink import dump_datagrams, open_socket, u32
from hafw.kernel.routes import routes_in
from hafw.kernel.rtnetlink import lookup_route, route_header
from hafw.kernel.rules import FAMILIES
from hafw.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, Reconciler
from hafw.runtime.faults import FaultSource

SETTLE_MS = 1500
"""How much later another gateway may notice that a router has withdrawn its routes."""


class InsideRouteMonitor(Reconciler):
    """The component that checks once a second that routes lead behind each routed segment."""

    gateway_only = True

    def __init__(self, config: ClusterConfig, node: str, source: FaultSource) -> None:
        super().__init__()
        self._source = source
        self._ports = config.nodes[node].segments
        self._groups = list(config.groups.values())
        # A BACKUP rightly lacks the routes that come with a group.
        by_role = [route.to for group in self._groups for route in group.routes]
        self._wanted = {
            (name, family): networks
            for name, segment in config.routed.segments.items()
            if name in self._ports
            for family in sorted(self._ports[name].families)
            if (networks := [network for network in segment.networks if network.version == family])
            and not any(
                destination.overlaps(network) for destination in by_role for network in networks
            )
        }
        self._reached = {key: networks[0] for key, networks in self._wanted.items()}
        """The part that had a route last time. Looking it up saves a walk over all routes."""

    async def reconcile(self) -> NextPass:
        """Report a fault for each segment and IP version without a route."""
        with suppress(OSError):  # The last report stands until the routes can be read.
            missing = [key for key in self._wanted if not await self._is_routed(*key)]
            self._source.report(fault for key in missing for fault in self._faults(*key))
        return ON_TICK if self._wanted else WHEN_WOKEN

    async def _is_routed(self, segment: str, family: int) -> bool:
        """Return True if the segment has a route, or is dead anyway. Raises OSError."""
        key = (segment, family)
        device = self._ports[segment].device
        ifindex = index_of(device)
        if not ifindex or not has_carrier(device) or _leaves_by(ifindex, self._reached[key]):
            return True
        found = await asyncio.to_thread(_routed_part, ifindex, self._wanted[key])
        self._reached[key] = found or self._reached[key]
        return found is not None

    def _faults(self, segment: str, family: int) -> list[Fault]:
        """Return the fault of a missing route for each group of the segment."""
        why = fitness.NETWORKS_UNROUTED(
            network=str(self._wanted[segment, family][0]), interface=self._ports[segment].device
        )
        return [
            Fault(group.index, f"{why.code} {family}", why, segment=segment, settle_ms=SETTLE_MS)
            for group in self._groups
            if segment in group.segments
        ]


def _leaves_by(ifindex: int, network: Network) -> bool:
    """Return True if a packet to the last address of a network would leave by an interface."""
    with suppress(OSError), open_socket(uapi.NETLINK_ROUTE, timeout_s=0) as sock:
        return lookup_route(sock, network[-1].packed).ifindex == ifindex
    return False


def _routed_part(ifindex: int, networks: Sequence[Network]) -> Network | None:
    """Return a part of the networks that any table routes through an interface. Raises OSError."""
    family = FAMILIES[networks[0].version]
    query = route_header(family, protocol=0, kind=uapi.RTN_UNICAST) + u32(uapi.RTA_OIF, ifindex)
    with open_socket(uapi.NETLINK_ROUTE, timeout_s=1) as sock:
        sock.setsockopt(uapi.SOL_NETLINK, uapi.NETLINK_GET_STRICT_CHK, 1)
        for received in dump_datagrams(sock, uapi.RTM_GETROUTE, query):
            for destination in (ip_network(route.to) for route in routes_in(received, family, {})):
                if network := next(filter(destination.overlaps, networks), None):
                    return network if network.prefixlen > destination.prefixlen else destination
    return None
