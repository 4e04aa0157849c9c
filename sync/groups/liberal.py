"""Finds adopted TCP flows whose windows the kernel has learned, and makes them strict.

No event reports that the kernel has learned a flow's windows (MAXACK_SET on both sides), so the
holder polls. Clearing BE_LIBERAL is not published, because it applies to this node only
(docs/internals/kernel-facts.md).

The kernel takes its first guess from one packet of each side. If that is a retransmission, or if
later packets still pass the previous holder, the hosts acknowledge data that this kernel has not
seen. A strict entry would then block its flow permanently. So the flags are cleared once, and the
entry becomes strict only when packets inside the windows have set them again. Wrong windows fail
this test, and their entry stays liberal. So does a connection that was picked up mid-stream.

The registry's LIBERAL flag marks the flows. While they are few, their keys are also kept here, and
each is looked up once a second. Otherwise the whole group is dumped; the native codec can check
several hundred thousand entries a second. If few flows remain after a dump, their keys are kept
again. A dump of a large table takes seconds, so flows whose flags it has cleared are also looked
up soon afterwards.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING

from hafw.base.errors import KernelError
from hafw.base.flow import TCP_FLAG_RECHECK, TCP_STATES, FlowEntry, FlowKey
from sync.conntrack.applier import Applier
from sync.conntrack.dumper import Dumper
from sync.conntrack.operations import MakeStrict, RecheckWindows
from sync.conntrack.replies import parse_dump
from sync.conntrack.requests import tcp_is_learnt, tcp_lacks_scale
from sync.flows.registry import HANDOFF_FLAGS, Flag, FlowRegistry
from sync.groups.table_pass import is_liberal

if TYPE_CHECKING:
    from sync.native._codec import StrictMaker


POLL_S = 1.0
IDLE_POLL_S = 2.5
"""The interval after a dump that changed no entry. Together with the duration of the dump, it
bounds how long a flow with packets in both directions stays liberal.
"""
AFTER_ADOPTION_S = 0.2
CONFIRM_AFTER_S = 0.5
BY_GET_MAX = 512
"""Up to this many flows are looked up one by one. More are found by a dump."""
LOOKUPS_PER_SLICE = 40
RAW_CHUNKS_PER_SLICE = 4
_ESTABLISHED = TCP_STATES.index("ESTABLISHED")


def needs_recheck(entry: FlowEntry) -> bool:
    """Return True if an open TCP entry has only the kernel's first guess of its windows.

    A closing entry keeps its flags, because `sync.groups.close_verifier` reads them.
    """
    tcp = entry.tcp
    is_open = tcp is not None and tcp.state <= _ESTABLISHED
    return is_open and tcp_is_learnt(entry) and not (tcp and tcp.flags_orig & TCP_FLAG_RECHECK)


def _key_of(message: bytes) -> FlowKey:
    """Return the key of the flow in one message of a dump."""
    return parse_dump(message).entries[0].key


class LiberalFlows:
    """Polls one held group's liberal TCP flows, and makes them strict once their windows are
    known.
    """

    def __init__(
        self, registry: FlowRegistry, group: int, strict: StrictMaker | None = None
    ) -> None:
        """If `strict` is given, the dumps that `work` starts deliver raw chunks for it."""
        self._registry = registry
        self._group = group
        self._strict = strict
        self._keys: set[FlowKey] = set()
        self.poll_at = 0.0
        self._todo: list[FlowKey] = []
        self._to_confirm: deque[tuple[float, FlowKey]] = deque()
        """The flows that a dump has rechecked, each with the time for its lookup."""
        self._is_adopted = True
        """False if the last poll began during adoption. It then leaves closing flows liberal:
        they are never rechecked, and adoption has yet to reset their windows.
        """
        self._dump: Dumper | None = None
        self._is_first_dump = True
        self._learnt = 0
        """The number of flows that the running or last dump has rechecked or made strict."""

    def __len__(self) -> int:
        return self._registry.count_flag(self._group, Flag.LIBERAL)

    @property
    def busy(self) -> bool:
        """Whether lookups or dump chunks are waiting, so that `work` should be called without
        delay.
        """
        dump = self._dump
        return bool(self._todo) or (dump is not None and (dump.ready or dump.done))

    def times(self) -> list[float]:
        """Return the times at which `work` is due. A running dump wakes the loop by itself."""
        times = [self.poll_at] if len(self) and self._dump is None else []
        if self._to_confirm:
            times.append(self._to_confirm[0][0])
        return times

    def add(self, key: FlowKey) -> None:
        """Start polling a liberal flow, unless the hand-off is responsible for it."""
        if self._is_handed_off(key):
            return
        if self._registry.set(key, Flag.LIBERAL) and len(self._keys) < BY_GET_MAX:
            self._keys.add(key)

    def on_destroyed(self, key: FlowKey) -> None:
        """Forget a flow that has left the registry."""
        self._keys.discard(key)

    def wait_for_adoption(self, *, now: float) -> None:
        """Postpone the next poll while adoption is replacing entries."""
        self.poll_at = max(self.poll_at, now + AFTER_ADOPTION_S)

    def cancel(self) -> None:
        """Cancel the running dump and the queued lookups."""
        if self._dump is not None:
            self._dump.cancel()
            self._dump = None
        self._todo.clear()
        self._to_confirm.clear()

    def work(
        self,
        applier: Applier,
        start_dump: Callable[[int], Dumper],
        *,
        now: float,
        adopted: bool = True,
    ) -> None:
        """Do one bounded step: process dump chunks or lookups, or start the next poll if it is
        due.
        """
        while self._to_confirm and self._to_confirm[0][0] <= now:
            self._todo.append(self._to_confirm.popleft()[1])
        if self._todo:
            self._make_strict(applier, self._look_up(applier))
        elif self._dump is not None:
            self._step(applier, self._dump, now)
        elif now >= self.poll_at and len(self):
            self.poll_at = now + POLL_S
            self._is_adopted = adopted
            if len(self) > len(self._keys):
                self._dump = start_dump(self._group)
                self._learnt = 0
                self._keys.clear()
            else:
                self._todo = list(self._keys)

    def _step(self, applier: Applier, dump: Dumper, now: float) -> None:
        """Process a few chunks of the dump, and schedule the next poll when it is complete."""
        for _ in range(1 if self._strict is None else RAW_CHUNKS_PER_SLICE):
            chunk = dump.take_any()
            if isinstance(chunk, bytes):
                self._make_strict_natively(applier, chunk, now)
            elif chunk is not None:
                self._learnt += self._make_strict(applier, chunk)
                rechecked = (
                    entry for entry in chunk if is_liberal(entry) and needs_recheck(entry)
                )
                self._confirm_soon((entry.key for entry in rechecked), now)
            else:
                break
        if dump.done:
            self._dump = None
            # Where the first dump overtook adoption, it missed flows whose flags were just reset.
            has_missed_flows = self._is_first_dump and not self._is_adopted
            self._is_first_dump = False
            if not has_missed_flows:
                self.poll_at = now + (POLL_S if self._learnt else IDLE_POLL_S)

    def _make_strict_natively(self, applier: Applier, chunk: bytes, now: float) -> None:
        """Make the flows of a raw dump chunk strict natively, if their windows are known."""
        strict = self._strict
        assert strict is not None
        index = 0
        while index < len(chunk):
            wanted = BY_GET_MAX - len(self._keys)
            index, made_strict, still = strict.judge(
                chunk, index, self._group, wanted, self._is_adopted
            )
            self._keys.update(map(_key_of, still))
            applier.apply_native(strict.batch)
            applier.counters["made_strict"] += made_strict
            self._learnt += made_strict + strict.rechecked
            self._confirm_soon(map(_key_of, strict.to_confirm), now)
        strict.batch.clear()

    def _confirm_soon(self, keys: Iterable[FlowKey], now: float) -> None:
        """Schedule lookups of rechecked flows. Those beyond the limit wait for the next poll."""
        room = BY_GET_MAX - len(self._to_confirm)
        self._to_confirm.extend((now + CONFIRM_AFTER_S, key) for key in islice(keys, room))

    def _look_up(self, applier: Applier) -> list[FlowEntry]:
        """Look up a batch of the queued flows, and forget those that are gone."""
        entries: list[FlowEntry] = []
        for _ in range(min(LOOKUPS_PER_SLICE, len(self._todo))):
            key = self._todo.pop()
            try:
                entry = applier.get(key)
            except KernelError:
                continue
            if entry is None:
                self._forget(key)
            else:
                entries.append(entry)
        return entries

    def _make_strict(self, applier: Applier, entries: list[FlowEntry]) -> int:
        """Recheck the windows that are new, make confirmed entries strict, and count both."""
        guessed: list[FlowKey] = []
        learnt: list[FlowKey] = []
        for entry in entries:
            if entry.tcp is None:
                continue
            if not is_liberal(entry) or tcp_lacks_scale(entry) or self._is_handed_off(entry.key):
                self._forget(entry.key)
            elif needs_recheck(entry):
                guessed.append(entry.key)
                self.add(entry.key)
            elif tcp_is_learnt(entry) and (self._is_adopted or entry.tcp.state <= _ESTABLISHED):
                learnt.append(entry.key)
            else:
                self.add(entry.key)
        applier.apply([*map(RecheckWindows, guessed), *map(MakeStrict, learnt)])
        for key in learnt:
            self._forget(key)
        applier.counters["made_strict"] += len(learnt)
        return len(guessed) + len(learnt)

    def _is_handed_off(self, key: FlowKey) -> bool:
        """Return True if the hand-off manages this flow's TCP windows."""
        record = self._registry.get(key)
        return record is not None and bool(record.flags & HANDOFF_FLAGS)

    def _forget(self, key: FlowKey) -> None:
        """Stop polling a flow and clear its LIBERAL flag."""
        self._keys.discard(key)
        self._registry.clear(key, Flag.LIBERAL)
