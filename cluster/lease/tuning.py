"""Choose the length of leases from the delays that the nodes observe (ADR 0005). Pure.

Each node wants the shortest of `STEPS_MS` that bears its own delays, and says so in heartbeats.
The cluster uses the longest lease that is wanted. Safety does not depend on any of this: a voter
promises the length that it is asked for, and each wait for a peer's silence is measured against
the fixed `LeaseParams.lease_ns`.

A lease below `LeaseParams.lease_ns` is used only during a rest (`cluster.lease.steady`), because
only pulses are cheap enough to renew it. Whatever ends the rest brings back the longer lease.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cluster.lease.events import NS_PER_MS, DelayRecord, LeaseParams, TuningRecord
from cluster.lease.wire import WantedLease
from hafw.base.ipc.messages import LeaseLimit

STEPS_MS = (20, 30, 40, 60, 100, 150, 200, 300, 500, 750, 1000)
PULSES_PER_LEASE = 4
HARMLESS_NS = STEPS_MS[0] * NS_PER_MS // PULSES_PER_LEASE
"""The delay that even the shortest lease bears."""
NS_PER_S = 1_000_000_000
SHORTEN_NS = 30 * NS_PER_S
"""The lease gets one step shorter after this time without a delay that forbids that."""
HOLD_NS = 600 * NS_PER_S
"""The shortest time for which a delay keeps the lease long."""
HOLD_INTERVALS = 3
"""A delay that has recurred keeps the lease long for this many times its interval."""
INTERVAL_NS_MAX = 25 * 3600 * NS_PER_S
"""The longest interval that counts as a recurrence. It covers a nightly backup."""


def pulse_interval_ns(params: LeaseParams, lease_ns: int) -> int:
    """Return the interval at which pulses renew a lease of this length."""
    if lease_ns >= params.lease_ns:
        return params.heartbeat_ns
    return min(params.heartbeat_ns, lease_ns // PULSES_PER_LEASE)


def shortest_lease_ns(params: LeaseParams) -> int:
    """Return the shortest lease that this node may request."""
    return STEPS_MS[0] * NS_PER_MS if params.is_tuned else params.lease_ns


def step_for(params: LeaseParams, delay_ns: int) -> int:
    """Return the shortest step that bears a delay with a wide margin, or else the longest.

    A short lease survives three times the delay, and a long one twice the delay.
    """
    for step_ms in STEPS_MS:
        lease_ns = step_ms * NS_PER_MS
        if lease_ns < params.lease_ns:
            borne_ns = lease_ns // PULSES_PER_LEASE
        else:
            borne_ns = (lease_ns - params.heartbeat_ns) // 2
        if delay_ns <= borne_ns:
            return step_ms
    return STEPS_MS[-1]


class _Hold(msgspec.Struct):
    """The last delay that needed at least one step, and until when that step is kept."""

    delay_ns: int
    seen_ns: int
    until_ns: int


class LeaseTuner:
    """The lease that one node wants, and the delays that are the reason for it."""

    def __init__(self, params: LeaseParams, record: TuningRecord | None, now_ns: int) -> None:
        """Continue from an earlier process's record, or start with `LeaseParams.lease_ns`."""
        self._params = params
        lease_ms = params.lease_ns // NS_PER_MS if record is None else record.lease_ms
        lease_ms = min(STEPS_MS, key=lambda step_ms: abs(step_ms - lease_ms))
        self.wanted = WantedLease(lease_ms, LeaseLimit.SHORTENING)
        self._holds: dict[int, _Hold] = {}
        for step_ms, delay in (record.delays if record else {}).items():
            seen_ns = now_ns - delay.age_ns
            self._holds[step_ms] = _Hold(delay.delay_ns, seen_ns, seen_ns + delay.held_ns)
        self._calm_ns = 0
        self._reviewed_ns = now_ns
        self._is_stored = True

    def observe(self, delay_ns: int, now_ns: int) -> None:
        """Record by how much a renewal or this node's loop was late.

        A delay that no lease would outlast is a fault. A failover is the right answer to it.
        """
        params = self._params
        if delay_ns + params.heartbeat_ns > params.shorter(params.lease_ns_max):
            return
        needed_ms = step_for(params, delay_ns)
        for step_ms in STEPS_MS[1:]:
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
            self._is_stored = False
        self._holds[step_ms] = _Hold(delay_ns, now_ns, until_ns)

    def review(self, round_trip_ns: int, now_ns: int, *, rests: bool) -> None:
        """Take the longest round trip to a voter, and shorten the lease if it is time for that."""
        needed = self._needed(round_trip_ns, now_ns)
        lease_ms = self.wanted.lease_ms
        # Small delays are observed only during a rest.
        if rests or lease_ms * NS_PER_MS > self._params.lease_ns:
            self._calm_ns += now_ns - self._reviewed_ns
        self._reviewed_ns = now_ns
        if needed.lease_ms >= lease_ms:
            self._want(needed)
        elif self._calm_ns >= SHORTEN_NS:
            shorter_ms = STEPS_MS[STEPS_MS.index(lease_ms) - 1]
            self._want(WantedLease(shorter_ms, LeaseLimit.SHORTENING))
        else:
            self.wanted = WantedLease(lease_ms, LeaseLimit.SHORTENING)

    def _needed(self, round_trip_ns: int, now_ns: int) -> WantedLease:
        """Return the shortest lease that the round trip and the remembered delays allow."""
        needed = WantedLease(STEPS_MS[0], LeaseLimit.FLOOR)
        trip_ms = step_for(self._params, round_trip_ns)
        if trip_ms > needed.lease_ms:
            needed = WantedLease(trip_ms, LeaseLimit.ROUND_TRIP, round_trip_ns)
        for step_ms, hold in self._holds.items():
            if now_ns < hold.until_ns and step_ms > needed.lease_ms and step_ms in STEPS_MS:
                needed = WantedLease(step_ms, LeaseLimit.DELAY, hold.delay_ns)
        return needed

    def _want(self, wanted: WantedLease) -> None:
        """Want this lease, and begin the wait for the next shorter one."""
        if wanted.lease_ms != self.wanted.lease_ms:
            self._is_stored = False
        self.wanted = wanted
        self._calm_ns = 0

    def take_record(self, now_ns: int) -> TuningRecord | None:
        """Return what the next process should know, or None if that has hardly changed."""
        if self._is_stored:
            return None
        self._is_stored = True
        delays = {}
        for step_ms, hold in self._holds.items():
            held_ns = hold.until_ns - hold.seen_ns
            delays[step_ms] = DelayRecord(hold.delay_ns, now_ns - hold.seen_ns, held_ns)
        return TuningRecord(self.wanted.lease_ms, delays)


