"""The released forms of the generation manager and of its request handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import structlog

from hafw.clients import api
from hafw.conditions import Condition
from hafw.config.model import ClusterConfig
from hafw.node.policy.cluster_follower import ClusterFollower
from hafw.node.policy.generations import GenerationManager
from hafw.node.policy.list_sharing import ListSharing, send_list_change
from hafw.node.policy.live_lists import LiveLists
from hafw.node.policy.manager import PolicyManager
from hafw.node.policy.peers import GatewayPeers
from hafw.node.policy.requests import RevisionOperations
from hafw.paths import NodePaths
from hafw.policy.store.files import PolicyStore


class GenerationKeeper(GenerationManager):
    """A generation manager that builds its own channel, store and live lists."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        policy: PolicyManager,
        decide: Callable[[], None],
        hold: Callable[[dict[int, Condition]], None],
        log: structlog.stdlib.BoundLogger,
        cluster: ClusterFollower | None = None,
    ) -> None:
        peers = GatewayPeers(config, paths)
        store = PolicyStore(paths)
        lists = LiveLists(config, store, policy)
        super().__init__(peers, store, policy, lists, decide, hold, log, cluster)
        self._sharing = ListSharing(peers, store, policy, lists, lambda: self.started, log)

    async def run(self) -> None:
        """Run the manager and the live lists until cancelled."""
        await asyncio.gather(super().run(), self._sharing.run())

    def conditions(self) -> list[Condition]:
        """Return the conditions of the manager and of the live lists."""
        return super().conditions() + self._sharing.conditions()


async def change_policy(
    keeper: GenerationManager, request: api.PolicyChange, shares: Callable[[str], bool]
) -> Any:
    """Check, apply, confirm or roll back a policy, and return the result as a dictionary."""
    operations = RevisionOperations(keeper, keeper._peers, keeper._policy, shares)
    return msgspec.to_builtins(await operations.change_policy(request))


async def change_lists(keeper: GenerationManager, request: api.SetChange) -> dict[str, Any]:
    """Send a change of the live lists to all gateways."""
    return await send_list_change(keeper._peers, keeper.lists, request)
