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

from hafw.conditions import Condition, hafwd
from hafw.config.model import ClusterConfig
from hafw.errors import KernelError
from hafw.kernel.nat_anchor import ANCHOR_TABLE
from hafw.kernel.nft_dead_ends import DeadEnd, dead_ends, deaf_ends
from hafw.kernel.nft_tables import OWN_TABLES
from hafw.node.local.client import LocalClient
from hafw.node.machine.devices import devices_used
from hafw.node.runtime.component import (
    ForeignRulesChanged,
    LeasedPolled,
    NextPass,
    NodeEvent,
    Reconciler,
)

LOOK_S = 60.0
REPEAT_S = 1.0
"""A leased that has just started knows nothing of it."""
REST_S = 0.05
RESTS = 5
"""Between two looks: so many times what the last one took."""


def find_dead_ends(config: ClusterConfig, node: str) -> Sequence[DeadEnd]:
    """Return the foreign chains that drop all new flows, or heartbeats. Raises KernelError."""
    ours, own = (*OWN_TABLES, ANCHOR_TABLE), config.nodes[node]
    receiving = [port.device for port in own.segments.values()]
    receiving += [link.device for link in own.links.values()]
    sync = (config.sync.port, config.sync.snapshot_port)
    ports = (config.lease.port, *sync, config.raft.port)
    gateway = own.role == "gateway"
    return [
        *(dead_ends(ours, devices_used(config, node)) if gateway else ()),
        *deaf_ends(ours, receiving, ports, tracked=not gateway),
    ]


def blocked_groups(
    config: ClusterConfig, node_name: str, found: Sequence[DeadEnd]
) -> dict[int, str]:
    """Why, by group index, of those that need a family which is dropped. Pure."""
    blocked = {}
    for group in config.groups.values():
        families = {vip.version for vips in group.vips.values() for vip in vips}
        reasons = [e.why for e in found if not e.ports and families.intersection(e.drops)]
        if reasons and node_name in group.order:
            blocked[group.index] = reasons[0]
    return blocked


class OtherChains(Reconciler):
    """Of one node. `find` may take long, and is called in a thread."""

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        client: LocalClient,
        find: Callable[[], Sequence[DeadEnd]],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._config, self._node_name, self._client = config, node_name, client
        self._find, self._log = find, log
        self._blocked: dict[int, str] = {}
        self._withheld: dict[int, str] | None = None
        self._sent: dict[int, str] = {}
        self._heartbeat_drops: list[Condition] = []
        self._is_isolated = False
        self._check_at = 0.0

    def withhold(self, reasons: dict[int, str]) -> None:
        """More groups that this node is not to carry. From now on leased is told each second, also
        of none: it may have them from a former hafwd."""
        if reasons != self._withheld:
            if self._withheld is None:
                self.wake()
            self._withheld = reasons
            self._client.tell_blocked(reasons | self._blocked)

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if foreign rules have changed, and note whether any peer is reachable."""
        match event:
            case ForeignRulesChanged():
                self.wake()
            case LeasedPolled(status):
                peers = status.peers if status else []
                self._is_isolated = bool(peers) and not any(peer.alive for peer in peers)

    def conditions(self) -> list[Condition]:
        """Return the chains that drop heartbeats, but only while no peer is reachable.

        If a heartbeat arrives, the chains do not drop it, whatever their rules seem to say.
        """
        return self._heartbeat_drops if self._is_isolated else []

    async def reconcile(self) -> NextPass:
        """Read the foreign chains if that is due, and tell hafw-leased the blocked groups."""
        begun, rest_s = time.monotonic(), 0.0
        if self.woken or begun >= self._check_at:
            await self._read_chains()
            rest_s = max(REST_S, RESTS * (time.monotonic() - begun))
            self._check_at = time.monotonic() + LOOK_S
        reasons = (self._withheld or {}) | self._blocked
        due = reasons or self._sent or self._withheld is not None
        if due and self._client.tell_blocked(reasons):
            self._sent = reasons
        return NextPass(rest_s=rest_s, poll_s=REPEAT_S if due else LOOK_S)

    async def _read_chains(self) -> None:
        try:
            found = await asyncio.to_thread(self._find)
        except KernelError as error:  # E.g. somebody changed them meanwhile: asked again.
            self._log.debug("other_chains_unknown", error=str(error))
            return
        blocked = blocked_groups(self._config, self._node_name, found)
        if blocked != self._blocked:
            self._log.warning("others_chains_drop", blocked=list(blocked.values()))
        self._blocked = blocked
        self._heartbeat_drops = [_heartbeat_drop(end) for end in found if end.ports]


def _heartbeat_drop(end: DeadEnd) -> Condition:
    """Return the failure for a chain that drops the other nodes' heartbeats."""
    is_iptables = (end.table, end.chain) == ("filter", "INPUT")
    kind = hafwd.IPTABLES_DROPS_HEARTBEATS if is_iptables else hafwd.CHAIN_DROPS_HEARTBEATS
    return kind(chain=f"{end.family} {end.table} {end.chain}", ports=end.ports)
