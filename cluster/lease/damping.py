"""Flap damping: a node that came and went again and again is not preferred until it is quiet.

Theory of operation
    After RFC 2439 (BGP route flap damping) in spirit: every loss adds a penalty that only quiet
    takes away, and who is above a threshold is not chosen. Here the penalty is a count, and what
    it costs doubles with each loss, so that moves become rare fast::

        losses   1 .. n-1   nothing
                 n          damped until fit without a break for `quiet`
                 n + k      ...  for `quiet` * 2^k, at most `quiet_max`

    A loss is a fit node that turns unfit for the group: silent for a whole lease, unable to
    forward (`cluster.lease.fitness`), an upstream check that fails, or a new process of its
    leased. What syncd says is none: every planned move leaves a node unsynced for a while. Nor is
    the silence of a node whose lease still runs (a long one, around a policy load, is there for
    just that), nor anything while the node is drained or in maintenance. `quiet_max` without a
    loss takes one away, which halves the next wait; so who flaps with a shorter period than that
    ends up damped for as long as it does.

    Damping *ranks and never gates*: a damped node comes behind all others that are as synced and
    as sound, is not gone back to by preemption, and takes over at once if it is the only one.

    Each node counts for itself and says in its heartbeats whom it damps; for all it is the union
    of what the candidates that are heard say. So they agree within a heartbeat, nobody waits for
    a node that ranks itself lower, and a process that has just started knows what others know.
    `Clear` comes from Raft (`Standing.cleared`), and so to all.
"""

from __future__ import annotations

import msgspec

from cluster.lease.events import DampingParams

STARTED_ANEW = "its leased started anew"
SILENT = "silent on every link and segment"
NO_UPSTREAM = "its upstream check fails"


class Damped(msgspec.Struct, frozen=True):
    """`left_ns` of quiet are missing; None: the fault of the last loss, `why`, still lasts."""

    losses: int
    why: str
    left_ns: int | None


class _Record(msgspec.Struct):
    fault: str | None = None
    """Empty: fit. None: not seen yet, or what it does is an operator's doing."""
    losses: int = 0
    why: str = ""
    fit_since_ns: int = 0
    counted_ns: int = 0
    """Up to where quiet has been taken into account."""


class Damping:
    """Of the candidates of one group, as one node sees them."""

    def __init__(self, params: DampingParams) -> None:
        self._params = params
        self._records: dict[int, _Record] = {}
        self._losses_max = params.losses
        while self.quiet_ns(self._losses_max) < params.quiet_ns_max:
            self._losses_max += 1

    def quiet_ns(self, losses: int) -> int:
        """How long a node that was lost so often must be fit without a break."""
        doublings = max(0, losses - self._params.losses)
        return min(self._params.quiet_ns << doublings, self._params.quiet_ns_max)

    def observe(self, node: int, fault: str, now_ns: int) -> bool:
        """What the node is like now; True if that was a loss that made it damped."""
        record = self._records.setdefault(node, _Record())
        if record.fault == fault:
            return False
        was, record.fault = record.fault, fault
        if not fault:
            record.fit_since_ns = record.counted_ns = now_ns
            return False
        if was != "":
            return False  # It was not fit before, or nobody knows.
        self._forgive(record, now_ns)
        record.losses = min(record.losses + 1, self._losses_max)
        record.why = fault
        return record.losses >= self._params.losses

    def excuse(self, node: int) -> None:
        """Whatever it does now, somebody works on it."""
        if node in self._records:
            self._records[node].fault = None

    def clear(self, node: int) -> bool:
        """Forget what was counted; True if that was something."""
        record = self._records.get(node)
        if record is None or not record.losses:
            return False
        record.losses = 0
        return True

    def damped(self, now_ns: int) -> dict[int, Damped]:
        """Who is, by node."""
        found = {}
        for node, record in sorted(self._records.items()):
            if record.losses < self._params.losses:
                continue
            left_ns = record.fit_since_ns + self.quiet_ns(record.losses) - now_ns
            if record.fault:
                found[node] = Damped(record.losses, record.why, None)
            elif left_ns > 0:
                found[node] = Damped(record.losses, record.why, left_ns)
        return found

    def _forgive(self, record: _Record, now_ns: int) -> None:
        while record.losses:
            until_ns = record.counted_ns + self._params.quiet_ns_max
            if now_ns < until_ns:
                return
            record.counted_ns = until_ns
            record.losses -= 1
