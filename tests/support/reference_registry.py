"""The flow registry in plain Python: the reference for the native one, and the simulations'."""

from __future__ import annotations

from collections.abc import Collection

from hafw.base.flow import USER_MARK_MASK, FlowEntry, FlowKey, mark_group
from sync.flows.registry import PUBLISHED_STATUS, Digest, ExpectTable, Flag, Record, rich_of
from sync.wire.delta import Version
from sync.wire.flow_hash import BUCKETS, FlowHash, bucket_of


class Registry:
    """The Python reference implementation of `FlowRegistry`, with one object per flow."""

    def __init__(self, hashes: FlowHash) -> None:
        self.hashes = hashes
        self.expectations = ExpectTable()
        self._groups: dict[int, dict[int, Record]] = {}
        self._group_of: dict[int, int] = {}
        self._flagged: dict[tuple[int, int], int] = {}
        self._sums: dict[int, list[int]] = {}
        self._counts: dict[int, list[int]] = {}
        self._newest: tuple[FlowKey | None, int] = None, 0

    def __len__(self) -> int:
        return len(self._group_of)

    def __contains__(self, key: FlowKey) -> bool:
        return self._flow(key) in self._group_of

    def get(self, key: FlowKey) -> Record | None:
        """Return the flow's record, or None if the flow is not known."""
        return self._get(self._flow(key))

    def _flow(self, key: FlowKey) -> int:
        """Return a flow's hash. The last one is cached, because one event needs it several
        times.
        """
        if self._newest[0] is not key:
            self._newest = key, self.hashes.flow(key)
        return self._newest[1]

    def _get(self, flow: int) -> Record | None:
        """Return the record of the flow with this hash, or None."""
        group = self._group_of.get(flow)
        return None if group is None else self._groups[group][flow]

    def count(self, group: int) -> int:
        """Return the number of flows in a group."""
        return len(self._groups.get(group, ()))

    def plan_for(self, flows: int) -> None:
        """Do nothing, because dictionaries already grow in large steps."""

    def put(
        self,
        entry: FlowEntry,
        incarnation: int,
        version: Version,
        stored: int | None = None,
        *,
        add: int = 0,
        clear: int = 0,
    ) -> None:
        """Store a flow's record, by the rules of `FlowRegistry.put`."""
        flow = self._flow(entry.key)
        group = mark_group(entry.mark)
        old = self._get(flow)
        flags = add
        tcp_state = -1 if entry.tcp is None else entry.tcp.state
        if old is not None:
            if old.group == group:
                flags |= old.flags & ~clear
            if old.incarnation != incarnation:
                self.expectations.remove_master(entry.key)
            elif entry.tcp is None:
                tcp_state = old.tcp_state
            self._uncount(flow, old)
            if old.group != group:
                del self._groups[old.group][flow]
        if group not in self._groups:
            self._add_group(group)
        record = Record(
            group,
            incarnation,
            version,
            self.hashes.contribution(entry, incarnation) if stored is None else stored,
            entry.status & PUBLISHED_STATUS,
            tcp_state,
            entry.mark & USER_MARK_MASK,
            flags,
            rich_of(entry),
        )
        self._group_of[flow] = group
        self._groups[group][flow] = record
        bucket = bucket_of(flow)
        self._sums[group][bucket] += record.contribution
        self._counts[group][bucket] += 1
        if flags:
            self._count_flags(group, flags, 1)

    def _add_group(self, group: int) -> None:
        """Create the empty flow table and digest of a group."""
        self._groups[group] = {}
        self._sums[group] = [0] * BUCKETS
        self._counts[group] = [0] * BUCKETS

    def remove(self, key: FlowKey) -> Record | None:
        """Remove a flow and its expectations, and return its record if it was known."""
        flow = self._flow(key)
        record = self._get(flow)
        if record is not None:
            self._delete(flow, record)
            self.expectations.remove_master(key)
        return record

    def _delete(self, flow: int, record: Record) -> None:
        """Delete a record, and subtract it from the digest and the flag counts."""
        del self._group_of[flow]
        del self._groups[record.group][flow]
        self._uncount(flow, record)

    def _uncount(self, flow: int, record: Record) -> None:
        """Subtract a record from its group's digest and flag counts."""
        group = record.group
        bucket = bucket_of(flow)
        self._sums[group][bucket] -= record.contribution
        self._counts[group][bucket] -= 1
        if record.flags:
            self._count_flags(group, record.flags, -1)

    def digest(self, group: int) -> Digest:
        """Return the sum of contributions and the number of flows in each bucket of a group."""
        if group not in self._groups:
            return ((0, 0),) * BUCKETS
        sums = (total & 0xFFFF_FFFF_FFFF_FFFF for total in self._sums[group])
        return tuple(zip(sums, self._counts[group], strict=True))

    # -- flags

    def set(self, key: FlowKey, flags: int) -> bool:
        """Set flags on a flow. Return False if the flow is not known."""
        record = self.get(key)
        if record is None:
            return False
        new = flags & ~record.flags
        if new:
            self._count_flags(record.group, new, 1)
            record.flags |= new
        return True

    def clear(self, key: FlowKey, flags: int) -> bool:
        """Clear flags on a flow. Return False if the flow is not known."""
        record = self.get(key)
        if record is None:
            return False
        old = flags & record.flags
        if old:
            self._count_flags(record.group, old, -1)
            record.flags ^= old
        return True

    def set_all(
        self,
        group: int,
        flags: int,
        *,
        unless: int = 0,
        buckets: Collection[int] | None = None,
    ) -> int:
        """Set flags on the group's flows without a flag of `unless`, and return their number."""
        selected = [
            record
            for flow, record in self._groups.get(group, {}).items()
            if not record.flags & unless and (buckets is None or bucket_of(flow) in buckets)
        ]
        for flag in Flag:
            if flags & flag:
                new = sum(not record.flags & flag for record in selected)
                self._flagged[group, flag] = self.count_flag(group, flag) + new
        for record in selected:
            record.flags |= flags
        return len(selected)

    def clear_all(self, group: int, flags: int) -> None:
        """Clear flags on all flows of a group."""
        flags = sum(flag for flag in Flag if flags & flag and self.count_flag(group, flag))
        if not flags:
            return
        for record in self._groups[group].values():
            record.flags &= ~flags
        for flag in Flag:
            if flags & flag:
                self._flagged[group, flag] = 0

    def count_flag(self, group: int, flag: int) -> int:
        """Return the number of the group's flows that have this single flag."""
        return self._flagged.get((group, flag), 0)

    def drop_flagged(self, group: int, flag: int) -> int:
        """Remove the group's flows that have this single flag, and return their number."""
        if not self.count_flag(group, flag):
            return 0
        gone = [
            (flow, record) for flow, record in self._groups[group].items() if record.flags & flag
        ]
        for flow, record in gone:
            self._delete(flow, record)
        for master in self.expectations.masters():
            if master not in self:
                self.expectations.remove_master(master)
        return len(gone)

    def _count_flags(self, group: int, flags: int, change: int) -> None:
        """Add `by` to the group's count of each flag in `flags`."""
        while flags:
            flag = flags & -flags
            flags ^= flag
            self._flagged[group, flag] = self._flagged.get((group, flag), 0) + change
