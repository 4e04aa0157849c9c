"""Writes conntrack operations to the kernel in batches, and recovers from their errors.

=========== ========== =========================================================================
operation   errno      recovery
=========== ========== =========================================================================
Create      EEXIST     GET the entry. If its reply tuple is the same, update it, with the
                       recoveries of an Update. Otherwise delete it, and any flow that has our
                       reply tuple, and create once more.
Update      ENOENT     Create the entry.
Update      EBUSY      Retry with IPS_EXPECTED inverted. If that fails, replace the entry: it has
                       a status bit that the sender's entry lacks.
Replace     EEXIST     As for Create. The flow's own old entry has just been deleted.
creation    ENOENT     The master is missing, so create the flow without a master.
of a child
expectation ENOENT     The master is missing. Count it; the next refresh sends both again.
Update      EPERM      Replace the entry, whose timeout is fixed (GRE).
Update      ENOSPC     With labels: no rule on this node sets labels, so entries have no room for
                       them. Everything else was applied.
any         ENOMEM     The table is full. Count and report it; the flow has no replica here.
any other   any        Count it by name. ENOENT is harmless for a deletion or adoption.
=========== ========== =========================================================================
"""

from __future__ import annotations

import errno
import struct
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, assert_never

from hafw.base.errors import HafwError, KernelError
from hafw.base.flow import (
    IPPROTO_TCP,
    IPS_EXPECTED,
    MARK_MASK,
    SYNCD_PORT,
    Expectation,
    FlowEntry,
    FlowKey,
)
from sync.conntrack.expectations import build_expect_create, build_expect_delete
from sync.conntrack.labels import probe_labels
from sync.conntrack.operations import (
    Adopt,
    Create,
    CreateExpectation,
    KernelOp,
    Loosen,
    MakeStrict,
    Pristine,
    RecheckWindows,
    Remove,
    RemoveExpectation,
    Replace,
    SetOffsets,
    SetTimeout,
    Update,
    op_key,
)
from sync.conntrack.replies import parse_dump
from sync.conntrack.requests import (
    build_create,
    build_delete,
    build_update,
    clear_liberal,
    recheck_windows,
    set_liberal,
)
from sync.conntrack.sockets import RequestSocket
from sync.wire.delta import Destroy, Upsert
from sync.wire.delta_codec import decode_deltas

if TYPE_CHECKING:
    from sync.native._codec import Batch


OPS_BATCH_MAX = 64
"""The operations per system call, which take about a millisecond of kernel time at most."""
_WRITES = (Create, Replace, Update)