class LeaseLength:
    """The length of the leases that this node requests, and the node that determines it."""

    def __init__(self, params: LeaseParams, record: TuningRecord | None, now_ns: int) -> None:
        self._params = params
        self.tuner = LeaseTuner(params, record, now_ns) if params.is_tuned else None
        self.tuned_ns = params.lease_ns
        """The lease for a rest. At other times it is at least `LeaseParams.lease_ns`."""
        self.resting_ns = 0
        """The lease that pulses renew during the present rest, or 0."""
        self.heavy_until_ns = 0
        """Until when heavy work is expected to delay this node's loop."""
        self.node = params.node_id
        """The node that wants `reason`."""
        limit = LeaseLimit.SILENCE if params.two_node else LeaseLimit.GIVEN
        self.reason = WantedLease(params.lease_ns // NS_PER_MS, limit)
        self._observes_from_ns = now_ns + params.restart_wait_ns
        self.missed_ns: int | None = None
        """When the renewal of a lease that has expired was due, until a peer is heard again."""

    def observe(self, delay_ns: int, now_ns: int, *, at_rest: bool) -> bool:
        """Record a delay that has just ended. Return True if this node now wants a longer lease.

        Heavy work and the start of the process excuse a delay. Outside a rest the loop has more
        to do, and only delays that need more than `LeaseParams.lease_ns` matter.
        """
        if self.tuner is None or delay_ns <= HARMLESS_NS:
            return False
        if now_ns - delay_ns < max(self.heavy_until_ns, self._observes_from_ns):
            return False
        if not at_rest and step_for(self._params, delay_ns) * NS_PER_MS <= self._params.lease_ns:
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
        lease_ns = max(self.reason.lease_ms, STEPS_MS[0]) * NS_PER_MS
        self.tuned_ns = min(lease_ns, params.lease_ns_max)


def _weight(target: WantedLease) -> tuple[int, bool]:
    """Return the key by which the longest target is found. Of equal ones, a lasting one counts."""
    return target.lease_ms, target.limit != LeaseLimit.SHORTENING
