"""Attach the gate to a group's devices that hafw did not create, such as tunnels and PPP. Shell.

These devices come and go. Nothing is forwarded from one until the gate's program is attached to
it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import closing
from ipaddress import ip_interface

import structlog

from cluster.gate.deadlines import GateReader
from cluster.gate.open_mark import mark_open
from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.config.attraction import gated_device_groups
from hafw.config.model import ClusterConfig
from hafw.kernel.device_list import DeviceState, is_up, read_devices
from hafw.runtime.component import (
    WHEN_WOKEN,
    InterfacesChanged,
    NextPass,
    NodeEvent,
    Reconciler,
)

POLL_S = 1.0
REST_S = 0.05
"""The shortest pause between two checks, however often devices change."""
SETTLE_S = 10.0
"""How long an `active_only` device may take to follow the role, for example to get a lease."""


def role_fault(name: str, found: DeviceState | None, *, active: bool) -> str:
    """Return how an `active_only` device contradicts the node's role, or "" if it does not."""
    if found is None:
        return f"there is no {name}" if active else ""
    if not active:
        return f"{name} is up" if found.up else ""
    if not found.up:
        return f"{name} is down"
    # Ethernet needs an address to resolve its router. Other devices need only a route.
    addressed = any(not ip_interface(address.text).ip.is_link_local for address in found.addresses)
    return "" if addressed or not found.mac else f"{name} has no address"


class GroupDevices(Reconciler):
    """The component that attaches the gate to a group's tunnels and PPP devices.

    `earlier` returns a configuration whose policy may still be in force. That policy would drop
    the packets of its devices if the gate were detached from them.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        paths: NodePaths,
        log: structlog.stdlib.BoundLogger,
        earlier: Callable[[], ClusterConfig | None] = lambda: None,
    ) -> None:
        super().__init__()
        self._earlier = earlier
        self._wanted = gated_device_groups(config, node_name)
        self._named = {
            name: device.on(node_name)
            for name, device in config.devices.items()
            if device.group is not None
            and not device.active_only
            and node_name in config.groups[device.group].order
            and not device.on(node_name).endswith("*")
        }
        self._following = {
            name: (device.on(node_name), config.groups[device.group].index)
            for name, device in config.devices.items()
            if device.group is not None and device.active_only and name not in config.providers
        }
        """The interface name and the group index of each `active_only` device."""
        self._role_faults: dict[tuple[str, bool], tuple[str, float]] = {}
        """How an `active_only` device is wrong and since when, by its name and the node's role."""
        self._paths = paths
        self._log = log
        self.error = ""
        """Why the last check failed; empty if it succeeded."""
        self._missing: dict[str, str] = {}
        """The configured devices that are missing or down, with the reason."""
        self._checked = False

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if an interface has appeared, disappeared or changed."""
        if isinstance(event, InterfacesChanged) and not self._is_done:
            self.wake()

    @property
    def _is_done(self) -> bool:
        """True if no device needs the gate, and that of an earlier configuration is detached."""
        return self._checked and not self._wanted

    def conditions(self) -> list[Condition]:
        """Return a failure for each device that is missing or down, or if attaching has failed."""
        found = [
            hafwd.GROUP_DEVICE_UNUSABLE(device=name, reason=reason)
            for name, reason in self._missing.items()
        ]
        for (name, active), (reason, since) in self._role_faults.items():
            if time.monotonic() - since >= SETTLE_S:
                kind = hafwd.ACTIVE_DEVICE_UNUSABLE if active else hafwd.BACKUP_DEVICE_UP
                found.append(kind(device=name, reason=reason))
        if self._wanted and self.error:
            found.append(hafwd.GROUP_DEVICES_CLOSED(error=self.error))
        return found

    async def reconcile(self) -> NextPass:
        """Attach the gate to the devices that exist now, and detach it from all others."""
        await self._check()
        return WHEN_WOKEN if self._is_done else NextPass(rest_s=REST_S, poll_s=POLL_S)

    def _find_role_faults(self) -> dict[tuple[str, bool], tuple[str, float]]:
        """Compare the `active_only` devices with the roles that the gate shows."""
        devices = {device.name: device for device in read_devices()}
        faults = {}
        with closing(GateReader.open(self._paths)) as gate:
            for name, (interface, index) in self._following.items():
                active = bool(gate.left_s(index))
                if reason := role_fault(interface, devices.get(interface), active=active):
                    _, since = self._role_faults.get((name, active), ("", time.monotonic()))
                    faults[name, active] = reason, since
        return faults

    async def _check(self) -> None:
        """Attach the gate to the group's devices, and record which of them are missing or down."""
        if not (self._paths.bpf / "gate").exists():
            return  # The node is not prepared yet.
        earlier = self._earlier()
        kept = gated_device_groups(earlier, self._paths.node) if earlier else {}
        self._checked = not kept
        try:
            changed = await asyncio.to_thread(mark_open, self._paths, kept | self._wanted)
            if self._following:
                self._role_faults = await asyncio.to_thread(self._find_role_faults)
        except (HafwError, OSError) as error:
            if str(error) != self.error:
                self._log.error("group_devices_failed", error=str(error))
            self.error = str(error)
            return
        self.error = ""
        missing = {}
        for name, device in self._named.items():
            if not (up := is_up(device)):
                missing[name] = f"there is no {device}" if up is None else f"{device} is down"
        if missing != self._missing:
            self._log.warning("group_devices_missing", devices=missing)
        self._missing = missing
        if changed:
            self._log.info("group_devices_changed", devices=changed)
