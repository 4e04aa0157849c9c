"""The component that runs hafw-roled, and reports its conditions. Shell."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence

from hafw.base.conditions import Condition, hafwd
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.roles.health_component import HealthPortDaemon
from hafw.features.roles.record import DAEMON as ROLED
from hafw.features.roles.record import read_record, record_file
from hafw.features.roles.routing_daemon import RoutingDaemonMonitor
from hafw.runtime.auxiliary import AuxiliaryDaemon, AuxiliaryDaemonSpec
from hafw.runtime.children import Children
from hafw.runtime.component import (
    WHEN_WOKEN,
    NextPass,
)
from hafw.runtime.context import NodeContext
from hafw.runtime.supervisor import AuxiliaryTimers

ROLED_TIMERS = AuxiliaryTimers(backoff_s_max=1.0, kill_after_s=None, give_up_after_s=4.0)
"""hafw-roled is never killed: its commands for BACKUP go on after hafwd has exited."""
ROLED_STARTED_S = 1.0
"""A restarted hafw-roled counts as down until it has run this long."""
ROLE_COMMAND_ALARM_S = 600.0
"""A failed command is not run again, so its alarm turns into a note after this time."""
ROLE_CONDITIONS_MAX = 4
"""The most conditions of one kind that are listed, because a node's report must stay small."""


class RoleDaemon(AuxiliaryDaemon):
    """The component that runs hafw-roled if addresses, routes or commands follow the node's roles.

    If hafw-roled hangs, the kernel kills it. `arguments` are ``--node`` and ``--config`` with
    their values. The node's first hafw-roled waits for `settled`, because its commands and routes
    may need new VIPs.
    """

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        arguments: Sequence[str],
        settled: asyncio.Event | None = None,
    ) -> None:
        spec = AuxiliaryDaemonSpec(ROLED, "hafw.features.roles.daemon", ROLED_TIMERS)
        wanted = bool(config.followed_groups(paths.node))
        super().__init__(spec, paths, children, arguments, wanted=wanted)
        self._settled = settled

    async def run(self) -> None:
        """Start or adopt hafw-roled once the VIPs are there, and reconcile until cancelled."""
        if self._wanted and self._settled is not None and not record_file(self._paths).exists():
            await self._settled.wait()
        await super().run()

    def _is_current(self) -> bool:
        """Return True if hafw-roled is wanted, because it takes a new cluster.yaml as it runs."""
        return self._wanted

    async def reconcile(self) -> NextPass:
        """Run an unwanted hafw-roled until it has undone what an earlier cluster.yaml left."""
        if self._wanted or not record_file(self._paths).exists():
            return WHEN_WOKEN
        self._children.want(ROLED, once=True)
        return NextPass(poll_s=ROLED_TIMERS.backoff_s_max)

    def conditions(self) -> list[Condition]:
        """Return whether hafw-roled is down, and which routes and commands have failed."""
        if not self._wanted:
            return []
        child = self._child
        record = read_record(self._paths)
        now = time.monotonic()
        down = []
        if child.crashes and (child.up_s or 0.0) < ROLED_STARTED_S:
            down.append(hafwd.CHILD_EXITED(daemon=ROLED, reason=child.last_crash))
        recent: list[str] = []
        old: list[str] = []
        for key, failure in record.failures.items():
            is_old = failure.at is not None and now - failure.at >= ROLE_COMMAND_ALARM_S
            (old if is_old else recent).append(f"{key}: {failure.text}")
        return [
            *down,
            *(hafwd.ROLE_ROUTE_REFUSED(text=text) for text in _shortened(record.refused)),
            *(hafwd.ROLE_COMMAND_FAILED(text=text) for text in _shortened(recent)),
            *(hafwd.ROLE_COMMAND_FAILED_EARLIER(text=text) for text in _shortened(old)),
        ]


def _shortened(lines: list[str]) -> list[str]:
    """Return at most `ROLE_CONDITIONS_MAX` lines, plus one that says how many were left out."""
    more = len(lines) - ROLE_CONDITIONS_MAX
    return [*lines[:ROLE_CONDITIONS_MAX], f"and {more} more in roled.log"] if more > 0 else lines


def add_to(node: NodeContext, settled: asyncio.Event, is_blocked: Callable[[str], bool]) -> None:
    """Show this node's roles to routers, load balancers and commands."""
    config = node.config
    paths = node.paths
    faults = node.faults
    node.add(RoutingDaemonMonitor(config, paths, faults.source("routing"), is_blocked))
    node.add(RoleDaemon(config, paths, node.children, node.arguments, settled))
    node.add(
        HealthPortDaemon(config, paths, node.children, faults.source("health"), node.arguments)
    )
