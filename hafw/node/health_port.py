"""The component that runs hafw-healthd, and makes a health port that is closed a fault. Shell."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

from hafw.conditions import Condition, fitness, hafwd
from hafw.config.model import ClusterConfig
from hafw.ipc.messages import Fault
from hafw.node.children import Children
from hafw.node.local.faults import FaultSource
from hafw.node.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, Reconciler
from hafw.node.supervisor import AuxiliaryTimers
from hafw.paths import NodePaths
from hafw.process.instance import running_pid
from hafw.roles.health_port import DAEMON, health_ports, read_port_errors, report_file

TIMERS = AuxiliaryTimers(backoff_s_max=1.0, kill_after_s=1.0, give_up_after_s=2.0)
SETTLE_MS = 2200
"""How much later another gateway may notice the same fault: a retry, and a poll."""


class HealthPortDaemon(Reconciler):
    """The component that runs hafw-healthd if a group of this gateway has a `health_port`.

    `arguments` are ``--node`` and ``--config`` with their values.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        faults: FaultSource,
        arguments: Sequence[str],
    ) -> None:
        super().__init__()
        self._paths = paths
        self._children = children
        self._faults = faults
        self._ports = health_ports(config, paths.node)
        command = [sys.executable, "-m", "hafw.roles.health_port", *arguments]
        children.add_auxiliary(DAEMON, command, TIMERS, self._remove_report)

    async def run(self) -> None:
        """Start or adopt hafw-healthd, end one that has other ports, and read its reports."""
        running = running_pid(self._paths, DAEMON) is not None
        if self._ports or running:
            self._children.want(DAEMON, once=not self._ports)
        is_current = self._ports and read_port_errors(self._paths).keys() == self._ports.keys()
        if running and not is_current:
            self._children.restart(DAEMON)
        await super().run()

    async def reconcile(self) -> NextPass:
        """Report the groups whose port cannot be opened. No balancer would send their packets."""
        if not self._ports:
            return WHEN_WOKEN
        faults = []
        for port, code in read_port_errors(self._paths).items():
            if code and port in self._ports:
                why = fitness.HEALTH_PORT_CLOSED(port=port, error=os.strerror(code))
                faults.append(Fault(self._ports[port], why.code, why, settle_ms=SETTLE_MS))
        self._faults.report(faults)
        return ON_TICK

    def conditions(self) -> list[Condition]:
        """Return a failure from a crash of hafw-healthd until its successor has reported."""
        child = self._children.report(DAEMON)
        if self._ports and child.crashes and not report_file(self._paths).exists():
            return [hafwd.CHILD_EXITED(daemon=DAEMON, reason=child.last_crash)]
        return []

    def _remove_report(self) -> None:
        """Delete the report of a hafw-healthd that no longer runs."""
        with suppress(OSError):
            report_file(self._paths).unlink()
