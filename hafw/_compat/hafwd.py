"""Adapters for the parts of hafwd that were released before they became components."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import structlog

from hafw.classifier.protocol import ClassifierSpec
from hafw.conditions import Severity
from hafw.config.cpus import CpuPlan
from hafw.config.model import ClusterConfig
from hafw.node.auxiliary import AccountingDaemon, ClassifierDaemon, RoleDaemon
from hafw.node.children import Children
from hafw.node.log_copier import LogCopier
from hafw.node.node import Node
from hafw.node.notify import Notifier, ServiceStatus
from hafw.node.own_status import DaemonClients
from hafw.node.poller import DaemonPoller
from hafw.node.run_directory import RunDirectory
from hafw.node.runtime.component import AnyComponent, Component, PolicyChecked, until_tick_s
from hafw.paths import NodePaths
from hafw.process.instance import Instance

Log = structlog.stdlib.BoundLogger


async def beat() -> None:
    """Sleep until hafwd's next tick."""
    await asyncio.sleep(until_tick_s())


async def beat_or(event: asyncio.Event) -> bool:
    """Wait for the event or hafwd's next tick; return True if the event came first."""
    with suppress(TimeoutError):
        async with asyncio.timeout(until_tick_s()):
            return await event.wait()
    return False


def find_component(node: Node, kind: type[AnyComponent]) -> AnyComponent:
    """Return the node's component of this class."""
    return next(component for component in node.components if isinstance(component, kind))


class Answers:
    """A node's API handler and status collector under their released method names."""

    def __init__(self, node: Node) -> None:
        self.answer = node.api_handler.handle
        self.recent_facts = node.status.recent_facts
        self.facts_of = node.status.facts_of


class Rounds:
    """A node's poller of the main daemons under its released method names."""

    def __init__(self, node: Node) -> None:
        self.run = find_component(node, DaemonPoller).run
        self.recent = find_component(node, DaemonClients).recent


async def keep_run_folder(node: Node, own: Instance, config_file: Path) -> None:  # noqa: ARG001
    """Restore the node's files in /run until cancelled. The node knows the other arguments."""
    await find_component(node, RunDirectory).run()


async def keep_logs(logs: LogCopier) -> None:
    """Copy the daemons' logs to the disk until cancelled."""
    await logs.run()


async def keep_notified(node: Node, notifier: Notifier) -> None:
    """Send systemd the node's status until the node begins to stop."""
    service = asyncio.create_task(ServiceStatus(notifier, node.status.summary).run())
    try:
        await node.stop_requested.wait()
    finally:
        service.cancel()
    notifier.stopping()


class _SupervisedAlone:
    """The component of one auxiliary daemon, with a supervisor of its own."""

    def __init__(self, children: Children, component: Component) -> None:
        self._children = children
        self._component = component
        self.counters = component.counters
        self.close = children.close

    async def run(self) -> None:
        """Keep the daemon running until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._children.run())
            await self._component.run()

    async def stop(self) -> None:
        """Stop the daemon, after `run` was cancelled."""
        async with asyncio.TaskGroup() as group:
            supervising = group.create_task(self._children.run())
            await self._children.stop_all()
            supervising.cancel()

    def alarms(self) -> list[str]:
        """Return the daemon's failures and warnings as sentences."""
        return [
            str(condition)
            for condition in self._component.conditions()
            if condition.severity is not Severity.NOTE
        ]

    def notes(self) -> list[str]:
        """Return the daemon's notes as sentences."""
        return [
            str(condition)
            for condition in self._component.conditions()
            if condition.severity is Severity.NOTE
        ]


class AccountingKeeper(_SupervisedAlone):
    """A supervisor of hafw-acctd alone."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        cpus: CpuPlan,
        arguments: Sequence[str],
        log: Log,
    ) -> None:
        children = Children(config, paths, cpus, {}, log)
        super().__init__(children, AccountingDaemon(config, paths, children, arguments))


class RoleKeeper(_SupervisedAlone):
    """A supervisor of hafw-roled alone."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        cpus: CpuPlan,
        arguments: Sequence[str],
        log: Log,
    ) -> None:
        children = Children(config, paths, cpus, {}, log)
        super().__init__(children, RoleDaemon(config, paths, children, arguments))


class ClassifierKeeper(_SupervisedAlone):
    """A supervisor of hafw-classd alone."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        cpus: CpuPlan,
        orders: Callable[[], Sequence[ClassifierSpec] | None],
        log: Log,
    ) -> None:
        children = Children(config, paths, cpus, {}, log)
        super().__init__(children, ClassifierDaemon(paths, children, orders))

    def policy_changed(self) -> None:
        """Start hafw-classd if the policy has begun to use a classifier."""
        self._component.on_event(PolicyChecked())
