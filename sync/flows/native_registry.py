"""The flow registry on top of the native table, which needs 26 bytes a flow. Pure.

The table stores what every flow has, and keeps labels, master and SCTP state in an annex. A Python
side table stores the rest: helper, sequence adjustment, SYNPROXY, and a version with a nonzero
count, which no release sends. Such flows, and the masters of expectations, are marked rich. Native
code that works on the table directly leaves them to this class.
"""

from __future__ import annotations

from collections.abc import Collection

from hafw.base.flow import USER_MARK_MASK, Expectation, FlowEntry, FlowKey, mark_group
from sync.flows.registry import PLAIN, PUBLISHED_STATUS, Digest, ExpectTable, Record, Rich, rich_of
from sync.native._codec import FlowTable
from sync.wire.delta import Version
from sync.wire.flow_hash import FlowHash

_TCP_STATE_MAX = 14
"""The kernel has 10 TCP states. A slot has four bits for the state, and 15 means none."""


class _NativeHash(FlowHash):
    """A `FlowHash` that lets the native table compute the same hashes."""

    def __init__(self, secret: bytes, table: FlowTable) -> None:
        super().__init__(secret)
        self._table = table

    def flow(self, key: FlowKey) -> int:
        """Return the keyed hash that identifies a flow in the registry."""
        return self._table.hash(key)

    def contribution(self, entry: FlowEntry, incarnation: int) -> int:
        """Return the value that a flow adds to its group's digest."""
        return self._table.contribution(entry, incarnation)


class _MarkedExpectations(ExpectTable):
    """An expectation table that marks each master as rich, so that native code never removes
    it.
    """

    def __init__(self, table: FlowTable) -> None:
        super().__init__()
        self._table = table

    def put(self, expectation: Expectation) -> bool:
        """Store an expectation and mark its master as rich. Return False if the table is full."""
        done = super().put(expectation)
        if done:
            self._table.mark_rich(expectation.master)
        return done


class NativeRegistry:
    """The `FlowRegistry` that stores its records in the compact native hash table."""

    def __init__(self, hashes: FlowHash) -> None:
        self.table = FlowTable(hashes.secret)
        self.hashes: FlowHash = _NativeHash(hashes.secret, self.table)
        self.expectations: ExpectTable = _MarkedExpectations(self.table)
        self._side: dict[int, tuple[Rich, Version | None]] = {}
        self._newest: tuple[FlowKey | None, int] = None, 0

    def __len__(self) -> int:
        return len(self.table)

    def __contains__(self, key: FlowKey) -> bool:
        return self._flow(key) in self.table

    def _flow(self, key: FlowKey) -> int:
        """Return a flow's hash. The last one is cached, because one event needs it several
        times.
        """
        if self._newest[0] is not key:
            self._newest = key, self.table.hash(key)
        return self._newest[1]

    def get(self, key: FlowKey) -> Record | None:
        """Return the flow's record, or None if the flow is not known."""
        flow = self._flow(key)
        known = self.table.get(flow)
        if known is None:
            return None
        group, incarnation, epoch, stored, status, tcp_state, mark, flags, rich = known
        more, version = self._side.get(flow, (PLAIN, None)) if rich else (PLAIN, None)
        if (annex := self.table.annex(flow)) is not None:
            more = Rich(master=annex[0], labels=annex[1], sctp=annex[2])
        return Record(
            group,
            incarnation,
            Version(epoch, 0) if version is None else version,
            stored,
            status,
            tcp_state,
            mark,
            flags,
            more,
        )

    def count(self, group: int) -> int:
        """Return the number of flows in a group."""
        return self.table.count(group)

    def plan_for(self, flows: int) -> None:
        """Prepare for quick growth to this number of flows. 0 ends the preparation."""
        self.table.plan_for(flows)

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
        key = entry.key
        table = self.table
        flow = self._flow(key)
        if len(self.expectations) and self.expectations.of(key):
            old = table.get(flow)
            if old is not None and old[1] != incarnation:
                self.expectations.remove_master(key)
        rich = rich_of(entry)
        annexed = None
        if rich is not PLAIN and table.has_room_for(entry):
            rich = PLAIN
            annexed = entry
        expects = len(self.expectations) > 0 and bool(self.expectations.of(key))
        state = -1 if entry.tcp is None else min(entry.tcp.state, _TCP_STATE_MAX)
        if stored is None:
            stored = table.contribution(entry, incarnation)

        def put(new_version: Version, *, is_rich: bool) -> bool:
            return table.put(
                flow,
                mark_group(entry.mark),
                incarnation,
                new_version.epoch,
                stored,
                entry.status & PUBLISHED_STATUS,
                state,
                entry.mark & USER_MARK_MASK,
                is_rich,
                add,
                clear,
                annexed,
            )

        kept: Version | None = None
        if version.count or not put(version, is_rich=expects or rich is not PLAIN):
            kept = version
            put(Version(0, 0), is_rich=True)
        if kept is not None or rich is not PLAIN:
            self._side[flow] = rich, kept
        elif self._side:
            self._side.pop(flow, None)

    def remove(self, key: FlowKey) -> Record | None:
        """Remove a flow and its expectations, and return its record if it was known."""
        flow = self._flow(key)
        record = self.get(key)
        if record is not None:
            self.table.remove(flow)
            self._side.pop(flow, None)
            self.expectations.remove_master(key)
        return record

    def digest(self, group: int) -> Digest:
        """Return the sum of contributions and the number of flows in each bucket of a group."""
        return self.table.digest(group)

    # -- flags

    def set(self, key: FlowKey, flags: int) -> bool:
        """Set flags on a flow. Return False if the flow is not known."""
        return self.table.set(self._flow(key), flags)

    def clear(self, key: FlowKey, flags: int) -> bool:
        """Clear flags on a flow. Return False if the flow is not known."""
        return self.table.clear(self._flow(key), flags)

    def set_all(
        self,
        group: int,
        flags: int,
        *,
        unless: int = 0,
        buckets: Collection[int] | None = None,
    ) -> int:
        """Set flags on the group's flows without a flag of `unless`, and return their number."""
        return self.table.set_all(group, flags, unless=unless, buckets=buckets)

    def clear_all(self, group: int, flags: int) -> None:
        """Clear flags on all flows of a group."""
        self.table.clear_all(group, flags)

    def count_flag(self, group: int, flag: int) -> int:
        """Return the number of the group's flows that have this single flag."""
        return self.table.count_flag(group, flag)

    def drop_flagged(self, group: int, flag: int) -> int:
        """Remove the group's flows that have this single flag, and return their number."""
        count, rich = self.table.drop_flagged(group, flag)
        for flow in rich:
            self._side.pop(flow, None)
        for master in self.expectations.masters() if rich else ():
            if master not in self:
                self.expectations.remove_master(master)
        return count
