"""Restores held flows after a flush of the conntrack table, and publishes other deletions. Shell.

Operators end flows with ``conntrack -D``, singly or by a filter, and the peers must be told. But
they also run ``conntrack -F`` by habit, because on other firewalls connections survive it. Here
TCP tracking is strict, so every connection would hang. Both commands cause the same events
(`nf_ct_delete` reports only the netlink port of the caller).

A *sentinel* tells them apart: one entry per address family that matches no packet and no sensible
filter. If the sentinel is still there when the deletions stop, they were deliberate. If it is
gone, the table was flushed: the flows are restored from their DESTROY events, and the peers are
not told.

On a busy machine a flush may pause, before or after it reaches a sentinel. So the sentinel is
checked again a second later, and the verdict applies to the whole series of deletions from the
same netlink port: to those that were treated as deliberate, and to those that are still to come.

A DESTROY event has the tuples, status, mark, timeout and TCP state. The registry has the rare
attributes. The window scales are lost, so the largest are used: the kernel then overestimates
windows, and never underestimates them.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from hafw.base.errors import KernelError
from hafw.base.flow import (
    IPS_ASSURED,
    IPS_CONFIRMED,
    IPS_SEEN_REPLY,
    SENTINELS,
    FlowEntry,
    TcpState,
    inverse,
    mark_group,
)
from sync.conntrack.applier import Applier
from sync.conntrack.operations import Pristine
from sync.conntrack.replies import CtEvent, EventKind
from sync.conntrack.requests import build_create, build_delete, build_update
from sync.flows.registry import FlowRegistry
from sync.groups.holder_state import HeldGroupState
from sync.groups.merge_rules import DeletionLog
from sync.groups.publisher import PublishEffect, Publisher, with_known

QUIET_S = 0.03
"""The silence after which the sentinels are checked."""
FLUSH_RECHECK_S = 1.0
"""How long a deletion that seemed deliberate may still turn out to be part of a flush."""
WAIT_S_MAX = 2.0
"""The longest wait for deletions to stop. A flush of a million entries takes 1.2 s."""
PAUSE_S_MAX, SERIES_S_MAX = 3.0, 30.0
"""The longest pause within a series of deletions, and the longest series."""
SENTINEL_S = 86_400
"""The sentinels' timeout. Every pass renews it."""
ALARM_S = 60.0
FLOWS_PER_SLICE = 100
_UNKNOWN_SCALES = 0x03, 14
"""IP_CT_TCP_FLAG_WINDOW_SCALE and _SACK_PERM; TCP_MAX_WSCALE."""


@dataclass(eq=False, slots=True)
class _Series:
    """The consecutive deletions from one netlink port, which may be one flush."""

    first_at: float
    last_at: float
    flushed: set[int] = field(default_factory=set)
    """The address families that the series is known to flush."""
    published: list[FlowEntry] = field(default_factory=list)
    """The entries that were treated as deliberately deleted."""

    def is_over(self, now: float) -> bool:
        """Return True if another deletion from the port would begin a new series."""
        return now - self.last_at > PAUSE_S_MAX or now - self.first_at > SERIES_S_MAX


