"""Bound the CPU time that input can cost the lease loop (ADR 0005). Pure.

The loop runs at real-time priority, so nothing else limits it. A descriptor that exceeds its
allowance counts as *flooded* for `FLOODED_NS`. Flooded descriptors are still read, but in turn,
and with a pause after each read. All other descriptors and the timers are served as usual, so
the lease is renewed over any path that is not flooded.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from cluster.lease.events import NS_PER_MS, LeaseParams

FLOODED_NS = 5000 * NS_PER_MS
PAUSE_NS = 5 * NS_PER_MS
PAUSE_PER_WORK = 4
"""A pause lasts at least this many times the work before it, so floods get a fifth of a CPU."""
FLOODED_READS_MAX = 2
"""The flooded descriptors that one iteration reads. A switch loop can flood a hundred VLANs."""
DATAGRAMS_PER_BEAT = 4
"""What one peer may send over one path in a heartbeat interval, besides a grant for each group."""
BURST_DATAGRAMS = 512
BACKLOG_NS = 60_000 * NS_PER_MS
"""The datagrams that peers send while the loop is stopped for up to this long are no flood."""
WORK_SHARE = 0.1
"""The share of a CPU for rejected datagrams, and for each descriptor without heartbeats."""
PULSES_SHARE = 0.25
"""The share of a CPU for the native loop, which does not report what it has read."""
BURST_WORK_NS = 50 * NS_PER_MS


class Allowance:
    """A token bucket that gains `rate` tokens per nanosecond, up to `burst`.

    What it gains between two uses, within `backlog_ns`, may exceed `burst`.
    """

    def __init__(self, rate: float, burst: float, now_ns: int, backlog_ns: int = 0) -> None:
        self._rate = rate
        self._burst = burst
        self._backlog_ns = backlog_ns
        self._tokens = burst
        self._used_ns = now_ns

    def spend(self, amount: int, now_ns: int) -> bool:
        """Take `amount` tokens, or all that are left. Return False if there were too few."""
        elapsed_ns = now_ns - self._used_ns
        self._used_ns = now_ns
        limit = max(self._burst, self._tokens, self._rate * min(elapsed_ns, self._backlog_ns))
        available = min(limit, self._tokens + self._rate * elapsed_ns)
        self._tokens = max(0.0, available - amount)
        return amount <= available


class InputBudget:
    """The allowances of the loop's descriptors, and the pace at which flooded ones are read."""

    def __init__(self, params: LeaseParams, now_ns: int) -> None:
        self.flooded: dict[int, int] = {}
        """When each flooded descriptor stops being one. The one that was read last comes last."""
        self._resume_ns = 0
        self._no_pulses_until_ns = 0
        self._rejected = Allowance(WORK_SHARE, BURST_WORK_NS, now_ns)
        self._pulses = Allowance(PULSES_SHARE, BURST_WORK_NS, now_ns)
        self._work: dict[int, Allowance] = {}
        self.configure(params)

    def configure(self, params: LeaseParams) -> None:
        """Derive the allowance of the heartbeat paths from the cluster's size and timers."""
        peers = max(1, len(params.nodes or params.voters.members) - 1)
        per_beat = peers * (DATAGRAMS_PER_BEAT + len(params.groups))
        self._datagram_rate = per_beat / params.heartbeat_ns
        self._datagram_burst = BURST_DATAGRAMS + per_beat
        self._datagrams: dict[int, Allowance] = {}
        # Two-node mode allows the network only a quarter of a heartbeat.
        acts_on_silence = params.two_node or (params.pledges and params.pledges.partner)
        self._pause_ns = min(PAUSE_NS, params.heartbeat_ns // (8 if acts_on_silence else 4))

    def allows_pulses(self, now_ns: int) -> bool:
        """Return True if the native loop, which never pauses, may read the sockets."""
        return not self.flooded and now_ns >= self._no_pulses_until_ns

    def limit_wait(self, readers: list[int], wait_ns: int, now_ns: int) -> tuple[list[int], int]:
        """Return the descriptors to wait on and the timeout, without those that must pause."""
        if not self.flooded:
            return readers, wait_ns
        self.flooded = {fd: end_ns for fd, end_ns in self.flooded.items() if now_ns < end_ns}
        if now_ns >= self._resume_ns:
            return readers, wait_ns
        others = [fd for fd in readers if fd not in self.flooded]
        return others, min(wait_ns, self._resume_ns - now_ns)

    def admit(self, ready: list[int]) -> list[int]:
        """Return the ready descriptors that may be read now, with the flooded ones last."""
        if not self.flooded:
            return ready
        in_turn = [fd for fd in self.flooded if fd in ready][:FLOODED_READS_MAX]
        for fd in in_turn:
            self.flooded[fd] = self.flooded.pop(fd)
        return [fd for fd in ready if fd not in self.flooded] + in_turn

    def charge(
        self,
        ready: Collection[int],
        *,
        datagrams: Mapping[int, int],
        rejected: Collection[int],
        work_ns: int,
        now_ns: int,
    ) -> None:
        """Account for an iteration that has read `ready` and used `work_ns` of CPU time.

        `datagrams` has the count for each heartbeat socket that was read, and `rejected` the
        sockets that delivered an invalid one. Valid heartbeats are counted instead of timed,
        because a large cluster on a slow machine needs whatever time they take.
        """
        exceeded: list[int] = []
        for fd, count in datagrams.items():
            if fd not in self._datagrams:
                self._datagrams[fd] = Allowance(
                    self._datagram_rate, self._datagram_burst, now_ns, BACKLOG_NS
                )
            # A socket in error is ready without a datagram.
            if not self._datagrams[fd].spend(count or 1, now_ns):
                exceeded.append(fd)
        if rejected and not self._rejected.spend(work_ns, now_ns):
            exceeded += rejected
        if not datagrams:
            for fd in ready:
                if fd not in self._work:
                    self._work[fd] = Allowance(WORK_SHARE, BURST_WORK_NS, now_ns)
                if not self._work[fd].spend(work_ns, now_ns):
                    exceeded.append(fd)
        for fd in exceeded:
            self.flooded[fd] = now_ns + FLOODED_NS
        if self.flooded and not self.flooded.keys().isdisjoint(ready):
            self._resume_ns = now_ns + max(self._pause_ns, PAUSE_PER_WORK * work_ns)

    def charge_pulses(self, work_ns: int, now_ns: int) -> None:
        """Account for the CPU time of a wait in the native loop."""
        if not self._pulses.spend(work_ns, now_ns):
            self._no_pulses_until_ns = now_ns + FLOODED_NS
