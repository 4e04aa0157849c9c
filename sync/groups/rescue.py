"""Decides which peer a rebooted node asks for the flows of a group that has no holder. Pure.

The node that has the flows usually takes such a group. But it may be in maintenance or unfit, or
unsynced because its hafw-syncd has restarted. The rebooted node then wins with an empty table, and
the peers delete their replicas. So it first copies what each peer has, which is called a *rescue*.

A rescue runs while hafw-leased waits after its start. It neither makes the node synced nor delays
its claim: a synced peer still wins, and the outage gets no longer.
"""

from __future__ import annotations

from collections.abc import Collection

from hafw.flow import FlowEntry
from sync.groups.publisher import publishable
from sync.wire.delta import Upsert, Version

VACANT_S = 0.25
"""How long a group must have no holder. A starting hafw-leased hears of a holder in this time."""
ANSWER_S = 0.5
"""How long to wait for a peer's first reply, so that there is time left to try the next link."""


def unrecorded_delta(entry: FlowEntry) -> Upsert | None:
    """Return the delta for a replica whose record was lost. Any recorded version is newer."""
    return Upsert(entry, 1, Version(0, 0), True) if publishable(entry) else None


class RescuePlan:
    """Tracks which peers have answered since one group lost its holder."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._asked_at: dict[int, float] = {}
        self.answered: set[int] = set()

    def reset(self) -> None:
        """Record that no rescue is needed now."""
        self._since = None
        self.answered.clear()

    def next_peer(self, reachable: Collection[int], *, now: float) -> int | None:
        """Return the peer to ask now, if any. One that does not answer goes behind the others."""
        if self._since is None:
            self._since = now
        waiting = sorted(set(reachable) - self.answered)
        if not waiting or now - self._since < VACANT_S:
            return None
        peer_id = min(waiting, key=lambda peer_id: self._asked_at.get(peer_id, 0.0))
        self._asked_at[peer_id] = now
        return peer_id