class FlushGuard:
    """Holds back deletions of held flows, then undoes a table flush or publishes the deletions."""

    def __init__(
        self,
        registry: FlowRegistry,
        applier: Applier,
        publisher: Publisher,
        say: Callable[[list[PublishEffect]], None],
    ) -> None:
        self._registry = registry
        self._applier = applier
        self._publisher = publisher
        self._publish = say
        self.log = DeletionLog(registry)
        self._armed: set[int] = set()
        self._missed_at: dict[int, float] = {}
        self._series: dict[int, _Series] = {}
        self._waiting: list[tuple[FlowEntry, _Series]] = []
        self._first_at = self._last_at = 0.0
        self._suspects: dict[_Series, float] = {}
        """The series that a missing sentinel would be blamed on, each with its last check."""
        self._recheck_at = float("inf")
        """When the sentinels are checked a second time."""
        self._classified: deque[tuple[FlowEntry, _Series]] = deque()
        """Deleted entries to restore or to publish."""
        self._restored_count = 0
        """The number of flows restored after the last flush."""
        self._unlogged = False
        self._flushed_at = float("-inf")
        self.counters: Counter[str] = Counter()

    # -- the sentinels

    def arm(self, *, now: float) -> None:
        """Create or renew the sentinel entries, by which a flush is told from other deletions."""
        for family, key in SENTINELS.items():
            status = (
                IPS_ASSURED | IPS_SEEN_REPLY | IPS_CONFIRMED
            )  # A full table does not evict it.
            entry = FlowEntry(key, inverse(key.orig), status, SENTINEL_S)
            renewal = build_update(key, timeout_s=SENTINEL_S)
            created, renewed = self._applier.ask([build_create(entry), renewal])
            if created == 0 and family in self._armed:
                self._missed_at[family] = now  # The events of this flush are still to be read.
            if renewed == 0:
                self._armed.add(family)

    def _disarm(self) -> None:
        """Delete the sentinel entries."""
        self._applier.ask([build_delete(SENTINELS[family]) for family in sorted(self._armed)])
        self._armed.clear()

    def _flushed_families(self, now: float) -> set[int]:
        """Return the address families whose sentinel has disappeared, which means a flush."""
        missed = self._missed_at
        self._missed_at = {}
        gone = {family for family, missed_at in missed.items() if now - missed_at <= WAIT_S_MAX}
        with suppress(KernelError):
            gone |= {f for f in self._armed if self._applier.get(SENTINELS[f]) is None}
        return gone

    # -- events

    def holds_back(self, event: CtEvent, *, now: float) -> bool:
        """Return True if the event is a user's deletion of a replicated flow, and queue it.

        Such an event is not published until it is known whether the table was flushed.
        """
        if event.kind is not EventKind.DESTROY or not event.pid:
            return False
        record = self._registry.get(event.entry.key)
        if record is None:
            return False
        if not self._waiting:
            self._first_at = now
        series = self._series.get(event.pid)
        if series is None or series.is_over(now):
            series = self._series[event.pid] = _Series(now, now)
        self._last_at = series.last_at = now
        entry = replace(with_known(event.entry, record.rich), sctp=record.rich.sctp)
        self._waiting.append((entry, series))
        return True

    # -- work

    @property
    def busy(self) -> bool:
        """Whether classified deletions are waiting to be restored or published."""
        return bool(self._classified)

    @property
    def undecided(self) -> bool:
        """Whether some deleted flows may yet be restored, so that a dump would miss them."""
        return bool(self._waiting or self._classified)

    def times(self) -> list[float]:
        """Return the times at which `work` must be called."""
        return [self._due(), self._recheck_at] if self._waiting else [self._recheck_at]

    def _due(self) -> float:
        """Return when the queued deletions are classified."""
        return min(self._last_at + QUIET_S, self._first_at + WAIT_S_MAX)

    def work(self, held: Mapping[int, HeldGroupState], *, now: float) -> None:
        """Classify the queued deletions if they are due, then restore or publish a batch of
        them.
        """
        if not held and self._armed:
            self._disarm()
        if self._waiting and now >= self._due():
            found = self._waiting
            self._waiting = []
            self._classify(found, now)
        elif now >= self._recheck_at:
            self._recheck_at = float("inf")
            self._classify([], now)
        if self._series and not self._waiting:
            self._series = {port: s for port, s in self._series.items() if not s.is_over(now)}
        for _ in range(min(FLOWS_PER_SLICE, len(self._classified))):
            entry, series = self._classified.popleft()
            held_group = held.get(mark_group(entry.mark))
            if held_group is None:
                continue  # The group's new holder decides about its flows.
            if entry.key.orig.family in series.flushed:
                self._restore(entry, held_group)
            else:
                self._publish_deletion(entry, held_group, series)

    def _classify(self, found: list[tuple[FlowEntry, _Series]], now: float) -> None:
        """Check the sentinels, blame a flush on the recent series, and queue the deletions."""
        flushed = self._flushed_families(now)
        self._suspects |= {series: now for _, series in found}
        if flushed:
            for series in self._suspects:
                series.flushed |= flushed
                published = series.published
                found += [(e, series) for e in published if e.key.orig.family in flushed]
                series.published = [e for e in published if e.key.orig.family not in flushed]
            self.arm(now=now)
            self._missed_at.clear()
            if now - self._flushed_at > WAIT_S_MAX:
                self._restored_count = 0
                self.counters["table_flushes"] += 1
            self._flushed_at = now
            self._unlogged = True
        if flushed or found:
            self._recheck_at = now + FLUSH_RECHECK_S
        if not flushed:
            self._suspects = {
                series: suspected_at
                for series, suspected_at in self._suspects.items()
                if now < suspected_at + FLUSH_RECHECK_S
            }
        self._classified += found

    def _publish_deletion(self, entry: FlowEntry, held: HeldGroupState, series: _Series) -> None:
        """Publish a deliberate deletion, or the new flow if packets have recreated the entry."""
        now = self._applier.look_up(entry.key)
        if now is not None:  # Its packets have created a new entry.
            self._publish(self._publisher.publish(now, held.epoch, looked_up=True))
            return
        series.published.append(entry)
        self.log.add(entry.key)
        held.liberal.on_destroyed(entry.key)
        self._publish(self._publisher.destroyed(entry.key, held.epoch))

    def _restore(self, entry: FlowEntry, held: HeldGroupState) -> None:
        """Recreate a flushed entry in the kernel, as a liberal entry if it is TCP."""
        if entry.tcp is not None:
            flags, scale = _UNKNOWN_SCALES
            entry = replace(entry, tcp=TcpState(entry.tcp.state, flags, flags, scale, scale))
        self._applier.apply([Pristine(entry)])
        # Another flow may have had the tuple for a moment, and been published.
        self._publish(self._publisher.publish(entry, held.epoch, looked_up=True))
        if entry.tcp is not None:
            held.liberal.add(entry.key)
        self._restored_count += 1
        self.counters["flushed_flows_put_back"] += 1

    def recently_restored(self, *, now: float) -> int:
        """Return the number of flows restored after a flush within `ALARM_S`, for the status."""
        return self._restored_count if now - self._flushed_at <= ALARM_S else 0

    def take_restored_count(self) -> int:
        """Return the number of restored flows once per flush, when all are back; otherwise 0."""
        if not self._unlogged or self._classified:
            return 0
        self._unlogged = False
        return self._restored_count
