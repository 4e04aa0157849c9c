"""The node's devices, gate and sysctls, kept as they should be. Shell over the set-up worker."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence

import structlog

from hafw.config.gated_devices import named
from hafw.config.model import ClusterConfig
from hafw.config.virtual_devices import virtual_devices
from hafw.errors import HafwError
from hafw.node.local.worker import run_worker
from hafw.node.machine.interfaces import PARTLY_PREPARED

SETUP_S_MAX = 30.0
FAILURES_MAX = 3
"""So many failed repairs in a row, and the node counts as not prepared: another does better."""


def devices_used(config: ClusterConfig, node_name: str) -> list[str]:
    """Those that this node forwards between: of its segments, the virtual MAC devices, and others
    that have a group, as far as they are here now."""
    ports = config.nodes[node_name].segments.values()
    virtual = [device.name for device in virtual_devices(config, node_name)]
    others = [at.on(node_name) for at in config.devices.values() if at.group is not None]
    here = [name for _, name in socket.if_nameindex()] if others else []
    found = [name for name in here if any(named(wanted, name) for wanted in others)]
    return sorted({port.device for port in ports}) + virtual + found


class DeviceKeeper:
    """`check` says what is wrong that `command`, the worker, makes right, and what else is."""

    def __init__(
        self,
        check: Callable[[], tuple[list[str], list[str]]],
        command: Sequence[str],
        cpus: frozenset[int],
        log: structlog.stdlib.BoundLogger,
        cluster: ClusterConfig,
    ) -> None:
        self._check = check
        self._command = command
        self._cpus = cpus
        self._log = log
        self._cluster = cluster
        self._failed_in_row = 0
        self.prepared = False
        """The devices were right once, and repairs since did not fail for good."""
        self.error = ""
        """Why the last repair failed; empty if it did not."""
        self.others: list[str] = []
        """What is wrong now and not hafw's to mend."""
        self.setups = 0
        self.repairs = 0

    async def look(self) -> str:
        """Check, repair if needed; returns what was repaired ("" if nothing was, or on the first
        set-up)."""
        problems, others = await self._find_problems()
        if others != self.others:
            self._log.warning("interfaces_changed", problems=others)
        self.others = others
        if not problems:
            self._succeed()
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
                self.prepared, self._failed_in_row = True, 0
            elif self._failed_in_row >= FAILURES_MAX:
                self.prepared = False
            return ""
        repaired = self.prepared
        self._succeed()
        if not repaired:
            self._log.info("node_prepared")
            return ""
        self.repairs += 1
        self._log.warning("node_repaired", problems=problems)
        return "; ".join(problems)

    def _succeed(self) -> None:
        self.prepared, self._failed_in_row, self.error = True, 0, ""

    async def _find_problems(self) -> tuple[list[str], list[str]]:
        try:
            # In a thread: the kernel may take its time.
            return await asyncio.to_thread(self._check)
        except (HafwError, OSError) as error:
            return [str(error)], []
