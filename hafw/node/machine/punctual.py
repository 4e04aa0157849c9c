"""The lease loop's CPU and scheduling class, held against the kernel. Shell.

hafw-leased takes them at its start (`cluster.leased.realtime`). tuned, tuna or a hand may move all
processes later: then a policy load or a busy neighbour holds up heartbeats, and nothing shows it.
"""

from __future__ import annotations

import os
import time

import structlog

from cluster.leased.realtime import FIFO_PRIORITY
from hafw.messages import LeasedStatus
from hafw.node.machine.mended import Mended
from hafw.node.runtime.component import (
    Component,
    LeasedPolled,
    NodeEvent,
)


def keep_punctual(leased: LeasedStatus, cpu: int) -> list[str]:
    """Put right what is not as leased took it; returns what was not. Nothing for a leased that
    was refused real time: it says so itself."""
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
        pass  # It ended just now, or the CPU went: the next leased takes another.
    return changed


class LeaseLoopScheduling(Component):
    """The component that keeps hafw-leased real-time and bound to its CPU."""

    def __init__(self, cpu: int, repairs: Mended, log: structlog.stdlib.BoundLogger) -> None:
        self._cpu, self._repairs, self._log = cpu, repairs, log

    def on_event(self, event: NodeEvent) -> None:
        """Check hafw-leased's scheduling whenever it has answered a poll, and restore it."""
        if not isinstance(event, LeasedPolled) or event.status is None:
            return
        if changed := keep_punctual(event.status, self._cpu):
            text = "somebody changed how the lease loop is scheduled, and hafwd restored it"
            text += f": {', '.join(changed)}; tuned or tuna?"
            if times := self._repairs.add("lease loop", text, now=time.monotonic()):
                self._log.error("mended", what="lease loop", text=text, times=times)
