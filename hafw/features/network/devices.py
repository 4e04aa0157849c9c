"""Check a node's devices, gate and sysctls, and repair them with the set-up worker. Shell."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Sequence
from functools import partial

import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError
from hafw.config.attraction import created_interfaces
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.features.network.interfaces import PARTLY_PREPARED
from hafw.runtime.component import (
    ON_TICK,
    TICK_S,
    DevicesChecked,
    InterfacesChanged,
    NextPass,
    NodeEvent,
    Publish,
    Reconciler,
    SysctlsChanged,
)
from hafw.runtime.repair_log import Adjustment, RepairLog
from hafw.runtime.worker import run_worker

SETUP_S_MAX = 30.0
RETRY_S = 2.0
"""The pause after a set-up that failed."""
CHECK_S_MAX = 60.0
"""The longest time between two full checks of the devices."""
REST_S_MIN = 0.2
"""The shortest pause between two checks, however often the kernel reports changes."""
FAILURES_MAX = 3
"""After this many failed repairs in a row the node counts as unprepared, so another takes over."""

Faults = tuple[list[str], Sequence[Condition]]


def devices_used(config: ClusterConfig, node_name: str) -> list[str]:
    """Return the interfaces that this node forwards between.

    They are those of its segments, the groups' interfaces, and the existing devices that belong
    to a group.
    """
    ports = config.nodes[node_name].segments.values()
    virtual = [device.name for device in created_interfaces(config, node_name)]
    others = [
        device.on(node_name) for device in config.devices.values() if device.group is not None
    ]
    present = [name for _, name in socket.if_nameindex()] if others else []
    found = [name for name in present if any(name_matches(wanted, name) for wanted in others)]
    return sorted({port.device for port in ports}) + virtual + found


class DeviceSetup:
    """The state of a node's devices, with the means to check and repair them.

    `check` returns the faults that the worker `command` can repair, and the other faults.
    `check_for` does so for another configuration than `cluster`, which `set_up_for` needs.
    """

    def __init__(
        self,
        check: Callable[[], Faults],
        command: Sequence[str],
        cpus: frozenset[int],
        log: structlog.stdlib.BoundLogger,
        cluster: ClusterConfig | None = None,
        check_for: Callable[[ClusterConfig], Faults] | None = None,
    ) -> None:
        self._check = check
        self._check_for = check_for
        self._lock = asyncio.Lock()
        self._is_held = False
        self._is_changing = False
        """True until the devices have been set up for the configuration of `set_up_for`."""
        self._command = command
        self._cpus = cpus
        self._log = log
        self._cluster = cluster
        self._failed_in_row = 0
        self.prepared = False
        """True if the devices have been set up, and no repair has failed persistently since."""
        self.error = ""
        """Why the last repair failed; empty if it did not."""
        self.interface_faults: list[Condition] = []
        """The current faults that hafw cannot repair, such as an interface that is down."""
        self.setups = 0
        self.repairs = 0

    def hold(self) -> None:
        """Leave the devices, which an earlier hafwd has set up, alone until `set_up_for`."""
        self._is_held = self.prepared = True

    async def set_up_for(self, cluster: ClusterConfig) -> bool:
        """Bring the devices to another configuration, and keep them so from now on.

        Return False if that has to be tried again.
        """
        assert self._check_for is not None
        async with self._lock:
            self._cluster = cluster
            self._check = partial(self._check_for, cluster)
            self._is_held = False
            self._is_changing = True
            await self._check_and_repair()
            return not self._failed_in_row

    async def check_and_repair(self) -> str:
        """Check the devices, and run the set-up worker if they have faults.

        Return the faults that were repaired. The result is empty for the first set-up, or if the
        repair failed.
        """
        async with self._lock:
            return "" if self._is_held else await self._check_and_repair()

    async def _check_and_repair(self) -> str:
        """Do the work of `check_and_repair`, while no other set-up runs."""
        problems, others = await self._find_problems()
        if others != self.interface_faults:
            self._log.warning("interfaces_changed", problems=[str(problem) for problem in others])
        self.interface_faults = others
        if not problems:
            self._mark_prepared()
            return ""
        self.setups += 1
        result = await run_worker(
            self._command, timeout_s=SETUP_S_MAX, cpus=self._cpus, cluster=self._cluster
        )
        if result.error:
            self._failed_in_row += 1
            if result.error != self.error:
                self._log.error("node_setup_failed", error=result.error, problems=problems)
            self.error = result.error
            if result.stdout == PARTLY_PREPARED.encode():
                # hafw-leased reports the segments that failed, and the others need a gateway.
                self.prepared = True
                self._failed_in_row = 0
            elif self._failed_in_row >= FAILURES_MAX:
                self.prepared = False
            return ""
        problems = [problem for problem in problems if not isinstance(problem, Adjustment)]
        repaired = problems and self.prepared and not self._is_changing
        self._mark_prepared()
        if not repaired:
            self._log.info("node_prepared")
            return ""
        self.repairs += 1
        self._log.warning("node_repaired", problems=problems)
        return "; ".join(problems)

    def _mark_prepared(self) -> None:
        """Record that the devices are ready, and clear the error."""
        self.prepared = True
        self._failed_in_row = 0
        self.error = ""
        self._is_changing = False

    async def _find_problems(self) -> tuple[list[str], list[Condition]]:
        """Run `check` in a thread. An error of the check counts as a fault to repair."""
        try:
            # The kernel may be slow to answer.
            problems, others = await asyncio.to_thread(self._check)
        except (HafwError, OSError) as error:
            return [str(error)], []
        return problems, list(others)


class DeviceReconciler(Reconciler):
    """The component that has the node's devices checked and repaired when they may have changed.

    `watch` is called in a thread before each check. It returns a cheap function that tells whether
    something has changed since for which the kernel sends no event.
    """

    def __init__(
        self,
        setup: DeviceSetup,
        watch: Callable[[], Callable[[], bool]],
        repairs: RepairLog,
        publish: Publish,
        *,
        unsafe_gate: bool,
    ) -> None:
        super().__init__()
        self._setup = setup
        self._watch = watch
        self._repairs = repairs
        self._publish = publish
        self._unsafe_gate = unsafe_gate
        self._has_drifted: Callable[[], bool] = lambda: True
        self._check_at = 0.0

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if the kernel reports a changed interface, address or sysctl."""
        if isinstance(event, InterfacesChanged | SysctlsChanged):
            self.wake()

    async def reconcile(self) -> NextPass:
        """Check and repair the devices after an event, a drift or an error, and once a minute."""
        begun = time.monotonic()
        setup = self._setup
        if not (self.woken or setup.error or begun >= self._check_at or self._has_drifted()):
            return ON_TICK
        self._check_at = begun + CHECK_S_MAX
        self._has_drifted = await asyncio.to_thread(self._watch)
        if repaired := await setup.check_and_repair():
            self._repairs.add("devices", f"repaired: {repaired}", now=time.monotonic())
        self._publish(DevicesChecked())
        if setup.error:
            return NextPass(rest_s=RETRY_S, poll_s=0.0)
        # Containers come and go, so the checks are limited to a sixth of the time.
        rest_s = min(max(REST_S_MIN, 5 * (time.monotonic() - begun)), TICK_S)
        return NextPass(rest_s=rest_s, on_tick=True)

    def conditions(self) -> list[Condition]:
        """Return whether the gate is unsafe or the set-up fails, and the interfaces' faults."""
        found = [hafwd.UNSAFE_GATE_REQUESTED()] if self._unsafe_gate else []
        if self._setup.error:
            found.append(hafwd.DEVICE_SETUP_FAILED(error=self._setup.error))
        return found + self._setup.interface_faults

    def counters(self) -> dict[str, int]:
        """Return how often the devices were repaired, and how often the set-up worker ran."""
        return {"devices_repaired": self._setup.repairs, "devices_set_up": self._setup.setups}
