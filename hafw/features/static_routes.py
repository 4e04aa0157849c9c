"""Give every gateway the `routes` of cluster.yaml. Shell.

The routes have a protocol number of their own, by which a later hafwd knows them. They stay while
hafwd is down.
"""

from __future__ import annotations

import asyncio
import os  # noqa: TID251 - a shell
import socket  # noqa: TID251 - a shell
from collections.abc import Collection

from hafw.base.conditions import Condition, paths
from hafw.config.model import ClusterConfig
from hafw.features.roles.routes import ConfiguredRoute, configured_route, set_in_kernel
from hafw.kernel import uapi
from hafw.kernel.device_list import index_of, is_up
from hafw.kernel.routes import STATIC_PROTOCOL, KernelRoute, routes_of_protocol
from hafw.runtime.component import (
    WHEN_WOKEN,
    InterfacesChanged,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.runtime.context import NodeContext

REST_S = 0.05


def set_static_routes(wanted: Collection[ConfiguredRoute]) -> dict[ConfiguredRoute, int]:
    """Make these the only static routes, and return the errno of each that the kernel refuses.

    New routes come first, so that no packet takes the default route meanwhile. Raises KernelError.
    """
    present = routes_of_protocol(uapi.RT_TABLE_UNSPEC, STATIC_PROTOCOL)
    errors = {}
    for route in wanted:
        is_there = any(_is_same(route, found) for found in present)
        if not is_there and (code := set_in_kernel(route, there=True)):
            errors[route] = code
    for found in present:
        if not any(_is_same(route, found) for route in wanted):
            set_in_kernel(_as_configured(found), there=False)
    return errors


def _as_configured(found: KernelRoute) -> ConfiguredRoute:
    """Return a route of the kernel in the form in which it is added and deleted."""
    via = "" if found.on_link or found.kind else found.via[0]
    device = "" if found.kind else socket.if_indextoname(found.ifindex)
    return ConfiguredRoute(
        found.to, via, device, found.source, found.metric, found.table, STATIC_PROTOCOL
    )


def _is_same(route: ConfiguredRoute, found: KernelRoute) -> bool:
    """Return True if a route of the kernel is the configured one, which may name no interface."""
    if (route.to, route.table, route.source) != (found.to, found.table, found.source):
        return False
    metric = route.metric or (0 if found.family == 4 else 1024)  # See ip6_route_info_create.
    via = "" if found.on_link else ",".join(found.via)
    is_blackhole = not (route.via or route.device)
    if (metric, route.via, is_blackhole) != (found.metric, via, bool(found.kind)):
        return False
    return not route.device or index_of(route.device) == found.ifindex


class StaticRoutes(Reconciler):
    """The component that adds the routes, also after another program has removed them."""

    gateway_only = True

    def __init__(self, config: ClusterConfig, node: str) -> None:
        super().__init__()
        self._routes = [
            configured_route(config, node, route, STATIC_PROTOCOL) for route in config.routes
        ]
        self._errors: dict[ConfiguredRoute, int] = {}

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if an interface has changed, because its routes go down with it."""
        if isinstance(event, InterfacesChanged) and self._routes:
            self.wake()

    async def reconcile(self) -> NextPass:
        """Add the missing routes, and remove those of an earlier revision."""
        errors = await asyncio.to_thread(set_static_routes, self._routes)
        # A tunnel may be down, or exist only on the ACTIVE gateway. Other conditions report that.
        self._errors = {
            route: code
            for route, code in errors.items()
            if not route.device or is_up(route.device)
        }
        return NextPass(rest_s=REST_S, on_tick=True) if self._routes else WHEN_WOKEN

    def conditions(self) -> list[Condition]:
        """Return a failure for the first route that the kernel refuses."""
        return [
            paths.STATIC_ROUTE_REFUSED(route=str(route), error=os.strerror(code))
            for route, code in list(self._errors.items())[:1]
        ]


def add_to(node: NodeContext) -> None:
    """Keep the static routes."""
    node.add(StaticRoutes(node.config, node.name))
