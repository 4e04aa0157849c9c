"""Measure the lease loop's delay, its clock's rate and the round trips to its peers. Pure.

Durations are counted in histogram buckets, so a sample costs less than a microsecond and a minute
of samples is a few hundred numbers. Minimum and maximum are exact. A percentile is the upper edge
of its bucket, at most 1/16 above the true value.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

import msgspec

from hafw.base.conditions import Condition, leased
from hafw.base.ipc.messages import DurationStats, LinkStatus, LoopDelay
from hafw.config.sections import DRIFT

NS_PER_MS = 1_000_000
_WINDOW_NS = 10_000_000_000
_WINDOWS = 6
_FINE_BITS = 4
_CACHE_NS = 1_000_000_000
_SAMPLE_NS = 50_000_000
_PERCENTS = (50, 99)
GONE_DATAGRAMS = 10
"""A path counts as failed if it misses this many datagrams in a row that other paths deliver."""
RETURNS_NS = 300_000_000_000
BACKLOG_NS = 2_000_000_000
"""How long after a backlog a gap in a path is taken for an overflow of its socket."""
RETURNS_MAX = 1000
"""The most recoveries of one path that are counted within `RETURNS_NS`."""
LOOP_BUCKETS = 25
"""The size of the loop delay histogram. Bucket n counts delays above 2^(n-1) and up to 2^n
microseconds, and the last bucket counts everything above 8.4 s.
"""
SPAN_NS = 10_000_000_000
RATE_ERROR_MAX = DRIFT / 2
_TUNING_MAX = 0.0005
"""The largest correction of an oscillator's frequency (MAXFREQ in the kernel)."""
_SUSPEND_ERROR = 0.25
"""A larger error is no slew: the machine was suspended, which only CLOCK_BOOTTIME counts."""


def _bucket(duration_ns: int) -> int:
    """Return the histogram bucket of a duration. Each power of two has 16 buckets."""
    shift = duration_ns.bit_length() - _FINE_BITS - 1
    if shift <= 0:
        return duration_ns
    return (shift << _FINE_BITS) + (duration_ns >> shift)


def _upper_ns(bucket: int) -> int:
    """Return the longest duration that falls into a histogram bucket."""
    shift = (bucket >> _FINE_BITS) - 1
    if shift <= 0:
        return bucket
    return ((bucket - (shift << _FINE_BITS) + 1) << shift) - 1


