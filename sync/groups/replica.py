"""Decides whether a received delta is authoritative, and which kernel operation follows. Pure.

An epoch names its holder (`hafw.base.human.epoch_node`). A delta is authoritative if its sender is
the node of its version's epoch, that epoch is not older than the group's newest known epoch, and
the version is not older than the flow's. While this node holds the group, it accepts no delta at
or below its own epoch. A delta with a newer epoch proves that the lease is gone (`Superseded`).

An unknown flow is created. A flow of the same incarnation is updated in place, and its TCP state
never goes backwards within one version, because a snapshot can run ahead of the stream. A flow of
another incarnation, or one that is *stale* here, is replaced: deleted and inserted as a pristine
replica in one write (docs/internals/kernel-facts.md). In a *suspect* group the kernel may have
stale entries that the registry does not know, so creations are replacements too. A DESTROY must
match the key, incarnation and contribution. Expectations are authorized by their master
(`sync.groups.replica_expectations`).
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import assert_never

import msgspec

from hafw.base.flow import Expectation, FlowEntry, FlowKey, mark_group
from hafw.base.human import epoch_node
from sync.conntrack.operations import Create, KernelOp, Remove, Replace, Update
from sync.flows.registry import Flag, FlowRegistry, Record
from sync.groups.replica_expectations import ReplicaExpectations
from sync.wire.delta import (
    Delta,
    Destroy,
    ExpectDestroy,
    ExpectUpsert,
    GroupDigest,
    Upsert,
    Version,
)
from sync.wire.flow_hash import bucket_of

TOMBSTONES_MAX = 1 << 20
"""The number of destroyed flows remembered during a snapshot. With more, it is incomplete."""


class Superseded(msgspec.Struct, frozen=True):
    """Effect: a peer sent a delta under a newer epoch than this node knows, and nothing was done.

    The caller must first learn the epoch, which may make this node's own entries stale, and then
    submit the delta again.
    """

    group: int
    epoch: int
    holder_id: int


class Hole(msgspec.Struct, frozen=True):
    """Effect: a delta from the holder was rejected for its older epoch, so the replicas have a
    gap.

    Only a snapshot that began after that delta closes the gap.
    """

    group: int


class Compared(msgspec.Struct, frozen=True):
    """Effect: the result of comparing the holder's digest with the local one.

    Of the `count` buckets starting at `first`, those in `wrong` differ.
    """

    group: int
    first: int
    count: int
    wrong: frozenset[int]


ReplicaEffect = KernelOp | Superseded | Hole | Compared


class ReplicaGroup(msgspec.Struct):
    """A follower's state for one group: its epoch and its running snapshot.

    The state of single flows is kept as flags in the registry.
    """

    epoch: int = 0
    """The newest epoch known."""
    active: bool = False
    """True if this node holds the group under `epoch`, or offers its flows to the holder."""
    suspect: bool = True
    """True if this kernel may have stale entries that the registry does not know."""
    snapshot: bool = False
    """True from the request for a snapshot until its end."""
    buckets: frozenset[int] | None = None
    """The buckets being repaired, or None for a full snapshot."""
    repaired: int = 0
    """The number of flows that the snapshot has created, replaced or deleted."""
    dead: set[int] = msgspec.field(default_factory=set)
    """Hashes of the flows that the stream destroyed during the snapshot, up to
    `TOMBSTONES_MAX`.
    """
    dead_unknown: bool = False
    """True if more flows were destroyed than `dead` can hold."""
    rescued: bool = False
    """True if replicas may name this node as their owner, from the time before its reboot."""


class ReplicaTable:
    """Applies received deltas and snapshots to the registry, and returns the kernel operations."""

    def __init__(self, registry: FlowRegistry, groups: dict[int, ReplicaGroup]) -> None:
        self._registry = registry
        self._groups = groups
        self.counters: Counter[str] = Counter()
        self._expected = ReplicaExpectations(registry, self.counters)

    def on_delta(self, delta: Delta, sender_id: int) -> list[ReplicaEffect]:
        """Return the effects of one delta from a peer's stream, which delivers them in order."""
        match delta:
            case Upsert():
                return self._on_upsert(delta, sender_id)
            case Destroy():
                return self._on_destroy(delta, sender_id)
            case ExpectUpsert() | ExpectDestroy():
                return self._on_expectation(delta, sender_id)
            case GroupDigest():
                return self._on_digest(delta, sender_id)
            case _:
                assert_never(delta)

    def _on_upsert(self, delta: Upsert, sender_id: int) -> list[ReplicaEffect]:
        """Authorize a new or changed flow, and return the operations that write its replica."""
        entry = delta.entry
        key = delta.entry.key
        number = mark_group(entry.mark)
        group = self._groups.get(number)
        if group is None:
            return self._refuse("delta_unknown_group")
        record = self._registry.get(key)
        verdict = self._authorize(number, group, record, delta.version, sender_id)
        if verdict is not None:
            return verdict
        return [*self._apply(group, record, delta, Flag.TOUCHED if group.snapshot else 0)]

    def _on_digest(self, delta: GroupDigest, sender_id: int) -> list[ReplicaEffect]:
        """Compare the holder's digest with the local one, and return the buckets that differ."""
        group = self._groups.get(delta.group)
        if group is None:
            return self._refuse("delta_unknown_group")
        verdict = self._authorize(delta.group, group, None, delta.version, sender_id)
        if verdict is not None:
            # An outdated digest changes nothing, so rejecting it leaves no gap.
            return [effect for effect in verdict if not isinstance(effect, Hole)]
        ours = self._registry.digest(delta.group)[delta.first : delta.first + len(delta.sums)]
        wrong = frozenset(
            bucket
            for bucket, (holder_total, (total, _)) in enumerate(
                zip(delta.sums, ours, strict=True), delta.first
            )
            if holder_total != total
        )
        return [Compared(delta.group, delta.first, len(delta.sums), wrong)]

    def _on_expectation(
        self, delta: ExpectUpsert | ExpectDestroy, sender_id: int
    ) -> list[ReplicaEffect]:
        """Authorize and apply an expectation delta, or park it if its master is not known yet."""
        master = delta.expectation.master if isinstance(delta, ExpectUpsert) else delta.master
        record = self._registry.get(master)
        if record is None:
            if epoch_node(delta.version.epoch) == sender_id:
                self._expected.park(delta)
            return self._refuse("expectation_without_master")
        group = self._groups[record.group]
        verdict = self._authorize(record.group, group, record, delta.version, sender_id)
        if verdict is not None:
            return verdict
        return [*self._expected.on_delta(record, delta)]

    def _on_destroy(self, delta: Destroy, sender_id: int) -> list[ReplicaEffect]:
        """Authorize a flow's destruction, and return the operation that deletes its replica."""
        record = self._registry.get(delta.key)
        if record is None:
            self.counters["destroy_unknown"] += 1
            for group in self._groups.values():
                # Keep a tombstone, because the running snapshot may still contain the flow.
                if group.snapshot and epoch_node(delta.version.epoch) == sender_id:
                    self._note_death(group, delta.key)
            return []
        group = self._groups[record.group]
        verdict = self._authorize(record.group, group, record, delta.version, sender_id)
        if verdict is not None:
            return verdict
        if group.snapshot:
            # Even for another incarnation than the known one: the snapshot may contain it.
            self._note_death(group, delta.key)
        if (record.incarnation, record.contribution) != (delta.incarnation, delta.contribution):
            return self._refuse("destroy_mismatch")
        self.forget(delta.key)
        return [Remove(delta.key)]

    def _note_death(self, group: ReplicaGroup, key: FlowKey) -> None:
        """Keep a tombstone for a destroyed flow, so that the running snapshot cannot recreate
        it.
        """
        if len(group.dead) < TOMBSTONES_MAX:
            group.dead.add(self._registry.hashes.flow(key))
        else:
            group.dead_unknown = True

    def masters(self) -> list[FlowKey]:
        """Return the master flows of all installed and parked expectations."""
        return [*self._registry.expectations.masters(), *self._expected.parked_masters()]

    # -- snapshots

    def await_snapshot(self, number: int, buckets: frozenset[int] | None = None) -> None:
        """Prepare for a requested snapshot of the group, or of some of its buckets.

        From now on, a flow that the stream changes takes precedence over the snapshot.
        """
        self._clear_snapshot(number)
        group = self._groups[number]
        group.snapshot = True
        group.buckets = buckets
        group.repaired = 0
        self._expected.await_snapshot()

    def begin_snapshot(self, number: int, holder_flows: int = 0) -> None:
        """Flag the group's flows as UNSEEN when the holder starts sending the snapshot."""
        self._registry.plan_for(len(self._registry) - self._registry.count(number) + holder_flows)
        buckets = self._groups[number].buckets
        self._registry.set_all(number, Flag.UNSEEN, unless=Flag.TOUCHED, buckets=buckets)
        self._expected.begin_snapshot(self._expectations_in_scope(number))

    def on_snapshot_delta(self, delta: Delta, number: int) -> list[KernelOp]:
        """Return the kernel operations for one flow or expectation of a snapshot."""
        match delta:
            case Upsert():
                return self.on_snapshot_entry(delta, number)
            case ExpectUpsert():
                return self.on_snapshot_expectation(delta, number)
            case _:
                return []

    def on_snapshot_entry(self, delta: Upsert, number: int) -> list[KernelOp]:
        """Return the kernel operations for one flow of a snapshot, unless newer data is known.

        The caller has checked the holder's session, so versions only decide which data is newer.
        """
        group = self._groups[number]
        assert group.snapshot, "no snapshot is under way"
        key = delta.entry.key
        if mark_group(delta.entry.mark) != number:
            self._refuse("snapshot_other_group")
            return []
        record = self._registry.get(key)
        touched = record is not None and record.flags & Flag.TOUCHED
        if touched or self._registry.hashes.flow(key) in group.dead:
            return []  # The stream has newer data.
        if record is not None and record.group != number:
            self._refuse("snapshot_other_group")
            return []
        if record is not None and delta.version < record.version:
            self._refuse("snapshot_stale_version")
            return []
        ops = self._apply(group, record, delta, 0)
        group.repaired += not isinstance(ops[0], Update)
        return ops

    def on_snapshot_expectation(self, delta: ExpectUpsert, number: int) -> list[KernelOp]:
        """Return the kernel operations for an expectation of a snapshot, which follows its
        master.
        """
        record = self._registry.get(delta.expectation.master)
        if record is None or record.group != number:
            self.counters["expectation_without_master"] += 1
            return []
        return self._expected.on_snapshot(record, delta)

    def end_snapshot(self, number: int) -> list[KernelOp]:
        """Return the removals of the expectations that the completed snapshot did not contain.

        The caller then dumps the kernel, deletes each entry for which `is_orphan` is true, and
        calls `snapshot_swept`.
        """
        assert self._groups[number].snapshot, "no snapshot is under way"
        return self._expected.end_snapshot()

    def is_orphan(self, entry: FlowEntry, number: int) -> bool:
        """Return True if neither the snapshot nor a live delta contained this kernel entry.

        Valid only after `end_snapshot`.
        """
        group = self._groups[number]
        assert group.snapshot, "no snapshot is under way"
        if not self._is_requested(group, entry.key):
            return False
        # Tombstones are ignored: a flow that was destroyed before it was known must go too.
        record = self._registry.get(entry.key)
        return record is None or bool(record.flags & Flag.UNSEEN)

    def expected_orphans(self, found: list[Expectation], number: int) -> list[KernelOp]:
        """Return the removals of the group's kernel expectations that the holder does not have."""
        in_scope = [
            expectation for expectation in found if self._is_in_scope(expectation.master, number)
        ]
        return self._expected.orphans(in_scope)

    def snapshot_swept(self, number: int) -> None:
        """Finish a snapshot after its sweep: forget the flows it lacked, and clear staleness."""
        group = self._groups[number]
        swept = self._registry.drop_flagged(number, Flag.UNSEEN)
        self.counters["snapshot_swept"] += swept
        group.repaired += swept
        if group.buckets is None:
            group.suspect = False
            group.rescued = False
            self._registry.clear_all(number, Flag.STALE)
        self._clear_snapshot(number)
        self._expected.snapshot_over()

    def abort_snapshot(self, number: int) -> None:
        """Discard the state of an unfinished snapshot."""
        self._clear_snapshot(number)
        self._expected.snapshot_over()

    def _clear_snapshot(self, number: int) -> None:
        """Reset the group's snapshot state and its flows' snapshot flags."""
        group = self._groups[number]
        group.snapshot = group.dead_unknown = False
        group.buckets = None
        group.dead = set()
        self._registry.plan_for(0)
        self._registry.clear_all(number, Flag.UNSEEN | Flag.TOUCHED)

    # -- staleness

    def mark_stale(self, number: int) -> int:
        """Flag all flows of a group as stale, and return their number.

        Called when another node has held the group since this node forwarded its packets.
        """
        self._groups[number].suspect = True
        return self._registry.set_all(number, Flag.STALE)

    def forget(self, key: FlowKey) -> None:
        """Remove a flow from the registry, without touching the kernel."""
        self._registry.remove(key)

    # -- internals

    def _authorize(
        self,
        number: int,
        group: ReplicaGroup,
        record: Record | None,
        version: Version,
        sender_id: int,
    ) -> list[ReplicaEffect] | None:
        """Return None if the sender may make this change, or else the effects of rejecting it."""
        if epoch_node(version.epoch) != sender_id:
            return self._refuse("delta_not_owner")
        if version.epoch < group.epoch or (group.active and version.epoch <= group.epoch):
            self._refuse("delta_old_epoch")
            return [Hole(number)] if epoch_node(group.epoch) == sender_id else []
        if record is not None and version < record.version:
            return self._refuse("delta_old_version")
        if version.epoch > group.epoch:
            return [Superseded(number, version.epoch, sender_id)]
        return None

    def _is_in_scope(self, master: FlowKey, number: int) -> bool:
        """Return True if the flow belongs to the group and, in a repair, to a requested bucket."""
        record = self._registry.get(master)
        is_in_group = record is not None and record.group == number
        return is_in_group and self._is_requested(self._groups[number], master)

    def _is_requested(self, group: ReplicaGroup, key: FlowKey) -> bool:
        """Return True if the running snapshot covers this flow's bucket."""
        buckets = group.buckets
        return buckets is None or bucket_of(self._registry.hashes.flow(key)) in buckets

    def _expectations_in_scope(self, number: int) -> list[Expectation]:
        """Return the known expectations of the group's flows that the running snapshot covers."""
        known = self._registry.expectations.all()
        return [
            expectation for expectation in known if self._is_in_scope(expectation.master, number)
        ]

    def _apply(
        self, group: ReplicaGroup, record: Record | None, delta: Upsert, flags: int
    ) -> list[KernelOp]:
        """Return the operation that writes a flow, followed by those of its parked
        expectations.
        """
        op = self._flow_op(group, record, delta, flags)
        if not self._expected.waiting:
            return [op]
        now = self._registry.get(delta.entry.key)
        assert now is not None
        return [op, *self._expected.unpark(delta.entry.key, now)]

    def _flow_op(
        self, group: ReplicaGroup, record: Record | None, delta: Upsert, flags: int
    ) -> KernelOp:
        """Store a flow in the registry, and return the Create, Update or Replace for the
        kernel.
        """
        entry = delta.entry
        stored = self._registry.hashes.contribution(entry, delta.incarnation)
        stale = record is not None and record.flags & Flag.STALE
        same = (
            record is not None
            and record.incarnation == delta.incarnation
            and record.contribution == stored
        )
        if same and record is not None and not stale:
            entry = self._keep_newer_state(entry, record, delta.version)
        named = Flag.UNSEEN | Flag.STALE | Flag.UNPASSED
        version = delta.version
        self._registry.put(entry, delta.incarnation, version, stored, add=flags, clear=named)
        if stale:
            return Replace(entry)
        if same:
            return Update(entry)
        return Create(entry) if record is None and not group.suspect else Replace(entry)

    def _keep_newer_state(self, entry: FlowEntry, record: Record, version: Version) -> FlowEntry:
        """Return the entry without its TCP state if that state is older than the recorded one."""
        tcp = entry.tcp
        if tcp is None or version != record.version or tcp.state >= record.tcp_state:
            return entry
        self.counters["tcp_regressions_refused"] += 1
        return replace(entry, tcp=None)

    def _refuse(self, reason: str) -> list[ReplicaEffect]:
        """Count a rejected delta under `reason`, and return no effects."""
        self.counters[reason] += 1
        return []
