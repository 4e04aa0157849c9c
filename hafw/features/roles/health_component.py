"""The component that runs hafw-healthd, and makes a health port that is closed a fault. Shell."""

from __future__ import annotations

import os
from collections.abc import Sequence

from hafw.base.conditions import Condition, fitness, hafwd
from hafw.base.ipc.messages import Fault
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.config.running import recorded_config
from hafw.features.roles.health_port import DAEMON, health_ports, read_port_errors, report_file
from hafw.runtime.auxiliary import AuxiliaryDaemon, AuxiliaryDaemonSpec
from hafw.runtime.children import Children
from hafw.runtime.component import ON_TICK, WHEN_WOKEN, NextPass
from hafw.runtime.faults import FaultSource
from hafw.runtime.supervisor import AuxiliaryTimers

TIMERS = AuxiliaryTimers(backoff_s_max=1.0, kill_after_s=1.0, give_up_after_s=2.0)
SETTLE_MS = 2200
"""How much later another gateway may notice the same fault: a retry, and a poll."""


class HealthPortDaemon(AuxiliaryDaemon):
    """The component that runs hafw-healthd if a group of this gateway has a `health_port`.

    `arguments` are ``--node`` and ``--config`` with their values.
    """

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        faults: FaultSource,
        arguments: Sequence[str],
    ) -> None:
        self._faults = faults
        self._ports = health_ports(config, paths.node)
        spec = AuxiliaryDaemonSpec(
            DAEMON, "hafw.features.roles.health_port", TIMERS, report_file(paths).name
        )
        super().__init__(spec, paths, children, arguments, wanted=bool(self._ports))

    def _is_current(self) -> bool:
        """Return True if hafw-healthd was started with the same ports for the same groups."""
        config = recorded_config(self._paths, DAEMON)
        return config is not None and health_ports(config, self._paths.node) == self._ports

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
        child = self._child
        if self._ports and child.crashes and not report_file(self._paths).exists():
            return [hafwd.CHILD_EXITED(daemon=DAEMON, reason=child.last_crash)]
        return []
