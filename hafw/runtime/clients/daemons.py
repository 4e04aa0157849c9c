"""hafwd's clients for the main daemons of its node, and their latest answers. Shell."""

from __future__ import annotations

import time
from typing import NamedTuple

from hafw.base.ipc.messages import LeasedStatus, RaftStatus, SyncdStatus
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.clients.raft import RaftClient
from hafw.runtime.component import Component

RECENT_S = 2.5
"""How long the answers of a poll may stand in for fresh ones."""


class DaemonAnswers(NamedTuple):
    """The answers of the three main daemons to a status request."""

    leased: LeasedStatus | Unavailable
    syncd: SyncdStatus | Unavailable | None
    """None if the node runs no hafw-syncd."""
    raft: RaftStatus | Unavailable


class DaemonClients(Component):
    """The component that owns hafwd's clients for the main daemons, and their latest answers."""

    def __init__(self, config: ClusterConfig, paths: NodePaths) -> None:
        self.client = LocalClient(paths, keeps=True)
        self.raft = RaftClient(paths)
        self.has_syncd = config.nodes[paths.node].role == "gateway" and config.sync.enabled
        self.leased: LeasedStatus | None = None
        """hafw-leased's answer to the latest poll; None if it gave none."""
        self._polled: DaemonAnswers | None = None
        self._polled_at = 0.0

    async def ask_syncd(self) -> SyncdStatus | Unavailable | None:
        """Ask hafw-syncd for its status; return None if the node does not run one."""
        return await self.client.ask_syncd_async() if self.has_syncd else None

    def remember(self, answers: DaemonAnswers, *, asked_at: float) -> None:
        """Store the answers of a poll, for `recent`."""
        self._polled = answers
        self._polled_at = asked_at

    def recent(self) -> DaemonAnswers | None:
        """Return the answers of the latest poll, or None if they are older than `RECENT_S`."""
        return self._polled if time.monotonic() < self._polled_at + RECENT_S else None

    def close(self) -> None:
        """Close the socket that the client keeps open."""
        self.client.close()
