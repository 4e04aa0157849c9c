"""The part of hafw-roled that hands the announced prefixes to the routing daemon. Shell.

The prefixes are blackhole routes in a table that no routing rule consults. BIRD learns them from
there, and FRR is told by `hafw.features.roles.frr`. Both are read back, so a new hafw-roled needs
no record of what its predecessor has left.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from cluster.gate.deadlines import GateReader
from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.config.routed import ANNOUNCE_TABLE
from hafw.features.roles.announce import AnnouncementPlanner
from hafw.features.roles.frr import FrrNetworks
from hafw.features.roles.routes import PROTOCOL, ConfiguredRoute, set_in_kernel
from hafw.kernel.routes import routes_of_protocol


def relay_marker(paths: NodePaths) -> Path:
    """Return the file that hafwd keeps while this gateway should attract packets to relay."""
    return paths.run / "may-relay"


class Announcer:
    """A reconciler of the announced routes. None of its methods waits for the routing daemon."""

    def __init__(self, config: ClusterConfig, paths: NodePaths) -> None:
        self._node = paths.node
        self._marker = relay_marker(paths)
        self._planner = AnnouncementPlanner(config, paths.node)
        self._placed: dict[str, int] = {}
        self._kernel_errors: list[str] = []
        self._clients: dict[str, FrrNetworks] = {}
        """The client of FRR, and those of earlier configurations that still withdraw."""
        self.follow(config)
        routes = (route for group in config.groups.values() for route in group.routes)
        if not self._indexes and all(route.table != ANNOUNCE_TABLE for route in routes):
            place_routes({})  # A hafw-roled with an earlier cluster.yaml may have crashed.

    def follow(self, config: ClusterConfig) -> None:
        """Use a configuration from now on."""
        self._planner.follow(config)
        announces = any(map(config.announced_by, config.followed_groups(self._node)))
        self._indexes = [group.index for group in config.groups.values()] if announces else []
        uses_frr = announces and config.routed.daemon == "frr"
        self._frr_socket = config.routed.socket_of(self._node) if uses_frr else ""
        if uses_frr:
            self._clients.setdefault(self._frr_socket, FrrNetworks(self._frr_socket))

    @property
    def errors(self) -> list[str]:
        """What the kernel or FRR has refused."""
        return self._kernel_errors + [
            client.error for client in self._clients.values() if client.error
        ]

    @property
    def descriptors(self) -> dict[int, int]:
        """The sockets to wait for, each with its events for poll(2)."""
        return dict(client.awaited for client in self._clients.values() if client.awaited)

    def deadline(self) -> float:
        """Return when `update` must be called at the latest."""
        return min(
            [self._planner.deadline(), *(client.deadline for client in self._clients.values())]
        )

    def update(self, gate: GateReader | None, terms: dict[int, int], *, repairing: bool) -> None:
        """Announce what the terms call for, by group index. Without a gate, withdraw all."""
        now = time.monotonic()
        wanted = {}
        if gate is not None and self._indexes:
            epochs = {index: gate.epoch(index) for index in self._indexes}
            wanted = self._planner.metrics(terms, epochs, may_relay=self._marker.exists(), now=now)
        else:
            self._planner.metrics({}, {}, may_relay=False, now=now)  # Let its deadline pass.
        for path, client in list(self._clients.items()):
            client.update(wanted if path == self._frr_socket else {}, now=now)
            if path != self._frr_socket and not client.awaited:
                del self._clients[path]
        if wanted != self._placed or (repairing and self._indexes):
            self._kernel_errors = place_routes(wanted)
            self._placed = wanted


def place_routes(metrics: dict[str, int]) -> list[str]:
    """Make the kernel's table hold these prefixes with these metrics, and return the errors."""
    try:
        present = {
            (route.to, route.metric) for route in routes_of_protocol(ANNOUNCE_TABLE, PROTOCOL)
        }
    except KernelError as error:
        return [str(error)]
    errors = []
    # Add first, so that a prefix whose metric changes is never withdrawn.
    for is_wanted, changes in (
        (True, metrics.items() - present),
        (False, present - metrics.items()),
    ):
        for prefix, metric in sorted(changes):
            route = ConfiguredRoute(prefix, "", "", "", metric, ANNOUNCE_TABLE)
            if code := set_in_kernel(route, there=is_wanted):
                verb = "added" if is_wanted else "removed"
                errors.append(f"{route} cannot be {verb}: {os.strerror(code)}")
    return errors
