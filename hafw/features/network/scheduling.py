"""Keep hafw-leased real-time and on its own CPU. Shell.

hafw-leased sets both when it starts (`cluster.leased.realtime`). tuned, tuna or an operator may
move all processes later. Then a policy load or a busy neighbour delays heartbeats, and nothing
would show why.
"""

from __future__ import annotations

import os
import time

import structlog

from cluster.leased.realtime import FIFO_PRIORITY
from hafw.base.ipc.messages import LeasedStatus
from hafw.runtime.component import (
    Component,
    LeasedPolled,
    NodeEvent,
)
from hafw.runtime.repair_log import RepairLog


def restore_scheduling(leased: LeasedStatus, cpu: int) -> list[str]:
    """Restore hafw-leased's SCHED_FIFO class and CPU affinity; describe what had been changed.

    A hafw-leased that was refused real-time scheduling is left alone, because it reports that
    itself.
    """
    if not leased.realtime:
        return []
    changed = []
    try:
        if os.sched_getscheduler(leased.pid) & ~os.SCHED_RESET_ON_FORK != os.SCHED_FIFO:
            os.sched_setscheduler(leased.pid, os.SCHED_FIFO, os.sched_param(FIFO_PRIORITY))
            changed.append("it was not SCHED_FIFO")
        if os.sched_getaffinity(leased.pid) != {cpu}:
            os.sched_setaffinity(leased.pid, {cpu})
            changed.append(f"it was not bound to CPU {cpu}")
    except OSError:
        pass  # The process or the CPU is gone. The next hafw-leased chooses again.
    return changed


class LeaseLoopScheduling(Component):
    """The component that keeps hafw-leased real-time and bound to its CPU."""

    def __init__(self, cpu: int, repairs: RepairLog, log: structlog.stdlib.BoundLogger) -> None:
        self._cpu = cpu
        self._repairs = repairs
        self._log = log

    def on_event(self, event: NodeEvent) -> None:
        """Check hafw-leased's scheduling whenever it has answered a poll, and restore it."""
        if not isinstance(event, LeasedPolled) or event.status is None:
            return
        if changed := restore_scheduling(event.status, self._cpu):
            text = "another program changed how the lease loop is scheduled, and hafwd restored it"
            text += f": {', '.join(changed)}; tuned or tuna?"
            if times := self._repairs.add("lease loop", text, now=time.monotonic()):
                self._log.error("mended", what="lease loop", text=text, times=times)
