"""Corrects the timeouts of flows that were just adopted. Shell.

A pass sets each flow's timeout by key, according to the state that the dump shows. The state may
have changed since the dump, or a new connection may have reused the ports. The registry's ADOPTED
flag marks the flows at risk, and each event of such a flow sets its timeout again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from hafw.flow import FlowEntry, FlowKey
from sync.conntrack.operations import KernelOp, SetTimeout
from sync.conntrack.replies import CtEvent, EventKind
from sync.flows.registry import Flag, FlowRegistry
from sync.groups.publisher import PublishEffect, Publisher, publishable
from sync.groups.table_pass import normal_timeout_s


class EntryAccess(Protocol):
    """The part of `sync.conntrack.applier.Applier` that `AdoptedFlows` uses."""

    def look_up(self, key: FlowKey) -> FlowEntry | None:
        """Look up a conntrack entry in the kernel."""

    def apply(self, ops: Sequence[KernelOp]) -> None:
        """Apply operations to the kernel's conntrack table."""


class AdoptedFlows:
    """Resets the timeout of a recently adopted flow whenever an event shows that it has
    changed.
    """

    def __init__(
        self,
        registry: FlowRegistry,
        applier: EntryAccess,
        publisher: Publisher,
        timeouts_s: Mapping[str, int],
        say: Callable[[list[PublishEffect]], None],
    ) -> None:
        self._registry = registry
        self._applier = applier
        self._publisher = publisher
        self._timeouts_s = timeouts_s
        self._publish = say
        self._due: list[SetTimeout] = []

    def __contains__(self, key: FlowKey) -> bool:
        """Return True if the flow has the ADOPTED flag."""
        record = self._registry.get(key)
        return record is not None and bool(record.flags & Flag.ADOPTED)

    def on_event(self, event: CtEvent, epoch: int) -> None:
        """Queue a new timeout for an adopted flow whose event was just published.

        Call `set_timeouts` afterwards.
        """
        if event.kind is EventKind.DESTROY:
            self._correct_successor(event.entry.key, epoch)
            return
        key = event.entry.key
        record = self._registry.get(key)
        tcp_state = -1 if record is None else record.tcp_state
        timeout_s = normal_timeout_s(event.entry, self._timeouts_s, tcp_state=tcp_state)
        self._due.append(SetTimeout(key, timeout_s))
        self._registry.set(key, Flag.ADOPTED)  # The key may belong to a new flow by now.

    def set_timeouts(self) -> None:
        """Write the queued timeouts to the kernel."""
        if self._due:
            self._applier.apply(self._due)
            self._due = []

    def _correct_successor(self, key: FlowKey, epoch: int) -> None:
        """Publish and correct a new flow that has reused the tuple of a destroyed one, if any.

        The pass may have given the new flow the timeout of the old flow's state.
        """
        entry = self._applier.look_up(key)
        if entry is None or not publishable(entry):
            return  # The packets that make it publishable set its timeout.
        self._publish(self._publisher.publish(entry, epoch, looked_up=True))
        self._registry.set(key, Flag.ADOPTED)
        self._due.append(SetTimeout(key, normal_timeout_s(entry, self._timeouts_s)))
