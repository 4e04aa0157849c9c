"""Choose the length of leases, and the wait for a sign of life, from observed delays. Pure.

Each node wants the shortest step of a `Scale` that bears its own delays, and says so in
heartbeats. The cluster uses the longest that is wanted. Safety does not depend on any of this: a
voter promises the length that it is asked for, and each wait for a peer's silence that can lead to
a lease is measured against the fixed `LeaseParams.lease_ns` (ADR 0005).
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cluster.lease.events import NS_PER_MS, DelayRecord, LeaseParams, TuningRecord
from cluster.lease.wire import WantedLease
from hafw.base.ipc.messages import LeaseLimit

STEPS_MS = (100, 150, 200, 300, 500, 750, 1000)
NS_PER_S = 1_000_000_000
SHORTEN_NS = 30 * NS_PER_S
"""The next shorter step is taken after this time without a delay that forbids that."""
HOLD_NS = 600 * NS_PER_S
"""The shortest time for which a delay keeps its step."""
HOLD_INTERVALS = 3
"""A delay that has recurred keeps its step for this many times its interval."""
INTERVAL_NS_MAX = 25 * 3600 * NS_PER_S
"""The longest interval that counts as a recurrence. It covers a nightly backup."""


class Scale(msgspec.Struct, frozen=True):
    """The lengths among which a `Tuner` chooses. It begins with `first_ms`."""

    steps_ms: tuple[int, ...]
    first_ms: int
    fault_ns: int
    """A longer delay is a fault, to which a failover is the right answer."""
    spare_ns: int = 0
    """The part of each step that is used up without any delay."""

    def step_for(self, delay_ns: int) -> int:
        """Return the shortest step that bears twice the delay, or else the longest."""
        for step_ms in self.steps_ms:
            if 2 * delay_ns + self.spare_ns <= step_ms * NS_PER_MS:
                return step_ms
        return self.steps_ms[-1]


WAITS = Scale((3, 4, 8, 16, 32, 64, 128, 256, 512, 1024), first_ms=32, fault_ns=NS_PER_S)
"""The waits for a sign of life. The first is two unanswered requests, and the next three."""


def lease_scale(params: LeaseParams) -> Scale:
    """Return the lengths of a lease that tunes itself."""
    fault_ns = params.shorter(params.lease_ns_max) - params.heartbeat_ns
    return Scale(STEPS_MS, STEPS_MS[0], fault_ns, params.heartbeat_ns)


class _Hold(msgspec.Struct):
    """The last delay that needed at least one step, and until when that step is kept."""

    delay_ns: int
    seen_ns: int
    until_ns: int


class Tuner:
    """The step that one node wants, and the delays that are the reason for it."""

    def __init__(self, scale: Scale, record: TuningRecord | None, now_ns: int) -> None:
        """Continue from an earlier process's record, if there is one."""
        self._scale = scale
        lease_ms = scale.first_ms if record is None else record.lease_ms
        lease_ms = min(scale.steps_ms, key=lambda step_ms: abs(step_ms - lease_ms))
        self.wanted = WantedLease(lease_ms, LeaseLimit.SHORTENING)
        self._holds: dict[int, _Hold] = {}
        for step_ms, delay in (record.delays if record else {}).items():
            seen_ns = now_ns - delay.age_ns
            self._holds[step_ms] = _Hold(delay.delay_ns, seen_ns, seen_ns + delay.held_ns)
        self._calm_ns = 0
        self._reviewed_ns = now_ns
        self.is_stored = True
        """False if the next process should know of a change."""

    def observe(self, delay_ns: int, now_ns: int) -> None:
        """Record by how much a renewal, an answer or this node's loop was late."""
        if delay_ns > self._scale.fault_ns:
            return
        needed_ms = self._scale.step_for(delay_ns)
        for step_ms in self._scale.steps_ms[1:]:
            if step_ms <= needed_ms:
                self._hold(step_ms, delay_ns, now_ns)
        if needed_ms > self.wanted.lease_ms:
            self._want(WantedLease(needed_ms, LeaseLimit.DELAY, delay_ns))

    def _hold(self, step_ms: int, delay_ns: int, now_ns: int) -> None:
        """Keep a step for a time that depends on how long its delay took to recur."""
        last = self._holds.get(step_ms)
        until_ns = now_ns + HOLD_NS
        if last is not None and now_ns - last.seen_ns <= INTERVAL_NS_MAX:
            recurs_ns = now_ns + HOLD_INTERVALS * (now_ns - last.seen_ns)
            until_ns = max(until_ns, recurs_ns, last.until_ns)
        # A machine that is always late must not write to its disk all the time.
        if last is None or until_ns // HOLD_NS != last.until_ns // HOLD_NS:
            self.is_stored = False
        self._holds[step_ms] = _Hold(delay_ns, now_ns, until_ns)

    def review(self, round_trip_ns: int, now_ns: int, *, is_observing: bool = True) -> None:
        """Take the longest round trip to a voter, and take a shorter step if it is time."""
        needed = self._needed(round_trip_ns, now_ns)
        lease_ms = self.wanted.lease_ms
        if is_observing:
            self._calm_ns += now_ns - self._reviewed_ns
        self._reviewed_ns = now_ns
        if needed.lease_ms >= lease_ms:
            self._want(needed)
        elif self._calm_ns >= SHORTEN_NS:
            steps_ms = self._scale.steps_ms
            shorter_ms = steps_ms[steps_ms.index(lease_ms) - 1]
            self._want(WantedLease(shorter_ms, LeaseLimit.SHORTENING))
        else:
            self.wanted = WantedLease(lease_ms, LeaseLimit.SHORTENING)

    def _needed(self, round_trip_ns: int, now_ns: int) -> WantedLease:
        """Return the shortest lease that the round trip and the remembered delays allow."""
        steps_ms = self._scale.steps_ms
        needed = WantedLease(steps_ms[0], LeaseLimit.FLOOR)
        trip_ms = self._scale.step_for(round_trip_ns)
        if trip_ms > needed.lease_ms:
            needed = WantedLease(trip_ms, LeaseLimit.ROUND_TRIP, round_trip_ns)
        for step_ms, hold in self._holds.items():
            if now_ns < hold.until_ns and step_ms > needed.lease_ms and step_ms in steps_ms:
                needed = WantedLease(step_ms, LeaseLimit.DELAY, hold.delay_ns)
        return needed

    def _want(self, wanted: WantedLease) -> None:
        """Want this lease, and begin the wait for the next shorter one."""
        if wanted.lease_ms != self.wanted.lease_ms:
            self.is_stored = False
        self.wanted = wanted
        self._calm_ns = 0

    def take_record(self, now_ns: int) -> TuningRecord:
        """Return what the next process should know."""
        self.is_stored = True
        delays = {}
        for step_ms, hold in self._holds.items():
            held_ns = hold.until_ns - hold.seen_ns
            delays[step_ms] = DelayRecord(hold.delay_ns, now_ns - hold.seen_ns, held_ns)
        return TuningRecord(self.wanted.lease_ms, delays)


