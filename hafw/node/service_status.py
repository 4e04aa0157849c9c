"""Report hafwd's state to the service manager that started it. Shell.

hafwd sends READY once it answers hafwctl, which is after it has disabled any forwarding that no
policy filters. It also sends STATUS, STOPPING, RELOADING until the policy is loaded again, and
WATCHDOG while its event loop runs.
"""

from __future__ import annotations

from collections.abc import Callable

from hafw.base.process.notifier import Notifier
from hafw.runtime.component import ON_TICK, NextPass, NodeEvent, Reconciler, StopRequested


class ServiceStatus(Reconciler):
    """The component that sends systemd hafwd's readiness, status line and watchdog signal."""

    def __init__(self, notifier: Notifier, summary: Callable[[], str]) -> None:
        super().__init__()
        self._notifier = notifier
        self._summary = summary

    async def run(self) -> None:
        """Announce that hafwd is ready, then update systemd on every tick until cancelled."""
        self._notifier.ready()
        if self._notifier.has_socket:
            await super().run()

    async def reconcile(self) -> NextPass:
        """Send the status line if it has changed, and the watchdog signal if it is due."""
        self._notifier.update(self._summary())
        return ON_TICK

    def on_event(self, event: NodeEvent) -> None:
        """Tell systemd when hafwd begins to shut down, unless the process goes on."""
        if isinstance(event, StopRequested) and not event.is_replaced:
            self._notifier.stopping()
