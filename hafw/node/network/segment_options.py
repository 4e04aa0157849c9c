"""Keep up what `proxy_arp`, the virtual source MAC and `own_mac` need on the segments. Shell.

This is not left to the set-up worker, because these things are lost in normal operation and must
be back at once, without a warning. The kernel deletes an interface's proxy entries when it loses
its carrier, and a bond may change its MAC with its active port. The programs of `own_mac` must
also know each address that the node gets. Only the worker removes them.
"""

from __future__ import annotations

import asyncio

import structlog

from cluster.gate.own_mac import MacTranslation
from cluster.gate.source_mac import source_mac_repairs, wanted_source_macs
from hafw.attraction.observed import Observation
from hafw.conditions import Condition, hafwd
from hafw.config.model import ClusterConfig
from hafw.errors import HafwError
from hafw.kernel.device_list import read_devices
from hafw.node.network.own_mac_trials import OwnMacTrials
from hafw.node.network.proxy_arp import proxy_repairs, wanted_proxies
from hafw.node.runtime.component import (
    WHEN_WOKEN,
    DevicesChecked,
    InterfacesChanged,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.paths import NodePaths

POLL_S = 4.0
REST_S = 0.05
"""The shortest pause between two passes, however often devices change."""


class SegmentOptions(Reconciler):
    """The component that maintains host routes, proxy entries and the programs that change MACs.

    If the configuration has none, one pass removes those of an earlier configuration. The trials
    of `own_mac` run here too, because they read the counters of its programs.
    """

    gateway_only = True

    def __init__(
        self, config: ClusterConfig, paths: NodePaths, log: structlog.stdlib.BoundLogger
    ) -> None:
        super().__init__()
        self._proxies = wanted_proxies(config, paths.node)
        self._source_macs = wanted_source_macs(config, paths.node)
        self._translation = MacTranslation(config, paths)
        self._trials = OwnMacTrials(config, paths.node, self._translation.relayed, paths.lib)
        self._paths = paths
        self._log = log
        self._error = ""
        self._done = False

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if an interface has changed, or the gate may have been set up."""
        if isinstance(event, InterfacesChanged | DevicesChecked) and not self._done:
            self.wake()
        self._trials.on_event(event)

    def observations(self) -> list[Observation]:
        """Return whether the hosts have followed the last move on each segment in `own_mac`."""
        return self._trials.observations()

    def conditions(self) -> list[Condition]:
        """Return a failure if the kernel has refused something in the last pass."""
        return [hafwd.DEVICE_SETUP_FAILED(error=self._error)] if self._error else []

    async def reconcile(self) -> NextPass:
        """Add what is missing, and remove what is no longer configured."""
        if not (self._paths.bpf / "gate").exists():
            return NextPass(poll_s=POLL_S)  # The node is not prepared yet.
        try:
            error = await asyncio.to_thread(self.repair)
        except HafwError as unreadable:
            error = str(unreadable)
        if error and error != self._error:
            self._log.error("segment_options_failed", error=error)
        self._error = error
        self._done = not (error or self._proxies or self._source_macs or self._translation.wanted)
        return WHEN_WOKEN if self._done else NextPass(rest_s=REST_S, poll_s=POLL_S)

    def repair(self) -> str:
        """Carry out all repairs, even if some fail, and return the first error or "".

        Raises KernelError if the kernel's state cannot be read.
        """
        devices = read_devices()
        repaired = []
        errors = []
        for fault, carry_out in (
            *proxy_repairs(self._proxies, devices),
            *source_mac_repairs(self._paths, self._source_macs, devices),
        ):
            try:
                carry_out()
                repaired.append(fault)
            except HafwError as error:
                errors.append(f"{fault}: {error}")
        by_name = {device.name: device for device in devices}
        for parent, interface in self._translation.wanted.items():
            if parent not in by_name or interface.name not in by_name:
                continue  # The worker sets the segment up, after it has removed an earlier group.
            fault = f"own_mac is out of date on {parent}"
            try:
                if self._translation.update(by_name[parent], devices):
                    repaired.append(fault)
            except HafwError as error:
                errors.append(f"{fault}: {error}")
        if repaired:
            self._log.info("segment_options_set", faults=repaired[:8], count=len(repaired))
        return errors[0] if errors else ""
