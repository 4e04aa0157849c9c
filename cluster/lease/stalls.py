"""Notice that this node has stalled, and remember the stalls of all nodes (ADR 0005). Pure.

To its peers, a stall looks like a fault of the network. So each node finds its own stalls:

- If its clock kept running, the lease loop has not run for too long.
- If its clock stopped too, as in a paused virtual machine, a peer reports that it has had one of
  this node's heartbeats for longer than that heartbeat has existed by this node's clock.

The node's heartbeats then describe the stall for a while.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cluster.lease.events import NS_PER_MS
from cluster.lease.group import GroupCore
from cluster.lease.view import NodeView
from cluster.lease.wire import StallReport

ADVERTISED_NS = 60_000 * NS_PER_MS
REMEMBERED_NS = 7 * 86_400_000 * NS_PER_MS
"""A week, so that the pause of a weekly backup stays visible."""
STALLS_MAX = 16
"""The most stalls that are kept for one node. The mildest make room."""


class Stall(msgspec.Struct):
    """One stall of a node. `number` counts the stalls of its process."""

    number: int
    ended_ns: int
    length_ns: int = 0
    lost_groups: int = 0
    """A bit for the index of each group whose lease the stall has cost the node."""


def _severity(stall: Stall) -> tuple[bool, int]:
    """Return the key that sorts stalls from the mildest to the worst."""
    return bool(stall.lost_groups), stall.length_ns


class StallWatch:
    """The detector of this node's stalls, and its record of every node's."""

    def __init__(self, view: NodeView, groups: Mapping[int, GroupCore]) -> None:
        self._view = view
        self._groups = groups
        self._own: list[Stall] = []
        self._stalls = {view.params.node_id: self._own}
        self._ran_ns: int | None = None
        self._deaf_from_ns = 0
        self._deaf_until_ns = 0
        self._overdrawn_until_ns = 0
        self._shortest_ns = max(view.params.lease_ns // 2, 2 * view.params.heartbeat_ns)

    # ---- this node ----------------------------------------------------------------------------

    def on_turn(self, now_ns: int, pulsed_ns: int) -> None:
        """Record that the loop runs now, and that its native part last ran at `pulsed_ns`."""
        if self._ran_ns is not None:
            self.on_gap(now_ns - max(self._ran_ns, pulsed_ns), now_ns)
        self._ran_ns = now_ns

    def on_gap(self, gap_ns: int, now_ns: int) -> None:
        """Record a stall if the loop has not run for more than half a lease."""
        view = self._view
        if gap_ns <= self._shortest_ns:
            return
        began_ns = now_ns - gap_ns
        self._deaf_from_ns = began_ns
        self._deaf_until_ns = now_ns + view.params.step_ns
        # A policy load is expected to delay the loop, and has a long lease for that reason.
        is_heavy = began_ns < view.length.heavy_until_ns
        if not is_heavy or gap_ns > view.lease_asked_ns(began_ns, opened=True) // 2:
            self._record(gap_ns, began_ns, now_ns)

    def on_echo(self, sent_ns: int, held_ns: int, now_ns: int) -> None:
        """Record a stall if a peer has had our heartbeat for longer than drift can explain."""
        params = self._view.params
        elapsed_ns = now_ns - sent_ns
        certain_ns = params.shorter(held_ns) - params.longer(elapsed_ns)
        if certain_ns > self._shortest_ns:
            self._record(held_ns - elapsed_ns, sent_ns, now_ns)
            self._overdrawn_until_ns = self._own[-1].ended_ns + params.longest_ns

    def _record(self, length_ns: int, after_ns: int, now_ns: int) -> None:
        """Record a stall that began after `after_ns`. It may be the last one, seen again."""
        if not self._own or after_ns >= self._own[-1].ended_ns:
            self._view.counters["stalls"] += 1
            _append(self._own, Stall(self._view.counters["stalls"], now_ns))
        stall = self._own[-1]
        stall.length_ns = max(stall.length_ns, length_ns)
        self._view.observe_delay(length_ns - self._view.params.heartbeat_ns, now_ns)

    def is_overdrawn(self, now_ns: int) -> bool:
        """Return True if our clock has just stopped, so that our leases may really be over."""
        return now_ns < self._overdrawn_until_ns

    def has_stalled_since(self, at_ns: int) -> bool:
        """Return True if a stall of this node has ended after `at_ns`."""
        return bool(self._own) and at_ns < self._own[-1].ended_ns

    def listened_until_ns(self, now_ns: int) -> int:
        """Return the time at which to judge the peers' silence: now, or before a fresh stall."""
        return self._deaf_from_ns if now_ns < self._deaf_until_ns else now_ns

    def report(self, now_ns: int) -> StallReport | None:
        """Note which leases the latest stall has cost, and describe it if it is recent."""
        if not self._own or now_ns - self._own[-1].ended_ns > ADVERTISED_NS:
            return None
        stall = self._own[-1]
        lease_ns = self._view.lease_ns
        # A holder may yield before it learns that its clock had stopped.
        first_ns = stall.ended_ns - (lease_ns if self.is_overdrawn(stall.ended_ns) else 0)
        for index, group in self._groups.items():
            if group.lost_ns and first_ns <= group.lost_ns <= stall.ended_ns + lease_ns:
                stall.lost_groups |= 1 << index
        age_ms = (now_ns - stall.ended_ns) // NS_PER_MS
        return StallReport(stall.number, age_ms, stall.length_ns // NS_PER_MS, stall.lost_groups)

    # ---- all nodes ----------------------------------------------------------------------------

    def on_report(self, node: int, report: StallReport, now_ns: int) -> None:
        """Store the stall that a peer's heartbeat describes."""
        stalls = self._stalls.setdefault(node, [])
        if not stalls or stalls[-1].number != report.number:
            _append(stalls, Stall(report.number, now_ns - report.age_ms * NS_PER_MS))
        stalls[-1].length_ns = report.length_ms * NS_PER_MS
        stalls[-1].lost_groups = report.lost_groups

    def forget(self, node: int) -> None:
        """Forget the stalls of a peer that has restarted, as it does itself."""
        self._stalls.pop(node, None)

    def count(self, node: int) -> int:
        """Return how often a node has stalled since its hafw-leased started."""
        stalls = self._stalls.get(node)
        return stalls[-1].number if stalls else 0

    def worst(self, node: int, now_ns: int) -> Stall | None:
        """Return a node's worst stall of the last `REMEMBERED_NS`, if it had one."""
        return max(_recent(self._stalls.get(node, []), now_ns), key=_severity, default=None)

    def cause_of_loss(self, node: int, group: int, held_since_ns: int) -> Stall | None:
        """Return the stall that cost a node the lease which it had since `held_since_ns`."""
        for stall in self._stalls.get(node, ()):
            if stall.ended_ns > held_since_ns and stall.lost_groups >> group & 1:
                return stall
        return None


def _recent(stalls: list[Stall], now_ns: int) -> list[Stall]:
    """Return the stalls that are not yet to be forgotten."""
    return [stall for stall in stalls if now_ns - stall.ended_ns < REMEMBERED_NS]


def _append(stalls: list[Stall], stall: Stall) -> None:
    """Add a node's newest stall to its list, within `STALLS_MAX`."""
    stalls[:] = _recent(stalls, stall.ended_ns)
    if len(stalls) >= STALLS_MAX:
        stalls.remove(min(stalls, key=_severity))
    stalls.append(stall)