class LeaseLength:
    """The length of the leases that this node requests, and the node that determines it."""

    def __init__(self, params: LeaseParams, record: TuningRecord | None, now_ns: int) -> None:
        self._params = params
        self.tuner = Tuner(lease_scale(params), record, now_ns) if params.is_tuned else None
        self.tuned_ns = params.lease_ns
        self.heavy_until_ns = 0
        """Until when heavy work is expected to delay this node's loop."""
        self.node = params.node_id
        """The node that wants `reason`."""
        limit = LeaseLimit.SILENCE if params.two_node else LeaseLimit.GIVEN
        self.reason = WantedLease(params.lease_ns // NS_PER_MS, limit)
        self._observes_from_ns = now_ns + params.restart_wait_ns

    def observe(self, delay_ns: int, now_ns: int) -> bool:
        """Record a delay that has just ended. Return True if this node now wants a longer lease.

        Heavy work and the start of the process excuse a delay.
        """
        if self.tuner is None or now_ns - delay_ns < max(
            self.heavy_until_ns, self._observes_from_ns
        ):
            return False
        lease_ms = self.tuner.wanted.lease_ms
        self.tuner.observe(delay_ns, now_ns)
        return self.tuner.wanted.lease_ms > lease_ms

    def agree(self, targets: Mapping[int, WantedLease | None]) -> None:
        """Use the longest of the leases that these nodes want. None stands for fixed timers."""
        params = self._params
        fixed = WantedLease(params.lease_ns // NS_PER_MS, LeaseLimit.PEER)
        fixed_nodes = [node for node, target in targets.items() if target is None]
        if fixed_nodes:
            self.node = min(fixed_nodes)
        else:
            self.node = max(targets, key=lambda node: _weight(targets[node] or fixed))
        self.reason = targets[self.node] or fixed
        lease_ns = max(self.reason.lease_ms * NS_PER_MS, params.lease_ns)
        self.tuned_ns = min(lease_ns, params.lease_ns_max)


def _weight(target: WantedLease) -> tuple[int, bool]:
    """Return the key by which the longest target is found. Of equal ones, a lasting one counts."""
    return target.lease_ms, target.limit != LeaseLimit.SHORTENING
