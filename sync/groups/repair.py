"""Finds and fixes differences between a follower's kernel, its registry and the holder.

* Digests (`sync.flows.digests`) are compared as they arrive. `sync.groups.follower` fetches the
  buckets that differ.
* A replica that expires, or that another program deletes, is dropped from the registry, so the
  next digest shows it as missing. If another flow has taken its place, that flow is deleted. If
  very many go at once (`conntrack -F`), all are dropped without lookups, and a sweep deletes the
  flows that have taken their places.
* A replica whose mark another program changed gets its mark back, because a takeover finds
  replicas by their mark.
* A *leftover* is an entry of the group that something else created on this node. It is deleted if
  it is still unknown after `LEFT_OVER_S`. The delay is needed because a node that has just taken
  over sees its first flows before it learns of its role.
* A *sweep* compares the kernel with the registry by a dump, after events were lost. It deletes
  what only the kernel has, and forgets what only the registry has.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection

import msgspec

from hafw.base.errors import KernelError
from hafw.base.flow import FlowEntry, FlowKey, hafw_mark, mark_group
from hafw.base.human import epoch_node
from sync.conntrack.applier import Applier
from sync.conntrack.dumper import Dumper
from sync.conntrack.operations import Adopt, KernelOp, Remove
from sync.conntrack.replies import CtEvent, EventKind
from sync.flows.digests import DigestState
from sync.flows.registry import Flag, FlowRegistry, Record
from sync.groups.roles import RoleState

LEFT_OVER_S = 1.0
LEFT_OVERS_MAX = 1024
"""The limit on leftovers that are tracked one by one. More are left to a sweep."""
SWEEP_AFTER_S = 0.2
"""The delay after the last event overrun. The kernel drops events until its queue is empty."""
LOOKUPS_PER_SLICE = 40
GONE_LOOKUPS_PER_S = 200
MARKS_ALARM_S = 60.0


class RestoredMarkCounts:
    """Counts, by group, the replicas whose ct mark had to be restored, for a status alarm."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self._at: dict[int, float] = {}

    def note(self, group: int, *, now: float) -> None:
        """Count one restored mark in a group."""
        self._counts[group] += 1
        self._at[group] = now

    def recently_restored(self, *, now: float) -> dict[int, int]:
        """Return the total count for each group in which a mark was restored within
        `MARKS_ALARM_S`.
        """
        return {
            g: self._counts[g]
            for g, repaired_at in self._at.items()
            if now - repaired_at <= MARKS_ALARM_S
        }


class _Sweep(msgspec.Struct):
    """A running dump that compares one group's kernel entries with the registry."""

    group: int
    dump: Dumper