class Applier:
    """Reads and writes the kernel's conntrack entries for hafw-syncd, and recovers from errors.

    It owns the request socket, whose port id identifies the events that hafw-syncd itself causes.
    """

    def __init__(
        self,
        *,
        hold_s: int,
        requests: RequestSocket | None = None,
        expectations_of: Callable[[FlowKey], Sequence[Expectation]] = lambda _: (),
        on_synproxy: Callable[[], None] = lambda: None,
    ) -> None:
        """`expectations_of` returns a flow's expectations. They are recreated when the flow is
        replaced, because the kernel deletes them together with their master.

        `on_synproxy` is called once, before the first replica of a SYN-proxied flow is written.
        """
        self._socket = RequestSocket(port=SYNCD_PORT) if requests is None else requests
        self._hold_s = hold_s
        self._expectations_of = expectations_of
        self._on_synproxy = on_synproxy
        self._awaits_synproxy = True
        self.counters: Counter[str] = Counter()
        self.refused: dict[FlowKey, int] = {}
        """The errno for each flow whose replica could not be written since the last
        `take_refused`.
        """

    @property
    def port_id(self) -> int:
        """The netlink port id of the request socket, which the resulting events carry."""
        return self._socket.port_id

    def close(self) -> None:
        """Close the ctnetlink socket through which replicas are written."""
        self._socket.close()

    def get(self, key: FlowKey) -> FlowEntry | None:
        """Look up a conntrack entry. Return None if it does not exist; raise KernelError
        otherwise.
        """
        return self._socket.get(key)

    def get_expectation(self, key: FlowKey) -> Expectation | None:
        """Look up an expectation. Return None if it does not exist; raise KernelError
        otherwise.
        """
        return self._socket.get_expectation(key)

    def probe_labels(self) -> bool | None:
        """Return whether some rule on this node sets conntrack labels, or None if that is
        unknown.
        """
        try:
            return probe_labels(self._socket)
        except KernelError:
            return None

    def take_refused(self) -> dict[FlowKey, int]:
        """Return and clear the errno of each flow whose replica the kernel has refused."""
        refused = self.refused
        self.refused = {}
        return refused

    def apply(self, ops: Sequence[KernelOp]) -> None:
        """Apply operations to the kernel, in order.

        Failures are counted, not raised. A flow that is left without a replica is put in
        `refused`.
        """
        for start in range(0, len(ops), OPS_BATCH_MAX):
            self._batch(ops[start : start + OPS_BATCH_MAX])

    def apply_native(self, batch: Batch) -> None:
        """Send a batch that the native codec has built, handle its errors as `apply` does, and
        clear it.
        """
        if batch.messages:
            try:
                failed = self._socket.execute_batch(batch)
            except KernelError as error:
                ops = [_operation_of(batch, index)[0] for index in range(batch.messages)]
                self._refuse_all(ops, error)
            else:
                self.note_done(batch.messages, batch.absent)
                for index, code in failed:
                    op, deletes = _operation_of(batch, index)
                    self._on_failure(op, code, deletes=deletes)
        batch.clear()

    def fileno(self) -> int:
        """Return the socket's descriptor, for the native codec. Call `note_done` after it has
        sent.
        """
        return self._socket.fileno()

    def note_done(self, requests: int, absent: int) -> None:
        """Count requests that were sent natively, and the deletions among them that found no
        entry.
        """
        self.counters["kernel_writes"] += requests
        if absent:
            self.counters["delete_ENOENT"] += absent

    def _batch(self, ops: Sequence[KernelOp]) -> None:
        """Send one batch of operations in a single system call, and handle each error."""
        messages: list[bytes] = []
        owners: list[tuple[KernelOp, int]] = []
        for op in ops:
            if self._awaits_synproxy and isinstance(op, _WRITES) and op.entry.synproxy is not None:
                try:
                    self._on_synproxy()
                except (HafwError, OSError):
                    self.counters["synproxy_hook_failed"] += 1
                self._awaits_synproxy = False
            try:
                built = self._messages(op)
            except (ValueError, OverflowError, struct.error):
                # The delta is authentic but cannot be expressed (another release, or a faulty
                # peer). Only this flow is skipped.
                self.counters["deltas_quarantined"] += 1
                continue
            messages += built
            owners += [(op, index) for index in range(len(built))]
        try:
            results = self._socket.execute(messages)
        except KernelError as error:
            self._refuse_all(ops, error)
            return
        self.counters["kernel_writes"] += len(messages)
        for index, code in enumerate(results):
            if code:
                op, part = owners[index]
                replaces = isinstance(op, (Replace, Pristine))
                if replaces and part > 1:
                    self._count("again_expectation", code)
                elif isinstance(op, CreateExpectation) and part:
                    self._count("expectation_timeout", code)
                else:
                    self._on_failure(op, code, deletes=replaces and part == 0)

    def _refuse_all(self, ops: Sequence[KernelOp], error: KernelError) -> None:
        """Record all operations of a batch as refused, because the socket itself failed."""
        self.counters[f"apply_socket_{errno.errorcode.get(error.errno, error.errno)}"] += 1
        self.refused.update((op_key(op), error.errno) for op in ops)

    def _messages(self, op: KernelOp) -> list[bytes]:
        """Build the ctnetlink requests for one operation."""
        match op:
            case Create(entry):
                return [_create(entry, self._hold_s)]
            case Replace(entry):
                return self._replacement(entry, self._hold_s)
            case Pristine(entry):
                return self._replacement(entry, None)
            case Update(entry):
                return [self._update(entry)]
            case Remove(key):
                return [build_delete(key)]
            case Adopt(key, mark, timeout_s):
                mark &= MARK_MASK
                return [build_update(key, timeout_s=timeout_s, mark=(mark, MARK_MASK))]
            case SetTimeout(key, timeout_s):
                return [build_update(key, timeout_s=timeout_s)]
            case SetOffsets(key, offsets):
                return [build_update(key, seqadj=offsets)]
            case MakeStrict(key):
                return [clear_liberal(key)]
            case RecheckWindows(key):
                return [recheck_windows(key)]
            case Loosen(key):
                return [set_liberal(key)]
            case CreateExpectation(expectation):
                return _expect(expectation)
            case RemoveExpectation(key=key):
                return [build_expect_delete(key)]
            case _:
                assert_never(op)

    def _replacement(self, entry: FlowEntry, hold_s: int | None) -> list[bytes]:
        """Build the requests that delete an entry, create it again and recreate its
        expectations.
        """
        return [
            build_delete(entry.key),
            _create(entry, hold_s),
            *self._recreate_expectations(entry.key),
        ]

    def _recreate_expectations(self, key: FlowKey) -> list[bytes]:
        """Build the requests that recreate a flow's expectations."""
        return [
            message
            for expectation in self._expectations_of(key)
            for message in _expect(expectation)
        ]

    def _update(self, entry: FlowEntry, *, expected: bool | None = None) -> bytes:
        """Build the request that updates a replica, with at least the hold timeout."""
        return build_update(
            entry.key,
            status=entry.status,
            timeout_s=max(self._hold_s, entry.timeout_s or 0),
            mark=(entry.mark, 0xFFFFFFFF),
            tcp=entry.tcp,
            seqadj=entry.seqadj,
            sctp=entry.sctp,
            synproxy=entry.synproxy,
            labels=entry.labels,
            expected=bool(entry.status & IPS_EXPECTED) if expected is None else expected,
        )

    def _on_failure(self, op: KernelOp, code: int, *, deletes: bool) -> None:
        """Count a failed operation, try its recovery, and record the flow if it has no replica.

        `deletes` is True if the failed request was the deletion that begins a replacement.
        """
        if code == errno.ENOENT and (deletes or isinstance(op, (Remove, RemoveExpectation))):
            self.counters["delete_ENOENT"] += 1
            return
        self._count(type(op).__name__.lower(), code)
        match op:
            case Create(entry) | Replace(entry) | Pristine(entry) if code == errno.EEXIST:
                hold_s = None if isinstance(op, Pristine) else self._hold_s
                done = self._resolve_clash(entry, hold_s)
            case Create(entry) | Replace(entry) | Pristine(entry) if (
                code == errno.ENOENT and entry.master is not None
            ):
                hold_s = None if isinstance(op, Pristine) else self._hold_s
                done = self._recover_once([_create(entry, hold_s, with_master=False)], entry)
            case Update(entry):
                done = self._recover_update(entry, code, self._hold_s)
            case Create() | Replace() | Pristine():
                done = False
            case Remove() | Adopt() | SetTimeout() | MakeStrict() | RecheckWindows() | Loosen():
                return
            case SetOffsets() | CreateExpectation() | RemoveExpectation():
                return
            case _:
                assert_never(op)
        if not done:
            self.refused.setdefault(op_key(op), code)

    def _resolve_clash(self, entry: FlowEntry, hold_s: int | None) -> bool:
        """Recover from EEXIST on a creation, by updating or deleting the entries that clash.

        Either or both of the flow's tuples may be taken. Return True on success.
        """
        existing = self.look_up(entry.key)
        if existing is not None and existing.reply == entry.reply:
            self.counters["exists_updated"] += 1
            # This may be the node's own entry of a flow that the holder has forwarded to it. The
            # entry then has seen the reply earlier than the holder's, and the update gets EBUSY.
            (code,) = self.ask([self._update(entry)])
            if code:
                self._count("update", code)
            return not code or self._recover_update(entry, code, hold_s)
        clear: list[FlowKey] = []
        if existing is not None:
            self.counters["exists_replaced"] += 1
            clear.append(existing.key)
        # ctnetlink looks a tuple up in both directions, so this finds any flow with our reply
        # tuple.
        clash = self.look_up(FlowKey(entry.key.zone, entry.reply))
        if clash is not None and clash.key not in clear:
            self.counters["clash_repaired"] += 1
            clear.append(clash.key)
        return self._delete_and_create(
            clear, entry, hold_s
        )  # If `clear` is empty, the clash is gone.

    def _recover_update(self, entry: FlowEntry, code: int, hold_s: int | None) -> bool:
        """Recover from a failed update. Return True on success, or else record the flow."""
        if code == errno.ENOENT:
            return self._delete_and_create([], entry, hold_s)
        if code == errno.EBUSY:
            return self._retry_busy_update(entry, hold_s)
        if code == errno.EPERM:
            return self._delete_and_create([entry.key], entry, hold_s)
        if code == errno.ENOSPC and entry.labels is not None:
            return True  # ctnetlink_change_conntrack takes labels last.
        self.refused.setdefault(entry.key, code)
        return False

    def _retry_busy_update(self, entry: FlowEntry, hold_s: int | None) -> bool:
        """Recover from EBUSY on an update: retry with IPS_EXPECTED inverted, else replace the
        entry.

        The flag differs from the sender's if the master was missing here when the entry was
        created. Return True on success.
        """
        expected = not entry.status & IPS_EXPECTED
        if not self.ask([self._update(entry, expected=expected)])[0]:
            self.counters["updated_as_it_is"] += 1
            return True
        return self._delete_and_create([entry.key], entry, hold_s)

    def _delete_and_create(
        self, clear: list[FlowKey], entry: FlowEntry, hold_s: int | None
    ) -> bool:
        """Delete the flows in `clear`, then create `entry` and its expectations, with one attempt.

        A child whose master is missing is created without a master. Return True on success.
        """
        if entry.tcp is None and entry.key.orig.proto == IPPROTO_TCP:
            # An update without a TCP state found no entry, and an entry without a state is
            # useless.
            return self._check_recovery(errno.ENODATA, entry)
        messages = [
            *map(build_delete, clear),
            _create(entry, hold_s),
            *self._recreate_expectations(entry.key),
        ]
        code = self.ask(messages)[len(clear)]
        if code == errno.ENOENT and entry.master is not None:
            return self._recover_once([_create(entry, hold_s, with_master=False)], entry)
        return self._check_recovery(code, entry)

    def look_up(self, key: FlowKey) -> FlowEntry | None:
        """Look up a conntrack entry. Return None if it does not exist or the lookup fails."""
        try:
            return self._socket.get(key)
        except KernelError:
            self.counters["get_failed"] += 1
            return None

    def _recover_once(self, messages: list[bytes], entry: FlowEntry) -> bool:
        """Send recovery requests once, and return True if the last of them succeeds."""
        return self._check_recovery(self.ask(messages)[-1], entry)

    def ask(self, messages: list[bytes]) -> list[int]:
        """Send raw ctnetlink requests and return an errno for each, 0 for success.

        If the socket itself fails, its errno is returned for every request.
        """
        try:
            return self._socket.execute(messages)
        except KernelError as error:
            return [error.errno or errno.EIO] * len(messages)

    def _check_recovery(self, code: int, entry: FlowEntry) -> bool:
        """Return True if a recovery's errno is 0. Otherwise count it and record the flow as
        refused.
        """
        if code:
            self._count("repair", code)
            self.refused[entry.key] = code
        return code == 0

    def _count(self, what: str, code: int) -> None:
        """Increment the counter for this operation and errno."""
        self.counters[f"{what}_{errno.errorcode.get(code, code)}"] += 1


