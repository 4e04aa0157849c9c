"""What hafwd gives to each feature, so that the feature can add its own components."""

from __future__ import annotations

from dataclasses import dataclass

import structlog

from hafw.base.ipc.messages import LeasedStatus
from hafw.base.paths import NodePaths
from hafw.config.cpus import CpuPlan
from hafw.config.model import ClusterConfig
from hafw.runtime.children import Children
from hafw.runtime.clients.daemons import DaemonClients
from hafw.runtime.component import AnyComponent, Components, NodeEvent
from hafw.runtime.faults import FaultReporter
from hafw.runtime.peers import GatewayPeers
from hafw.runtime.repair_log import RepairLog


@dataclass(frozen=True)
class NodeContext:
    """The parts of hafwd that exist before any feature."""

    config: ClusterConfig
    paths: NodePaths
    cpus: CpuPlan
    arguments: tuple[str, ...]
    """``--node`` and ``--config`` with their values, for child processes."""
    log: structlog.stdlib.BoundLogger
    components: Components
    children: Children
    daemons: DaemonClients
    faults: FaultReporter
    peers: GatewayPeers
    repairs: RepairLog

    @property
    def name(self) -> str:
        """The name of this node."""
        return self.paths.node

    def add(self, component: AnyComponent) -> AnyComponent:
        """Add a component to hafwd, and return it."""
        return self.components.add(component)

    def publish(self, event: NodeEvent) -> None:
        """Pass an event to all components."""
        self.components.publish(event)

    def leased(self) -> LeasedStatus | None:
        """Return hafw-leased's answer to the latest poll, or None if it gave none."""
        return self.daemons.leased
