"""Applies received deltas in order: ordinary flows in native batches, the rest one by one.

Without the native codec, each delta goes to `ReplicaTable`, and the resulting kernel operations
wait for `flush`. With it, `sync.native._codec.Receiver` reads a payload into a batch of requests
and stops at a delta that needs Python. The batch then goes to the kernel, Python handles that one
delta, and its operations are applied before the next batch. So the kernel always sees the deltas
in their order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from hafw.base.flow import FlowEntry, mark_group
from sync.conntrack.applier import Applier
from sync.conntrack.operations import KernelOp, Remove
from sync.groups.replica import ReplicaTable, Superseded
from sync.peers.inbox import ReceivedDeltas
from sync.wire.delta import Delta, ExpectDestroy, ExpectUpsert
from sync.wire.delta_codec import Deltas, decode_deltas, reader
from sync.wire.fields import read_varint

if TYPE_CHECKING:
    from sync.native._codec import Receiver


WATCHED_MAX = 4096
"""The number of watched master flows at which the set is rebuilt from the current expectations."""

DeltaHandler = Callable[[Delta], Superseded | None]
"""Handles one delta in Python. Returns `Superseded` if the roles must first learn a newer
epoch.
"""


class StoppedAtNewerEpoch(msgspec.Struct, frozen=True):
    """The result of a datagram that was interrupted by a delta with a newer epoch.

    The caller passes `newer` to the roles, and then submits `rest` again.
    """

    newer: Superseded
    rest: ReceivedDeltas


class DeltaProcessor:
    """Turns received deltas into kernel writes, in order, using the native codec where it can."""

    def __init__(self, table: ReplicaTable, applier: Applier, receiver: Receiver | None) -> None:
        self._table = table
        self._applier = applier
        self._receiver = receiver
        self.read = reader(receiver)
        self._ops: list[KernelOp] = []
        self._sent = False
        self._handled_in_python = 0
        self._counted = 0

    def ask(self, op: KernelOp) -> None:
        """Queue a kernel operation from the Python path until `flush`."""
        self._ops.append(op)

    def live(self, item: ReceivedDeltas, slow: DeltaHandler) -> StoppedAtNewerEpoch | None:
        """Process a datagram's deltas in order. Return the rest if one has an unknown newer
        epoch.
        """
        index, newer = self._process(item.deltas, item.epoch, slow, sender_id=item.sender_id)
        return (
            None
            if newer is None
            else StoppedAtNewerEpoch(newer, replace(item, deltas=item.deltas[index:]))
        )

    def snapshot(self, deltas: Deltas, epoch: int, group: int) -> None:
        """Process all deltas of one chunk of a snapshot of `group`."""

        def slow(delta: Delta) -> None:
            self._ops += self._table.on_snapshot_delta(delta, group)

        self._process(deltas, epoch, slow, group=group)

    def apply_asked(self) -> None:
        """Apply the queued Python operations, which must precede any further native batch."""
        if self._ops:
            self.flush()
            self._sent = True

    def take_count(self) -> int:
        """Return the number of deltas handled since the last call."""
        handled = self._handled_in_python
        receiver = self._receiver
        if receiver is not None:
            handled += receiver.taken
            if (counted := receiver.take_counters()) is not None:
                self._table.counters.update(counted)
        count = handled - self._counted
        self._counted = handled
        return count

    def sweep(self, chunk: list[FlowEntry] | bytes, group: int) -> int:
        """Delete the group's entries in a dump chunk that the holder does not have; return how
        many.
        """
        if isinstance(chunk, list):
            orphans: list[KernelOp] = [
                Remove(entry.key)
                for entry in chunk
                if mark_group(entry.mark) == group and self._table.is_orphan(entry, group)
            ]
            self._applier.apply(orphans)
            return len(orphans)
        return self.sweep_raw(chunk, group)

    def sweep_raw(self, chunk: bytes, group: int, *, passing: bool = False) -> int:
        """Sweep a raw dump chunk natively, and return the number of entries deleted.

        Normally this does the same as `sweep`. With `passing`, it clears `Flag.UNPASSED` on the
        flows that the registry knows, and deletes only the others.
        """
        receiver = self._receiver
        assert receiver is not None
        self.send()
        found = index = 0
        while index < len(chunk):
            index, more = receiver.sweep(chunk, index, group, passing)
            found += more
            self.send()
        receiver.batch.clear()
        return found

    def flush(self) -> bool:
        """Write everything collected to the kernel. Return True if anything was written since the
        last call.
        """
        self.send()
        if self._ops:
            ops = self._ops
            self._ops = []
            self._applier.apply(ops)
            self._sent = True
        sent = self._sent
        self._sent = False
        return sent

    def _process(
        self, deltas: Deltas, epoch: int, slow: DeltaHandler, *, sender_id: int = 0, group: int = 0
    ) -> tuple[int, Superseded | None]:
        """Process deltas from a sender's stream, or from a snapshot of `group`.

        Return the position reached and, if that is not the end, the newer epoch that stopped it.
        """
        if isinstance(deltas, list):
            self.send()
            for index, delta in enumerate(deltas):
                if (newer := self._handle(delta, slow)) is not None:
                    return index, newer
            return len(deltas), None
        receiver = self._receiver
        index = 0
        assert receiver is not None
        while index < len(deltas):
            self.apply_asked()
            if group:
                index = receiver.take_snapshot(deltas, index, epoch, group)
            else:
                index = receiver.take(deltas, index, epoch, sender_id)
            if receiver.batch.full:
                self.send()
            elif index < len(deltas):
                self.send()
                length, start = read_varint(deltas, index, len(deltas))
                (delta,) = decode_deltas(deltas[index : start + length], header_epoch=epoch)
                if (newer := self._handle(delta, slow)) is not None:
                    return index, newer
                index = start + length
        return index, None

    def _handle(self, delta: Delta, slow: DeltaHandler) -> Superseded | None:
        """Pass one delta to the Python handler, and count it unless it has a newer epoch."""
        newer = slow(delta)
        if newer is None:
            self._handled_in_python += 1
            self._watch(delta)
        return newer

    def send(self) -> None:
        """Write the native batch of requests to the kernel."""
        if self._receiver is not None and self._receiver.batch.messages:
            self._applier.apply_native(self._receiver.batch)
            self._sent = True

    def _watch(self, delta: Delta) -> None:
        """Make the native codec leave a flow to Python if this delta is about its expectations."""
        receiver = self._receiver
        if receiver is None:
            return
        match delta:
            case ExpectUpsert(expectation):
                receiver.watch(expectation.master)
            case ExpectDestroy(master):
                receiver.watch(master)
            case _:
                return
        if receiver.watched_count > WATCHED_MAX:
            receiver.unwatch_all()
            for key in self._table.masters():
                receiver.watch(key)
