"""Run the live lists in hafwd: changes by operators, by other gateways and by feeds. Shell."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import RefusedError
from hafw.features.lists.list_refresh import ListRefresher
from hafw.features.lists.live_lists import LiveLists
from hafw.features.ruleset.manager import PolicyManager
from hafw.ledger.decisions import (
    PolicyAnswer,
    RefreshList,
    ShareLists,
)
from hafw.ledger.files import PolicyStore
from hafw.lists.spans import Lists
from hafw.runtime.clients.api import SetChange
from hafw.runtime.component import (
    ON_TICK,
    Component,
    NextPass,
    ReconcileLoop,
)
from hafw.runtime.peers import GatewayPeers


class ListSharing(Component):
    """The component that shares the live lists. It waits for `is_started` to return True."""

    gateway_only = True

    def __init__(
        self,
        peers: GatewayPeers,
        store: PolicyStore,
        policy: PolicyManager,
        lists: LiveLists,
        is_started: Callable[[], bool],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._peers = peers
        self._policy = policy
        self._lists = lists
        self._is_started = is_started
        self.refresher = ListRefresher(
            peers.paths.node, store, lists, lambda: policy.list_sources, peers.active_first,
            peers.ask, log, expected=lambda: policy.expected_lists,
        )  # fmt: skip
        self._reach: tuple[object, ...] = ()
        """The loads and roles that decide which servers this gateway reaches."""
        peers.register(self._merge, ShareLists)
        peers.register(self.refresher.answer, RefreshList)

    async def run(self) -> None:
        """Keep the kernel's sets and the refreshed lists current, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(ReconcileLoop(self._update_kernel).run())
            group.create_task(ReconcileLoop(self._watch_reach).run())
            await self.refresher.run(self._is_started)

    async def change(self, request: SetChange) -> dict[str, Any]:
        """Send an operator's change to all gateways; return their errors, and who is away."""
        return await send_list_change(self._peers, self._lists, request)

    def conditions(self) -> list[Condition]:
        """Return the lists that the kernel refuses, or that fail to refresh."""
        found: list[Condition] = []
        if self._lists.error:
            found.append(hafwd.LIVE_LISTS_REFUSED(error=self._lists.error))
        return found + self.refresher.conditions()

    async def _merge(self, request: ShareLists) -> PolicyAnswer:
        """Merge a gateway's entries, and return all lists if it asks for them."""
        lists = self._lists
        if not request.fetch:
            await lists.merge(request.lists, request.clock)
            return PolicyAnswer(lists.error)
        await lists.merge(request.lists, request.clock, request.horizon_ms)
        return PolicyAnswer(lists.error, content=lists.encoded(), horizon_ms=lists.horizon_ms)

    async def _update_kernel(self) -> NextPass:
        """Update the live lists in the kernel. Long ones take long, so no load waits for this."""
        if self._is_started():
            await self._lists.refresh()
        return ON_TICK

    async def _watch_reach(self) -> NextPass:
        """Repeat failed downloads after a new policy or a switchover."""
        reach = (self._policy.loads, *self._peers.active_first())
        if self._peers.leased and reach != self._reach:
            self._reach = reach
            self.refresher.retry_now()
        return ON_TICK


async def send_list_change(
    peers: GatewayPeers, lists: LiveLists, request: SetChange
) -> dict[str, Any]:
    """Read the entries of a request, and send them to all gateways. Raises RefusedError."""
    try:
        wanted = msgspec.msgpack.decode(Path(request.file).read_bytes(), type=Lists)
    except (OSError, ValueError) as error:
        raise RefusedError(f"cannot read the entries: {error}") from None
    clock = lists.clock.read()
    answers = await peers.ask(peers.names, ShareLists(await lists.stamped(wanted), clock=clock))
    return {
        "errors": {name: answer.error for name, answer in answers.items()},
        "away": [name for name in peers.names if name not in answers],
    }
