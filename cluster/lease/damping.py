"""Flap damping: a node that fails repeatedly is not preferred until it has been stable.

The idea is that of BGP route flap damping (RFC 2439). Each loss adds a penalty that only stable
time removes, and a node above a threshold is not chosen. Here the penalty is a count, and the wait
doubles with each loss, so that moves quickly become rare::

    losses   1 .. n-1   nothing
             n          damped until fit without a break for `quiet`
             n + k      ...  for `quiet` * 2^k, at most `quiet_max`

A loss is a fit node becoming unfit for the group: it is silent for a whole lease, cannot forward
(`cluster.lease.fitness`), fails an upstream check, or restarts its hafw-leased. These do not
count:

- being unsynced, because every planned move leaves a node unsynced for a while;
- silence while the node's lease still runs, which is what a long lease is for;
- a fault that the candidates share. They notice its beginning and its end at different times. So a
  loss is withdrawn when a peer shows the same faults, and a peer's earlier recovery is no loss;
- anything that happens while the node is drained or in maintenance.

Each `quiet_max` without a loss removes one loss, which halves the next wait. A node that flaps
with a shorter period ends up damped for as long as it flaps.

Damping *only affects rank*. A damped node comes behind the others that are equally synced and have
equally good upstream checks, and preemption does not fail back to it. It still takes over at once
if it is the only candidate.

Each node counts for itself, and lists in its heartbeats the nodes that it damps. The effective set
is the union over the reachable candidates. So all agree within a heartbeat, nobody waits for a
node that ranks itself lower, and a restarted process knows what the others know. An operator's
reset reaches all nodes through Raft (`Placement.cleared`).
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from cluster.lease.events import DampingParams

LEASED_RESTARTED = "its leased restarted"
SILENT = "silent on every link and segment"
NO_UPSTREAM = "it has a fault that lowers its rank"
"""Any soft fault of a peer, such as a failed check, service or self-test. Heartbeats name none."""


class DampedState(msgspec.Struct, frozen=True):
    """The state of a damped node: its losses, the last one's cause, and the remaining wait.

    `left_ns` is None while the fault still lasts.
    """

    losses: int
    why: str
    left_ns: int | None


class _Record(msgspec.Struct):
    """The flap history of one node for one group."""

    fault: str | None = None
    """The current fault: empty if fit, None if not yet seen or under an operator's control."""
    losses: int = 0
    why: str = ""
    fit_since_ns: int = 0
    counted_ns: int = 0
    """The time up to which stable periods have been credited."""
    tolerated: int = 0
    """The cost of the faults that the node has had since no other one was better off."""
    before: _Record | None = None
    """The record without its latest losses, while their faults last and may prove to be shared."""
    cost: int = 0
    """The cost of the faults at the latest loss."""


class Damping:
    """The flap counters of one group's candidates, as one node keeps them."""

    def __init__(self, params: DampingParams) -> None:
        self._params = params
        self._records: dict[int, _Record] = {}
        self._losses_max = params.losses
        while self.quiet_ns(self._losses_max) < params.quiet_ns_max:
            self._losses_max += 1

    def quiet_ns(self, losses: int) -> int:
        """Return how long a node with this many losses must stay fit to be preferred again."""
        doublings = max(0, losses - self._params.losses)
        return min(self._params.quiet_ns << doublings, self._params.quiet_ns_max)

    def is_to_blame(self, node: int, cost: int, *, is_worse: bool) -> bool:
        """Record the cost of a node's faults. Return True if they have made it worse off.

        That is not so if only the others have recovered. A `cost` of 0 is unknown or none.
        """
        record = self._records.setdefault(node, _Record())
        if cost < record.cost:
            record.before = None
        if is_worse and not 0 < cost <= record.tolerated:
            return True
        record.tolerated = cost
        return False

    def unproven(self) -> list[int]:
        """Return the nodes whose latest loss may still prove to be shared."""
        return [node for node, record in self._records.items() if record.before]

    def withdraw(self, node: int, cost: int) -> None:
        """Undo the latest losses of a node, if the faults that it now shares include theirs."""
        record = self._records[node]
        if record.before and cost >= record.cost:
            self._records[node] = msgspec.structs.replace(record.before, tolerated=cost)

    def observe(self, node: int, fault: str, now_ns: int, cost: int = 0) -> bool:
        """Record a node's current fault ("" if fit). Return True for a loss that damps it.

        Only a loss with a `cost` can be withdrawn.
        """
        record = self._records.setdefault(node, _Record())
        if record.fault == fault:
            return False
        was = record.fault
        record.fault = fault
        if not fault:
            record.fit_since_ns = record.counted_ns = now_ns
            return False
        if was != "":
            return False  # It was already unfit, or its state was unknown.
        self._decay(record, now_ns)
        earlier = record.before or msgspec.structs.replace(record, fault="")
        record.before = earlier if cost else None
        record.cost = cost
        record.losses = min(record.losses + 1, self._losses_max)
        record.why = fault
        return record.losses >= self._params.losses

    def excuse(self, node: int) -> None:
        """Stop counting a node's faults until it is seen fit again, as during maintenance."""
        if node in self._records:
            self._records[node].fault = None

    def clear(self, node: int) -> bool:
        """Reset a node's losses. Return True if it had any."""
        record = self._records.get(node)
        if record is None or not record.losses:
            return False
        record.losses = 0
        record.before = None
        return True

    def keep_only(self, nodes: Collection[int]) -> None:
        """Forget the nodes that are no longer candidates."""
        self._records = {node: record for node, record in self._records.items() if node in nodes}

    def damped(self, now_ns: int) -> dict[int, DampedState]:
        """Return the nodes that are damped now, by id."""
        found = {}
        for node, record in sorted(self._records.items()):
            if record.losses < self._params.losses:
                continue
            left_ns = record.fit_since_ns + self.quiet_ns(record.losses) - now_ns
            if record.fault:
                found[node] = DampedState(record.losses, record.why, None)
            elif left_ns > 0:
                found[node] = DampedState(record.losses, record.why, left_ns)
        return found

    def _decay(self, record: _Record, now_ns: int) -> None:
        """Remove one loss for each full `quiet_ns_max` that the node has been fit."""
        while record.losses:
            until_ns = record.counted_ns + self._params.quiet_ns_max
            if now_ns < until_ns:
                return
            record.counted_ns = until_ns
            record.losses -= 1
