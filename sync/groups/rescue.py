"""Decides which peer a rebooted node asks for the flows of a group that has no holder. Pure.

The node that has the flows usually takes such a group. But it may be in maintenance or unfit, or
unsynced because its hafw-syncd has restarted. The rebooted node then wins with an empty table, and
the peers delete their replicas. So it first copies a peer's table, which is called a *rescue*.
It prefers a complete table. Only if no peer has one does it merge whatever the peers have.

A rescue runs while hafw-leased waits after its start. It neither makes the node synced nor delays
its claim: a synced peer still wins, and the outage gets no longer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from hafw.base.flow import FlowEntry
from hafw.base.human import make_epoch
from sync.groups.publisher import publishable
from sync.snapshots.messages import RescueKind
from sync.wire.delta import Upsert, Version

VACANT_S = 0.25
"""How long a group must have no holder. A starting hafw-leased hears of a holder in this time."""
ANSWER_S = 0.5
"""How long to wait for a peer's first reply, so that there is time left to try the next link."""
_KINDS: tuple[RescueKind, ...] = ("complete", "any")
_OLDEST_VERSION = Version(make_epoch(0, 0, 1), 0)
"""Its epoch names a node, because a replica's ct mark may be restored from it."""


def unrecorded_delta(entry: FlowEntry) -> Upsert | None:
    """Return the delta for a replica whose record was lost. Any recorded version is newer."""
    return Upsert(entry, 1, _OLDEST_VERSION, True) if publishable(entry) else None


class RescuePlan:
    """Tracks what the peers have answered since one group lost its holder."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._asked_at: dict[int, float] = {}
        self._answers: Counter[int] = Counter()
        self._is_complete = False

    def next_request(
        self, reachable: Collection[int], *, now: float
    ) -> tuple[int, RescueKind] | None:
        """Return whom to ask now and for what, if anybody. The peers are asked in turn."""
        if self._since is None:
            self._since = now
        waiting = sorted(peer for peer in reachable if self._answers[peer] < len(_KINDS))
        if self._is_complete or not waiting or now - self._since < VACANT_S:
            return None
        peer_id = min(waiting, key=lambda peer: self._asked_at.get(peer, 0.0))
        self._asked_at[peer_id] = now
        return peer_id, _KINDS[self._answers[peer_id]]

    def on_answer(self, peer_id: int, *, was_served: bool) -> None:
        """Record that a peer has sent its table, or has refused the request."""
        self._is_complete = was_served and _KINDS[self._answers[peer_id]] == "complete"
        self._answers[peer_id] += 1
