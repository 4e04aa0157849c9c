"""Publishes the conntrack expectations of held groups, and polls what no event reports.

When an expectation is created, its master is looked up and published, and then the expectation.
The master is looked up again after `AGAIN_S`, for its sequence adjustment: the kernel sends the
event before it changes the payload, and none afterwards. Three cases are special:

- If a flow's first packet creates the expectation (TFTP, SIP), the event arrives before the flow
  is in the table. The expectation then waits for the flow's NEW event.
- SIP over TCP is rewritten with every message, even if nothing is expected, so such a flow is
  looked up once a second.
- An inactive expectation (SIP, between REGISTER and its answer) is polled until it is active,
  because no event reports that.

In a flood, the master may be postponed (`sync.groups.postponed`). Its expectations are then looked
up and published as soon as the master is.

The removal of an expectation is published if the expectation was published, its master is held
here, and the kernel really no longer has it. The last check matters because deleting a master
raises this event with pid 0, even when hafw-syncd replaces the master and recreates its
expectations.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping

import msgspec

from hafw.base.errors import KernelError
from hafw.base.flow import (
    EXPECT_INACTIVE,
    IPPROTO_TCP,
    Expectation,
    FlowEntry,
    FlowKey,
    mark_group,
)
from sync.conntrack.applier import Applier
from sync.conntrack.expectations import ExpectEvent
from sync.flows.registry import FlowRegistry
from sync.groups.postponed import PostponedFlows
from sync.groups.publisher import PublishEffect, Publisher
from sync.wire.delta import Delta, Upsert

AGAIN_S = (0.002, 0.02)
"""The delays after which the master is looked up again. Usually the first finds the adjustment."""
WAIT_S = (0.002, 0.005, 0.01, 0.03, 0.1)
"""The delays between checks whether the master of an early expectation has appeared."""
INACTIVE_S = 0.005
INACTIVE_SHARE = 0.3
INACTIVE_S_MAX = 32.0
"""An inactive expectation is polled again after `INACTIVE_SHARE` of its age, but at least
`INACTIVE_S`. Polling ends when a SIP client would stop waiting (RFC 3261, timer F).
"""
WATCH_S = 1.0
WATCHED_MAX = 1024
"""The limit on polled SIP-over-TCP flows. Others are looked up only when they expect something."""
WAITING_MAX = 4096
CHECKS_PER_SLICE = 40


class _MasterLookup(msgspec.Struct, frozen=True):
    """A scheduled second lookup of a master flow, to pick up its sequence adjustment."""

    due: float
    master: FlowKey


class _EarlyExpectation(msgspec.Struct, frozen=True):
    """An expectation that was reported before its master flow, and is waiting for it."""

    due: float
    expectation: Expectation
    attempt: int


class _InactiveExpectation(msgspec.Struct, frozen=True):
    """An inactive expectation that is polled until it becomes active."""

    due: float
    key: FlowKey
    made_at: float


class _Check(msgspec.Struct, frozen=True):
    """An expectation to verify after a pass. `shown` is None if the dump did not contain it."""

    group: int
    key: FlowKey
    shown: Expectation | None


class HolderExpectations:
    """Publishes the creation and removal of expectations whose master flows are held here."""

    def __init__(
        self,
        registry: FlowRegistry,
        applier: Applier,
        publisher: Publisher,
        say: Callable[[list[PublishEffect]], None],
        postponed: PostponedFlows | None = None,
    ) -> None:
        self._registry = registry
        self._postponed = PostponedFlows() if postponed is None else postponed
        self._applier = applier
        self._publisher = publisher
        self._publish = say
        self._master_lookups: deque[_MasterLookup] = deque()
        self._early: list[_EarlyExpectation] = []
        self._inactive: list[_InactiveExpectation] = []
        self._checks: deque[_Check] = deque()
        self._watched: dict[FlowKey, None] = {}
        self._watch_at = 0.0
        self._lookups: deque[FlowKey] = deque()
        self.counters: Counter[str] = Counter()

    @property
    def busy(self) -> bool:
        """Whether lookups are queued, so that `work` should be called without delay."""
        return bool(self._checks or self._lookups)

    def times(self) -> list[float]:
        """Return the times at which `work` must be called."""
        due = [item.due for item in self._master_lookups] + [item.due for item in self._early]
        due += [item.due for item in self._inactive]
        return [*due, self._watch_at] if self._watched else due

    def on_event(self, event: ExpectEvent, held: Mapping[int, int], *, now: float) -> None:
        """Publish a created or removed expectation, or queue it until its master is known."""
        if event.pid == self._applier.port_id:
            return
        expectation = event.expectation
        if event.destroyed:
            self._early = [e for e in self._early if e.expectation.key != expectation.key]
            self._postponed.drop_expectation(expectation)
            self._on_gone(expectation.key, held)
        elif expectation.master in self._registry:
            self._on_created(expectation, held, now)
        else:
            self._await_master(_EarlyExpectation(now + WAIT_S[0], expectation, 0))

    def take_early(self) -> list[Expectation]:
        """Remove and return the expectations that wait for their master's first event."""
        early = self._early
        self._early = []
        return [item.expectation for item in early]

    def publish_postponed(self, master: FlowKey, held: Mapping[int, int], *, now: float) -> None:
        """Publish the expectations that have waited for a flow, which is published now."""
        for key in self._postponed.take_expectations(master):
            try:
                expectation = self._applier.get_expectation(key)
            except KernelError:
                self.counters["expectation_lookups_failed"] += 1
                continue
            if expectation is not None and expectation.master == master:
                self._on_created(expectation, held, now)

    def on_outgoing(self, delta: Delta) -> None:
        """Start polling the flow of an outgoing delta, if the flow is SIP over TCP."""
        if not isinstance(delta, Upsert) or delta.entry.helper != "sip":
            return
        key = delta.entry.key
        if key.orig.proto == IPPROTO_TCP and len(self._watched) < WATCHED_MAX:
            self._watched[key] = None

    def on_pass(self, group: int, found: list[Expectation]) -> None:
        """Queue checks that reconcile a group's known expectations with those of a pass's dump.

        `found` has the expectations of all groups.
        """
        shown = {
            expectation.key: expectation
            for expectation in found
            if self._group_of(expectation.master) == group
        }
        known = self._registry.expectations.all()
        keys = {
            expectation.key: None
            for expectation in known
            if self._group_of(expectation.master) == group
        }
        self._checks.extend(_Check(group, key, expectation) for key, expectation in shown.items())
        self._checks.extend(_Check(group, key, None) for key in keys if key not in shown)

    def work(self, held: Mapping[int, int], *, now: float) -> None:
        """Do a bounded batch of the lookups and checks that are due."""
        while self._master_lookups and self._master_lookups[0].due <= now:
            self._publish_master(self._master_lookups.popleft().master, held)
        early = self._early
        self._early = []
        for item in early:
            if item.expectation.master in self._registry:
                if self.exists(item.expectation.key):
                    self._on_created(item.expectation, held, now)
            elif item.due > now:
                self._early.append(item)
            else:
                attempt = item.attempt + 1
                if attempt < len(WAIT_S):
                    self._await_master(
                        _EarlyExpectation(now + WAIT_S[attempt], item.expectation, attempt)
                    )
                else:
                    # The master is not held here, not replicated, or gone. A pass would find it.
                    self.counters["expectations_without_master"] += 1
        inactive = self._inactive
        self._inactive = []
        for late in inactive:
            if late.due > now:
                self._inactive.append(late)
            else:
                self._poll_inactive(late, held, now)
        if self._watched and now >= self._watch_at:
            self._watch_at = now + WATCH_S
            self._lookups = deque(self._watched)
        for _ in range(min(CHECKS_PER_SLICE, len(self._lookups))):
            if self._publish_master(key := self._lookups.popleft(), held) is None:
                self._watched.pop(key, None)
        for _ in range(min(CHECKS_PER_SLICE, len(self._checks))):
            self._check(self._checks.popleft(), held)

    def _await_master(self, item: _EarlyExpectation) -> None:
        """Queue an expectation until its master appears, unless the queue is full."""
        if len(self._early) < WAITING_MAX:
            self._early.append(item)
        else:
            self.counters["expectations_not_awaited"] += 1

    def _on_created(self, expectation: Expectation, held: Mapping[int, int], now: float) -> None:
        """Publish a new expectation after its master, and schedule the follow-up lookups."""
        epoch = self._publish_master(expectation.master, held)
        if epoch is None:
            return
        self._publish(self._publisher.expected(expectation, epoch))
        for delay in AGAIN_S:
            if len(self._master_lookups) < WAITING_MAX:
                self._master_lookups.append(_MasterLookup(now + delay, expectation.master))
        self._master_lookups = deque(sorted(self._master_lookups, key=lambda item: item.due))
        if expectation.flags & EXPECT_INACTIVE:
            self._await_active(expectation.key, now, now)

    def _await_active(self, key: FlowKey, made_at: float, now: float) -> None:
        """Schedule the next poll of an inactive expectation, unless it is too old."""
        age_s = now - made_at
        if age_s < INACTIVE_S_MAX and len(self._inactive) < WAITING_MAX:
            due = now + max(INACTIVE_S, INACTIVE_SHARE * age_s)
            self._inactive.append(_InactiveExpectation(due, key, made_at))
        else:
            self.counters["expectations_never_active"] += 1  # The next pass finds it.

    def _poll_inactive(
        self, item: _InactiveExpectation, held: Mapping[int, int], now: float
    ) -> None:
        """Poll an inactive expectation: publish it if it has become active, else poll again
        later.
        """
        try:
            expectation = self._applier.get_expectation(item.key)
        except KernelError:
            self.counters["expectation_lookups_failed"] += 1
            return
        if expectation is None:
            return  # An event reports its removal.
        if expectation.flags & EXPECT_INACTIVE:
            self._await_active(item.key, item.made_at, now)
            return
        epoch = held.get(self._group_of(expectation.master))
        if epoch is not None:
            self._publish(self._publisher.expected(expectation, epoch))

    def _publish_master(self, master: FlowKey, held: Mapping[int, int]) -> int | None:
        """Look up and publish a master flow. Return its group's epoch, or None if gone or not
        held.
        """
        entry: FlowEntry | None = None
        try:
            entry = self._applier.get(master)
        except KernelError:
            self.counters["master_lookups_failed"] += 1
        epoch = None if entry is None else held.get(mark_group(entry.mark))
        if entry is None or epoch is None:
            return None
        self._publish(self._publisher.publish(entry, epoch, looked_up=True))
        return epoch

    def _on_gone(self, key: FlowKey, held: Mapping[int, int]) -> None:
        """Publish the removal of a known expectation, unless the kernel has it again."""
        known = self._registry.expectations.get(key)
        epoch = None if known is None else held.get(self._group_of(known.master))
        if epoch is None:
            return
        if self.exists(key):
            self.counters["expectations_made_again"] += 1
        else:
            self._publish(self._publisher.unexpected(key, epoch))

    def _check(self, check: _Check, held: Mapping[int, int]) -> None:
        """Republish an expectation that a pass found, or publish the removal of one it missed."""
        epoch = held.get(check.group)
        if epoch is None:
            return
        if check.shown is None:
            if not self.exists(check.key):
                self._publish(self._publisher.unexpected(check.key, epoch))
        elif check.key in self._registry.expectations or self.exists(check.key):
            # Events cover known expectations. An unknown one may have gone since the dump.
            self._publish(self._publisher.expected(check.shown, epoch, refresh=True))

    def exists(self, key: FlowKey) -> bool:
        """Return True if the kernel has the expectation, or if the lookup fails."""
        try:
            return self._applier.get_expectation(key) is not None
        except KernelError:
            self.counters["expectation_lookups_failed"] += 1
            return True

    def _group_of(self, master: FlowKey) -> int:
        """Return the group of a master flow, or 0 if the registry does not have it."""
        record = self._registry.get(master)
        return 0 if record is None else record.group
