r"""Schedule heartbeats, and piggyback grants on them. Pure.

A node's heartbeats are one interval apart. A state change brings the next one forward (`soon`),
but never closer than a quarter of the interval to the last.

A node that holds no group aligns itself with the holder (`follows`). It must grant a renewal at
once anyway, so if its heartbeat is due within half an interval, it sends the heartbeat now with
the grant in it. All nodes then send when the holder does, which halves the datagrams and
wake-ups::

    holder    beat + ask            beat + ask            beat + ask
    voter          \-> beat + grant      \-> beat + grant      \-> beat + grant

A grant that cannot be piggybacked is sent alone in the same loop iteration, as is every answer to
a claim, because a gate is closed meanwhile. Grants wait only in two-node mode, while a node that
was late reads its backlog.

An aligned node schedules its next heartbeat a sixteenth of the interval late, or its timer would
often fire just before the holder's next request. When the holder dies, one interval is that much
longer. A node that is out of step advances its heartbeat until it falls just after a request.
"""

from __future__ import annotations

from cluster.lease.wire import LeaseAccepted

URGENT_GAP_NS = 5_000_000
"""The longest that the news of a takeover waits after the previous heartbeat."""


class HeartbeatTimer:
    """One node's heartbeat timer, and the grants that wait to be piggybacked on a heartbeat."""

    def __init__(self, heartbeat_ns: int, now_ns: int) -> None:
        self.next_ns = now_ns
        self._heartbeat_ns = heartbeat_ns
        self._last_ns = now_ns - heartbeat_ns
        self._rode_ns = now_ns
        self.unsent: list[tuple[int, LeaseAccepted]] = []
        """The unsent grants, each with its recipient."""

    @property
    def due_ns(self) -> int:
        """When the next heartbeat is due, not counting the sixteenth that an aligned node adds."""
        return min(self.next_ns, self._last_ns + self._heartbeat_ns)

    def set_interval(self, heartbeat_ns: int, now_ns: int) -> None:
        """Make a heartbeat due now, and send the following ones at this interval."""
        self._heartbeat_ns = heartbeat_ns
        self.next_ns = now_ns

    def soon(self, now_ns: int) -> None:
        """Bring the next heartbeat forward, to at least a quarter interval after the last."""
        self.next_ns = min(self.next_ns, max(now_ns, self._last_ns + self._heartbeat_ns // 4))

    def urgently(self, now_ns: int) -> None:
        """Bring the next heartbeat forward like `soon`, however long the interval is."""
        self.next_ns = min(self.next_ns, max(now_ns, self._last_ns + URGENT_GAP_NS))

    def immediately(self, now_ns: int) -> None:
        """Make a heartbeat due now. The caller limits how often this happens."""
        self.next_ns = min(self.next_ns, now_ns)

    def grant(self, node: int, grant: LeaseAccepted) -> None:
        """Queue the grant of a renewal for `node`, in place of an earlier one of that lease."""
        for place, (_, queued) in enumerate(self.unsent):
            if (queued.group, queued.epoch) == (grant.group, grant.epoch):
                if queued.request < grant.request:
                    self.unsent[place] = (node, grant)
                return
        self.unsent.append((node, grant))

    def forget(self) -> None:
        """Discard the unsent grants, which belong to a voter set that was just replaced."""
        self.unsent.clear()

    def owed(self, now_ns: int, *, follows: bool) -> list[tuple[int, LeaseAccepted]]:
        """Remove and return the (node, grant) pairs that no heartbeat can carry now.

        If the next heartbeat can be brought forward instead, do that and return nothing.
        """
        if not self.unsent or now_ns >= self.next_ns:
            return []
        rested = now_ns - self._last_ns >= self._heartbeat_ns // 4
        if follows and rested and self.next_ns - now_ns <= self._heartbeat_ns // 2:
            self.next_ns = now_ns
            return []
        if follows and now_ns - self._rode_ns > 2 * self._heartbeat_ns:
            # Send well after this request, so that the following heartbeat falls just after the
            # next request.
            self.next_ns = min(self.next_ns, now_ns + 3 * self._heartbeat_ns // 8)
        alone = self.unsent
        self.unsent = []
        return alone

    def begin(self, now_ns: int, *, follows: bool) -> list[LeaseAccepted]:
        """Record that a heartbeat is sent now, schedule the next, and return the queued grants."""
        interval_ns = self._heartbeat_ns
        self._last_ns = now_ns
        self.next_ns = max(self.next_ns + interval_ns, now_ns + interval_ns // 4)
        self.next_ns = min(self.next_ns, now_ns + interval_ns)
        riding = [grant for _, grant in self.unsent]
        self.unsent = []
        if riding:
            self._rode_ns = now_ns
            if follows:
                self.next_ns = now_ns + interval_ns + interval_ns // 16
        return riding
