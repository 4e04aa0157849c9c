"""Turns received expectation deltas into kernel operations. Pure.

`sync.groups.replica` has already authorized each delta by its master's record. An expectation
belongs to one incarnation of its master, and is refused for any other. An expectation that arrives
before its master, because the stream runs ahead of a snapshot, is parked and created after the
master; at most `PARKED_MAX` are. A snapshot leaves alone the expectations that the stream has
changed, and removes those that neither of them contained.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from hafw.base.flow import Expectation, FlowKey
from sync.conntrack.operations import CreateExpectation, KernelOp, RemoveExpectation
from sync.flows.registry import FlowRegistry, Record
from sync.wire.delta import ExpectDestroy, ExpectUpsert

PARKED_MAX = 1024


class ReplicaExpectations:
    """A follower's handling of the expectation deltas of all groups.

    At most one snapshot runs at a time, as `sync.groups.follower` ensures.
    """

    def __init__(self, registry: FlowRegistry, counters: Counter[str]) -> None:
        self._registry = registry
        self._counters = counters
        self._parked: dict[FlowKey, ExpectUpsert] = {}
        self._touched: set[FlowKey] | None = None
        self._unseen: dict[FlowKey, FlowKey] = {}

    @property
    def waiting(self) -> bool:
        """Whether any expectation is parked until its master arrives."""
        return bool(self._parked)

    def parked_masters(self) -> list[FlowKey]:
        """Return the master flows that parked expectations are waiting for."""
        return [delta.expectation.master for delta in self._parked.values()]

    def park(self, delta: ExpectUpsert | ExpectDestroy) -> None:
        """Keep an expectation until its master arrives, or drop a parked one that was
        destroyed.
        """
        key = delta.expectation.key if isinstance(delta, ExpectUpsert) else delta.key
        if self._touched is not None:
            self._touched.add(key)
        if isinstance(delta, ExpectDestroy):
            self._parked.pop(key, None)
        elif key in self._parked or len(self._parked) < PARKED_MAX:
            self._parked[key] = delta
        else:
            self._counters["expectations_not_parked"] += 1

    def unpark(self, master: FlowKey, record: Record) -> list[KernelOp]:
        """Return the operations that create the expectations parked for a newly arrived master."""
        ops: list[KernelOp] = []
        for key, delta in list(self._parked.items()):
            if delta.expectation.master == master:
                del self._parked[key]
                ops += self._create(record, delta)
        return ops

    def on_delta(self, record: Record, delta: ExpectUpsert | ExpectDestroy) -> list[KernelOp]:
        """Return the kernel operations for an expectation delta from the stream."""
        key = delta.expectation.key if isinstance(delta, ExpectUpsert) else delta.key
        if self._touched is not None:
            self._touched.add(key)
        if isinstance(delta, ExpectUpsert):
            return self._create(record, delta)
        if delta.incarnation != record.incarnation:
            self._counters["expectation_other_life"] += 1
            return []
        if self._registry.expectations.remove(key) is None:
            return []
        return [RemoveExpectation(delta.master, key)]

    def _create(self, record: Record, delta: ExpectUpsert) -> list[KernelOp]:
        """Register an expectation, and return the operations that create or replace it."""
        if delta.incarnation != record.incarnation:
            self._counters["expectation_other_life"] += 1
            return []
        new = delta.expectation
        old = self._registry.expectations.get(new.key)
        if not self._registry.expectations.put(new):
            self._counters["expectations_no_room"] += 1
            return []
        if old is not None and replace(old, timeout_s=new.timeout_s) != new:
            # A second creation changes nothing but the timeout (`ctnetlink_change_expect`).
            return [RemoveExpectation(old.master, old.key), CreateExpectation(new)]
        return [CreateExpectation(new)]

    # -- snapshots

    def await_snapshot(self) -> None:
        """Start recording which expectations the stream changes, because a snapshot was
        requested.
        """
        self._touched = set()

    def begin_snapshot(self, known: list[Expectation]) -> None:
        """Record the expectations that the snapshot must contain if they are to be kept."""
        self._unseen = {expectation.key: expectation.master for expectation in known}

    def on_snapshot(self, record: Record, delta: ExpectUpsert) -> list[KernelOp]:
        """Return the operations for an expectation of a snapshot, unless the stream has changed
        it.
        """
        key = delta.expectation.key
        if self._touched is not None and key in self._touched:
            return []  # The stream has newer data.
        self._unseen.pop(key, None)
        return self._create(record, delta)

    def end_snapshot(self) -> list[KernelOp]:
        """Return the removals of known expectations that neither snapshot nor stream contained."""
        ops: list[KernelOp] = []
        for key, master in self._unseen.items():
            live = self._touched is not None and key in self._touched
            if not live and self._registry.expectations.remove(key) is not None:
                ops.append(RemoveExpectation(master, key))
        self._unseen = {}
        return ops

    def orphans(self, found: list[Expectation]) -> list[KernelOp]:
        """Return the removals of the kernel expectations that the registry does not have."""
        known = self._registry.expectations
        return [
            RemoveExpectation(expectation.master, expectation.key)
            for expectation in found
            if expectation.key not in known
        ]

    def snapshot_over(self) -> None:
        """Discard the state of a finished or aborted snapshot."""
        self._touched = None
        self._unseen = {}
