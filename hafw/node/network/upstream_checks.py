"""Run the upstream checks in hafwd while an adopted hafw-leased cannot report them. Shell.

A hafw-leased of a release without conditions reports a failing check only as a sentence among its
alarms. While it has any alarm, hafwd therefore sends the same pings itself. An uplink then stops
taking new flows after twice the usual number of lost pings.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from msgspec.structs import replace

from cluster.health.upstream import UpstreamPlan
from cluster.health.upstream_sockets import UpstreamSockets
from hafw.conditions.leased import UPSTREAM_CHECK_FAILS
from hafw.ipc.messages import LeasedStatus
from hafw.node.runtime.component import WHEN_WOKEN, LeasedPolled, NextPass, NodeEvent, Reconciler


class FallbackUpstreamChecks(Reconciler):
    """The component that runs the upstream checks while hafw-leased has alarms without codes."""

    gateway_only = True

    def __init__(
        self, plans: list[UpstreamPlan], leased: Callable[[], LeasedStatus | None]
    ) -> None:
        super().__init__()
        self._plans = plans
        self._leased = leased
        self._sockets: UpstreamSockets | None = None
        self._failing: frozenset[tuple[int, str]] = frozenset()

    def leased(self) -> LeasedStatus | None:
        """Return hafw-leased's latest status, with a condition for each failing upstream check."""
        status = self._leased()
        if status is None or not _lacks_conditions(status):
            return status
        found = [UPSTREAM_CHECK_FAILS(group=str(g), segment=s) for g, s in sorted(self._failing)]
        return replace(status, alarms=list(map(str, found)), conditions=found)

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if the checks must begin."""
        if isinstance(event, LeasedPolled) and self._sockets is None and self._is_needed():
            self.wake()

    async def reconcile(self) -> NextPass:
        """Read the replies and send the pings that are due, or end the checks."""
        if not self._is_needed():
            self.close()
            return WHEN_WOKEN
        now_ns = time.monotonic_ns()
        self._sockets = self._sockets or UpstreamSockets(self._plans, now_ns)
        self._failing = self._sockets.turn(now_ns)
        return NextPass(poll_s=min(plan.interval_ns for plan in self._plans) / 1e9)

    def close(self) -> None:
        """Close the ping sockets, and forget the results."""
        if self._sockets is not None:
            self._sockets.close()
        self._sockets = None
        self._failing = frozenset()

    def _is_needed(self) -> bool:
        """Return True if one of hafw-leased's alarms may be a failing upstream check."""
        status = self._leased()
        return bool(self._plans) and status is not None and _lacks_conditions(status)


def _lacks_conditions(status: LeasedStatus) -> bool:
    """Return True if the status has alarms as sentences only."""
    return bool(status.alarms) and not status.conditions
