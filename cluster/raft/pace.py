"""Decide when an idle Raft leader may pause between its heartbeats. Pure.

The leader offers a pause in a heartbeat, and each follower that receives the offer postpones its
election by `PAUSE_S`. The leader pauses only after all connected followers have replied, so a lost
heartbeat is repeated as quickly as ever. Raft's safety does not depend on timing: the worst result
of a misunderstanding is an election.
"""

from __future__ import annotations

PAUSE_S = 0.45
IDLE_S = 2.0
"""How long nothing must have changed before the leader offers pauses."""


class LeaderPace:
    """The leader's record of how long the log has been idle, and who has accepted a pause."""

    def __init__(self) -> None:
        self._state: object = None
        self._changed_at = 0.0
        self._is_idle = False
        self._awaited: set[int] = set()

    def observe(self, state: object, *, is_settled: bool, now: float) -> bool:
        """Record the log's state, and return True if a running pause must end.

        `state` is any value that changes when the followers need a message. `is_settled` is True
        if this member leads, and all connected followers have the whole log and support pauses.
        """
        was_idle = self._is_idle
        if state != self._state or not is_settled:
            self._state = state
            self._changed_at = now
            self._awaited.clear()
        self._is_idle = now - self._changed_at >= IDLE_S
        return was_idle and not self._is_idle

    def offer(self, follower: int) -> bool:
        """Return True if the heartbeat that is being sent to a follower offers a pause."""
        if self._is_idle:
            self._awaited.add(follower)
        return self._is_idle

    def on_reply(self, follower: int) -> bool:
        """Record a follower's reply, and return True if the pause begins with it."""
        is_last = self._awaited == {follower}
        self._awaited.discard(follower)
        return is_last