def _expect(expectation: Expectation) -> list[bytes]:
    """Build the requests that create an expectation: the same request twice.

    A creation always takes the timeout of the helper's policy (`nf_ct_expect_insert`). Only the
    second request, which changes the expectation, sets the timeout.
    """
    return [build_expect_create(expectation)] * 2


def _create(entry: FlowEntry, hold_s: int | None, *, with_master: bool = True) -> bytes:
    """Build the ctnetlink request that creates a replica."""
    return build_create(entry, hold_s=hold_s, with_master=with_master)


def _operation_of(batch: Batch, index: int) -> tuple[KernelOp, bool]:
    """Reconstruct the operation behind one message of a native batch.

    Also return True if the message is the deletion that begins a Replace.
    """
    kind, is_second, data, header_epoch = batch.request(index)
    if kind == "sweep":
        return Remove(parse_dump(data).entries[0].key), False
    if kind == "adopt":  # An adoption is never retried.
        return Adopt(parse_dump(data).entries[0].key, 0, None), False
    if kind == "strict":
        return MakeStrict(parse_dump(data).entries[0].key), False
    (delta,) = decode_deltas(data, header_epoch=header_epoch)
    if isinstance(delta, Destroy):
        return Remove(delta.key), False
    assert isinstance(delta, Upsert), delta
    match kind:
        case "create":
            return Create(delta.entry), False
        case "replace":
            return Replace(delta.entry), not is_second
        case "update":
            return Update(delta.entry), False
        case _:
            assert kind == "update_without_tcp", kind
            return Update(replace(delta.entry, tcp=None)), False
