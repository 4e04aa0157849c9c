"""Tell leased when somebody else's nftables chain lets no new flow through, so that a node without
one takes over: Docker was started on one gateway, and its FORWARD drops. And tell people when one
drops the other nodes' heartbeats. Shell; hafwd's.

To read others' rules may take long, which is why leased does not do it by itself
(`hafw.kernel.nft_dead_ends`). The kernel tells of each change.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence

import structlog

from hafw.config.model import ClusterConfig
from hafw.errors import KernelError
from hafw.kernel.nft_dead_ends import DeadEnd
from hafw.messages import HEARS_NOBODY, LeasedStatus
from hafw.node.local.client import LocalClient

LOOK_S = 60.0
REPEAT_S = 1.0
"""A leased that has just started knows nothing of it."""
REST_S = 0.05
RESTS = 5
"""Between two looks: so many times what the last one took."""


def blocked_groups(
    config: ClusterConfig, node_name: str, found: Sequence[DeadEnd]
) -> dict[int, str]:
    """Why, by group index, of those that need a family which is dropped. Pure."""
    blocked = {}
    for group in config.groups.values():
        families = {vip.version for vips in group.vips.values() for vip in vips}
        whys = [e.why for e in found if not e.ports and families.intersection(e.drops)]
        if whys and node_name in group.order:
            blocked[group.index] = whys[0]
    return blocked


class OtherChains:
    """Of one node. `find` may take long, and is called in a thread."""

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        client: LocalClient,
        find: Callable[[], Sequence[DeadEnd]],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._config, self._node_name, self._client = config, node_name, client
        self._find, self._log = find, log
        self._changed = asyncio.Event()
        self._blocked: dict[int, str] = {}
        self._held: dict[int, str] | None = None
        self._deaf: list[str] = []

    def hold(self, reasons: dict[int, str]) -> None:
        """More groups that this node is not to carry. From now on leased is told each second, also
        of none: it may have them from a former hafwd."""
        if reasons != self._held:
            if self._held is None:
                self._changed.set()
            self._held = reasons
            self._client.tell_blocked(reasons | self._blocked)

    def alarms(self, leased: LeasedStatus | None) -> list[str]:
        """Only while no other node is heard: who is heard is not dropped, whatever rules say."""
        if leased is None or not leased.peers or any(peer.alive for peer in leased.peers):
            return []
        return [f"{HEARS_NOBODY}: {why}" for why in self._deaf]

    def changed(self) -> None:
        """Somebody changed chains or rules: look now."""
        self._changed.set()

    async def run(self) -> None:
        """Until cancelled."""
        told: dict[int, str] = {}
        while True:
            self._changed.clear()
            begun = time.monotonic()
            await self._look()
            rest_s = max(REST_S, RESTS * (time.monotonic() - begun))
            looked = time.monotonic()
            while time.monotonic() - looked < LOOK_S:
                reasons = (self._held or {}) | self._blocked
                due = reasons or told or self._held is not None
                if due and self._client.tell_blocked(reasons):
                    told = reasons
                await asyncio.sleep(rest_s)
                rest_s = 0
                try:
                    async with asyncio.timeout(
                        REPEAT_S if due or self._held is not None else LOOK_S
                    ):
                        await self._changed.wait()
                    break
                except TimeoutError:
                    pass

    async def _look(self) -> None:
        try:
            found = await asyncio.to_thread(self._find)
        except KernelError as error:  # E.g. somebody changed them meanwhile: asked again.
            self._log.debug("other_chains_unknown", error=str(error))
            return
        blocked = blocked_groups(self._config, self._node_name, found)
        if blocked != self._blocked:
            self._log.warning("others_chains_drop", blocked=list(blocked.values()))
        self._blocked = blocked
        self._deaf = [end.why for end in found if end.ports]
