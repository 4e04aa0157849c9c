"""Decides which of a former rival's flows the holder takes when a split heals (ADR 0024). Pure.

The holder takes every flow that it lacks, with three exceptions:

1. A flow that was deliberately deleted on either side stays deleted, on both.
2. A TCP connection that has been idle on the rival since this node last had all its flows is not
   taken. This node knew that connection, so it has ended here.
3. Of two flows that need the same tuple, the one with the higher `Liveness` stays. The holder's
   own flow wins a tie.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import replace
from enum import IntEnum

from hafw.base.flow import (
    IPS_SEEN_REPLY,
    TCP_FLAG_MAXACK_SET,
    TCP_FLAG_RECHECK,
    TCP_OVER,
    Expectation,
    FlowEntry,
    FlowKey,
    mark_group,
    with_owner,
)
from sync.conntrack.operations import CreateExpectation, KernelOp, Remove, Replace
from sync.flows.registry import FlowRegistry
from sync.groups.table_pass import is_liberal
from sync.wire.delta import Delta, Destroy, ExpectUpsert, Upsert

DELETIONS_MAX = 16_384
"""The number of deliberate deletions that a node remembers. They take about 10 MB."""
IDLE_MARGIN_S = 2.0
"""The allowance for timeouts in whole seconds, and for flows that were not yet replicated."""


class DeletionLog:
    """The latest flows that an operator or a program has deleted while this node held them."""

    def __init__(self, registry: FlowRegistry) -> None:
        self._registry = registry
        self._deleted: OrderedDict[FlowKey, Destroy] = OrderedDict()

    def add(self, key: FlowKey) -> None:
        """Remember the deletion of a flow that is still in the registry."""
        record = self._registry.get(key)
        if record is None:
            return
        self._deleted[key] = Destroy(key, record.incarnation, record.version, record.contribution)
        self._deleted.move_to_end(key)
        if len(self._deleted) > DELETIONS_MAX:
            self._deleted.popitem(last=False)

    def has(self, key: FlowKey, contribution: int) -> bool:
        """Return True if this incarnation of the flow was deleted."""
        deleted = self._deleted.get(key)
        return deleted is not None and deleted.contribution == contribution

    def deltas(self) -> list[Delta]:
        """Return the deletions in all groups, except those whose tuple is in use again."""
        return [delta for key, delta in self._deleted.items() if key not in self._registry]


class Liveness(IntEnum):
    """How strongly a conntrack entry suggests that hosts use its flow."""

    CLOSED = 0
    UNANSWERED = 1
    """No reply has passed, as when a rival's flow reaches this node before its entry does."""
    INHERITED = 2
    """A TCP connection of which this kernel has seen no packet since adopting it."""
    USED = 3


def liveness(entry: FlowEntry) -> Liveness:
    """Classify a conntrack entry by the packets that its kernel has seen."""
    tcp = entry.tcp
    if tcp is not None and tcp.state in TCP_OVER:
        return Liveness.CLOSED
    if not entry.status & IPS_SEEN_REPLY:
        return Liveness.UNANSWERED
    if tcp is None or not is_liberal(entry):
        return Liveness.USED
    has_windows = (tcp.flags_orig | tcp.flags_reply) & (TCP_FLAG_MAXACK_SET | TCP_FLAG_RECHECK)
    return Liveness.USED if has_windows else Liveness.INHERITED


class FlowMerge:
    """Turns one rival's table into kernel operations. A takeover pass must follow them."""

    def __init__(
        self,
        group: int,
        rival_id: int,
        *,
        registry: FlowRegistry,
        deletions: DeletionLog,
        look_up: Callable[[FlowKey], FlowEntry | None],
        in_step_at: float | None,
    ) -> None:
        """`look_up` finds a kernel entry by either of its tuples. `in_step_at` is when this node
        last had all flows of the rival, if it ever had.
        """
        self._group = group
        self._rival_id = rival_id
        self._registry = registry
        self._deletions = deletions
        self._look_up = look_up
        self._in_step_at = in_step_at
        self.established_s = 0
        """The rival's timeout for established TCP connections, or 0 if it is unknown."""
        self.outcomes: Counter[str] = Counter()
        """The number of flows that were `taken`, `shared`, `ended`, or lost in `clashes`."""

    def on_delta(self, delta: Delta, *, now: float) -> list[KernelOp]:
        """Return the operations for one of the rival's flows, expectations or deletions."""
        match delta:
            case Upsert() if mark_group(delta.entry.mark) == self._group:
                return self._on_flow(delta, now)
            case Destroy():
                return self._on_deletion(delta)
            case ExpectUpsert():
                return self._on_expectation(delta.expectation)
            case _:
                return []

    def _on_flow(self, delta: Upsert, now: float) -> list[KernelOp]:
        """Return the operation that creates a flow here, unless one of the exceptions applies."""
        entry = delta.entry
        contribution = self._registry.hashes.contribution(entry, delta.incarnation)
        if self._is_known(entry.key, contribution):
            self.outcomes["shared"] += 1
            return []
        if self._deletions.has(entry.key, contribution) or self._has_ended(entry, now):
            self.outcomes["ended"] += 1
            return []
        for key in (entry.key, FlowKey(entry.key.zone, entry.reply)):
            own = self._look_up(key)
            if own is not None and not self._gives_way(own, entry):
                is_same = {own.key.orig, own.reply} == {entry.key.orig, entry.reply}
                self.outcomes["shared" if is_same else "clashes"] += 1
                return []
        self.outcomes["taken"] += 1
        # The pass adopts an entry that names another owner. `Replace` deletes what clashes.
        return [Replace(replace(entry, mark=with_owner(entry.mark, self._rival_id)))]

    def _is_known(self, key: FlowKey, contribution: int) -> bool:
        """Return True if this node has the same incarnation of the flow in the group."""
        record = self._registry.get(key)
        if record is None:
            return False
        return record.group == self._group and record.contribution == contribution

    def _has_ended(self, entry: FlowEntry, now: float) -> bool:
        """Return True if a connection that this node lacks has closed, there or here."""
        if liveness(entry) is Liveness.CLOSED:
            return True
        if entry.tcp is None or entry.timeout_s is None or self._in_step_at is None:
            return False
        idle_s = self.established_s - entry.timeout_s
        # A much shorter timeout comes from another state or from a rule, and shows no idle time.
        return now - self._in_step_at + IDLE_MARGIN_S < idle_s < self.established_s / 2

    def _gives_way(self, own: FlowEntry, offered: FlowEntry) -> bool:
        """Return True if an entry of this kernel must make room for the rival's flow."""
        return mark_group(own.mark) in (0, self._group) and liveness(own) < liveness(offered)

    def _on_deletion(self, delta: Destroy) -> list[KernelOp]:
        """Return the removal of a flow that was deliberately deleted on the rival."""
        if not self._is_known(delta.key, delta.contribution):
            return []
        self.outcomes["ended"] += 1
        self._deletions.add(delta.key)  # A third gateway may offer the flow too.
        own = self._look_up(delta.key)
        hashes = self._registry.hashes
        if own is None or hashes.contribution(own, delta.incarnation) != delta.contribution:
            return []  # It has already given way to another flow.
        return [Remove(delta.key)]

    def _on_expectation(self, expectation: Expectation) -> list[KernelOp]:
        """Return the creation of an expectation whose master flow exists here."""
        known = self._registry.expectations
        if expectation.key in known or self._look_up(expectation.master) is None:
            return []
        # The pass replaces the master, and recreates only the expectations that are known.
        return [CreateExpectation(expectation)] if known.put(expectation) else []
