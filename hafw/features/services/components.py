"""The component that polls the `services` of cluster.yaml, and reports their failures. Shell.

Like a failing check, a failed service is a soft fault: it lowers the gateway's rank, and never
stops it from forwarding. A wrong answer is no fault, because all gateways have the same files.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from functools import partial

import structlog

from hafw.base.conditions import Condition, neighbours, units
from hafw.base.conditions.model import Need
from hafw.base.ipc.messages import Fault
from hafw.base.needs import NeedEvidence
from hafw.config.model import ClusterConfig
from hafw.features.services.dhcp_leases import DhcpReplication
from hafw.features.services.name_servers import SETTLE_MS, NameServers
from hafw.features.services.runner import ManagedService, ServiceRunner
from hafw.features.services.upstream_watch import UpstreamWatch
from hafw.features.uplinks.line_state import LineState
from hafw.runtime.component import TICK_S, Component, until_tick_s
from hafw.runtime.context import NodeContext
from hafw.runtime.faults import FaultSource


class ServiceMonitor(Component):
    """The component that turns failed services into conditions and faults."""

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        runner: ServiceRunner,
        faults: FaultSource,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._config = config
        self._services = list(runner.services.values())
        self._faults = faults
        self._log = log
        for service in self._services:
            service.on_change = partial(self._on_change, service)
        self._report_faults()

    async def run(self) -> None:
        """Poll each service in its own task, so that one which hangs delays no other."""
        async with asyncio.TaskGroup() as group:
            for service in self._services:
                group.create_task(self._watch(service))

    def conditions(self) -> list[Condition]:
        """Return a failure for each service that is down, answers wrongly or cannot start."""
        found = []
        for service in self._services:
            if service.problem:
                found.append(_condition(service, service.problem))
            elif places := service.unresolved:
                found.append(units.ENDPOINT_UNRESOLVED(service=service.name, file=places[0]))
        return found

    def evidence(self) -> list[NeedEvidence]:
        """Return the name servers that have answered, and those that have not been asked yet."""
        found = []
        for service in self._services:
            probing = service.config.preset.probing
            if not (probing and probing.dns_name):
                continue
            families = service.probe.name_families
            groups = tuple(service.groups)
            if families is None:
                doubt = neighbours.NOT_SEEN(what=f"service {service.name}")
                found.append(NeedEvidence(Need.NAMES, doubt, groups=groups))
            else:
                found += [
                    NeedEvidence(Need.NAMES, None, family, groups=groups) for family in families
                ]
        return found

    async def _watch(self, service: ManagedService) -> None:
        """Poll a service on every second tick, until cancelled."""
        wrong_answer = ""
        while True:
            await asyncio.sleep(until_tick_s() + TICK_S)
            await service.poll()
            if service.probe.wrong_answer != wrong_answer:
                wrong_answer = service.probe.wrong_answer
                self._on_change(service)

    def _on_change(self, service: ManagedService) -> None:
        """Log a service's new state, and tell hafw-leased."""
        if service.problem:
            self._log.warning("service_failed", service=service.name, reason=service.problem)
        else:
            self._log.info("service_became_ready", service=service.name)
        self._report_faults()

    def _report_faults(self) -> None:
        """Tell hafw-leased the failed services that have a weight, for each of their groups."""
        faults = []
        for service in self._services:
            if not (service.failure and service.config.weight):
                continue
            for group in service.groups:
                fault = Fault(
                    self._config.groups[group].index,
                    f"service:{service.name}",
                    _condition(service, ""),  # The reason may change often.
                    weight=service.config.weight,
                    settle_ms=SETTLE_MS,
                    soft=True,
                )
                faults.append(fault)
        self._faults.report(faults)


def _condition(service: ManagedService, reason: str) -> Condition:
    """Return the condition of a failed service."""
    return units.SERVICE_FAILED(
        service=service.name, groups=service.groups, unit=service.config.unit_name, reason=reason
    )


def add_to(
    node: NodeContext,
    runner: ServiceRunner,
    lines: Callable[[], Mapping[str, LineState]],
    failed_lines: Callable[[], Collection[str]],
) -> None:
    """Monitor the services and the name servers, and replicate the DHCP leases."""
    faults = node.faults.source("name_servers")
    servers = NameServers(node.config, node.paths, lines, failed_lines, faults, node.log)
    node.add(servers)
    node.add(ServiceMonitor(node.config, runner, node.faults.source("units"), node.log))
    for name, service in node.config.services_of(node.name).items():
        if service.preset.has_dnsmasq_options:
            node.add(UpstreamWatch(node.config, name, lambda: servers.upstream))
        if service.preset.has_dhcp_leases and service.is_active_only:
            node.add(DhcpReplication(name, node.peers, node.log))
