"""Collect the faults that hafwd's components find, and report them to hafw-leased. Shell."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from hafw.base.conditions import Condition
from hafw.base.ipc.messages import Fault
from hafw.config.model import ClusterConfig
from hafw.runtime.clients.client import LocalClient
from hafw.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, Reconciler


class FaultSource:
    """One component's share of hafwd's report. Each call replaces that component's faults."""

    def __init__(self, replace: Callable[[list[Fault]], None]) -> None:
        self._replace = replace
        self._has_reported = False

    def report(self, faults: Iterable[Fault]) -> None:
        """Set the component's current faults. A change reaches hafw-leased at once.

        Until the first fault nothing is sent. A new hafwd would otherwise withdraw the faults that
        its predecessor reported before its other components have checked them.
        """
        found = list(faults)
        if found or self._has_reported:
            self._has_reported = True
            self._replace(found)

    def tell_blocked(self, reasons: Mapping[int, Condition], more: Iterable[Fault] = ()) -> None:
        """Set `more` and one fault for each whole group, by group index, even if there is none."""
        self._replace([*more, *(Fault(group, why.code, why) for group, why in reasons.items())])


class FaultReporter(Reconciler):
    """The component that sends hafw-leased the faults of all sources in one message.

    From the first report on, it repeats the message on every tick. A restarted hafw-leased has
    forgotten the faults, and one that outlived an earlier hafwd may have stale ones. Nothing is
    sent until `is_released`, because hafw-leased may have to take another configuration first.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        client: LocalClient,
        is_released: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__()
        self._client = client
        self._is_released = is_released
        self._groups = {
            group.index for group in config.groups.values() if node_name in group.order
        }
        self._by_source: dict[str, list[Fault]] = {}

    def source(self, name: str) -> FaultSource:
        """Return the handle through which the component `name` reports its faults."""
        return FaultSource(partial(self._replace, name))

    async def reconcile(self) -> NextPass:
        """Repeat the report, once there is one."""
        if not self._by_source:
            return WHEN_WOKEN
        self._send()
        return ON_TICK

    def _replace(self, source: str, faults: list[Fault]) -> None:
        """Store a source's faults for the groups that this node can hold, and send any change."""
        faults = [fault for fault in faults if fault.group in self._groups]
        if not self._by_source:
            self.wake()
        if faults != self._by_source.get(source):
            self._by_source[source] = faults
            self._send()

    def _send(self) -> None:
        """Send all faults, those of whole groups first, because a group's first one is shown."""
        if not self._is_released():
            return
        faults = [fault for _, found in sorted(self._by_source.items()) for fault in found]
        faults.sort(key=lambda fault: bool(fault.weight or fault.segment))
        self._client.tell_faults(faults)
