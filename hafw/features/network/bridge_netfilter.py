"""Keep br_netfilter away from the bridges that are segments, and on for all others. Shell.

With br_netfilter, a bridge runs the prerouting hooks before the frame reaches the virtual MAC
interface, and the kernel does not run them again (ip_sabotage_in). Conntrack and NAT would then
come before the gate and see the wrong interface. No rule can undo that.

A bridge cannot opt out of the sysctl, but it can opt in without it. So if the sysctl is on, hafwd
sets that option on every other bridge, such as Docker's, and switches the sysctl off. A file in
the run directory records this, so that a later hafwd gives the option to new bridges too.
"""

from __future__ import annotations

import asyncio
import errno
import time
from contextlib import suppress
from pathlib import Path

import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import KernelError
from hafw.config.sections import NodeConfig
from hafw.kernel import sysctl
from hafw.kernel.bridges import SYSCTLS, TAGGED_SYSCTL, Bridge, read_bridges, set_filtered
from hafw.runtime.component import (
    ON_TICK,
    InterfacesChanged,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.runtime.repair_log import RepairLog

REST_S = 0.1
"""The shortest pause between two passes, however often containers come and go."""
_REPAIRED = (
    "bridge-nf-call-iptables or -ip6tables was switched on again, which stops the traffic of a "
    "bridged segment until hafwd notices it"
)


def _families_on() -> frozenset[int]:
    """Return the IP versions whose sysctl is on. Without the module there are none."""
    with suppress(KernelError):
        return frozenset(family for family, key in SYSCTLS.items() if sysctl.read(key) != "0")
    return frozenset()


def _filters_tagged_frames() -> bool:
    """Return True if br_netfilter also affects a segment that is a VLAN on top of a bridge."""
    with suppress(KernelError):
        return sysctl.read(TAGGED_SYSCTL) != "0"
    return False


def _record(run: Path, family: int) -> Path:
    """Return the file whose existence says that hafwd has switched a sysctl off."""
    return run / f"bridge-netfilter-ipv{family}"


def restore_sysctls(run: Path) -> list[str]:
    """Switch on the sysctls that hafwd has switched off, and describe each. Raises KernelError."""
    families = [family for family in SYSCTLS if _record(run, family).exists()]
    for family in families:
        sysctl.write(SYSCTLS[family], "1")
        _record(run, family).unlink()
    return [f"set {SYSCTLS[family]} = 1" for family in families]


class BridgeNetfilter(Reconciler):
    """The component that replaces br_netfilter's sysctls by options of the other bridges."""

    gateway_only = True

    def __init__(
        self, node: NodeConfig, run: Path, repairs: RepairLog, log: structlog.stdlib.BoundLogger
    ) -> None:
        super().__init__()
        self._devices = {port.device for port in node.segments.values()}
        self._run = run
        self._repairs = repairs
        self._log = log
        self._replaced = frozenset(family for family in SYSCTLS if _record(run, family).exists())
        """The IP versions whose sysctl hafwd has switched off."""
        self._segment_bridges: list[str] | None = None
        self._error = ""

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if a bridge may have appeared or changed."""
        if isinstance(event, InterfacesChanged):
            self.wake()

    def conditions(self) -> list[Condition]:
        """Return a note while a sysctl is replaced, or a failure if the kernel refuses that."""
        if not (names := self._segment_bridges):
            return []
        if self._error:
            return [hafwd.BRIDGE_NETFILTER_ON(interfaces=names, error=self._error)]
        return [hafwd.BRIDGE_NETFILTER_REPLACED(interfaces=names)] if self._replaced else []

    async def reconcile(self) -> NextPass:
        """Update the bridges. While a segment is on one, poll the sysctls, which send no event."""
        enabled = _families_on()
        if not (self.woken or enabled or self._error or self._segment_bridges is None):
            return ON_TICK
        before = self._replaced
        try:
            await asyncio.to_thread(self._update, enabled)
            self._error = ""
        except (KernelError, OSError) as error:
            self._error = str(error)
            return NextPass(rest_s=REST_S, on_tick=True)
        if self._replaced != before:
            self._log.info("bridge_netfilter_replaced", families=sorted(self._replaced))
        elif enabled & before and self._repairs.add("bridges", _REPAIRED, now=time.monotonic()):
            self._log.warning("bridge_netfilter_repaired")
        return NextPass(rest_s=REST_S, on_tick=bool(self._segment_bridges))

    def _update(self, enabled: frozenset[int]) -> None:
        """Set the options first and the sysctls last, so the other bridges stay filtered."""
        bridges = read_bridges()
        tagged = _filters_tagged_frames()
        own = [
            bridge
            for bridge in bridges
            if self._devices & {bridge.name, *(bridge.vlans if tagged else ())}
        ]
        self._segment_bridges = [bridge.name for bridge in own]
        if not own:
            restore_sysctls(self._run)
            self._replaced = frozenset()
            return
        families = self._replaced | enabled
        for bridge in bridges:
            _set_options(bridge, frozenset() if bridge in own else bridge.filtered | families)
        for family in enabled:
            _record(self._run, family).touch()
            sysctl.write(SYSCTLS[family], "0")
        self._replaced = families


def _set_options(bridge: Bridge, families: frozenset[int]) -> None:
    """Set a bridge's options if they differ, unless the bridge has just been deleted."""
    try:
        if bridge.filtered != families:
            set_filtered(bridge, families)
    except KernelError as error:
        if error.errno != errno.ENODEV:
            raise