class ReplicaReconciler:
    """Keeps a follower's kernel and registry consistent when replicas expire or others change
    them.
    """

    def __init__(
        self,
        registry: FlowRegistry,
        roles: dict[int, RoleState],
        applier: Applier,
        *,
        start_dump: Callable[[int], Dumper],
        delete_unknown_raw: Callable[[bytes, int], int],
        is_whole: Callable[[int], bool],
    ) -> None:
        """`delete_unknown_raw` does the work of `delete_unknown` for raw chunks. `is_whole`
        returns True if the group's last snapshot was complete and is still valid.
        """
        self._registry = registry
        self._roles = roles
        self._applier = applier
        self._start_dump = start_dump
        self._delete_unknown_raw = delete_unknown_raw
        self._is_whole = is_whole
        self.watches = {group: DigestState() for group in roles}
        self._left_overs: dict[FlowKey, float] = {}
        """When each leftover is checked again, oldest first."""
        self._sweep_at: dict[int, float] = {}
        self._sweep: _Sweep | None = None
        self._purged: Collection[int] = ()
        self._lookups_left = GONE_LOOKUPS_PER_S
        self._lookups_at = 0.0
        self.marks = RestoredMarkCounts()
        self.blank: set[int] = set()
        """The groups that had no entries in this kernel at the start, and only replicas since."""
        self.counters: Counter[str] = Counter()

    # -- events of groups that are not held

    def on_events(self, events: list[CtEvent], *, now: float) -> None:
        """Handle events of groups that other nodes hold: lost replicas, changed marks,
        leftovers.
        """
        for event in events:
            self.blank.discard(mark_group(event.entry.mark))
            record = self._registry.get(event.entry.key)
            if record is None:
                self._on_unknown(event, now)
            elif self._roles[record.group].dirty:
                pass  # These flows were this node's. Its next pass would find the change.
            elif event.kind is EventKind.DESTROY:
                self._on_gone(event, record, now)
            elif mark_group(event.entry.mark) != record.group:
                self._restore_mark(event.entry.key, record, now)

    def _restore_mark(self, key: FlowKey, record: Record, now: float) -> None:
        """Write group and owner back into a replica's ct mark."""
        owner = epoch_node(record.version.epoch)
        self.counters["replica_marks_restored"] += 1
        self.marks.note(record.group, now=now)
        self._applier.apply([Adopt(key, hafw_mark(record.group, owner, owner), None)])

    def _may_look_up(self, now: float) -> bool:
        """Consume one lookup of this second's budget. Return False if the budget is used up."""
        if now - self._lookups_at >= 1.0:
            self._lookups_at = now
            self._lookups_left = GONE_LOOKUPS_PER_S
        self._lookups_left -= 1
        return self._lookups_left >= 0

    def _on_gone(self, event: CtEvent, record: Record, now: float) -> None:
        """Handle a replica's DESTROY event: forget it, unless it has been recreated since."""
        key = event.entry.key
        group = record.group
        if not self._may_look_up(now):
            self._sweep_at[group] = now + LEFT_OVER_S
            self._forget(event, group)
            return
        self.counters["replicas_looked_up"] += 1
        try:
            entry = self._applier.get(key)
        except KernelError:
            return
        if entry is not None:
            life = self._registry.hashes.contribution(entry, record.incarnation)
            if life == record.contribution:
                return  # The replica has been recreated since.
            # Another flow has taken its place, which the holder's deltas would then modify.
            self.counters["replicas_replaced_by_others"] += 1
            self._applier.apply([Remove(key)])
        self._forget(event, group)

    def _forget(self, event: CtEvent, group: int) -> None:
        """Drop a vanished replica from the registry, and record that the group is missing a
        flow.
        """
        self._registry.remove(event.entry.key)
        self.counters["replicas_deleted_by_others" if event.pid else "replicas_expired"] += 1
        self.watches[group].note_missing()

    def _on_unknown(self, event: CtEvent, now: float) -> None:
        """Schedule the check of a leftover, for an event of a flow that the registry does not
        know.
        """
        key = event.entry.key
        group = mark_group(event.entry.mark)
        if event.kind is EventKind.DESTROY:
            self._left_overs.pop(key, None)
        elif not self._may_delete(group) or key in self._left_overs:
            return
        elif len(self._left_overs) < LEFT_OVERS_MAX:
            self._left_overs[key] = now + LEFT_OVER_S
        else:
            self._sweep_at[group] = now + LEFT_OVER_S

    def on_overrun(self, *, now: float) -> None:
        """Schedule a sweep of every group, because events about lost replicas may have been
        dropped.
        """
        self.blank.clear()
        for group in self._roles:
            self._sweep_at[group] = now + SWEEP_AFTER_S

    def _may_delete(self, group: int) -> bool:
        """Return True if entries of this group that the registry does not know may be deleted."""
        state = self._roles.get(group)
        return (
            state is not None
            and not state.active
            and not state.dirty
            and state.holder_id != 0
            and self._is_whole(group)
        )

    # -- roles

    def purge(self, groups: Collection[int]) -> None:
        """Schedule one sweep of each group that this node does not replicate, but may have."""
        self._purged = groups
        self._sweep_at |= dict.fromkeys(groups, 0.0)

    def owes_a_sweep(self, group: int) -> bool:
        """Return True if a sweep of the group is scheduled or running."""
        return group in self._sweep_at or (self._sweep is not None and self._sweep.group == group)

    def stop(self, group: int) -> None:
        """Cancel the group's scheduled or running sweep.

        Called when this node takes the group over, the group becomes stale, or a full snapshot
        begins.
        """
        self._sweep_at.pop(group, None)
        if self._sweep is not None and self._sweep.group == group:
            self._sweep.dump.cancel()
            self._sweep = None
            self._registry.clear_all(group, Flag.UNPASSED)

    def close(self) -> None:
        """Cancel the running dump of the conntrack table, if there is one."""
        if self._sweep is not None:
            self._sweep.dump.cancel()

    # -- work

    @property
    def has_job(self) -> bool:
        """Whether a sweep is running or planned, or leftovers are waiting for their check."""
        return self._sweep is not None or bool(self._sweep_at or self._left_overs)

    @property
    def busy(self) -> bool:
        """Whether the running sweep has results waiting."""
        return self._sweep is not None and (self._sweep.dump.ready or self._sweep.dump.done)

    def work(self, *, now: float) -> None:
        """Do one bounded step: check the leftovers that are due, and start or advance a sweep."""
        for key, due in list(self._left_overs.items())[:LOOKUPS_PER_SLICE]:
            if due > now:
                break
            del self._left_overs[key]
            self._check_leftover(key)
        if self._sweep is not None:
            self._step(self._sweep, now)
            return
        for group, due in self._sweep_at.items():
            if due <= now:
                del self._sweep_at[group]
                if self._may_delete(group) or group in self._purged:
                    self.counters["sweeps_begun"] += 1
                    self._registry.set_all(group, Flag.UNPASSED)
                    self._sweep = _Sweep(group, self._start_dump(group))
                return

    def _check_leftover(self, key: FlowKey) -> None:
        """Delete a leftover entry if it still exists and the registry still does not know it."""
        try:
            entry = self._applier.get(key)
        except KernelError:
            return
        if entry is None or key in self._registry or not self._may_delete(mark_group(entry.mark)):
            return
        self.counters["left_overs_deleted"] += 1
        self._applier.apply([Remove(key)])

    def _step(self, sweep: _Sweep, now: float) -> None:
        """Process one chunk of a sweep. At its end, forget the flows that the kernel does not
        have.
        """
        chunk = sweep.dump.take_any()
        if chunk is not None:
            self.counters["left_overs_deleted"] += self.delete_unknown(chunk, sweep.group)
        elif sweep.dump.done:
            self._sweep = None
            if sweep.dump.error is not None:
                self._sweep_at[sweep.group] = now + SWEEP_AFTER_S
                return
            gone = self._registry.drop_flagged(sweep.group, Flag.UNPASSED)
            self.counters["sweep_forgotten"] += gone
            if gone:
                self.watches[sweep.group].note_missing(gone)

    def delete_unknown(self, chunk: list[FlowEntry] | bytes, group: int) -> int:
        """Delete a dump chunk's entries that the registry does not know, and return their number.

        The flows that it does know have their UNPASSED flag cleared.
        """
        if isinstance(chunk, bytes):
            return self._delete_unknown_raw(chunk, group)
        unknown: list[KernelOp] = [
            Remove(entry.key)
            for entry in chunk
            if mark_group(entry.mark) == group
            and not self._registry.clear(entry.key, Flag.UNPASSED)
        ]
        self._applier.apply(unknown)
        return len(unknown)