class SlidingHistogram:
    """A sliding histogram of the last minute's durations, in slices of ten seconds."""

    def __init__(self) -> None:
        self._windows: deque[dict[int, int]] = deque([{}], maxlen=_WINDOWS)
        self._edges: deque[list[int]] = deque([[0, 0]], maxlen=_WINDOWS)
        self._until_ns = 0
        self._cached: DurationStats | None = None
        self._cached_until_ns = 0

    def add(self, duration_ns: int, now_ns: int, weight: int = 1) -> None:
        """Add one measured delay to the histogram's current time window, `weight` times."""
        if now_ns >= self._until_ns:
            # After a minute without samples, this replaces every slice.
            for _ in range(min(_WINDOWS, 1 + (now_ns - self._until_ns) // _WINDOW_NS)):
                self._windows.append({})
                self._edges.append([duration_ns, duration_ns])
            self._until_ns = now_ns + _WINDOW_NS
        window = self._windows[-1]
        edge = self._edges[-1]
        bucket = _bucket(duration_ns)
        window[bucket] = window.get(bucket, 0) + weight
        if duration_ns < edge[0]:
            edge[0] = duration_ns
        elif duration_ns > edge[1]:
            edge[1] = duration_ns

    def read(self, now_ns: int) -> DurationStats | None:
        """Return the statistics, or None without samples. They are cached for one second."""
        if now_ns >= self._cached_until_ns:
            self._cached = self._summarize()
            self._cached_until_ns = now_ns + _CACHE_NS
        return self._cached

    def _summarize(self) -> DurationStats | None:
        """Merge the slices and compute minimum, p50, p99 and maximum. None without samples."""
        merged: dict[int, int] = {}
        for window in self._windows:
            for bucket, count in window.items():
                merged[bucket] = merged.get(bucket, 0) + count
        if not merged:
            return None
        edges = [edge for edge, window in zip(self._edges, self._windows, strict=True) if window]
        least_ns = min(edge[0] for edge in edges)
        most_ns = max(edge[1] for edge in edges)
        total = sum(merged.values())
        found: list[int] = []
        cumulative = 0
        for bucket in sorted(merged):
            cumulative += merged[bucket]
            while (
                len(found) < len(_PERCENTS) and cumulative > total * _PERCENTS[len(found)] // 100
            ):
                found.append(min(most_ns, max(least_ns, _upper_ns(bucket))))
        p50_ns, p99_ns = found
        return DurationStats(
            min_ms=least_ns / NS_PER_MS,
            p50_ms=p50_ns / NS_PER_MS,
            p99_ms=p99_ns / NS_PER_MS,
            max_ms=most_ns / NS_PER_MS,
            count=total,
        )


class DelayMeter:
    """Statistics of how late the loop woke up, for the last minute and since the start."""

    def __init__(self) -> None:
        self._minute = SlidingHistogram()
        self._buckets = [0] * LOOP_BUCKETS
        self._worst_ns = 0
        self._worst_at_ns = 0
        self._woke_ns = 0
        self._pending_ns: int | None = None

    def woke(self, deadline_ns: int, now_ns: int) -> None:
        """Record how late the loop woke up for `deadline_ns`.

        A stall is counted once, even if several deadlines passed during it. A deadline that is
        postponed before it expires counts as met. That is the usual case on a voter, which answers
        the holder's heartbeats. A single stall would otherwise be its 99th percentile.
        """
        if self._pending_ns is not None and deadline_ns > self._pending_ns:
            self.add(0, now_ns)
        if now_ns < deadline_ns:
            self._pending_ns = deadline_ns
            return
        self._pending_ns = None
        self.add(now_ns - max(deadline_ns, self._woke_ns), now_ns)
        self._woke_ns = now_ns

    def add(self, late_ns: int, now_ns: int) -> None:
        """Record how late the lease loop woke up."""
        self._minute.add(late_ns, now_ns)
        bucket = max(0, late_ns - 1) // 1000
        self._buckets[min(bucket.bit_length(), LOOP_BUCKETS - 1)] += 1
        if late_ns > self._worst_ns:
            self._worst_ns = late_ns
            self._worst_at_ns = now_ns

    def read(self, now_ns: int) -> LoopDelay:
        """Return the statistics of the lease loop's wake-up delays."""
        minute = self._minute.read(now_ns)
        if minute is None:
            return LoopDelay(p50_ms=0.0, p99_ms=0.0, max_ms=0.0)
        return LoopDelay(
            p50_ms=minute.p50_ms,
            p99_ms=minute.p99_ms,
            max_ms=minute.max_ms,
            buckets=list(self._buckets),
            worst_ms=self._worst_ns / NS_PER_MS,
            worst_age_s=max(0, now_ns - self._worst_at_ns) / 1e9,
        )


class SlewMeter:
    """A meter of the time that a time daemon adds to the clock, or takes from it.

    Its input is the *skew*, by which the clock is ahead of CLOCK_MONOTONIC_RAW. Changes that stay
    below a quarter of `DRIFT` are not reported.
    """

    def __init__(self, lease_ns: int, skew_ns: int, now_ns: int) -> None:
        self.step_ns = round(lease_ns * DRIFT / 5)
        """The skew must be observed whenever it has changed by this much."""
        self._lease_ns = lease_ns
        self._skew_ns = skew_ns
        self._since_ns = now_ns

    def gain_ns(self, skew_ns: int, now_ns: int) -> int:
        """Return the time that the clock has gained and that was not reported yet, or 0."""
        gain_ns = skew_ns - self._skew_ns
        span_ns = now_ns - self._since_ns
        is_slewed = abs(gain_ns) > self.step_ns + span_ns * _TUNING_MAX
        if is_slewed or span_ns >= self._lease_ns:
            self._skew_ns = skew_ns
            self._since_ns = now_ns
        return gain_ns if is_slewed else 0


class ClockRate:
    """A monitor of the rate of CLOCK_BOOTTIME relative to CLOCK_MONOTONIC_RAW.

    A time daemon that slews changes the rate of CLOCK_BOOTTIME (chrony by up to 8.3 % by default),
    but never that of the raw clock. This reports a lasting slew, which costs leases their reserve.
    """

    def __init__(self, boottime_ns: int, raw_ns: int) -> None:
        self._from = boottime_ns, raw_ns
        self._error = 0.0

    def observe(self, boottime_ns: int, raw_ns: int) -> None:
        """Take simultaneous readings of both clocks, and update the error every `SPAN_NS`."""
        boottime_from, raw_from = self._from
        if raw_ns - raw_from < SPAN_NS:
            return
        self._from = boottime_ns, raw_ns
        error = (boottime_ns - boottime_from) / (raw_ns - raw_from) - 1
        self._error = 0.0 if abs(error) > _SUSPEND_ERROR else error

    def alarms(self) -> list[Condition]:
        """Return an alarm if the last measured rate error exceeds `RATE_ERROR_MAX`."""
        if abs(self._error) <= RATE_ERROR_MAX:
            return []
        percent = abs(self._error) * 100
        return [leased.CLOCK_RATE(percent=percent, fast=self._error > 0, limit=DRIFT * 100)]


class FirstCopy(msgspec.Struct):
    """The arrival of a datagram's first copy: sender, time, and the round trip it measured.

    `number` is the datagram's ordinal among those of its sender, set by `LinkMeter.first`.
    `ordinal_to_all` counts only the datagrams for all nodes, and is 0 for any other.
    """

    sender: int
    at_ns: int
    round_trip_ns: int | None
    number: int = 0
    ordinal_to_all: int = 0


class _PathStats:
    """Reception statistics for one peer on one path, which carries one in `turns` datagrams."""

    __slots__ = (
        "expected_ns", "heard_ns", "number", "received", "returns_ns", "round_trips", "sample_ns",
        "turns",
    )  # fmt: skip

    def __init__(self, turns: int, expected_ns: int = 0) -> None:
        self.expected_ns = expected_ns
        self.turns = turns
        self.number = 0
        self.returns_ns: deque[int] = deque(maxlen=RETURNS_MAX)
        self.sample_ns = 0
        self.heard_ns = 0
        self.received = 0
        self.round_trips = SlidingHistogram()

    def is_alive(self, at_ns: int, alive_ns: int) -> bool:
        """Return True if a datagram has arrived since `alive_ns` per turn before `at_ns`."""
        return bool(self.heard_ns) and at_ns - self.heard_ns <= alive_ns * self.turns

    def is_in_doubt(self, now_ns: int, alive_ns: int, changed_ns: int | None) -> bool:
        """Return True if the path is silent, and the peer may just not have it in its file."""
        if not self.heard_ns:
            return now_ns < self.expected_ns
        was_alive = changed_ns is not None and self.is_alive(changed_ns, alive_ns)
        return was_alive and not self.is_alive(now_ns, alive_ns)


class LinkMeter:
    """Reachability and round-trip statistics for each peer on each heartbeat path.

    An envelope leaves over all paths at once, and its echo says how long the peer held it. The
    first copy of the echo therefore gives the round trip over the fastest path. Each later copy
    gives the round trip out over the fastest path and back over its own. Each path is sampled 20
    times a second.
    """

    def __init__(
        self, paths: Iterable[tuple[str, Iterable[int]]], turns: Mapping[str, int] | None = None
    ) -> None:
        """Set up (path name, peer ids) pairs. `turns` names the paths used in round robin."""
        self._counts: dict[int, int] = {}
        self._paths: dict[tuple[int, str], _PathStats] = {}
        self._fastest: dict[int, SlidingHistogram] = {}
        self._overflow_until_ns = 0
        self.measure(paths, turns or {})

    def on_backlog(self, now_ns: int) -> None:
        """Note that many datagrams were waiting. Full sockets lose different ones of them."""
        self._overflow_until_ns = now_ns + BACKLOG_NS

    def measure(
        self,
        paths: Iterable[tuple[str, Iterable[int]]],
        turns: Mapping[str, int],
        expected_ns: int = 0,
    ) -> None:
        """Measure these paths from now on. A path that stays keeps its statistics.

        A new path is left out of the status until it is heard, or else until `expected_ns`.
        """
        old = self._paths
        self._paths = {}
        for name, peers in paths:
            for peer in peers:
                stats = old.get((peer, name)) or _PathStats(1, expected_ns)
                stats.turns = turns.get(name, 1)
                self._paths[peer, name] = stats
                if peer not in self._fastest:
                    self._fastest[peer] = SlidingHistogram()

    def first(self, copy: FirstCopy, path: str, weight: int = 1) -> None:
        """Record the arrival of the first copy of a datagram, which stands for `weight` of them.

        Without weights, the frequent heartbeats around a stall would outnumber those of a rest.
        """
        copy.number = self._counts[copy.sender] = self._counts.get(copy.sender, 0) + 1
        self.again(copy, path, copy.at_ns)
        if copy.round_trip_ns is not None and copy.sender in self._fastest:
            self._fastest[copy.sender].add(copy.round_trip_ns, copy.at_ns, weight)

    def again(self, copy: FirstCopy, path: str, now_ns: int) -> None:
        """Record that a copy of a datagram arrived over `path`, updating that path's
        statistics.
        """
        entry = self._paths.get((copy.sender, path))
        if entry is None:
            return
        # Outages are measured in datagrams, not time, so a late loop does not look like one.
        has_gap = copy.number - entry.number > GONE_DATAGRAMS * entry.turns
        if has_gap and entry.heard_ns and now_ns >= self._overflow_until_ns:
            entry.returns_ns.append(now_ns)
        entry.number = copy.number
        entry.heard_ns = now_ns
        entry.received += 1
        if now_ns >= entry.sample_ns and copy.round_trip_ns is not None:
            entry.sample_ns = now_ns + _SAMPLE_NS
            entry.round_trips.add(copy.round_trip_ns + now_ns - copy.at_ns, now_ns)

    def on_pulses(self, heard_ns: Mapping[int, int]) -> None:
        """Let each peer's last pulse count for the paths that brought its last heartbeat."""
        for (peer, _), meter in self._paths.items():
            if meter.number == self._counts.get(peer):
                meter.heard_ns = max(meter.heard_ns, heard_ns[peer])

    def lags(self) -> bool:
        """Return True if a path has not brought a peer's last datagram."""
        return any(
            meter.number != self._counts.get(peer) for (peer, _), meter in self._paths.items()
        )

    def all_alive(self, now_ns: int, alive_ns: int) -> bool:
        """Return True if every path to every peer is alive."""
        return all(meter.is_alive(now_ns, alive_ns) for meter in self._paths.values())

    def unheard(self, peer: int, paths: Iterable[str]) -> str:
        """Return the first of these paths that does not bring the peer's datagrams, if any.

        Datagrams that other paths brought are counted, not time, so a late loop finds no fault.
        """
        count = self._counts.get(peer, 0)
        for name in paths:
            meter = self._paths.get((peer, name))
            if meter is not None and (
                not meter.heard_ns or count - meter.number > GONE_DATAGRAMS * meter.turns
            ):
                return name
        return ""

    def read_peer(self, peer: int, now_ns: int) -> DurationStats | None:
        """Return the round-trip statistics of the fastest path to the peer."""
        window = self._fastest.get(peer)
        return None if window is None else window.read(now_ns)

    def read(
        self, peer: int, *, now_ns: int, alive_ns: int, changed_ns: int | None = None
    ) -> list[LinkStatus]:
        """Return the status of each heartbeat path to the peer.

        `changed_ns` is when the peer took a cluster.yaml that this node is about to take. Paths
        that have fallen silent since are left out, because that file may have removed them.
        """
        return [
            LinkStatus(
                name=name,
                alive=meter.is_alive(now_ns, alive_ns),
                age_ms=(now_ns - meter.heard_ns) / NS_PER_MS if meter.heard_ns else None,
                received=meter.received,
                round_trip=meter.round_trips.read(now_ns),
                returns=sum(now_ns - back_ns < RETURNS_NS for back_ns in meter.returns_ns),
            )
            for (node, name), meter in self._paths.items()
            if node == peer and not meter.is_in_doubt(now_ns, alive_ns, changed_ns)
        ]
