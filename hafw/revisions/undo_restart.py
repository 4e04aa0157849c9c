"""Restart a node whose trial is over, if no rolling restart does so (ADR 0042). Shell.

A rolling restart needs a healthy cluster, and the revision on trial may be what has broken it.
"""

from __future__ import annotations

from collections.abc import Callable

from hafw.config.model import ClusterConfig
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.runtime.component import ON_TICK, NextPass, NodeEvent, Reconciler, RestartAnnounced

PATIENCE_S = 30.0
"""How long the node with the lowest id waits for a rolling restart."""
TURN_S = 60.0
"""How much longer each further node waits, so that the one before it is synced again."""


class UndoRestart(Reconciler):
    """The component that calls `restart` once it is this node's turn to leave an undone trial."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        cluster: ClusterFollower,
        restart: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        super().__init__()
        self._cluster = cluster
        self._restart = restart
        self._now = now
        position = sum(other.id < config.nodes[node].id for other in config.nodes.values())
        self._wait_s = PATIENCE_S + position * TURN_S
        self._since = now()

    def on_event(self, event: NodeEvent) -> None:
        """Keep waiting while a rolling restart is under way. Its steps have time limits."""
        if isinstance(event, RestartAnnounced):
            self._since = self._now()

    async def reconcile(self) -> NextPass:
        """Restart all daemons if they have run an undone revision for too long."""
        if not self._cluster.needs_restart_to_undo:
            self._since = self._now()
        elif self._now() - self._since >= self._wait_s:
            self._restart()
        return ON_TICK
